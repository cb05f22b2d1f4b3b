"""The model of the asynchronous parameter server is the server's own, and no mean of the workers' older copies."""

import pytest
import torch
from torch import nn

import experiments
import gossip
import graphs
from gossip.checkpoint.exporting import build_state_dict, read_tables

COST = gossip.Cost(gossip.work.Slow(gossip.work.Constant(0.01), factor=1000.0, workers=[0]))
OPTIONS = {"algorithm": "allreduce", "clock": "asynchronous", "cost": COST, "progress": False}


def test_a_straggler_that_hosts_the_server_does_not_spoil_its_model():
    problem = gossip.Problem(lambda x, i: (x - 5).square().sum() / 2, n=4, x0=torch.zeros(3, dtype=torch.float64))
    result = experiments.run(problem, rounds=150, lr=0.2, folder=None, **OPTIONS)
    assert result["eval/average/loss"] < 1e-15
    assert result["eval/worst/loss"] < 1e-15
    *_, last = gossip.simulate(problem, gossip.AllReduce(), graphs.ring(4), 300, clock=gossip.Asynchronous(), cost=COST)
    assert last.model.tolist() == pytest.approx([5] * 3)


@pytest.mark.parametrize("batchnorm", ["pool", "estimate"])
def test_the_result_and_the_export_are_the_evaluated_model(batchnorm, tmp_path):
    x = 3 + torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
    data = x, x.argmax(1)
    model = nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 4))
    options = OPTIONS | {"n": 4, "rounds": 10, "checkpoint_every": 10, "batchnorm": batchnorm, "folder": tmp_path}
    result = experiments.run(model, data, data, **options)
    tables = read_tables([result.folder / "checkpoint.pt"])
    server = gossip.checkpoint.read(result.folder / "checkpoint.pt")["leaves"]["state.s"][0]
    assert nn.utils.parameters_to_vector(result.model.parameters()).equal(server)
    assert result.model[0].running_mean.min() > 1  # the straggler alone has seen one batch
    assert nn.functional.cross_entropy(result.model(x), data[1]).item() == pytest.approx(result["eval/average/loss"])
    exported = build_state_dict(tables, model, None)
    torch.testing.assert_close(exported["1.weight"], result.model[1].weight.detach())
    torch.testing.assert_close(exported["0.running_mean"], result.model[0].running_mean)
