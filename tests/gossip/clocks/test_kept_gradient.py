"""A user's method that keeps gradients trains as if it had copied them."""

from collections import namedtuple
from dataclasses import dataclass

import pytest
import torch

import gossip
import graphs
from gossip.clocks.kept_gradient import protect_gradient

State = namedtuple("State", "x last older opt")
COST = gossip.Cost(gossip.work.Constant(0.01))


@pytest.fixture(autouse=True)
def disconnected():
    yield
    gossip.disconnect()


@dataclass(frozen=True)
class Keeping(gossip.Algorithm):
    optimizer: gossip.OptimizerFactory = gossip.sgd
    copies: bool = False
    mixes = ("x",)
    overlaps = True

    def init(self, x, net):
        return State(x, torch.zeros_like(x), torch.zeros_like(x), gossip.LocalOptimizer(self.optimizer, x))

    def compute(self, state, grad):
        g = grad(state.x).clone() if self.copies else grad(state.x)
        state.opt.step(state.x, g + state.last / 2 - state.older / 4)
        if not self.copies:
            return state._replace(last=g, older=state.last)
        state.older.copy_(state.last)
        state.last.copy_(g)
        return state


class WithIdleWorkers(Keeping):
    def select_active_rows(self, state):
        return torch.arange(len(state.x)) != 1


@pytest.mark.parametrize(
    ("method", "options"),
    [
        (Keeping, {}),
        (Keeping, {"overlap": True, "local_steps": 2}),
        (Keeping, {"clock": gossip.Asynchronous()}),
        (Keeping, {"clock": "live", "cost": COST}),
        (Keeping, {"interval": 0.03, "cost": COST}),
        (WithIdleWorkers, {}),
    ],
)
def test_kept_gradients_equal_copied_ones_under_every_clock(method, options):
    buffer = torch.zeros(4, 3)

    def gradient(x, workers, step):
        return torch.sub(x, workers[:, None], out=buffer[: len(x)])

    kept, copied = (
        list(gossip.simulate(gradient, method(copies=copies), graphs.ring(4), 6, x0=torch.ones(3), **options))[-1]
        for copies in (False, True)
    )
    assert torch.equal(kept.x, copied.x)


class FromDPSGD(Keeping, gossip.DPSGD):
    """Inherits reads_gradient = False."""


@pytest.mark.parametrize(("method", "options"), [(Keeping, {}), (Keeping, {"clock": "live"}), (FromDPSGD, {})])
def test_kept_gradients_follow_the_formula_under_wrap(method, options):
    model = torch.nn.Linear(1, 1, bias=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer = gossip.wrap(optimizer, method(), graphs.complete(1), model=model, **options)
    x, last, older = model.weight.item(), 0, 0
    for _ in range(5):
        optimizer.zero_grad()
        ((model.weight - 3).square().sum() / 2).backward()
        optimizer.step()
        x, last, older = x - 0.1 * (x - 3 + last / 2 - older / 4), x - 3, last
    optimizer.finish()
    assert model.weight.item() == pytest.approx(x, abs=1e-5)


def test_built_in_steps_get_no_copy():
    class Inheriting(gossip.Choco):
        pass

    for algorithm in (gossip.DPSGD(), gossip.GradientTracking(), gossip.ADPSGD(), Inheriting()):
        assert protect_gradient(algorithm, torch.neg) is torch.neg


class Newton(torch.optim.SGD):
    def step(self):
        (p,) = self.param_groups[0]["params"]
        (curvature,) = torch.autograd.grad(p.grad, p)
        p.data -= p.grad.data / curvature


@pytest.mark.parametrize(("inner", "change", "expected"), [(Newton, lambda g: g, 3), (torch.optim.SGD, torch.neg, -6)])
def test_own_compute_passes_on_or_changes_a_gradient_with_a_graph(inner, change, expected):
    class Own(gossip.DPSGD):
        def compute(self, state, grad):
            return super().compute(state, lambda x: change(grad(x)))

    x = torch.nn.Parameter(torch.zeros(1))
    optimizer = gossip.wrap(inner([x], lr=1), Own(), graphs.complete(1))
    (x.grad,) = torch.autograd.grad((x - 3).square(), x, create_graph=True)
    optimizer.step()
    assert x.item() == expected
