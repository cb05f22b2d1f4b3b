"""Compares runs in groups of equal settings: mean ± standard error over their seeds, as rows of a table and as curves.

Runs whose configs differ only in the seed are repetitions of one setting. Nothing else is averaged silently: notes name
the runs that are incomplete, were done twice, or differ in a key that is not in `by`.
"""

import html
import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from experiments.comparison import against, curves, labels, marks, notes, personal, versions
from experiments.comparison import runs as selection
from experiments.comparison.curves import Curve
from experiments.comparison.figure import Look, draw
from experiments.comparison.runs import available, complete, find, metric
from experiments.comparison.statistics import Stat
from experiments.comparison.table import best as best_rows
from experiments.comparison.table import cells, legend, table
from experiments.record.keys import AXES, higher_is_better
from experiments.record.records import Run

if TYPE_CHECKING:
    from matplotlib.figure import Figure

# Runs that a setting may have lost by its own fault, unlike those that were interrupted. W&B has "failed" for both.
_FAILURES = ("diverged", "failed")


@dataclass
class Comparison:
    """What `compare` returns; a notebook shows its table and its figure, `print` the table.

    Attributes:
        rows: the table: "label" → str, "runs" → int, and every other column → `Stat`.
        curves: label → (x, y) → `Curve`.
        notes: sentences below the table.
        figure: a matplotlib figure, or None.
        members: label → its runs.
        look: colours, dashes and scales of the figure.
        interval: the kind of uncertainty in rows and curves.
        pareto: cost axis → the labels that the seeds do not show to be beaten in both that cost and the first y. The table's
            asterisk asks more: a row must be shown to beat every cheaper one.
    """

    rows: list[dict[str, Any]]
    curves: dict[str, dict[tuple[str, str], Curve]]
    notes: list[str]
    figure: "Figure | None" = None
    by: str = ""
    members: dict[str, list[Run]] = field(default_factory=dict, repr=False)
    look: Look = Look()
    interval: str = "se"
    pareto: dict[str, list[str]] = field(default_factory=dict)

    def table(self, format: str = "text") -> str:
        """The rows as aligned "text", "markdown", "latex" or "csv": see `experiments.comparison.table.table`."""
        return table(self.rows, self.by, format, self.interval)

    def __str__(self) -> str:
        return "\n".join([self.table(), *self.notes])

    def _repr_html_(self) -> str:
        head, body = cells(self.rows, self.by)
        lines = ["".join(f"<th>{html.escape(c)}</th>" for c in head)]
        bold = [best_rows(self.rows, column) if k > 1 else set() for k, column in enumerate(head)]
        for i, line in enumerate(body):
            texts = (f"<b>{html.escape(c)}</b>" if i in bold[k] else html.escape(c) for k, c in enumerate(line))
            lines.append("".join(f"<td>{text}</td>" for text in texts))
        sentences = [*legend(self.rows, self.interval, bold=True), *self.notes]
        notes = "".join(f"<p>{html.escape(sentence)}</p>" for sentence in sentences)
        return f"<table>{''.join(f'<tr>{line}</tr>' for line in lines)}</table>{notes}{self._picture()}"

    def _picture(self) -> str:
        if self.figure is None:
            return ""
        import base64
        import io

        buffer = io.BytesIO()
        self.figure.savefig(buffer, dpi=110, format="png")
        return f'<img src="data:image/png;base64,{base64.b64encode(buffer.getvalue()).decode()}">'


