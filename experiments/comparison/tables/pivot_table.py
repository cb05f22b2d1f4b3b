"""Formats a table with methods in rows and settings in columns. Each metric or cost has a separate block of rows."""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from html import escape
from itertools import groupby
from typing import Any, NamedTuple

from experiments.comparison.hyperparameters import ConfigValue
from experiments.comparison.layout import Words
from experiments.comparison.names import Names
from experiments.comparison.stats.statistics import Stat
from experiments.comparison.tables import table, tex
from experiments.comparison.tables.rows import Row
from experiments.record.files import printable

Cells = Mapping[Words, Mapping[str, Row]]  # the headings of a column → method → its row in that column
MISSING = "n/a"


class Cell(NamedTuple):
    """The text of a cell, whether it leads its column, and the number by which a page sorts it."""

    text: str
    bold: bool = False
    value: float = math.nan


class Sheet(NamedTuple):
    """The headings, cells and legend of a table as text, independent of the output format.

    Attributes:
        corner: the heading above the methods.
        columns: for each column, a heading at each level of the header.
        blocks: the title of each block, with method → its cells.
        legend: sentences that explain the cells.
        bold_legend: the same sentences for a format that has bold type.
    """

    corner: str
    columns: list[Words]
    blocks: list[tuple[str, dict[str, list[Cell]]]]
    legend: list[str]
    bold_legend: list[str]

    def list_levels(self) -> Iterator[tuple[str, list[tuple[str, range]]]]:
        """Yield each header line as (text of the corner cell, headings with the range of columns that each spans)."""
        depth = len(self.columns[0])
        for level in range(1, depth + 1):
            headings = []
            start = 0
            for words, same in groupby(column[:level] for column in self.columns):
                stop = start + len(list(same))
                headings.append((words[-1], range(start, stop)))
                start = stop
            yield self.corner if level == depth else "", headings


def make_sheet(
    cells: Cells, methods: Sequence[str], by: str, baseline: str | None, interval: str, names: Names
) -> Sheet:
    """Convert the cells' statistics to a `Sheet` of text.

    Values that are not significantly worse than their column's best are bold, unless that holds for all of them.
    """
    rows = [row for column in cells.values() for row in column.values()]
    measures = names.order_metrics(
        list(dict.fromkeys(key for row in rows for key in row if key not in ("label", "runs")))
    )
    if len({row["round"].mean for row in rows if "round" in row}) == 1 and len(measures) > 1:
        measures = [key for key in measures if key != "round"]  # it would repeat one number in every cell
    blocks = []
    for measure in measures:
        blocks.append(
            (_name_block(measure, baseline, names), _fill_block(cells, methods, measure, is_first=not blocks))
        )
    counts = {row["runs"] if row.progress else row["runs"] + row.failed for row in rows}
    if len(counts) > 1:
        runs = {method: [_count_runs(column.get(method)) for column in cells.values()] for method in methods}
        blocks.append((names.heading("runs") or "runs", runs))

    with_baseline_first = sorted(rows, key=lambda row: "difference" not in row)
    legend = table.legend(with_baseline_first, interval)
    if counts == {1} and table.has_measurements(rows):
        legend.insert(0, "one run in each cell")
    elif legend and len(counts) == 1 and any(row["runs"] > 1 for row in rows):
        legend[0] += f" over {min(counts)} runs"
    if any(cell.text == MISSING for _, block in blocks for line in block.values() for cell in line):
        legend.append(f"{MISSING}: there are no runs for this cell")
    if len({any(row.marked for row in column.values()) for column in cells.values()}) > 1:
        legend.append("a column has no * if its costs are equal, or if every tested method would get one")
    bold_legend = list(legend)
    if any(cell.bold for _, block in blocks for line in block.values() for cell in line):
        bold_legend.append(
            "bold: not significantly worse (95 %) than the best of its column, unless that holds for all"
        )
    return Sheet(names.keys(by), list(cells), blocks, legend, bold_legend)


def _name_block(measure: str, baseline: str | None, names: Names) -> str:
    title = names.heading(measure) or table.in_words(measure)
    if title == "difference":
        return f"difference from {baseline}"
    if title == "difference (%)":
        return f"difference from {baseline} (percentage points)"
    if measure.startswith("speed-up in "):
        return f"{title} over {baseline}"
    return title


def _count_runs(row: Row | None) -> Cell:
    return Cell(MISSING) if row is None else Cell(str(row["runs"]), value=row["runs"])


def _fill_block(cells: Cells, methods: Sequence[str], measure: str, is_first: bool) -> dict[str, list[Cell]]:
    stats = [row[measure] for column in cells.values() for row in column.values() if measure in row]
    decimals = _choose_decimals(stats)
    block: dict[str, list[Cell]] = {method: [] for method in methods}
    for column in cells.values():
        rows = {method: row for method, row in column.items() if measure in row}
        leading = {list(rows)[k] for k in table.best(list(rows.values()), measure)}
        for method in methods:
            if method not in rows:
                block[method].append(Cell(MISSING))
                continue
            row = rows[method]
            text = _format_stat(row[measure], decimals)
            if is_first:
                text += row.progress
            if measure in row.marked:
                text += "*"
            block[method].append(Cell(text, method in leading, row[measure].mean))
    return block


