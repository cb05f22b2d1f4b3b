"""A compressed exchange on an accelerator makes few passes over memory."""

import pytest

from tests.benchmarks.traffic import counted
from tests.support.accelerator import emulated_only


@pytest.mark.integration
@emulated_only
def test_compressed_exchange_has_bounded_memory_traffic():
    sizes = counted()
    assert 7 < sizes["CHOCO, signs in blocks"] < 22
    assert 7 < sizes["DiLoCo, 2 bits"] < 44
