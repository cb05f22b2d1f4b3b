"""The guide of studies: its commands, its figures and its settings are all that there are."""

import importlib
import re
import runpy
import sys
from pathlib import Path

import pytest

from experiments import studies
from tests.support.guides import blocks

FOLDER = Path(studies.__file__).parent
TEXT = (FOLDER / "README.md").read_text(encoding="utf-8")


def test_every_study_has_its_command_which_is_one():
    (commands,) = blocks(TEXT, "bash")
    named = re.findall(r"python -m experiments\.studies\.(\w+)", commands)
    assert sorted(named) == sorted(path.stem for path in FOLDER.glob("[!_]*.py"))
    assert all(callable(importlib.import_module(f"experiments.studies.{name}").main) for name in named)


@pytest.mark.parametrize(
    ("name", "word", "code"), [("demo", "--help", 0), ("topologies", "-h", 0), ("attacks", "n=8", 2)]
)
def test_no_study_begins_for_help_nor_with_an_option_that_it_ignores(name, word, code, monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", [name, word])
    monkeypatch.delitem(sys.modules, f"experiments.studies.{name}", raising=False)
    with pytest.raises(SystemExit) as ended:
        runpy.run_module(f"experiments.studies.{name}", run_name="__main__", alter_sys=True)
    assert ended.value.code == code
    said = capsys.readouterr()
    assert (f"python -m experiments.studies.{name}" if code == 0 else "n=8 has no effect") in said.out + said.err


def test_every_figure_is_shown_or_stands_in_the_main_guide():
    shown = set(re.findall(r"!\[[^\]]*\]\((\w+\.png)\)", TEXT))
    assert shown | {"demo.png"} == {path.name for path in FOLDER.glob("*.png")}
