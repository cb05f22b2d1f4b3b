"""Models and tokens that walk while workers keep copies: Walkman, Walk Proximal Gradient, API-BCD."""

import pytest
import torch

import gossip
import graphs
from gossip import Network, lockstep
from tests.support import slow_unless
from tests.support.placed import SCHEDULES, D, N, Problem, sgd

H, B = (torch.tensor(v, dtype=torch.float64)[:, None] for v in ([1, 3, 2, 5], [1, -1, 2, 0]))
START = torch.zeros(1, dtype=torch.float64)
ROUND = torch.eye(4, dtype=torch.float64).roll(1, 0)  # from worker i to i + 1


def gradient(x, *_):
    return H * (x - B)


def test_walk_proximal_gradient_matches_reference_values():
    """x after 4 and 8 visits, from an independent computation."""
    algorithm = gossip.Walkman(sgd(0.05), dual=False)
    run = gossip.simulate(gradient, algorithm, graphs.static(ROUND), 8, x0=START, every=4, force=True)
    with pytest.warns(UserWarning, match="forced"):  # it is periodic
        found = [float(r.x[0]) for r in run]
    assert found == pytest.approx([0.0268718262, 0.0565165250], abs=1e-10)


@pytest.mark.parametrize("dual", [True, False])
def test_walkman_matches_reference_formula(dual):
    problem, net, eta = Problem.drawn(noise=0.0), Network(SCHEDULES["ring"]), 0.2
    algorithm, zero = gossip.Walkman(sgd(eta), dual=dual), torch.zeros(N, D, dtype=torch.float64)
    x, y, z, at, visited = zero[0], zero.clone(), zero.clone(), 0, set()
    loop = lockstep(
        algorithm, lambda x, t: problem.gradient(x, net.workers, t), net, algorithm.init(zero.clone(), net), 60
    )
    for _, state in loop:
        g = problem.gradient(y if dual else x.expand(N, D), net.workers, 0)[at]
        y[at] = x + z[at] - eta * g
        z[at] = eta * g if dual else 0
        x, at = (y - z).mean(0), int(state.at)
        visited.add(at)
        assert torch.allclose(state.x[at], x, rtol=0, atol=1e-12)
        assert torch.allclose(state.y, y, rtol=0, atol=1e-12)
    assert len(visited) > 4


@pytest.mark.parametrize("tokens", [slow_unless(False, 1), 3])
def test_api_bcd_converges_to_closed_form_fixed_point(tokens):
    a = H / (H + tokens)
    z = (a * B).sum() / a.sum()
    algorithm = gossip.APIBCD(sgd(0.1), tokens=tokens)
    *_, last = gossip.simulate(gradient, algorithm, graphs.complete(4), 400, x0=START, local_steps=5, every=400)
    assert torch.allclose(last.x, (H * B + tokens * z) / (H + tokens), rtol=0, atol=1e-6)
    assert 200 * tokens < last.messages <= 400 * tokens
    assert last.bits == 64 * last.messages
