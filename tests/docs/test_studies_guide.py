"""The manual gives the command of every study."""

import importlib
import re
import runpy
import sys
from pathlib import Path

import pytest

from experiments import studies
from tests.support.guides import page

FOLDER = Path(studies.__file__).parent
TABLE = page("development/contributing.md").partition("## The scripts behind this manual")[2].partition("\n## ")[0]


def test_every_study_is_documented_and_has_a_main():
    named = re.findall(r"`(\w+)`", " ".join(re.findall(r"^\| (.*?) \|", TABLE, re.MULTILINE)))
    modules = {path.stem: path.stem for path in FOLDER.glob("[!_]*.py")}
    del modules["choco_authors"]  # the resolvers of study=choco_authors, which `gossip-sgd train` runs
    modules |= {path.parent.name: f"{path.parent.name}.__main__" for path in FOLDER.glob("*/__main__.py")}
    assert sorted(named) == sorted(modules)
    assert all(callable(importlib.import_module(f"experiments.studies.{name}").main) for name in modules.values())


@pytest.mark.parametrize(
    ("name", "word", "code"), [("demo", "--help", 0), ("topologies", "-h", 0), ("attacks", "n=8", 2)]
)
def test_study_exits_early_on_help_or_unused_option(name, word, code, monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", [name, word])
    monkeypatch.delitem(sys.modules, f"experiments.studies.{name}", raising=False)
    with pytest.raises(SystemExit) as ended:
        runpy.run_module(f"experiments.studies.{name}", run_name="__main__", alter_sys=True)
    assert ended.value.code == code
    said = capsys.readouterr()
    assert (f"python -m experiments.studies.{name}" if code == 0 else "no options, got n=8") in said.out + said.err
