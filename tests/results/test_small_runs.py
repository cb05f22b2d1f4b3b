"""No result changes unnoticed. If one must change, run `python -m tests.results.small_runs`, and say why in the commit."""

import pytest

from tests.results import small_runs
from tests.results.training import last_row

COMMANDS, KEPT = small_runs.commands(), small_runs.load()


def test_every_run_has_reference_metrics():
    assert list(KEPT) == list(COMMANDS)
    assert all({"consensus/distance", "bits"} < set(numbers) for numbers in KEPT.values())


@pytest.mark.parametrize("name", COMMANDS)
def test_final_metrics_match_reference(name):
    found = small_runs.compute(COMMANDS[name])
    assert small_runs.agree(found, KEPT[name]), f"{KEPT[name]} has become {found}"


@pytest.mark.parametrize(
    ("method", "loss", "distance"),
    [
        ("algorithm=dpsgd", 0.984597, 0.836909),
        ("algorithm=dpsgd clock=asynchronous", 1.0194, 0.496374),
        ("algorithm=choco compressor=topk algorithm.gamma=0.02", 1.7539, 5.73054),
        ("algorithm=choco compressor=sign algorithm.gamma=0.3", 1.48736, 2.89927),
    ],
)
def test_the_main_methods_give_the_numbers_of_former_releases(method, loss, distance):
    """The 16 releases from commit 4bef6b6 to 0.16.0 print these six digits with torch 2.13."""
    row = last_row(f"task=digits topology=ring n=16 rounds=50 optimizer.lr=0.3 dtype=float64 {method}")
    assert [float(f"{row[key]:.6g}") for key in ("eval/average/loss", "consensus/distance")] == [loss, distance]
