"""With buffers="mix", the methods with a server send the buffers through it, and workers without a peer stay in step."""

import copy
from dataclasses import dataclass
from functools import partial

import pytest
import torch
from torch import nn

import gossip
import graphs
from experiments.data.partition import iid
from experiments.data.supervised.task import Supervised
from gossip.algorithms.federated.fedavg import _sample_workers
from gossip.testing.threads import in_threads
from tests.support.wrapped_threads import wrapped_in_threads

N, ROUNDS = 4, 6
SAMPLES = (5, 1, 2, 3)
SGD = partial(torch.optim.SGD, lr=0.05)
GRAPH = graphs.complete(N)
assert_close = partial(torch.testing.assert_close, rtol=0, atol=1e-10)


def make_task():
    data = torch.randn(48, 3, generator=torch.Generator().manual_seed(0)), torch.arange(48) % 2
    return Supervised(
        lambda: nn.Sequential(nn.BatchNorm1d(3), nn.Linear(3, 2)), data, data, iid, N, batch=6, dtype="float64"
    )


def list_samples():
    samples = [_sample_workers(0, round, N, 2) for round in range(ROUNDS + 1)]
    assert {0 in sample for sample in samples[1:]} == {True, False}  # the server is idle in some rounds
    return samples


def test_statistics_equal_a_plain_loop_and_take_two_hops():
    task = make_task()
    samples = list_samples()
    means = torch.zeros(N, 3, dtype=torch.float64)
    algorithm = gossip.FedAvg(SGD, count=2, samples=SAMPLES)
    run = gossip.simulate(task, algorithm, GRAPH, ROUNDS, buffers="mix")
    for round in range(ROUNDS):
        record = next(run)
        senders = list(samples[round])
        means[senders] = 0.9 * means[senders] + 0.1 * task.batch(torch.tensor(senders), round)[0].mean(1)
        weights = torch.tensor(SAMPLES).double()[senders]
        means[list(samples[round + 1])] = weights @ means[senders] / weights.sum()
        assert_close(torch.stack([each["0.running_mean"] for each in task.oracle.buffers.of(range(N))]), means)
    transfers = sum(worker != 0 for sample in (*samples[:-1], *samples[1:]) for worker in sample)
    assert record.bits == transfers * 64 * (14 + 7)  # parameters; means, variances and their weight


def test_buffers_take_the_time_of_two_more_hops():
    cost = gossip.Cost(gossip.work.Constant(0.0), gossip.links.Links(latency=1.0, bandwidth=float("inf")))
    *_, last = gossip.simulate(make_task(), gossip.FedAvg(SGD), GRAPH, 3, buffers="mix", cost=cost)
    assert last.seconds == pytest.approx(3 * 4)


@pytest.mark.parametrize("method", [gossip.FedAvg, gossip.FedProx, gossip.SCAFFOLD])
def test_wrap_equals_the_simulation(method):
    algorithm = method(SGD, count=2, samples=SAMPLES)
    task = make_task()
    batches = [[task.each_batch(torch.tensor([worker]), step)[0] for step in range(ROUNDS)] for worker in range(N)]
    models = [copy.deepcopy(task.oracle.model) for _ in range(N)]

    def train(transport):
        model = models[transport.rank]
        optimizer = gossip.wrap(
            SGD(model.parameters()),
            method(count=2, samples=SAMPLES),
            GRAPH,
            model=model,
            transport=transport,
            buffers="mix",
        )
        for inputs, targets in batches[transport.rank]:
            optimizer.zero_grad()
            if gossip.is_active(optimizer):
                nn.functional.cross_entropy(model(inputs), targets).backward()
            optimizer.step()
        return int(optimizer.net.meter.bits[transport.rank])

    bits = wrapped_in_threads(N, train)
    *_, last = gossip.simulate(task, algorithm, GRAPH, ROUNDS, buffers="mix")
    assert last.bits == sum(bits)
    assert_close(last.x, torch.stack([task.layout.flatten(model) for model in models]))
    assert_close(task.oracle.buffers.of(range(N)), [dict(model.named_buffers()) for model in models])


@dataclass(frozen=True)
class PairThenAll(gossip.DPSGD):
    def communicate(self, state, net):
        net.follow(torch.block_diag(torch.full((2, 2), 0.5), torch.eye(N - 2)).double())
        net.mix(state.x)
        net.follow_schedule()
        net.mix(state.x)
        return state


@pytest.mark.parametrize("blocks", [[[0], [1], [2], [3]], [[0, 1], [2], [3]], [[0], [1], [2, 3]]])
def test_a_worker_that_sits_out_one_exchange_joins_the_next(blocks):
    def mix(placement, transport):
        net = gossip.Network(graphs.as_schedule(GRAPH), placement, transport)
        algorithm = PairThenAll()
        return algorithm.communicate(algorithm.init(net.workers.double()[:, None], net), net).x

    assert_close(torch.cat(in_threads(blocks, mix)), torch.full((N, 1), 1.5).double())
