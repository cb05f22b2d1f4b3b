"""`train --help` is short and true, and leads to all other options."""

import re
import sys

import pytest
import yaml

from experiments import train
from experiments.config.cli.command_line import normalize_option
from tests.support import configs


@pytest.fixture
def show(monkeypatch, capsys, tmp_path):
    monkeypatch.chdir(tmp_path)

    def show(*arguments):
        monkeypatch.setattr(sys, "argv", ["train", *arguments])
        with pytest.raises(SystemExit) as ended:
            train.cli()
        assert ended.value.code == 0
        return capsys.readouterr().out

    return show


def test_help_is_short(show):
    lines = show("--help").splitlines()
    assert len(lines) <= 70
    assert max(map(len, lines)) <= 100


def test_help_shows_the_true_defaults(show):
    defaults = re.findall(r"^  ([\w.]+=\S+)", show("--help"), re.MULTILINE)
    assert {"topology", "task", "optimizer.lr"} <= {option.partition("=")[0] for option in defaults}
    assert configs.config(*(normalize_option(option, train.CONF) for option in defaults)) == configs.config()


def test_choices_in_the_help_exist(show):
    groups = dict(re.findall(r"^  ([\w.]+).*: (.*), \.\.\.$", show("--help"), re.MULTILINE))
    assert {"recipe", "task.model"} <= set(groups)
    for group, choices in groups.items():
        assert set(choices.split(", ")) <= {path.stem for path in (train.CONF / group.replace(".", "/")).iterdir()}


def test_full_help_explains_every_option_and_shows_the_given_values(show):
    explanations, _, rest = show("--help-all", "rounds=7").partition("== The choices")
    options = set(yaml.safe_load((train.CONF / "train.yaml").read_text(encoding="utf-8")))
    assert options - set(re.findall(r"\w+", explanations)) == {"defaults", "hydra", "fitted", "before_resume"}
    assert "\nrounds: 7\n" in rest
