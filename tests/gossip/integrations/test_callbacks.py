"""All cases of `callbacks.py`. The tests of each framework run a few of them in their own processes."""

import pytest

from tests.gossip.integrations import callbacks
from tests.gossip.integrations import reference as ref


@pytest.mark.slow
@pytest.mark.parametrize("name", callbacks.NAMES)
def test_callbacks_work_as_under_ddp(name, tmp_path_factory):
    imports = (*ref.LIGHTNING, *ref.TRANSFORMERS)
    failure = ref.failures(tmp_path_factory, callbacks.check, callbacks.NAMES, imports)[name]
    assert not failure, failure
