"""The targets of the Makefile divide the tests among them: `.ci/run` runs no test twice, and no test is left out of all."""

import itertools
import re
import subprocess
from types import SimpleNamespace

import pytest

from tests.support import tiers
from tests.support.guides import ROOT

MAKEFILE = (ROOT / "Makefile").read_text(encoding="utf-8")
TIERS = ["test", "test-unit", "test-integration", "test-data"]
MARKS = ("slow", "quick", "integration", "data")


def recipe(target):
    return re.search(rf"^{target}:.*\n((?:\t.*\n)+)", MAKEFILE, re.MULTILINE)[1]


def selects(target, marks):
    """Evaluate the target's option -m, which has the syntax of Python."""
    expression = re.search(r'pytest -m "(.*?)"', recipe(target))[1]
    return eval(expression, {name: name in marks for name in (*MARKS, "verify")})


@pytest.mark.parametrize("marks", [marks for k in range(5) for marks in itertools.combinations(MARKS, k)], ids=str)
def test_a_test_runs_in_exactly_one_tier_unless_it_is_slow(marks):
    chosen = [tier for tier in TIERS if selects(tier, marks)]
    assert len(chosen) == (0 if "slow" in marks else 1)
    assert selects("test-all", marks)
    for mark in re.findall(r"files_with,(\w+)", "".join(map(recipe, chosen))):
        assert mark in marks
        assert mark in tiers.SEARCHED_MARKS


def test_the_script_and_the_workflow_run_every_tier():
    assert f"set -- {' '.join(TIERS)} test-3.15\n" in (ROOT / ".ci/run").read_text(encoding="utf-8")
    assert f"tier: [{', '.join(TIERS)}]" in (ROOT / ".github/workflows/ci.yml").read_text(encoding="utf-8")


@pytest.mark.parametrize("mark", tiers.SEARCHED_MARKS)
def test_the_makefile_finds_the_files_that_the_check_expects(mark):
    search = re.search(r"^files_with = \$\$\((.*)\)$", MAKEFILE, re.MULTILINE)[1].replace("$(1)", mark)
    found = subprocess.check_output(["sh", "-c", search], cwd=ROOT, text=True).split()
    assert found
    assert {ROOT / name for name in found} == {p for p in (ROOT / "tests").rglob("*.py") if tiers.is_found(p, mark)}


@pytest.mark.parametrize("mark", tiers.SEARCHED_MARKS)
def test_a_mark_that_the_makefile_would_miss_is_refused(mark, tmp_path):
    def items(name, text):
        (tmp_path / name).write_text(text)
        return [SimpleNamespace(nodeid=name, path=tmp_path / name, iter_markers=lambda: [getattr(pytest.mark, mark)])]

    tiers.check_marks(items("test_own.py", f"@pytest.mark.{mark}"))
    with pytest.raises(pytest.UsageError, match=f"test_imported.py is marked {mark}"):
        tiers.check_marks(items("test_imported.py", "from tests.other import long_running"))


def test_make_test_collects_exactly_what_is_marked_quick():
    search = re.search(r"\$\$\((.*)\)", recipe("test"))[1]
    assert subprocess.check_output(["sh", "-c", search], cwd=ROOT, text=True).split() == tiers.QUICK
    assert {"graphs", "gossip", "experiments"} <= set(tiers.QUICK), "no other tier collects the doctests"
    for entry in tiers.QUICK:
        path, _, function = entry.partition("::")
        assert (ROOT / path).exists()
        assert not function or f"def {function}(" in (ROOT / path).read_text(encoding="utf-8")


def test_only_listed_tests_are_quick():
    def is_quick(nodeid):
        marks = []
        tiers.mark_quick([SimpleNamespace(nodeid=nodeid, add_marker=marks.append)])
        return marks == ["quick"]

    function = next(entry for entry in tiers.QUICK if "::" in entry)
    assert all(
        map(is_quick, [function, f"{function}[1]", "gossip/rng.py::gossip.rng", "tests/test_tiers.py::test_new"])
    )
    assert not any(map(is_quick, [f"{function}_too", "tests/gossip/test_new.py::test_new"]))
    with pytest.raises(pytest.UsageError, match="List it in tests/quick.txt"):
        tiers.check_marks([SimpleNamespace(nodeid="test_new", iter_markers=lambda: [pytest.mark.quick])])
