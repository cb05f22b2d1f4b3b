"""The tables of the guides, made from the code: `python -m tests.tables` writes them all."""

import importlib
import re
from collections.abc import Callable, Iterable
from pathlib import Path

GUIDES = ("experiments", "graphs", "compress", "algorithms")


def filled(text: str, tables: dict[str, Callable[[], str]]) -> str:
    """The guide with its tables."""

    def table(found: re.Match) -> str:
        return f"<!-- table: {found[1]} -->\n{tables[found[1]]()}\n<!-- end -->"

    return re.sub(r"<!-- table: (\w+) -->\n.*?<!-- end -->", table, text, flags=re.DOTALL)


def table(head: str, rows: Iterable[Iterable[object]]) -> str:
    """A table in Markdown; `head` names the columns."""
    columns = head.split(" | ")
    lines = [f"| {head} |", "|" + "---|" * len(columns)]
    return "\n".join(lines + [f"| {' | '.join(map(str, row))} |" for row in rows])


def write(guide: Path, tables: dict[str, Callable[[], str]]) -> None:
    """Write the tables into the guide."""
    guide.write_text(filled(guide.read_text(encoding="utf-8"), tables), encoding="utf-8")


if __name__ == "__main__":
    for name in GUIDES:
        made = importlib.import_module(f"tests.docs.tables_{name}")
        write(made.GUIDE, made.TABLES)
