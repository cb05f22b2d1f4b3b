"""No result changes unnoticed. If one must change, run `python -m tests.results.small_runs`, and say why in the commit."""

import pytest

from tests.results import small_runs

COMMANDS, KEPT = small_runs.commands(), small_runs.load()


def test_every_run_has_reference_metrics():
    assert list(KEPT) == list(COMMANDS)
    assert all({"consensus/distance", "bits"} < set(numbers) for numbers in KEPT.values())


@pytest.mark.parametrize("name", COMMANDS)
def test_final_metrics_match_reference(name):
    found = small_runs.compute(COMMANDS[name])
    assert small_runs.agree(found, KEPT[name]), f"{KEPT[name]} has become {found}"
