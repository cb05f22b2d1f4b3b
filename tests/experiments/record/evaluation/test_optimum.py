"""The suboptimality and the distance refer to the function that the method minimizes, or are left out."""

import pytest
import torch

import experiments
import gossip
from experiments import tune
from experiments.comparison.tables.table import best
from experiments.data.tasks.quadratic import Quadratic

GAP, DISTANCE, NORM = (f"eval/average/{name}" for name in ("suboptimality", "distance", "gradient_norm"))
QUIET = {"n": 4, "rounds": 400, "evaluate_every": 400, "progress": False, "folder": None}
LOGISTIC = {
    "task": "logistic",
    "task.data": "breast_cancer",
    "task.l2": 0.05,
    "batch": None,
    "dtype": "float64",
    "lr": 1.0,
}
DECAY = {"optimizer.weight_decay": 0.25}
B = torch.tensor([[0.0], [1.0], [2.0], [5.0]], dtype=torch.float64)


@pytest.mark.parametrize(
    "options",
    [
        LOGISTIC | {"algorithm": "scaffold"},
        LOGISTIC | DECAY | {"algorithm": "scaffold"},
        LOGISTIC | DECAY | {"algorithm": "allreduce", "objective": "samples"},
        LOGISTIC | {"algorithm": "pg_extra", "algorithm.l1": 0.01},
        {"task": "quadratic", "task.curvature": [1, 3], "algorithm": "gradient_tracking"} | DECAY,
        {"task": "random_quadratic", "algorithm": "scaffold", "algorithm.samples": [1, 2, 3, 9], "lr": 0.3} | DECAY,
    ],
)
def test_an_exact_method_reaches_zero(options):
    result = experiments.run(**QUIET, **options)
    assert result.rows[0][GAP] > 0.01
    assert abs(result[GAP]) < 1e-12
    assert result[DISTANCE] < 1e-6


def test_the_value_is_that_of_the_penalized_function():
    task = Quadratic(B)
    first = experiments.run(task, **QUIET | DECAY | {"rounds": 1}).rows[0]
    assert (first[GAP], first[DISTANCE]) == pytest.approx((1.25 / 2 * 1.6**2, 1.6))


def test_an_unknown_optimum_is_left_out(capsys):
    task = Quadratic(B)
    result = experiments.run(task, algorithm=gossip.PGEXTRA(l1=0.5), **QUIET)
    assert GAP not in result
    assert DISTANCE not in result
    assert result["eval/average/loss"] == pytest.approx(float((B - 1.5).square().mean() / 2))
    assert "no suboptimality is recorded" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("options", "minimizer"), [({"algorithm": "allreduce"} | DECAY, 1.6), ({"algorithm": gossip.PGEXTRA(l1=0.5)}, 1.5)]
)
def test_a_problem_counts_the_penalty_and_keeps_only_an_optimum_of_the_sum(options, minimizer):
    def run(optimum):
        problem = gossip.Problem(lambda x, i: (x - B[i]).square().sum() / 2, 4, B[0], optimum=[optimum])
        return experiments.run(problem, **QUIET, **options)

    right, other = run(minimizer), run(2.0)
    assert [right[GAP], right[DISTANCE], right[NORM], other[NORM]] == pytest.approx([0] * 4, abs=1e-9)
    assert right.rows[0][GAP] == pytest.approx((1.25 if minimizer == 1.6 else 1) / 2 * minimizer**2)
    assert GAP not in other
    assert DISTANCE not in other


@pytest.mark.parametrize(
    ("over", "shared", "is_ranked"),
    [
        ({"algorithm": ["allreduce", "scaffold"]}, {}, False),
        ({"algorithm": ["allreduce", "scaffold"]}, {"objective": "samples"}, True),
        ({"optimizer.weight_decay": [0.0, 0.25]}, {}, False),
    ],
)
def test_rows_with_different_objectives_are_ranked_only_by_test_metrics(over, shared, is_ranked, tmp_path):
    options = QUIET | LOGISTIC | shared | {"rounds": 3, "folder": tmp_path}
    runs = experiments.sweep(over=over | {"seed": [0, 1]}, **options)
    rows = experiments.compare(runs, y=["suboptimality", "distance", "accuracy"], figure=False).rows
    reasons = [rows[0]._columns[key].reason for key in (GAP, DISTANCE, "eval/average/accuracy")]
    assert [not reason for reason in reasons] == [is_ranked, is_ranked, True]
    assert is_ranked or best(rows, GAP) == set()
    if "algorithm" not in over:
        with pytest.raises(ValueError, match="changes the objective"):
            experiments.compare(runs, y="suboptimality", tuned="optimizer.weight_decay", figure=False)


def test_tune_does_not_pick_the_easiest_problem(tmp_path, capsys):
    assert tune.main(["over={optimizer.weight_decay: [0.1, 1.0]}", "task=quadratic", f"out={tmp_path}"], print) == 2
    assert "optimizer.weight_decay changes the objective" in capsys.readouterr().err
