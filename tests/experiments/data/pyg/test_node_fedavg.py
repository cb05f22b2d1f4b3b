"""Under FedAvg, each training node counts once."""

import copy
from functools import partial

import pytest
import torch
from torch.nn import functional

import experiments
import gossip
import graphs
from experiments._migrations.corrections import find_corrections
from experiments.config.options import make_config
from experiments.data.models.graph_models import gcn
from experiments.data.tasks.named_graphs import load
from experiments.data.tasks.nodes import Nodes
from gossip.state.contributors import Contributors

SGD = partial(torch.optim.SGD, lr=0.5)
COUNTS = (3, 0, 1)


@pytest.fixture
def task():
    part = torch.bucketize(torch.arange(34), torch.tensor([8, 20]))
    return Nodes(load("KarateClub"), 3, partial(gcn, dropout=0.0), part=part, dtype="float64")


def train_plainly(task, rounds, local_steps):
    server = copy.deepcopy(task.model)
    for _ in range(rounds):
        mean = 0
        for view in (task.views[0], task.views[2]):
            model = copy.deepcopy(server)
            optimizer = SGD(model.parameters())
            for _ in range(local_steps):
                optimizer.zero_grad()
                functional.cross_entropy(model(view.x, view.edge_index)[view.counted], view.y).backward()
                optimizer.step()
            mean += torch.nn.utils.parameters_to_vector(model.parameters()).detach() * len(view.y) / sum(COUNTS)
        torch.nn.utils.vector_to_parameters(mean, server.parameters())
    return mean


@pytest.mark.parametrize(("samples", "steps"), [(None, 3), (COUNTS, 3), ((1, 1, 1), 1)])
def test_fedavg_equals_a_plain_loop_and_leaves_the_task_alone(task, samples, steps):
    arguments = task.initial().repeat(3, 1), torch.arange(3), 0
    before = task.gradient(*arguments)
    algorithm = gossip.FedAvg(SGD, samples=samples)
    expected = train_plainly(task, 2, steps)
    result = experiments.run(task, algorithm=algorithm, rounds=2, local_steps=steps, folder=None, progress=False)
    torch.testing.assert_close(result.models[0], expected)
    source = task if samples is None else task.gradient
    *_, last = gossip.simulate(source, algorithm, graphs.complete(3), 2, x0=task.initial(), local_steps=steps)
    torch.testing.assert_close(last.model, expected)
    torch.testing.assert_close(task.gradient(*arguments), before)


def round_to_grid(x):
    """Mixing adds and subtracts models in an order that depends on the processor. On this grid, every order is exact."""
    return (x * 2**48).round() / 2**48


class GridSGD(torch.optim.SGD):
    @torch.no_grad()
    def step(self):
        super().step()
        for parameter in self.param_groups[0]["params"]:
            parameter.copy_(round_to_grid(parameter))


def test_round_without_training_nodes_keeps_the_model(task):
    previous = round_to_grid(task.initial())
    algorithm = gossip.FedAvg(partial(GridSGD, lr=0.5), count=1)
    were_empty = set()
    for record in gossip.simulate(task, algorithm, graphs.complete(3), 12, x0=previous):
        assert torch.equal(record.model, previous) == (record.loss == 0)
        were_empty.add(record.loss == 0)
        previous = record.model.clone()
    assert were_empty == {False, True}
    assert Contributors([0, 1, 2], trainers=[1], samples=COUNTS).buffer_weights == {0: 0, 1: 1, 2: 0}


def test_wrapped_task_is_warned_of_double_weights(task):
    class Wrapper:
        def __getattr__(self, name):
            return getattr(task, name)

    with pytest.warns(UserWarning, match="counts twice.*subclass of Nodes"):
        list(gossip.simulate(Wrapper(), gossip.FedAvg(), graphs.complete(3), 1))


@pytest.mark.parametrize(
    ("option", "expected"),
    [
        ("seed=0", True),
        ("n=1", False),
        ("task=digits", False),
        ("algorithm=dpsgd", False),
        ("++algorithm.samples=[1,1]", False),
    ],
)
def test_only_weighted_node_runs_count_as_corrected(option, expected):
    config = make_config(["task=karate", "algorithm=fedavg", "n=2", option])
    assert any("training nodes" in each.subject for each in find_corrections(config, 6)) == expected
