"""A comparison as one HTML page that needs no network: a sortable table, interactive curves, graphs, configs and commands.

All text from records is escaped. The page allows only its own scripts (by their digests) and loads nothing. The curves are drawn
by plotly.js (MIT licence), which is inlined from the installed `plotly` package.
"""

import base64
import hashlib
import json
import math
import shlex
from collections.abc import Iterable, Sequence
from html import escape
from pathlib import Path
from typing import Any

from experiments.comparison.comparison import Comparison, GridComparison
from experiments.comparison.curves import curve
from experiments.comparison.figures.figure import LARGEST, few, styles_of
from experiments.comparison.selection import labels
from experiments.comparison.selection.runs import available
from experiments.comparison.tables import pivot_table
from experiments.comparison.tables.table import best, cells, in_words, legend, name_header
from experiments.record import graph, workers
from experiments.record.evaluation.keys import AXES
from experiments.record.files import printable
from experiments.record.provenance.effective import uses_graph
from experiments.record.provenance.settings import dump, extract_part, extract_setting, flatten_config
from experiments.record.records import Run

ASSETS = Path(__file__).parent / "assets"
POINTS = 200  # longer curves are downsampled to about this number of points
_MAX_RUNS = 500  # in the list at the end of the page
_MAX_WORKER_PLOTS = 12  # runs whose per-worker curves are included
_MAX_PICTURES = 12  # applies to graphs and to partitions separately


def page(result: Comparison, command: str = "") -> str:
    """Render a comparison as a self-contained HTML page. `command` is shown as the command that created it."""
    from plotly.offline import get_plotlyjs

    runs = list({id(run): run for members in result.members.values() for run in members}.values())
    title = f"{len(runs)} runs by {result.look.names.keys(result.by)}"
    notes = "".join(f"<li>{escape(note)}</li>" for note in _shorten_notes(result.notes))
    parts = [
        f"<h1>{escape(title)}</h1>",
        f'<p class="soft"><code>{escape(printable(command, 4000))}</code></p>' if command else "",
        _render_grid(result) if isinstance(result, GridComparison) else _render_table(result),
        f'<ul class="notes">{notes}</ul>',
        _render_curves(),
        _render_workers() if (worker_curves := _read_worker_curves(result)) else "",
        _render_graphs(runs),
        _render_partitions(runs),
        _render_settings(result),
        _render_runs(result),
    ]
    plot_data = _collect_plot_data(result, worker_curves)
    data = json.dumps(plot_data, allow_nan=False, separators=(",", ":")).replace("<", "\\u003c")
    scripts = [get_plotlyjs(), (ASSETS / "page.js").read_text("utf-8")]
    style = (ASSETS / "page.css").read_text("utf-8")
    allowed = " ".join(f"'sha256-{_digest(script)}'" for script in scripts)
    policy = f"default-src 'none'; img-src data:; style-src 'unsafe-inline'; script-src {allowed}"
    return "\n".join(
        [
            '<!doctype html><html lang="en"><head><meta charset="utf-8">',
            f'<meta http-equiv="Content-Security-Policy" content="{policy}">',
            '<meta name="viewport" content="width=device-width, initial-scale=1">',
            f"<title>{escape(title)}</title><style>{style}</style></head><body>",
            *parts,
            f'<script type="application/json" id="data">{data}</script>',
            *(f"<script>{script}</script>" for script in scripts),
            "</body></html>",
        ]
    )


def _shorten_notes(notes: list[str]) -> list[str]:
    """Drop the middle of a long list of notes. The first ones name single runs, and the last ones explain the table."""
    if len(notes) <= 61:
        return notes
    return [*notes[:48], f"and {len(notes) - 60} more notes", *notes[-12:]]


def _digest(script: str) -> str:
    return base64.b64encode(hashlib.sha256(script.encode()).digest()).decode()


