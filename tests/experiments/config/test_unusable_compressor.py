"""A compressor that DiLoCo or NoLoCo cannot take is left out with a note, so that sweeps over several algorithms run."""

import pytest

from experiments.config.options import make_config
from experiments.config.validation import unused
from experiments.runners.building import build


@pytest.mark.parametrize(
    ("options", "used"),
    [
        ("algorithm=diloco algorithm.message_dtype=int8", False),
        ("recipe=noloco", False),
        ("algorithm=diloco", True),
        ("algorithm=noloco topology=exponential", False),
        ("algorithm=noloco", True),
        ("algorithm=noloco faults=drop", False),
        ("algorithm=noloco faults=kill", True),
        ("algorithm=noloco schedule=matchings force=true", False),
        ("algorithm=noloco clock=asynchronous", True),
    ],
)
def test_optional_compressor_is_used_or_reported_as_unused(options, used):
    words = ["task=quadratic", "n=4", "compressor=sign", *options.split()]
    chosen = make_config(words)
    assert type(build(chosen).algorithm.compressor).__name__ == ("Sign" if used else "Identity")
    assert any("gossip.Sign is not used" in note for note in unused.make_notes(chosen, words)) != used
    assert any("compresses its messages by gossip.Sign" in note for note in unused.make_notes(chosen, words)) == used


def test_unused_compressor_note_gives_the_reason():
    chosen = make_config(["task=quadratic", "n=4", "algorithm=noloco", "compressor=warmup", "clock=asynchronous"])
    (note,) = unused.make_notes(chosen, [])
    assert "so gossip.WarmUp is not used. Reason: WarmUp" in note


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ("compressor.ratio=5", "ratio"),
        ("algorithm.pull=50 algorithm.gamma=1.0", "pull=50"),
        ("algorithm.pull=50 schedule=matchings", "pull=50"),
    ],
)
def test_dropping_an_optional_compressor_does_not_hide_other_errors(options, error):
    with pytest.raises(Exception, match=error):
        build(make_config(["task=quadratic", "n=4", "algorithm=noloco", "compressor=topk", *options.split()]))


@pytest.mark.integration
def test_sweep_prints_the_compressor_note_once_per_algorithm(here, capsys):
    small = (
        "task=quadratic",
        "n=4",
        "rounds=1",
        "track=off",
        "progress=false",
        "compressor=sign",
        "schedule=matchings",
    )
    here("-m", *small, "algorithm=diloco,noloco", "seed=0,1", "hydra.sweep.dir=s")
    output = capsys.readouterr().out
    assert output.count("note: DiLoCo compresses its messages by gossip.Sign") == 1
    assert output.count("note: NoLoCo takes no compressor here, so gossip.Sign is not used") == 1
    assert "sweep: 4 done" in output
