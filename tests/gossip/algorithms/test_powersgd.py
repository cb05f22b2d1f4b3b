"""PowerSGD against torch's communication hook, and under the laws with matrices that it compresses."""

import math

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook

import gossip
import graphs
from gossip import PowerSGD
from gossip.compress.factors import MAX_INDEXED
from gossip.testing import check_algorithm
from tests.support import launch, values
from tests.support.placed import sgd

N, STEPS, RANKS = 2, 6, (1, 3)
OPTIMIZER = sgd(0.05, momentum=0.9, weight_decay=0.01)


def model():
    """With rank 3 the last matrix is sent whole."""
    torch.manual_seed(0)
    layers = nn.Conv1d(4, 12, 3), nn.Tanh(), nn.Flatten(), nn.Linear(24, 10), nn.Tanh(), nn.Linear(10, 3)
    return nn.Sequential(*layers).double()


def loss(module, worker, step):
    generator = torch.Generator().manual_seed(N * step + worker)
    return (module(torch.randn(16, 4, 4, generator=generator).double()) - worker).square().mean()


def first_directions(parameters, rank):
    """The first Q of the matrices that are compressed, one behind the other."""
    sides = [(len(p), p[0].numel()) for p in parameters]
    return torch.cat([torch.arange(b * rank).double().square().sin() for a, b in sides if rank * (a + b) < a * b])


def train(module, optimizer, worker):
    for step in range(STEPS):
        optimizer.zero_grad()
        loss(module, worker, step).backward()
        optimizer.step()
    return nn.utils.parameters_to_vector(module.parameters()).detach()


def by_the_hook(worker, rank):
    module = nn.parallel.DistributedDataParallel(model())
    state = powerSGD_hook.PowerSGDState(None, rank, start_powerSGD_iter=2, min_compression_rate=1)

    def hook(state, bucket):
        if state.iter == 2:
            state.q_memory_dict[0] = first_directions(bucket.parameters(), rank)
            heights = [len(p) for p in bucket.parameters() if rank * (len(p) + p[0].numel()) < p.numel()]
            state.p_memory_dict[0] = torch.zeros(rank * sum(heights), dtype=torch.float64)
        return powerSGD_hook.powerSGD_hook(state, bucket)

    module.register_comm_hook(state, hook)
    for _ in range(2):  # the hook does not compress these, so they make no step
        loss(module, worker, 0).backward()
    return train(module, OPTIMIZER(module.parameters()), worker)


class Started(PowerSGD):
    def init(self, x, net):
        state = super().init(x, net)
        state.q.copy_(first_directions(model().parameters(), self.rank))
        return state


def both(worker, size, store):
    transport, results = gossip.connect(worker, size, store), []
    for rank in RANKS:
        module = model()
        optimizer = gossip.wrap(
            OPTIMIZER(module.parameters()), Started(rank=rank), graphs.complete(N), transport=transport
        )
        results.append((train(module, optimizer, worker), by_the_hook(worker, rank)))
    dist.barrier()
    return results


@pytest.mark.integration
def test_powersgd_matches_torch_ddp_hook(tmp_path):
    first, second = values(launch(both, N, tmp_path))
    for (own, hooked), (other, _) in zip(first, second):
        torch.testing.assert_close(own, hooked, rtol=0, atol=1e-10)
        assert torch.equal(own, other)
    assert (first[0][0] - first[1][0]).abs().max() > 1e-3, "the rank makes no difference, so nothing was compressed"


def test_powersgd_passes_conformance_checks():
    report = check_algorithm(PowerSGD(rank=1), graphs.ring(3))
    assert {"placement", "resume", "exact", "restart"} <= set(report.passed)


@pytest.mark.parametrize("scale", [0.0, 1e-30, 1.0])
def test_low_rank_gradient_is_applied_exactly(scale):
    g = scale * torch.outer(torch.arange(1.0, 21), torch.arange(20.0).cos()).flatten()
    *_, last = gossip.simulate(
        lambda x, *_: g.expand_as(x), PowerSGD(sgd(1.0), 3), graphs.ring(3), 4, x0=torch.zeros(400)
    )
    torch.testing.assert_close(last.x[0], -4 * g, rtol=1e-4, atol=1e-4)


@pytest.mark.parametrize("rank", [0, 1.5, "2"])
def test_rank_must_be_a_positive_integer(rank):
    with pytest.raises(ValueError, match="rank must be an integer >= 1"):
        PowerSGD(rank=rank)


# Equal shapes at equal and at unequal distances, lengths that share a padded batch and that do not, and small matrices.
BLOCK = [(12, 12), (12,), (12, 12), (30, 12), (3, 2), (12, 2, 15), (0,)]
SHAPES = [(200, 12), *BLOCK * 3, (5,), (30, 12), (MAX_INDEXED + 1,)]


@pytest.mark.parametrize("n", [1, 2, 5])
def test_batched_factors_give_the_steps_of_a_loop_over_matrices(n):
    rank, sizes = 2, [math.prod(shape) for shape in SHAPES]
    generator = torch.Generator().manual_seed(0)
    gradients = torch.randn(3, n, sum(sizes), generator=generator, dtype=torch.float64)
    algorithm, net = PowerSGD(sgd(1.0), rank, SHAPES), gossip.Network(graphs.as_schedule(graphs.complete(n)))
    state = algorithm.init(torch.zeros_like(gradients[0]), net)
    state.q.copy_(torch.randn(state.q.shape[1], generator=generator))

    expected, first_q = [], state.q[0].clone()
    for shape, parts in zip(SHAPES, gradients.split(sizes, 2)):
        a, b = shape[0], math.prod(shape[1:])
        if rank * (a + b) >= a * b:
            expected.append(-parts.mean(1).sum(0))
            continue
        Q, first_q, E, X = first_q[: b * rank].view(b, rank), first_q[b * rank :], 0, 0
        for G in parts.unflatten(2, (a, b)):
            E = E + G
            P = torch.linalg.qr(E.mean(0) @ Q).Q
            Q, E = E.mean(0).T @ P, E - P @ P.T @ E
            X = X - P @ Q.T
        expected.append(X.flatten())

    for round, gradient in enumerate(gradients):
        net.begin(round)
        state = algorithm.communicate(algorithm.compute(state, lambda x, gradient=gradient: gradient), net)
    torch.testing.assert_close(state.x[0], torch.cat(expected), rtol=0, atol=1e-10)
    assert torch.equal(state.x, state.x[:1].expand(n, -1))