def _render_table(result: Comparison) -> str:
    """Render the results as an HTML table, in which each row has a checkbox that toggles its curve."""
    header, body = cells(result.rows, result.by, result.look.names)
    bold = [best(result.rows, column) if k > 1 else set() for k, column in enumerate(header)]
    names = name_header(header, result.look.names, _break_heading)
    checked = _initial_labels(result)
    styles = styles_of(list(result.members), result.look)
    swatches = [_swatch(i, styles[row["label"]][1]) for i, row in enumerate(result.rows)]
    lines = []
    for i, (row, line) in enumerate(zip(result.rows, body)):
        box = f'<input type="checkbox" data-row="{i}"{" checked" * (row["label"] in checked)}>'
        label = escape(line[0])
        first = f'<td data-value="{label}"><label>{box}{swatches[i]}{label}</label></td>'
        values = [row["runs"], *(row[column].mean for column in header[2:])]
        rest = (
            f'<td data-value="{pivot_table.sortable(value)}"{" class=best" * (i in bold[k])}>{escape(text)}</td>'
            for k, (value, text) in enumerate(zip(values, line[1:]), 1)
        )
        lines.append(f"<tr>{first}{''.join(rest)}</tr>")
    heads = "".join(f"<th><button>{escape(name)}</button></th>" for name in names)
    table = f"<thead><tr>{heads}</tr></thead><tbody>{''.join(lines)}</tbody>"
    meaning = "".join(f'<p class="soft">{escape(text)}</p>' for text in legend(result.rows, result.interval, bold=True))
    show_all = '<label><input type="checkbox" id="every"> show all curves</label>'
    controls = f'<p class="controls">{show_all}</p>' if len(body) > 12 else ""
    return f'<div class="wide"><table class="sortable">{table}</table></div>{meaning}{controls}'


def _break_heading(column: str) -> str:
    return in_words(column).replace(" to ", "\nto ").replace("speed-up in ", "speed-up\nin ")


def _render_grid(result: GridComparison) -> str:
    """Render the method-by-setting tables as HTML. In the first one, each method has a checkbox that toggles its curves."""
    texts = result.make_sheet()
    methods = result.grid.methods
    styles = styles_of(methods, result.look)

    def add_checkbox(method: str) -> str:
        k = methods.index(method)
        box = f'<input type="checkbox" data-row="{k}" checked>'
        return f"<label>{box}{_swatch(k, styles[method][1])}{escape(method)}</label>"

    tables = [pivot_table.format_html(texts, add_checkbox)[0], *pivot_table.format_html(texts, escape)[1:]]
    meaning = "".join(f'<p class="soft">{escape(text)}</p>' for text in texts.bold_legend)
    return "".join(f'<div class="wide"><table class="sortable">{content}</table></div>' for content in tables) + meaning


def _swatch(row: int, dash: Any) -> str:
    """Return an SVG sample of a row's line style. The page's script sets its colour, which depends on the theme."""
    pattern = " ".join(map(str, _dash_lengths(dash))) or "none"
    line = f'<line x2="100%" y1="50%" y2="50%" stroke-dasharray="{pattern}"/>'
    return f'<svg class="swatch" data-row="{row}" aria-hidden="true">{line}</svg>'


def _dash_lengths(dash: Any) -> list[int]:
    """Convert a matplotlib line style to the lengths of its dashes and gaps in pixels."""
    return {"-": [], "--": [9, 5], "-.": [9, 4, 2, 4], ":": [2, 4]}.get(dash, [9, 3, 2, 3, 2, 3])


def _initial_labels(result: Comparison) -> list[str]:
    """Return the labels whose curves are visible when the page opens."""
    (axes, *_) = next(iter(result.curves.values()))
    return few(result.curves, *axes, grows=result.look.directions.grows)[0]


def _render_curves() -> str:
    boxes = "".join(
        f'<label><input type="checkbox" id="{key}"{checked}> {text}</label>'
        for key, text, checked in (("logx", "log x", ""), ("logy", "log y", ""), ("interval", "intervals", " checked"))
    )
    return f"""<h2>Curves</h2><div class="controls"><label>x <select id="x"></select></label>
<label>y <select id="y"></select></label>{boxes}</div><div id="curves"></div>
<p class="soft hint">Drag to zoom, double-click to reset. The checkboxes in the table show or hide curves.</p>"""


def _render_workers() -> str:
    return """<h2>Workers of one run</h2><div class="controls"><label>run <select id="run"></select></label>
<label>y <select id="each"></select></label><label><input type="checkbox" id="logeach"> log y</label></div>
<div class="chart" id="workers"></div>"""


