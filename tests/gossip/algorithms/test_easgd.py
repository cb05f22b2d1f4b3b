"""EASGD against a plain loop, under `simulate`, `wrap` and the command."""

from functools import partial

import pytest
import torch
from torch.optim.lr_scheduler import ExponentialLR

import experiments
import gossip
import graphs
from tests.support.wrapped_threads import wrapped_in_threads

N, ROUNDS, LR, DECAY, SHRINK, BETA = 4, 6, 0.1, 0.05, 0.9, 0.8
H, B = torch.tensor([[1, 2, 3, 4], [4, -1, 2, 0]], dtype=torch.float64)[:, :, None]  # f_i(x) = h_i (x − b_i)² / 2
X0, RING = torch.ones(1, dtype=torch.float64), graphs.ring(N)
SGD = partial(torch.optim.SGD, lr=LR, weight_decay=DECAY)
SCHEDULER = partial(ExponentialLR, gamma=SHRINK)
assert_close = partial(torch.testing.assert_close, rtol=0, atol=1e-12)


def gradient(x, workers, step):
    return H[workers] * (x - B[workers])


def plain_loop(period, as_in_paper=False):
    x, centre = X0.repeat(N, 1), X0
    for t in range(ROUNDS * period):
        stepped = x - LR * SHRINK**t * (H * (x - B) + DECAY * x)
        force = BETA / N * ((x if as_in_paper else stepped) - centre) * ((t + 1) % period == 0)
        x, centre = stepped - force, centre + force.sum(0)
    return x


@pytest.mark.parametrize(("period", "overlap"), [(1, False), (3, False), (1, True)])
def test_simulation_follows_the_formula(period, overlap):
    algorithm = gossip.EASGD(gossip.scheduled(SGD, SCHEDULER), moving_rate=BETA)
    *_, last = gossip.simulate(gradient, algorithm, RING, ROUNDS, x0=X0, local_steps=period, overlap=overlap)
    assert_close(last.x, plain_loop(period, as_in_paper=overlap))


def test_invariant_stays_while_the_centre_catches_up():
    algorithm, net = (
        gossip.EASGD(partial(torch.optim.SGD, lr=LR), moving_rate=BETA),
        gossip.Network(graphs.as_schedule(RING)),
    )
    first = algorithm.init(X0.repeat(N, 1), net)
    first.x.add_(B)  # as local steps would
    for _, state in gossip.lockstep(algorithm, lambda x, step: torch.zeros_like(x), net, first, ROUNDS):
        assert_close(algorithm.invariant(state)[0].sum(0), (N + 1) * X0 + B.sum(0))


def test_wrap_follows_the_formula():
    def train(transport):
        x = torch.nn.Parameter(X0.clone())
        optimizer = gossip.wrap(SGD([x]), gossip.EASGD(moving_rate=BETA), RING, transport=transport, local_steps=3)
        scheduler = SCHEDULER(optimizer)
        for _ in range(3 * ROUNDS):
            x.grad = gradient(x.detach(), transport.rank, 0)
            optimizer.step()
            scheduler.step()
        return x.detach()

    assert_close(torch.stack(wrapped_in_threads(N, train)), plain_loop(3))


def test_sweep_of_the_config_follows_the_formula(tmp_path):
    problem = gossip.Problem(lambda x, i: (H[i] * (x - B[i]) ** 2).sum() / 2, N, X0)
    options = {
        "optimizer": SGD,
        "scheduler": SCHEDULER,
        "algorithm.moving_rate": BETA,
        "rounds": ROUNDS,
        "progress": False,
    }
    runs = experiments.sweep(problem, over={"local_steps": [1, 3]}, algorithm="easgd", folder=tmp_path, **options)
    assert_close([run.models for run in runs], [plain_loop(1), plain_loop(3)])


@pytest.mark.parametrize("rate", [0, 1, float("nan")])
def test_invalid_moving_rate_raises(rate):
    with pytest.raises(ValueError, match="moving_rate"):
        gossip.EASGD(moving_rate=rate)
