"""The parts of one's own that the README shows work as they stand."""

import re
import subprocess
from pathlib import Path

import pytest
import torch

import gossip
import graphs
from tests.support.guides import blocks, ran

README = Path(__file__).parents[2] / "README.md"


TEXT = README.read_text(encoding="utf-8")


@pytest.fixture(scope="module")
def shown():
    """What the code blocks define, and what they print."""
    names, said = ran(*blocks(TEXT))
    return names | {"said": said}


def test_its_links_lead_somewhere():
    for path in re.findall(r"\]\(([^)#]+)\)", TEXT):
        assert (README.parent / path).exists(), path


def test_a_shell_can_read_the_commands_of_all_guides():
    guides = [path for name in ("gossip", "graphs", "experiments") for path in (README.parent / name).rglob("*.md")]
    commands = [block for path in (README, *guides) for block in blocks(path.read_text(encoding="utf-8"), "bash")]
    assert len(commands) > 10
    found = subprocess.run(["bash", "-n"], input="".join(commands), capture_output=True, text=True, check=False)
    assert not found.stderr, found.stderr  # such as parentheses without quotes


def test_the_notebook_says_what_is_known(shown):
    (ratio, slem), dpsgd, diffusion, choco = shown["said"]
    assert 0 < float(ratio) < slem**50  # the mean square of a mixture of modes
    assert [name for name, *_ in (dpsgd, diffusion, choco)] == ["DPSGD", "ExactDiffusion", "Choco"]
    assert diffusion[1] < 1e-4 < dpsgd[1]  # biased
    assert choco[2] < 0.5 * dpsgd[2]


def test_an_algorithm_of_ones_own_is_dpsgd(shown):
    b = torch.randn(6, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    ends = []
    for algorithm in (shown["DPSGD"](), gossip.DPSGD()):
        (*_, last) = gossip.simulate(
            lambda x, workers, step: x - b[workers],
            algorithm,
            graphs.ring(6),
            30,
            x0=torch.zeros(4, dtype=torch.float64),
        )
        ends.append(last.x.clone())
    assert torch.equal(*ends)


@pytest.mark.parametrize("name", ["compute", "receive"])
def test_a_map_that_forgets_to_return_the_state_is_named(shown, name):
    forgetful = type("Forgetful", (shown["DPSGD"],), {name: lambda self, state, _: None})
    with pytest.raises(TypeError, match=f"Forgetful.{name} returned None"):
        list(gossip.simulate(lambda x, *_: x, forgetful(), graphs.ring(3), 1, x0=torch.zeros(1)))


def test_a_compressor_that_makes_no_payload_is_refused():
    class Wrong:
        gamma = 0.5

        def __call__(self, x, key=None):
            return x

    with pytest.raises(TypeError, match=r"Wrong made a Tensor. A compressor makes a gossip.Payload"):
        gossip.consensus(torch.randn(4, 3), graphs.ring(4), 2, compressor=Wrong(), gamma=0.5)
