"""Tables of the manual that are made from the code: `python -m tests.tables [PAGE ...]` rewrites them.

`<!-- table: NAME -->` in a page stands for `TABLES[NAME]()` of one of the modules tests/docs/tables_*.py.
"""

import importlib
import re
import sys
from collections.abc import Iterable
from pathlib import Path

from tests.support.guides import PAGES, ROOT


def filled(text: str) -> str:
    """A page with its current tables."""
    tables = {}
    for path in ROOT.glob("tests/docs/tables_*.py"):
        tables |= importlib.import_module(f"tests.docs.{path.stem}").TABLES

    def current(found: re.Match) -> str:
        return f"<!-- table: {found[1]} -->\n{tables[found[1]]()}\n<!-- end -->"

    return re.sub(r"<!-- table: (\w+) -->\n.*?<!-- end -->", current, text, flags=re.DOTALL)


def table(head: str, rows: Iterable[Iterable[object]]) -> str:
    """A table in Markdown; `head` names the columns."""
    columns = head.split(" | ")
    lines = [f"| {head} |", "|" + "---|" * len(columns)]
    return "\n".join(lines + [f"| {' | '.join(map(str, row))} |" for row in rows])


if __name__ == "__main__":
    for page in map(Path, sys.argv[1:] or PAGES):
        page.write_text(filled(page.read_text(encoding="utf-8")), encoding="utf-8")
