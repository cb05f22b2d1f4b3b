"""Reads the numbers that the tables of the manual print."""

import math
import re

from tests.support.guides import ROOT

FOLDER = ROOT / "docs" / "results"
GUIDES = {"planning": ROOT / "docs" / "how-to" / "planning.md"}  # other pages with measured tables


def tables(page):
    """{section: rows of cells, the head first}. The section of a generated table is its name."""
    found, section = {}, ""
    file = GUIDES.get(page, FOLDER / f"{page}.md")
    for line in file.read_text(encoding="utf-8").splitlines():
        if heading := re.match(r"#+ (.*)|<!-- table: (\w+)", line):
            section = heading[1] or heading[2]
        elif line.startswith("|") and "---" not in line:
            plain = re.sub(r"\[([^]]*)\]\([^)]*\)", r"\1", line).replace("**", "")
            found.setdefault(section, []).append([cell.strip() for cell in plain.strip("|").split("|")])
    return found


def printed_cells(page, section, label):
    head, *rows = tables(page)[section]
    (cells,) = (cells for cells in rows if cells[0] == label)
    return dict(zip(head[1:], cells[1:]))


def printed_row(page, section, label):
    """{column: the first number in its cell}; NaN where there is none, as for a run that diverged."""
    cells = printed_cells(page, section, label)
    numbers = {column: re.search(r"-?\d+\.?\d*(e-?\d+)?", cell.replace("−", "-")) for column, cell in cells.items()}
    return {column: float(number[0]) if number else math.nan for column, number in numbers.items()}
