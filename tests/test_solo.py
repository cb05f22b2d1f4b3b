"""The baseline without communication: each worker runs SGD on its own."""

import pytest
import torch

import gossip
import graphs
from experiments.config.options import make_config
from experiments.jobs import job
from experiments.record import records
from tests.support import launch, values

TARGETS = torch.tensor([[1.0], [-3.0]], dtype=torch.float64)
AFTER_FIVE_STEPS = (1 - 0.9**5) * TARGETS


def simulate(algorithm, graph):
    *_, last = gossip.simulate(lambda x, *_: x - TARGETS, algorithm, graph, 5, x0=torch.zeros(1).double())
    return last.x


def test_simulated_workers_follow_their_own_gradients():
    torch.testing.assert_close(simulate(gossip.DPSGD(), graphs.solo(2)), AFTER_FIVE_STEPS)


@pytest.mark.parametrize(
    ("algorithm", "graph"), [(gossip.DPSGD(), torch.eye(2)), (gossip.GradientTracking(), graphs.solo(2))]
)
def test_other_runs_without_edges_are_refused_with_both_remedies(algorithm, graph):
    with pytest.raises(gossip.Incompatible, match="force=True.*solo"):
        simulate(algorithm, graph)


def train_wrapped(rank, size, store):
    transport = gossip.connect(rank, size, store)
    model = torch.nn.Linear(1, 1, bias=False).double()
    torch.nn.init.zeros_(model.weight)
    sgd = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer = gossip.wrap(sgd, gossip.DPSGD(), graphs.solo(size), model=model, transport=transport)
    for _ in range(5):
        optimizer.zero_grad()
        ((model.weight - TARGETS[rank]).square().sum() / 2).backward()
        optimizer.step()
    gossip.disconnect()
    return model.weight.item()


@pytest.mark.integration
def test_wrapped_workers_follow_their_own_gradients(tmp_path):
    assert values(launch(train_wrapped, 2, tmp_path)) == pytest.approx(AFTER_FIVE_STEPS.flatten().tolist())


@pytest.mark.integration
def test_command_sends_nothing_and_has_no_caveat(tmp_path):
    job.run(make_config(["topology=solo", "n=4", "rounds=3", "cost=wan", "track=off", "progress=false"]), tmp_path)
    run = records.read(tmp_path)
    assert run.rows[-1]["bits"] == 0
    assert run.rows[-1]["consensus/distance"] > 0
    assert not run.notes
