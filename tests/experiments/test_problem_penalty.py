"""A `Problem` under a method's penalty is ranked and tuned by the sum that the method minimizes."""

import pytest
import torch

import experiments
import gossip

pytestmark = pytest.mark.integration
# It starts at the minimum of the loss, and with l1 = 1 the sum is least at 1.
PROBLEM = gossip.Problem(lambda x, i: (x - 2).square().sum() / 2, 2, torch.tensor([2.0], dtype=torch.float64))
QUIET = {"rounds": 40, "progress": False, "folder": None}


def test_tuning_keeps_the_rate_with_the_least_penalized_loss():
    runs = [experiments.run(PROBLEM, algorithm="prox_dgd", l1=1.0, lr=lr, **QUIET) for lr in (0.001, 0.5)]
    assert runs[0]["eval/average/loss"] < runs[1]["eval/average/loss"]
    assert runs[1]["eval/average/penalized_loss"] == pytest.approx(1.5)
    ((kept,),) = experiments.compare(runs, tuned="optimizer.lr", figure=False).members.values()
    assert kept.config["optimizer"]["lr"] == 0.5


def test_tuning_needs_a_metric_if_only_some_runs_have_a_penalty():
    runs = [experiments.run(PROBLEM, lr=0.5, weight_decay=decay, **QUIET) for decay in (1.0, 0.0)]
    assert runs[0]["eval/average/penalized_loss"] == pytest.approx(1.0)
    with pytest.raises(ValueError, match="leaves out the penalty of l1 or weight_decay"):
        experiments.compare(runs, tuned="optimizer.weight_decay", figure=False)
    assert len(experiments.compare(runs, tuned="optimizer.weight_decay", y="loss", figure=False).members) == 1