def _collect_plot_data(result: Comparison, worker_curves: list[dict[str, Any]]) -> dict[str, Any]:
    """Collect the curves, axes and titles that the page's script plots, as JSON-compatible data."""
    from matplotlib.colors import to_hex

    runs = [run for members in result.members.values() for run in members]
    keys = available(runs)
    names = result.look.names
    grid = result.grid if isinstance(result, GridComparison) else None
    methods = list(result.members) if grid is None else grid.methods
    styles = styles_of(methods, result.look)

    def describe(method: str, panel: int, values: dict[str, Any]) -> dict[str, Any]:
        color, dash = styles[method]
        label = printable(method) + result.look.failures.get(method, "")
        style = {"color": to_hex(color), "dash": _dash_lengths(dash)}
        return {"row": methods.index(method), "panel": panel, "label": label, **style, "keys": values}

    groups = {(): result.members} if grid is None else grid.list_members()
    series = []
    for panel, column in enumerate(groups.values()):
        for method, members in column.items():
            rounds = curve(members, "round", "round").x
            seeds = [result._seeds.get(run.folder) for run in members]
            sampled = {key: _sample_curve(members, seeds, key, rounds, result.interval) for key in keys}
            series.append(describe(method, panel, {key: parts for key, parts in sampled.items() if parts is not None}))
            series[-1]["diverged"] = any(run.diverged for run in members)
    (x, y), *_ = next(iter(result.curves.values()))
    xs = [key for key in dict.fromkeys((*AXES, x)) if key in keys]
    ys = [key for key in keys if key not in AXES or key == y]
    titles = {key: title for key in keys if (title := names.heading(key))}
    data: dict[str, Any] = {"series": series, "panels": list(map(", ".join, groups)), "workers": worker_curves}
    if grid is not None and grid.axis is not None:
        costs = list(grid.measures.name_costs().values())
        if costs:
            y = costs[0]
            ys = [*costs, *ys]
        x = grid.axis.key
        panels = grid.make_panels(ys)
        xs = [x, *xs]
        titles[x] = names.key(x)
        finals = []
        for k, panel in enumerate(panels):
            for method, method_curves in panel.curves.items():
                values = {key: [_round_for_json(part) for part in line[1:]] for (_, key), line in method_curves.items()}
                finals.append(describe(method, k, values | {x: [method_curves[x, y].x]}))
                finals[-1]["divergedAt"] = panel.diverged[method]
        data["finals"] = {
            "key": x,
            "series": finals,
            "panels": [", ".join(panel.headings) for panel in panels],
            "ticks": list(grid.axis.ticks.items()),
            "log": grid.axis.is_logarithmic(result.look.xscale),
        }
    return data | {"xs": xs, "ys": ys, "x": x, "y": y, "titles": titles}