def _format_stat(stat: Stat, decimals: int | None) -> str:
    if isinstance(stat, ConfigValue) or decimals is None or not stat.n or not math.isfinite(stat.mean):
        return str(stat)
    text = f"{stat.mean:z.{decimals}f}"
    if stat.interval is not None and stat.interval[0] != stat.interval[1]:
        text += f" [{stat.interval[0]:.{decimals}f}, {stat.interval[1]:.{decimals}f}]"
    elif 0 < stat.error < math.inf:
        text += f" ± {stat.error:.{decimals}f}"
    return text if stat.n == stat.of else f"{text} ({stat.n}/{stat.of})"


def _choose_decimals(stats: Sequence[Stat]) -> int | None:
    """Return a common number of decimals for all cells of a block, or None if their magnitudes differ too much.

    The decimals reach the first digit of the smallest error, and the largest number has three to four digits.

    >>> _choose_decimals([Stat(95.09, 0.4, 3, 3), Stat(66.2, 2.8, 3, 3)])
    1
    """
    sizes = []
    errors = []
    for stat in stats:
        if not stat.n or not math.isfinite(stat.mean):
            continue
        error = (stat.interval[1] - stat.interval[0]) / 2 if stat.interval else stat.error
        if 0 < error < math.inf:
            errors.append(error)
            sizes.append(max(abs(stat.mean), error))
        elif stat.mean:
            sizes.append(abs(stat.mean))
    if not sizes or not 1e-3 <= max(sizes) < 1e5:
        return None
    if not errors and all(float(size).is_integer() for size in sizes):
        return 0
    max_decimals = 3 - math.floor(math.log10(max(sizes)))
    decimals = max_decimals
    if errors:
        decimals = min(max_decimals, max(max_decimals - 1, -math.floor(math.log10(min(errors)))))
    decimals = max(0, decimals)
    return decimals if min(sizes) >= 3 * 10**-decimals else None


def fold_panels(sheet: Sheet, levels: int) -> Sheet:
    """Move the first `levels` of the header into the rows, so that each panel of the figure has a line for each method."""
    panels = list(dict.fromkeys(column[:levels] for column in sheet.columns))
    columns = list(dict.fromkeys(column[levels:] for column in sheet.columns))
    blocks = []
    for title, block in sheet.blocks:
        lines = {}
        for panel in panels:
            for method, line in block.items():
                cells = dict(zip(sheet.columns, line))
                lines[", ".join([method, *panel])] = [cells.get(panel + column, Cell("")) for column in columns]
        blocks.append((title, lines))
    return sheet._replace(columns=columns, blocks=blocks)


def format_sheet(sheet: Sheet, format: str) -> str:
    """Format the table as "text", "markdown" or "latex"."""
    return {"markdown": _format_markdown, "latex": _format_latex}.get(format, _format_text)(sheet)


def _format_text(sheet: Sheet) -> str:
    blocks = ["\n".join([title, *_align_block(sheet, block)]) for title, block in sheet.blocks]
    return "\n".join(["\n\n".join(blocks), *sheet.legend])


def _align_block(sheet: Sheet, block: Mapping[str, Sequence[Cell]]) -> list[str]:
    """Format the header and the rows of a block as lines of aligned text."""
    first = max(map(len, [sheet.corner, *block]))
    widths = [max(len(cell.text) for cell in column) for column in zip(*block.values())]
    levels = list(sheet.list_levels())

    def measure(columns: range) -> int:
        return sum(widths[k] + 2 for k in columns) - 2

    for _, headings in reversed(levels):
        for text, columns in headings:
            widths[columns[0]] += max(0, len(text) - measure(columns))
    lines = []
    for corner, headings in levels[:-1]:
        lines.append([corner.ljust(first), *(text.center(measure(columns)) for text, columns in headings)])
        lines.append([" " * first, *("─" * measure(columns) for _, columns in headings)])
    lines.append([sheet.corner.ljust(first), *(text.rjust(measure(columns)) for text, columns in levels[-1][1])])
    lines.append(["─" * width for width in [first, *widths]])
    for method, line in block.items():
        lines.append([method.ljust(first), *(cell.text.rjust(width) for cell, width in zip(line, widths))])
    return ["  ".join(line).rstrip() for line in lines]


