"""A compressor that DiLoCo or NoLoCo cannot take is left out with a note, so that sweeps over several algorithms run."""

import pytest

from experiments.config import unused
from experiments.config.options import config
from experiments.runners.building import build


@pytest.mark.parametrize(
    ("options", "used"),
    [
        ("algorithm=diloco algorithm.message_dtype=int8", False),
        ("recipe=noloco", False),
        ("algorithm=diloco", True),
        ("algorithm=noloco topology=exponential", False),
        ("algorithm=noloco", True),
    ],
)
def test_it_is_used_or_noted(options, used):
    words = ["task=quadratic", "n=4", "compressor=sign", *options.split()]
    chosen = config(words)
    assert type(build(chosen).algorithm.compressor).__name__ == ("Sign" if used else "Identity")
    assert any("gossip.Sign is not used" in note for note in unused.notes(chosen, words)) != used