def compare(
    runs: str | Path | Sequence[str | Path],
    x: str | Sequence[str] = "round",
    y: str | Sequence[str] | None = None,
    by: str | Sequence[str] | None = None,
    *,
    target: float | None = None,
    at: tuple[str, float] | None = None,
    baseline: str | None = None,
    interval: str = "se",
    where: Mapping[str, Any] | None = None,
    plot: str | Sequence[str] | None = None,
    figure: bool = True,
    width: float | None = None,
    xscale: str = "auto",
    yscale: str = "auto",
    best: bool = False,
) -> Comparison:
    """Table and figure of all runs under some folders; options as in `gossip-sgd compare --help`.

    Without `by`, runs are grouped by everything in which they differ, except the seed.

    The table has for each group the final value of every y, and the final x (the cost of the run). With a target it also has the
    x at which the first y reaches the target, interpolated between evaluations. With `at=("megabytes", 10)` every run ends at
    its last evaluation within that budget. `best` adds the best value of the first y over each run, which is optimistic: it
    picks the evaluation by the data that it reports on.

    Marks and verdicts rest on the 95 % interval of the difference between two rows, paired by seed. A row with a run that
    diverged or failed gets none. If any run personalizes, the default y is a metric of the workers' own models, on their own
    tests if they have any, and the averaged model gets no mark or verdict.

    Raises ValueError if there are no runs, or for a key that no run has, with similar keys.
    """
    _refuse_empty(x=x, y=y, by=by, plot=plot)
    all_runs, unusable = find(runs)
    all_runs, refuted = selection.with_used_graphs(all_runs)
    chosen = labels.choices(all_runs)
    of_interest, missing = selection.selected(all_runs, where or {}, chosen)
    unique, more = selection.without_duplicates(of_interest)
    bys = selection.distinguishing(unique) if by is None else keys_of(by)
    for key in bys:
        selection.check_config_key(key, all_runs)
    groups = selection.groups(unique, bys, chosen)
    if mixed := versions.find_mixed_keys(groups.values()):
        bys = [*bys, *mixed]
        groups = selection.groups(unique, bys, chosen)
    finished = complete([r for members in groups.values() for r in complete(members)])  # others would give empty axes
    pareto = plot == "pareto"
    personalized = any(run.personalized for run in unique)
    local = personal.choose_metric(finished) or personal.choose_metric(unique)
    hidden = [_default(finished)] if local and not y else []  # for programs that read the default of other runs
    y, plot = _choose_ys(y, local, finished), None if pareto else plot
    xs, ys, plotted = (
        list(dict.fromkeys(metric(key, finished, unique) for key in keys_of(keys))) for keys in (x, y, plot or y)
    )
    at = None if at is None else (metric(at[0], finished, unique), at[1])
    result = Comparison([], {}, [], by=",".join(bys), interval=interval)
    labelled = {labels.joined(words): members for words, members in groups.items()}
    counted = {label: complete(members) for label, members in labelled.items()}
    result.notes += [*notes.merge_unusable(unusable), *refuted, *missing, *more, *versions.describe_versions(unique)]
    result.notes += notes.describe_incomplete(labelled) + notes.describe_mixed(counted, bys, chosen)
    result.notes += curves.describe_early_ends(counted, at) + notes.describe_misses(counted)
    seeds, failure_remarks, style_keys, incomplete = {}, {}, {}, 0
    seeds_of_groups = selection.name_seeds(counted)
    for words, members in groups.items():
        label, used = labels.joined(words), complete(members)
        broken = [r for r in members if not r.complete]
        incomplete += len(broken)
        all_broken = len(broken) == len(members)
        name = f"{label} (round {', '.join(r.progress for r in broken[:3])})" if all_broken else label
        failures = [run.status["status"] for run in members if run.status["status"] in _FAILURES]
        if failures:
            failure_remarks[name] = f" ({len(failures)} of {len(members)} {' or '.join(sorted(set(failures)))})"
        seeds[name] = seeds_of_groups[label]
        columns = _columns(used, seeds[name], 0 if all_broken else len(failures), xs, ys, target, at, interval)
        if personalized:
            columns = _without_claims(columns, ys, target, at)
        row = _Row({"label": name, "runs": len(used), **columns}, hide_best=not best)
        if hidden:
            row.hide(_columns(used, seeds[name], 0, [], hidden, None, at, interval))
        row.failed = len(failures)
        result.rows.append(row)
        style_keys[name], result.members[name] = (words[0], labels.joined(words[1:])), used
        drawn = dict.fromkeys([*plotted, *ys, *hidden])
        result.curves[name] = {(a, b): curves.curve(used, a, b, interval) for a in xs for b in drawn}
    result.notes += notes.describe_empty_curves(result.curves, plotted)
    judges_first = not (personalized and personal.is_averaged(ys[0]))
    if personalized:
        result.notes.append(personal.describe(result.members, local))
    if at is None and judges_first:
        _mark_pareto(result, xs, ys[0])
    first_column = _column_name(ys[0], at)
    ranked = local if not judges_first and local in ys else ys[0]
    qualities = {row["label"]: row[_column_name(ranked, at)] for row in result.rows}
    result.notes += curves.describe_cut(result.members, at)
    if target is not None:
        result.notes += curves.describe_resolution(result.members, ys[0], target, at)
    if len(result.rows) > 1 or result.rows[0]["runs"] > 1:  # a single run compares nothing
        result.notes += marks.describe_seeds(qualities)
    result.notes += marks.describe_leading(qualities, _column_name(ranked, at), higher_is_better(ranked))
    if best:
        result.notes.append(f"best {ys[0]} is optimistic: each run's evaluation is picked by that value itself")
    if baseline is not None:
        costs = {} if target is None else {axis: f"{axis} to {target:g}" for axis in xs}
        result.notes += against.add_columns(
            result.rows, baseline, ys[0], first_column, costs, target, judged=judges_first
        )
    line, scale = target if plotted[:1] == ys[:1] else None, _numeric(result.members, bys)
    fronts = {}
    if pareto and figure:
        # the mean curve of the runs that did not diverge must not push others off the front
        stable = {label: members for label, members in result.members.items() if label not in failure_remarks}
        judged = [b for b in plotted if not (personalized and personal.is_averaged(b))]
        fronts = {(a, b): curves.trace_front(stable, seeds, a, b) for a in xs for b in judged}
    result.look = Look(line, xscale, yscale, style_keys, width, pareto, scale, fronts, failure_remarks)
    if figure:
        result.figure, more = draw(result.curves, xs, plotted, _title(result.rows, incomplete, interval), result.look)
        result.notes += more
    return result


