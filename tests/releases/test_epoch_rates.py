"""A checkpoint of `epochs` that does not tell how its learning rates were computed keeps them."""

import shutil
from pathlib import Path

import pytest

from tests.releases.checkpoints import rates
from tests.releases.programs import connected


@pytest.mark.parametrize("name", rates.PHASES)
def test_checkpoint_of_0_9_keeps_its_rates_through_two_resumes(tmp_path, caplog, name):
    path = Path(shutil.copy(Path(__file__).parent / f"epochs-0.9.0/{name}.pt", tmp_path))
    with connected():
        resumed = rates.train(name, path, stop=3) + rates.train(name, path)
        assert resumed == pytest.approx(rates.train(name, None)[2:])
    assert caplog.text.count("too old to tell") == 1
