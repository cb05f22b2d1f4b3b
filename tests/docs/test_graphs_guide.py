"""The guide of graphs: its tables are those of the code and name everything, its examples print what they say."""

import inspect
import math
import re
import shlex

import matplotlib as mpl
import pytest

import graphs
from graphs.__main__ import main
from tests.docs.tables_graphs import GUIDE, SCHEDULES, TABLES, TOPOLOGIES, WEIGHTS
from tests.support.guides import blocks, lines, ran
from tests.tables import filled

TEXT = GUIDE.read_text(encoding="utf-8")
COMMANDS = [line for block in blocks(TEXT, "bash") for line in block.splitlines()]


def test_the_tables_are_those_of_the_code():
    assert filled(TEXT, TABLES) == TEXT, "run python -m tests.tables"


def test_every_function_is_named():
    public = {name for name in graphs.__all__ if inspect.isfunction(getattr(graphs, name))}
    named = set(re.findall(r"`(?:graphs\.)?(\w+)[(`]", TEXT)) | set(re.findall(r"graphs\.(\w+)\(", TEXT))
    assert public - named == set()
    made = {"Topology": TOPOLOGIES, "Schedule": SCHEDULES, "Tensor": WEIGHTS}
    for kind, calls in made.items():
        listed = {call.partition("(")[0] for call in calls}
        modules = {getattr(graphs, name).__module__ for name in listed}
        makers = {
            name
            for name in public
            if getattr(graphs, name).__module__ in modules
            and getattr(inspect.signature(getattr(graphs, name)).return_annotation, "__name__", "") == kind
        }
        assert makers - listed <= {"as_schedule"}, kind


def test_the_python_prints_what_it_says():
    said = lines(ran(*blocks(TEXT))[1])
    told = "\n".join(said)
    for words in ("0.0234", "7.39", "('Rome', 'Bern', 'Paris', 'London') [2, 2, 3, 1] 2 True", "37 workers"):
        assert words in told
    assert "0.0 6" in said


@pytest.mark.parametrize("command", COMMANDS)
def test_the_command_runs(command, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    mpl.use("agg")
    _, *flags = shlex.split(command, comments=True)
    assert flags[:2] == ["-m", "graphs"]
    assert main(flags[2:]) == 0
    assert "gap" in capsys.readouterr().out


def test_the_gap_of_a_long_ring_has_ten_digits():
    exact = 4 / 3 * math.sin(math.pi / 10**5) ** 2
    assert graphs.gap(graphs.metropolis(graphs.ring(10**5))) == pytest.approx(exact, rel=1e-10)
