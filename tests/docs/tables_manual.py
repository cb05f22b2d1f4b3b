"""The README's table of pages, made from their titles; `python -m tests.tables` writes it."""

from tests.support.guides import PAGES, README, ROOT, page
from tests.tables import table


def pages() -> str:
    """Every page, by section."""
    rows, previous = [], None
    for path in (path for path in PAGES if path != README):
        section = "" if path.parent == previous else f"**{path.parent.name.capitalize()}**"
        title = next(line[2:] for line in page(path).splitlines() if line.startswith("# "))
        rows.append((section, f"[{title}]({path.relative_to(ROOT).as_posix()})"))
        previous = path.parent
    return table("section | page", rows)


TABLES = {"pages": pages}
