"""Makes sure that each tier of the Makefile finds its tests.

`make test` collects only what tests/quick.txt lists, and `make test-integration` and `make test-data` only the files whose text
has their mark. `make test-unit` collects all files, and so sees a test that they would miss.
"""

import functools
import re
from pathlib import Path

import pytest

SEARCHED_MARKS = ("integration", "data")
QUICK = re.findall(r"^[a-z].*", (Path(__file__).parents[1] / "quick.txt").read_text(encoding="utf-8"), re.MULTILINE)
_QUICK_ID = re.compile(rf"({'|'.join(map(re.escape, QUICK))})($|/|::|\[)")


def mark_quick(items) -> None:
    """Mark the tests of `make test`, so that the other tiers can leave them out."""
    for item in items:
        if _QUICK_ID.match(item.nodeid):
            item.add_marker("quick")


@functools.cache
def is_found(path, mark: str) -> bool:
    """Return whether `files_with` in the Makefile lists this file for the mark."""
    return path.match("test_*.py") and f"mark.{mark}" in path.read_text(encoding="utf-8")


def check_marks(items) -> None:
    """Raise if a test has a mark that its file does not spell out, such as one that it has imported."""
    for item in items:
        for mark in item.iter_markers():
            if mark.name == "quick":
                raise pytest.UsageError(f"{item.nodeid} is marked quick by hand. List it in tests/quick.txt instead.")
            if mark.name in SEARCHED_MARKS and not is_found(item.path, mark.name):
                raise pytest.UsageError(
                    f"{item.nodeid} is marked {mark.name}, but `make test-{mark.name}` would not find it. "
                    f"Write pytest.mark.{mark.name} in the test's own file."
                )
