"""An error names the way to a feature that exists under another name."""

import pytest

from experiments.config.cli.command_line import _OTHER_WAYS
from experiments.config.options import make_config
from tests.support.command import here  # noqa: F401


@pytest.mark.integration
@pytest.mark.parametrize(
    ("typed", "says"),
    [
        ("algorithm=choco,powergossip algorithm.gamma=0.1", "algorithm=powergossip: .* Did you mean power_gossip"),
        ("scheduler.warmup=1", "warmup_epochs"),
        ("task=consensus", "gossip-sgd consensus"),
        ("algorithm=nids", "algorithm=exact_diffusion algorithm.nids=true"),
        ("algorithm=osgp", "algorithm=sgp overlap=true"),
    ],
)
def test_the_error_of_a_sweep_names_the_way(typed, says, here):  # noqa: F811
    with pytest.raises(SystemExit, match=says):
        here("-m", *typed.split())


def test_the_suggested_options_exist():
    for way in _OTHER_WAYS.values():
        assert "gossip-sgd" in way or make_config(way.split())
