"""Ten fixed seeds of the random commands. `make test-random` runs any range."""

import subprocess
import sys

import pytest

from experiments.config.validation.schema import KEYS
from tests.random_runs import drawing
from tests.support.guides import ROOT


def test_each_option_is_drawn_or_left_out_with_a_reason():
    tables = [drawing.COMMON, drawing.METHODS, drawing.SAVING, *drawing.OBSERVERS]
    tables += [alternatives for _, alternatives in drawing.TOPICS]
    drawn = {override.partition("=")[0] for table in tables for override in " ".join(table).split()}
    assert set(KEYS) - drawn == set(drawing.LEFT_OUT), "add a new option to TOPICS or LEFT_OUT in drawing.py"
    assert all(drawing.LEFT_OUT.values())


@pytest.mark.integration
def test_relations_hold_for_ten_random_commands():
    relations = ["axes", "extend", "resume", "observers", "sweep", "config", "export", "compare", "wandb", "processes"]
    command = [sys.executable, "-m", "tests.random_runs", "51", "61"]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
    for relation in relations:
        assert f" {relation} held" in result.stdout, f"choose seeds that check it:\n{result.stdout}"