def _sample_curve(
    members: Sequence[Run], seeds: Sequence[str | None], key: str, rounds: Sequence[float], interval: str
) -> list[list[float | None]] | None:
    """Return a metric's mean or median and its interval bounds at evenly spaced `rounds`, or None if it has no data.

    `rounds` are those that all runs evaluated. Every key is sampled at the same ones.
    """
    full = curve(members, "round", key, interval, seeds=seeds)
    if not full.x:
        return None
    positions = {round: k for k, round in enumerate(full.x)}
    step = max(1, -(-len(rounds) // POINTS))
    sampled = [positions.get(round) for round in [*rounds[:-1][::step], rounds[-1]]]
    parts = [full.y, full.low, full.high] if any(map(math.isfinite, full.low)) else [full.y]
    return [_round_for_json(part[k] if k is not None else math.nan for k in sampled) for part in parts]


def _round_for_json(values: Iterable[float]) -> list[float | None]:
    return [float(f"{v:.5g}") if abs(v) < LARGEST else None for v in values]


def _read_worker_curves(result: Comparison) -> list[dict[str, Any]]:
    """Read the per-worker curves of the first run of each row, for at most `_MAX_WORKER_PLOTS` rows."""
    curves = []
    for label, members in list(result.members.items())[:_MAX_WORKER_PLOTS]:
        if (table := workers.read(members[0].folder)) is not None:
            step = max(1, -(-len(table["round"]) // POINTS))
            keys = {k: [_round_for_json(worker[::step]) for worker in zip(*rows)] for k, rows in table["keys"].items()}
            name = printable(f"{label}, seed {members[0].config.get('seed')}")
            curves.append({"name": name, "round": table["round"][::step], "workers": table["workers"], "keys": keys})
    return curves


def _render_graphs(runs: Sequence[Run]) -> str:
    """Render an HTML section with a picture of each recorded graph. Returns "" if there is none."""
    unique: dict[str, tuple[str, Any]] = {}
    for run in runs:
        mixing = run.header.get("mixing")
        if mixing and uses_graph(run.config):
            choices = run.header.get("choices", {})
            group = "topology" if choices.get("schedule", "static") == "static" else "schedule"
            name = choices.get(group, labels.text_of(run.config.get("topology")))
            unique.setdefault(dump(mixing), (printable(name, 60), mixing))
    parts = []
    for name, mixing in list(unique.values())[:_MAX_PICTURES]:
        try:
            W = graph.read_weights(mixing)
            numbers = graph.spectral_summary(W, mixing.get("contraction"))
        except ValueError, TypeError, LookupError, ArithmeticError:  # a record may hold anything
            continue
        rows = "".join(f"<tr><td>{escape(key)}</td><td>{value}</td></tr>" for key, value in numbers.items())
        image = base64.b64encode(graph.draw_graph(W)).decode()
        caption = f"{name}, {len(W)} workers"
        image = f'<img alt="{escape(caption)}" src="data:image/svg+xml;base64,{image}">'
        parts.append(f"<figure><figcaption>{escape(caption)}</figcaption>{image}<table>{rows}</table></figure>")
    scope = "<p>The numbers are those of plain gossip. For other methods, see <code>gossip-sgd consensus</code>.</p>"
    return f'<h2>Graphs</h2>{scope}<div class="graphs">{"".join(parts)}</div>' if parts else ""


def _render_partitions(runs: Sequence[Run]) -> str:
    """Render an HTML section with a picture of each recorded data partition. Returns "" if there is none."""
    unique: dict[str, tuple[str, Any]] = {}
    for run in runs:
        if split := run.header.get("split"):
            name = printable(run.header.get("choices", {}).get("partition", "partition"), 60)
            options = [
                extract_part(run.config.get("partition")),
                extract_part(run.config.get("task")),
                run.config.get("n"),
            ]
            unique.setdefault(dump([name, *options]), (f"{name}, seed {run.config.get('seed')}", split))
    parts = []
    for name, split in list(unique.values())[:_MAX_PICTURES]:
        try:
            from experiments.data.partition import plot

            image = base64.b64encode(plot.image(plot.from_record(split), "png")).decode()
        except ValueError, TypeError, LookupError, ArithmeticError, RuntimeError:  # a record may hold anything
            continue
        image = f'<img alt="{escape(name)}" src="data:image/png;base64,{image}">'
        parts.append(f'<figure class="split"><figcaption>{escape(name)}</figcaption>{image}</figure>')
    return f'<h2>Data partitions</h2><div class="graphs">{"".join(parts)}</div>' if parts else ""


def _render_settings(result: Comparison) -> str:
    """Render an HTML section with the config options in which the rows differ, and those that all share."""
    runs = {
        label: [flatten_config(extract_setting(run.effective)) for run in members]
        for label, members in result.members.items()
    }
    configs = [options for members in runs.values() for options in members]
    values = {key: {dump(c.get(key)) for c in configs} for key in dict.fromkeys(k for c in configs for k in c)}

    def cell(members: list[dict[str, Any]], key: str) -> str:
        return ", ".join(dict.fromkeys(labels.text_of(o.get(key)) for o in members))

    columns: dict[tuple[str, ...], str] = {}  # of several keys with the same values only the shortest has a column
    for key in sorted((key for key, v in values.items() if len(v) > 1), key=lambda key: (key.count("."), key)):
        columns.setdefault(tuple(cell(members, key) for members in runs.values()), key.removesuffix("._target_"))
    rows = [[label, *cells] for label, *cells in zip(runs, *columns)]
    shared = "\n".join(f"{key}={labels.text_of(configs[0].get(key))}" for key, v in values.items() if len(v) == 1)
    common = f"<details><summary>Options shared by all runs</summary><pre><code>{escape(shared)}</code></pre></details>"
    header = [result.look.names.keys(result.by), *columns.values()]
    return f"<h2>Settings</h2>{_text_table(header, rows) if columns else ''}{common}"


def _render_runs(result: Comparison) -> str:
    """Render an HTML section that lists the runs, each with the command that trained it."""
    rows = []
    for label, members in result.members.items():
        for run in members:
            overrides = [o for o in run.status.get("overrides", []) if isinstance(o, str)]
            command = shlex.join(["gossip-sgd", "train", *map(printable, overrides)])
            status = f"{run.status['status']}, {run.progress}"
            rows.append([label, str(run.config.get("seed")), status, str(run.folder), command])
    more = f"<p>and {len(rows) - _MAX_RUNS} more</p>" if len(rows) > _MAX_RUNS else ""
    header = [result.look.names.keys(result.by), "seed", "status", "folder", "command"]
    return f"<h2>Runs</h2>{_text_table(header, rows[:_MAX_RUNS])}{more}"


def _text_table(header: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    heads = "".join(f"<th><button>{escape(printable(name))}</button></th>" for name in header)
    lines = (
        "".join(f"<td{' class=long' * (len(cell) > 60)}>{_render_cell(printable(cell))}</td>" for cell in row)
        for row in rows
    )
    body = "".join(f"<tr>{line}</tr>" for line in lines)
    return f'<div class="wide words"><table class="sortable"><thead><tr>{heads}</tr></thead><tbody>{body}</tbody></table></div>'


def _render_cell(text: str) -> str:
    return f"<code>{escape(text)}</code>" if text.startswith("gossip-sgd ") else escape(text)
