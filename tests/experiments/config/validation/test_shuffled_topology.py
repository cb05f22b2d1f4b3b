"""`schedule=shuffled` has a graph of its own, and the note on an unused topology says how to shuffle that instead."""

from experiments.config.validation import unused
from experiments.runners.building import build
from tests.support import configs

OVERRIDES = ["task=quadratic", "n=8", "topology=ring", "schedule=shuffled"]
CURE = "schedule.schedule=${weights}"


def test_the_note_names_the_option_that_shuffles_the_given_topology():
    (note,) = unused.make_notes(configs.config(*OVERRIDES), OVERRIDES)
    assert CURE in note
    cured = configs.config(*OVERRIDES, CURE)
    assert list(unused.make_notes(cured, [*OVERRIDES, CURE])) == []
    first, second = (build(cured).schedule(round).to_dense() for round in (0, 1))
    assert (first != 0).sum(1).tolist() == [3] * 8
    assert not first.equal(second)
