"""The first tutorial's algorithm is D-PSGD, and mistakes in a user's own classes are named."""

import pytest
import torch

import gossip
import graphs
from gossip.clocks.live.pair import refuse_unless_pairwise
from tests.support.guides import blocks, page, ran

TEXT = page("tutorials/first-simulation.md")


@pytest.fixture(scope="module")
def shown():
    """What the last code block defines."""
    return ran(blocks(TEXT)[-1])[0]


def test_live_clock_accepts_tutorial_algorithm(shown):
    assert refuse_unless_pairwise(shown["DPSGD"]()) is None


@pytest.mark.parametrize("options", [{}, {"overlap": True}, {"clock": gossip.Asynchronous()}])
def test_tutorial_algorithm_matches_builtin_dpsgd(shown, options):
    b = torch.randn(6, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    ends = []
    for algorithm in (shown["DPSGD"](), gossip.DPSGD()):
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
def test_method_that_returns_no_state_raises(shown, name):
    forgetful = type("Forgetful", (shown["DPSGD"],), {name: lambda self, state, _: None})
    with pytest.raises(TypeError, match=f"Forgetful.{name} returned None"):
        list(gossip.simulate(lambda x, *_: x, forgetful(), graphs.ring(3), 1, x0=torch.zeros(1)))


def test_compressor_that_returns_no_payload_raises():
    class Wrong:
        gamma = 0.5

        def __call__(self, x, key=None):
            return x

    with pytest.raises(TypeError, match=r"Wrong must return a gossip.Payload, got Tensor"):
        gossip.consensus(torch.randn(4, 3), graphs.ring(4), 2, compressor=Wrong(), gamma=0.5)
