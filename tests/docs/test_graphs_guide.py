"""The pages on graphs name every function, and their commands run."""

import inspect
import math
import re

import matplotlib as mpl
import pytest

import graphs
from graphs.__main__ import main
from tests.docs.commands import invocations
from tests.docs.tables_graphs import SCHEDULES, TOPOLOGIES, WEIGHTS
from tests.support.guides import page, parse

TEXT = "".join(map(page, ("reference/graphs.md", "how-to/analyze-a-graph.md")))
SCRIPT = "".join(block.code for block in parse(TEXT) if block.language == "bash" and not block.directive)
COMMANDS = [arguments for module, arguments in invocations(SCRIPT) if module == "graphs"]


def test_every_public_function_is_documented():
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


@pytest.mark.parametrize("command", COMMANDS, ids=" ".join)
def test_documented_command_runs(command, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    mpl.use("agg")
    assert main(command) == 0
    assert "gap" in capsys.readouterr().out


def test_spectral_gap_of_large_ring_is_accurate_to_ten_digits():
    exact = 4 / 3 * math.sin(math.pi / 10**5) ** 2
    assert graphs.gap(graphs.metropolis(graphs.ring(10**5))) == pytest.approx(exact, rel=1e-10)
