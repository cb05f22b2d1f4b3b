"""`objective=samples` moves the optimum of a linear task, and so do the weights of a method."""

import numpy as np
import pytest
import torch
from scipy.sparse import csr_array

import experiments
import gossip
import graphs
from experiments.compare import compare
from experiments.data.tasks.linear import Linear
from experiments.record import records

A = np.random.default_rng(1).normal(size=(12, 2))
Y = np.random.default_rng(2).normal(size=12)
PARTS = torch.arange(12).split([1, 3, 8])
L2 = 0.5
RIDGE = torch.from_numpy(np.linalg.solve(A.T @ A / 12 + L2 * np.eye(2), A.T @ Y / 12))


def make_task(a=A, kind=Linear, batch=None):
    return kind(a, Y, 3, False, lambda labels, n: PARTS, batch=batch, l2=L2)


def run(task, folder, **options):
    defaults = {"graph": "complete", "lr": 0.1, "rounds": 300, "evaluate_every": 300, "progress": False}
    return experiments.run(task, folder=folder, **defaults | options)


def find_caveats(result):
    return [note.text for note in records.read(result.folder).notes if "suboptimality" in note.text]


@pytest.mark.parametrize(("a", "algorithm"), [(A, gossip.DPSGD()), (csr_array(A), gossip.SCAFFOLD(count=2))])
def test_simulate_reaches_the_ridge_solution_of_all_samples(a, algorithm):
    task = make_task(a)
    task.weigh_by_samples()
    *_, last = gossip.simulate(task, algorithm, graphs.complete(3), 300)
    torch.testing.assert_close(task.optimum, RIDGE, rtol=0, atol=1e-10)
    torch.testing.assert_close(last.model, RIDGE, rtol=0, atol=1e-8)


def test_tabulated_gradients_are_scaled_too():
    task = make_task(batch=1)
    task.weigh_by_samples()
    x = torch.ones(3, 2).double()
    torch.testing.assert_close(task._gradient_from(x, task._tabulate(0, 1)[0]), task.gradient(x, torch.arange(3), 0))


@pytest.mark.integration
@pytest.mark.parametrize("algorithm", ["scaffold", "kgt"])
def test_exact_methods_reach_zero_and_leave_the_task_as_it_was(algorithm, tmp_path):
    task = make_task()
    result = run(task, tmp_path, algorithm=algorithm, local_steps=2, objective="samples", evaluate_objective=True)
    assert max(result["eval/average/distance"], result["eval/average/gradient_norm"]) < 1e-8
    assert abs(result["eval/average/suboptimality"]) < 1e-14
    assert not find_caveats(result)
    assert torch.equal(task.optimum, make_task().optimum)


@pytest.mark.integration
def test_a_method_that_weights_the_workers_is_measured_at_the_ridge_solution(tmp_path):
    result = run(make_task(), tmp_path, algorithm="scaffold")
    assert result.rows[0]["eval/average/distance"] == pytest.approx(float(RIDGE.norm()))
    assert result["eval/average/distance"] < 1e-8
    assert not find_caveats(result)
    run(make_task(), tmp_path, algorithm="kgt", rounds=1)
    (note,) = [note for note in compare(str(tmp_path), figure=False).notes if "suboptimality and" in note]
    assert all(words in note for words in ("not ranked", "different optima", "objective=samples"))


def test_a_subclass_with_its_own_gradient_is_refused(tmp_path):
    class Own(Linear):
        def gradient(self, x, workers, step):
            return x, x.sum(1)

    with pytest.raises(ValueError, match="objective=samples is not supported by task=Own"):
        run(make_task(kind=Own), tmp_path, objective="samples")


@pytest.mark.parametrize(("l2", "text"), [(np.float64(0.01), "l2 = 0.01"), (np.float64(1 / 12), "l2 = 1/N = 0.0833")])
def test_ridge_weight_may_be_a_numpy_number(l2, text):
    task = Linear(A, Y, 4, False, l2=l2, batch=None)
    assert text in task.report()
    given, plain = (
        experiments.run(each, rounds=2, folder=None, progress=False)
        for each in (task, Linear(A, Y, 4, False, l2=float(l2), batch=None))
    )
    assert given.setup == plain.setup
