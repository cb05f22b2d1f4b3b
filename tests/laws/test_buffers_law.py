"""A simulation equals `wrap` on real processes, BatchNorm included: models, buffers, the average model and the bits."""

import copy
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import gossip
import graphs
from experiments.data.partition import iid
from experiments.data.supervised.task import Supervised
from tests.support import launch, made_once, values

N = 3
ROUNDS = 4
SGD = partial(torch.optim.SGD, lr=0.05, momentum=0.9)
CASES = {
    "dpsgd": (gossip.DPSGD, {}),
    "dpsgd, mixed": (gossip.DPSGD, {"buffers": "mix"}),
    "local steps, mixed": (gossip.DPSGD, {"buffers": "mix", "local_steps": 2}),
    "push-sum, mixed": (gossip.SGP, {"buffers": "mix"}),
    "choco": (partial(gossip.Choco, compressor=gossip.TopK(0.2), gamma=0.3), {}),
    "choco, mixed": (partial(gossip.Choco, compressor=gossip.TopK(0.2), gamma=0.3), {"buffers": "mix"}),
    "fedavg, all": (partial(gossip.FedAvg, samples=(1, 4, 9)), {}),
    "fedavg, some without samples": (partial(gossip.FedAvg, samples=(0, 4, 0)), {}),
}
assert_close = partial(torch.testing.assert_close, rtol=0, atol=1e-10)


class Peak(nn.Module):
    """Its buffer gets a size in the first pass, like that of an observer in quantization-aware training."""

    def __init__(self):
        super().__init__()
        self.register_buffer("peak", torch.empty(0))

    def forward(self, x):
        if self.training:
            self.peak.resize_(x.shape[1]).copy_(x.detach().abs().amax(0))
        return x / self.peak if len(self.peak) else x


def make_model():
    head = nn.utils.parametrizations.spectral_norm(nn.Linear(8, 3))
    return nn.Sequential(
        nn.Conv2d(1, 2, 3), nn.BatchNorm2d(2), nn.Tanh(), nn.Flatten(), nn.BatchNorm1d(8), Peak(), head
    )


def make_problem(name):
    data = torch.randn(48, 1, 4, 4, generator=torch.Generator().manual_seed(0)), torch.arange(48) % 3
    mixing = graphs.push(graphs.path(N)) if name.startswith("push") else graphs.path(N)
    return Supervised(make_model, data, data, iid, N, batch=6, dtype="float64"), mixing


def train_wrapped(rank, size, store):
    transport = gossip.connect(rank, size, store)
    results = {}
    for name, (algorithm, options) in CASES.items():
        task, mixing = make_problem(name)
        model = copy.deepcopy(task.oracle.model)
        optimizer = gossip.wrap(
            SGD(model.parameters()), algorithm(), mixing, model=model, transport=transport, **options
        )
        for step in range(ROUNDS * options.get("local_steps", 1)):
            inputs, targets = task.batch(torch.tensor([rank]), step)
            optimizer.zero_grad()
            F.cross_entropy(model(inputs[0]), targets[0]).backward()
            optimizer.step()
        loss = []  # with pooled statistics, and with estimated ones
        for batches in (None, [task.each_batch(torch.tensor([rank]), step)[0] for step in range(11)]):
            with optimizer.average_model(batches), torch.no_grad():
                loss.append(F.cross_entropy(model.eval()(task.test_inputs), task.test_targets))
        results[name] = (
            task.layout.flatten(model),
            dict(model.named_buffers()),
            loss,
            int(optimizer.net.meter.bits[rank]),
        )
    gossip.disconnect()
    return results


@pytest.fixture(scope="module")
def wrapped_results(tmp_path_factory):
    folder = tmp_path_factory.mktemp("buffers")
    return made_once(tmp_path_factory, "buffers", lambda: values(launch(train_wrapped, N, folder)))


@pytest.mark.parametrize("name", CASES)
def test_simulate_matches_wrap_including_buffers(name, wrapped_results):
    algorithm, options = CASES[name]
    task, mixing = make_problem(name)
    rows, buffers, losses, bits = zip(*(worker[name] for worker in wrapped_results))
    runs = [gossip.simulate(task, algorithm(optimizer=SGD), mixing, ROUNDS, **options) for _ in range(2)]
    *_, (_, last) = zip(*runs)  # two runs of one task do not disturb each other
    assert_close(last.x, torch.stack(rows))
    assert_close(task.oracle.buffers.of(range(N)), list(buffers))
    for task.oracle.buffers.pools, loss in zip((True, False), losses[0]):
        assert_close(task.evaluate(last.x.mean(0, keepdim=True))["loss"][0], loss)
    assert last.bits == sum(bits)
