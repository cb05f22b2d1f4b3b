"""A minimal algorithm is D-PSGD, and mistakes in a user's own classes are named."""

from dataclasses import dataclass

import pytest
import torch

import gossip
import graphs
from gossip.clocks.live.pair import refuse_unless_pairwise


@dataclass(frozen=True)
class DPSGD(gossip.Algorithm):
    optimizer: gossip.OptimizerFactory = gossip.sgd
    mixes = ("x",)  # the exchange is x ← W x
    overlaps = True  # x may change while a message is in flight

    def init(self, x, net):
        return gossip.ModelState(x, gossip.LocalOptimizer(self.optimizer, x))

    def compute(self, state, grad):
        state.opt.step(state.x, grad(state.x))
        return state


def test_live_clock_accepts_minimal_algorithm():
    assert refuse_unless_pairwise(DPSGD()) is None


@pytest.mark.parametrize("options", [{}, {"overlap": True}, {"clock": gossip.Asynchronous()}])
def test_minimal_algorithm_matches_builtin_dpsgd(options):
    b = torch.randn(6, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    ends = []
    for algorithm in (DPSGD(), gossip.DPSGD()):
        (*_, last) = gossip.simulate(
            lambda x, workers, step: x - b[workers],
            algorithm,
            graphs.ring(6),
            30,
            x0=torch.zeros(4, dtype=torch.float64),
            **options,
        )
        ends.append(last.x.clone())
    assert torch.equal(*ends)


@pytest.mark.parametrize("name", ["compute", "receive"])
def test_method_that_returns_no_state_raises(name):
    forgetful = type("Forgetful", (DPSGD,), {name: lambda self, state, _: None})
    with pytest.raises(TypeError, match=f"Forgetful.{name} returned None"):
        list(gossip.simulate(lambda x, *_: x, forgetful(), graphs.ring(3), 1, x0=torch.zeros(1)))


def test_compressor_that_returns_no_payload_raises():
    class Wrong:
        gamma = 0.5

        def __call__(self, x, key=None):
            return x

    with pytest.raises(TypeError, match=r"Wrong must return a gossip.Payload, got Tensor"):
        gossip.consensus(torch.randn(4, 3), graphs.ring(4), 2, compressor=Wrong(), gamma=0.5)
