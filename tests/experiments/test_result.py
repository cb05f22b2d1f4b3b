"""The final metrics and the workers' models of a result of `experiments.run`."""

import pytest
import torch
from torch import nn

from tests.support.python_runs import CLEAN, run_tiny

pytestmark = pytest.mark.integration


def make_model():
    return nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3), nn.Linear(3, 2))


@pytest.fixture(scope="module")
def run():
    return run_tiny(None, model=make_model, batch=4)


def test_result_works_as_a_dict_of_final_metrics(run):
    assert dict(run) == run.rows[-1]
    assert list(run) == list(run.rows[-1])
    assert "eval/average/loss" in run
    assert "nothing" not in run


@pytest.mark.parametrize("algorithm", ["dpsgd", "choco", "adpsgd"])
def test_worker_models_have_the_recorded_losses(algorithm):
    clock = {"clock": "asynchronous"} if algorithm == "adpsgd" else {}
    run = run_tiny(None, model=make_model, batch=4, algorithm=algorithm, rounds=4, **clock)
    with torch.no_grad():
        losses = [float(nn.functional.cross_entropy(run.worker_model(i)(CLEAN[0]), CLEAN[1])) for i in range(4)]
    assert sum(losses) / 4 == pytest.approx(run["eval/mean/loss"], rel=1e-5)
    assert max(losses) == pytest.approx(run["eval/worst/loss"], rel=1e-5)
    assert len(set(losses)) == 4


def test_worker_model_is_a_copy(run):
    before = {key: value.clone() for key, value in run.worker_model(1).state_dict().items()}
    for value in run.worker_model(1).state_dict().values():
        value.zero_()
    torch.testing.assert_close(run.worker_model(torch.tensor(1)).state_dict(), before, rtol=0, atol=0)
    with pytest.raises(IndexError, match="0 … 3"):
        run.worker_model(4)


def test_metric_as_the_first_argument_of_plot_gets_a_hint(run, caplog):
    (line,) = run.plot("loss", x="megabytes").axes[0].lines
    assert tuple(line.get_xydata()[-1]) == (run["megabytes"], run["eval/average/loss"])
    assert "as y='loss'" in caplog.text
