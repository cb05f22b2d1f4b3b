"""An error names the way to a feature that exists under another name."""

import pytest

import experiments
from experiments.config.choice_names import METHODS
from experiments.config.cli.command_line import _OTHER_WAYS
from experiments.config.options import compose_config, make_config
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


@pytest.mark.parametrize(
    ("name", "says"),
    [
        ("dsgt", "Use algorithm=gradient_tracking"),
        ("Push-Sum", "Use algorithm=sgp"),
        ("swarm_sgd", "similar method .* Use algorithm=adpsgd local_steps=4"),
        ("EAMSGD", "similar method .* Use algorithm=easgd optimizer=momentum"),
        ("LocalSGD", "Use recipe=local_sgd"),
        ("D-PSGD", "Did you mean dpsgd"),
        ("gt_saga", "not included"),
    ],
)
def test_usual_name_gets_its_own_method(name, says):
    with pytest.raises(ValueError, match=says):
        compose_config([f"algorithm={name}"])


@pytest.mark.integration
@pytest.mark.parametrize("names", METHODS, ids=lambda names: names[0])
def test_pasted_hint_runs_in_python_with_the_options_of_the_command(names):
    common = {"task": "quadratic", "rounds": 2, "folder": None, "progress": False}
    with pytest.raises(ValueError, match="no such choice") as error:
        experiments.run(algorithm=names[-1], **common)
    hint = str(error.value).partition("Use ")[2].removesuffix(".")
    result = experiments.run(**eval(f"dict({hint})"), **common)
    assert result["round"] == 2
    expected = make_config(METHODS[names].split())
    assert all(result.config[key] == expected[key] for key in ("algorithm", "local_steps", "overlap"))