def _format_markdown(sheet: Sheet) -> str:
    """Format the table as Markdown, which allows one header line. Further header levels become the first rows of the body."""
    blank = [""] * len(sheet.columns)
    lines = []
    for corner, headings in sheet.list_levels():
        texts = [text for heading, columns in headings for text in [heading, *[""] * (len(columns) - 1)]]
        lines.append([table.markdown(text) for text in [corner, *texts]])
    lines.insert(1, ["---", *["---:"] * len(blank)])
    for title, block in sheet.blocks:
        lines.append([f"*{table.markdown(title)}*", *blank])
        for method, line in block.items():
            texts = [f"**{table.markdown(cell.text)}**" if cell.bold else table.markdown(cell.text) for cell in line]
            lines.append([table.markdown(method), *texts])
    lines += [[f"*{table.markdown(text)}*", *blank] for text in sheet.bold_legend]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def _format_latex(sheet: Sheet) -> str:
    count = len(sheet.columns) + 1
    head = []
    levels = list(sheet.list_levels())
    for corner, headings in levels[:-1]:
        head.append(tex.join_cells([corner, *(tex.span(len(ks), "c", tex.latex(text)) for text, ks in headings)]))
        trims = ["lr"] * (len(headings) - 1) + ["l"]
        rules = (rf"\cmidrule({trim}){{{ks[0] + 2}-{ks[-1] + 2}}}" for trim, (_, ks) in zip(trims, headings))
        head.append(" ".join(rules))
    corner, headings = levels[-1]
    head.append(tex.join_cells([tex.stack(corner, 18, "l"), *(tex.stack(text, 12, "c") for text, _ in headings)]))
    body = []
    for title, block in sheet.blocks:
        if body:
            body.append(r"\midrule")
        for part in tex.wrap(title, 48):
            body.append(tex.join_cells([tex.span(count, "@{}l@{}", rf"\emph{{{tex.latex(part)}}}")]))
        for method, line in block.items():
            body += _format_latex_line(method, line)
    return tex.format_tabular(head, body, count, sheet.bold_legend, narrow=True, align="c")


def _format_latex_line(method: str, line: Sequence[Cell]) -> list[str]:
    """Format a method's row as LaTeX. Bracketed intervals and remarks go on a second, smaller line to keep the table narrow."""
    numbers = []
    remarks = []
    for cell in line:
        text = cell.text.removesuffix("*")
        cut = min((text.index(mark) for mark in (" [", " (") if mark in text), default=len(text))
        numbers.append(tex.format_number(text[:cut] + cell.text[len(text) :], cell.bold, narrow=True))
        remark = text[cut:].strip()
        remarks.append(remark and rf"{{\scriptsize {tex.format_number(remark, bold=False)}}}")
    first = tex.join_cells([tex.latex(method), *numbers])
    if not any(remarks):
        return [first]
    return [f"{first}[-3pt]", tex.join_cells(["", *remarks])]


def format_html(sheet: Sheet, decorate: Callable[[str], str] | None = None) -> list[str]:
    """Return the inner HTML of a table for each block.

    The interactive page passes `decorate`, which renders a method's label as HTML. The columns are then sortable.
    """
    levels = list(sheet.list_levels())
    head = []
    for level, (corner, headings) in enumerate(levels, 1):
        cells = []
        for text, columns in [(corner, range(1)), *headings]:
            if level < len(levels):
                cells.append(f'<th colspan="{len(columns)}" style="text-align: center">{escape(text)}</th>')
            else:
                cells.append(f"<th><button>{escape(text)}</button></th>" if decorate else f"<th>{escape(text)}</th>")
        head.append(f"<tr>{''.join(cells)}</tr>")
    tables = []
    for title, block in sheet.blocks:
        body = []
        for method, line in block.items():
            cells = [f"<td>{(decorate or escape)(method)}</td>"]
            for cell in line:
                text = f"<b>{escape(cell.text)}</b>" if cell.bold else escape(cell.text)
                cells.append(f'<td data-value="{sortable(cell.value)}">{text}</td>' if decorate else f"<td>{text}</td>")
            body.append(f"<tr>{''.join(cells)}</tr>")
        tables.append(f"<caption>{escape(title)}</caption><thead>{''.join(head)}</thead><tbody>{''.join(body)}</tbody>")
    return tables


def sortable(value: float) -> str:
    """Format a number for the `data-value` attribute by which the page's script sorts a column."""
    if math.isnan(value):
        return ""
    return "1e999" if value == math.inf else f"{value:.12g}"


def list_values(cells: Cells, methods: Sequence[str], interval: str, names: Names) -> list[list[Any]]:
    """Return the header and a row for each method as plain values, for CSV and Parquet. A missing value is None.

    Each column of the table has the fields of `table.plain`, whose names begin with the column's headings.
    """
    header: list[Any] = ["label"]
    lines: dict[str, list[Any]] = {method: [method] for method in methods}
    meanings = []
    for headings, column in cells.items():
        (_, *fields, _), *body = table.plain(list(column.values()), interval, names)
        meanings.append(body[0][-1])
        header += [printable(f"{', '.join(headings)}: {field}") for field in fields]
        values = {method: line[1:-1] for method, line in zip(column, body)}
        for method, line in lines.items():
            line += values.get(method, [None] * len(fields))
    return [[*header, "uncertainty"], *([*line, max(meanings, key=len)] for line in lines.values())]