def _choose_ys(y: str | Sequence[str] | None, local: str, finished: list[Run]) -> list[str]:
    """The metrics that are asked for, or the default. The `local` metric of personalized runs joins one of the averaged model."""
    if local not in available(finished):
        local = ""
    if not y:
        return [local or _default(finished)]
    asked = keys_of(y)
    if local and any(personal.is_averaged(key) or re.fullmatch("eval/[^/]+", key) for key in asked):
        return [*asked, local]
    return asked


def _without_claims(
    columns: dict[str, Stat], ys: Sequence[str], target: float | None, at: tuple[str, float] | None
) -> dict[str, Stat]:
    """The cells of a row, of which those that rest on the averaged model earn no mark."""
    on_average = {_column_name(key, at) for key in ys if personal.is_averaged(key)}
    if personal.is_averaged(ys[0]):
        on_average.add(f"best {_column_name(ys[0], at)}")
        on_average |= {name for name in columns if target is not None and name.endswith(f" to {target:g}")}
    return {name: personal.without_claim(stat) if name in on_average else stat for name, stat in columns.items()}


class _Row(dict[str, Any]):
    """A row of the table. Unless the column "best …" was asked for, only a program that names it gets it."""

    def __init__(self, columns: Any = (), hide_best: bool = False) -> None:
        super().__init__(columns)
        self.pareto: list[str] = []  # the cost columns in which no row is shown to dominate this one
        self.marked: list[str] = []  # those in which it has an asterisk
        self.failed = 0  # how many runs of this setting diverged or failed
        self._hidden = {key: self.pop(key) for key in list(self) if hide_best and key.startswith("best ")}

    def hide(self, columns: Mapping[str, Stat]) -> None:
        """Add columns that only a program gets, by their names."""
        self._hidden = {**columns, **self._hidden}

    def __missing__(self, key: str) -> Stat:
        return self._hidden[key]


def _mark_pareto(result: Comparison, costs: Sequence[str], metric: str) -> None:
    """Find the Pareto front and mark the best trade-offs, for each cost in which the finished rows differ."""
    rows: list[Any] = [row for row in result.rows if all(run.complete for run in result.members[row["label"]])]
    runs = [run for row in rows for run in result.members[row["label"]]]
    qualities = {row["label"]: row[metric] for row in rows}
    for axis in costs:
        if axis not in AXES or axis == metric or _have_equal_budgets(runs, axis):
            continue
        spent = {row["label"]: row[axis] for row in rows}
        if len({f"{stat.mean:.9g}" for stat in spent.values() if stat.n}) > 1:
            result.pareto[axis] = marks.find_undominated(spent, qualities, higher_is_better(metric))
            trade_offs = marks.find_trade_offs(spent, qualities, higher_is_better(metric))
            for row in rows:
                if row["label"] in trade_offs:
                    row.marked.append(axis)
    testable = [row for row in rows if marks.is_testable(row[metric])]
    if len(testable) > 1:
        for row in testable:
            row.pareto = [axis for axis, front in result.pareto.items() if row["label"] in front]


