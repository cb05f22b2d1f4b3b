"""Makes sure that `make test-integration` and `make test-data` find their tests.

They collect only the files whose text has their mark. `make test` collects all, and so sees a test that they would miss.
"""

import functools

import pytest

SEARCHED_MARKS = ("integration", "data")


@functools.cache
def is_found(path, mark: str) -> bool:
    """Return whether `files_with` in the Makefile lists this file for the mark."""
    return path.match("test_*.py") and f"mark.{mark}" in path.read_text(encoding="utf-8")


def check_marks(items) -> None:
    """Raise if a test has a mark that its file does not spell out, such as one that it has imported."""
    for item in items:
        for mark in item.iter_markers():
            if mark.name in SEARCHED_MARKS and not is_found(item.path, mark.name):
                raise pytest.UsageError(
                    f"{item.nodeid} is marked {mark.name}, but `make test-{mark.name}` would not find it. "
                    f"Write pytest.mark.{mark.name} in the test's own file."
                )