def _have_equal_budgets(runs: Sequence[Run], axis: str) -> bool:
    """Whether all runs were trained with one budget of this axis. What they leave of it, less than a round, is no saving."""
    budgets = {str(run.config.get("budget")) for run in runs}
    unit = "megabytes" if axis == "bits" else axis
    return len(budgets) == 1 and budgets.pop().startswith(f"{unit}:") and not any(map(notes.find_miss, runs))


def _title(rows: list[dict[str, Any]], incomplete: int, interval: str) -> str:
    counts = sorted({row["runs"] for row in rows})
    count = "–".join(map(str, dict.fromkeys((counts[0], counts[-1]))))
    names = {
        "se": "mean ± standard error",
        "t": "mean, 95 % interval (t)",
        "bootstrap": "mean, 95 % interval (bootstrap)",
    }
    title = "one run each" if counts == [1] else f"{names.get(interval, 'median, 95 % interval')} over {count} runs"
    return title + (f"; {incomplete} incomplete" if incomplete else "")


def _column_name(key: str, at: tuple[str, float] | None) -> str:
    return f"{key} at {at[1]:g} {at[0]}" if at else key


def _columns(
    members: list[Run],
    seeds: list[str],
    failed: int,
    xs: list[str],
    ys: list[str],
    target: float | None,
    at: tuple[str, float] | None,
    interval: str,
) -> dict[str, Stat]:
    """The cells of a row. The `failed` runs, which are not among the members, count as runs without a value."""
    ends = [curves.end(run, at) for run in members]
    finished = all(run.complete for run in members)

    def summarize(values: list[float | None], reach: bool = False) -> Stat:
        statistic = Stat.reached if reach else Stat.over
        stat = statistic([*values, *[None] * failed], interval, [*seeds, *[None] * failed])
        return stat if finished else replace(stat, sample=stat.sample._replace(unbiased=False))

    def final(key: str) -> Stat:
        return summarize([curves.value(run, key, end) for run, end in zip(members, ends)])

    columns = {_column_name(key, at): final(key) for key in ys}
    best = [curves.best(run, ys[0], end) for run, end in zip(members, ends)]
    columns[f"best {_column_name(ys[0], at)}"] = summarize(best)
    for key in xs:
        columns.setdefault(key, final(key))
    if target is not None:
        for key in dict.fromkeys(["round", *xs]):
            costs = [curves.cost_to_target(run, key, ys[0], target, at) for run in members]
            measured = any(key in run.columns for run in members)  # simulated seconds only in runs with a cost
            columns[f"{key} to {target:g}"] = summarize(costs, reach=measured)
    return columns


def _numeric(members: Mapping[str, list[Run]], by: Sequence[str]) -> tuple[str, dict[str, float]] | None:
    """The first key of `by` with at least four values, all finite numbers, and the value of each label; None if there is none."""
    for key in by:
        values = {label: labels.get(runs[0].effective, key) for label, runs in members.items()}
        numbers = all(type(v) in (int, float) and math.isfinite(v) for v in values.values())
        if numbers and len(set(values.values())) > 3:
            return key, values
    return None


def _default(runs: list[Run]) -> str:
    """The default y: the first accuracy of the average model, else its first metric, else any metric."""
    keys = available(runs)
    average = [k for k in keys if k.startswith("eval/average/")]
    best = [k for k in average if higher_is_better(k)] or average
    return (best or [k for k in keys if "/" in k] or [k for k in keys if k not in AXES] or ["round"])[0]


def _refuse_empty(**options: str | Sequence[str] | None) -> None:
    for name, keys in options.items():
        if keys is not None and not keys_of(keys):
            raise ValueError(f"{name}={keys} names no key. It takes one or several. Leave it out for the default.")


def keys_of(keys: str | Sequence[str]) -> list[str]:
    """A list of names, from a list or a text with commas."""
    return [k.strip() for k in keys.split(",") if k.strip()] if isinstance(keys, str) else list(keys)
