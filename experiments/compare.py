"""Compares runs in one table and one figure, with the mean and the standard error over their seeds.

    gossip-sgd compare RUNS… x=bits y=eval/average/accuracy by=algorithm

The command reads only the records of the runs, and executes nothing in their folders, so the runs may be somebody else's.
A folder without a valid record is left out, and a note names it.
"""

import contextlib
import gc
import io
import math
import os
import shlex
import sys
import types
import warnings
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from experiments.comparison import workspace
from experiments.comparison.comparison import Comparison, compare, compare_runs, list_values
from experiments.comparison.names import read_names
from experiments.comparison.options import Options
from experiments.comparison.remote import PREFIX
from experiments.comparison.runs import OPTIONS, available, find, selected
from experiments.comparison.statistics import Stat
from experiments.comparison.table import FORMATS, markdown
from experiments.record import cache
from experiments.record.files import printable, say, write_atomically
from experiments.record.keys import AXES
from experiments.record.records import Run
from experiments.record.settings import dump, flatten_config

__all__ = ["Comparison", "Stat", "compare", "find", "main"]

USAGE = """gossip-sgd compare RUNS… [option=value …] [key=value …]

The command prints a table and saves a figure. It averages runs that differ only in their seed.
RUNS are folders, which are searched at any depth, such as runs/latest. wandb:ENTITY/PROJECT reads a project of W&B.

Choose what to compare
  x=megabytes,round        The axes of the figure: round (the default), epoch, samples, tokens, bits, megabytes, seconds,
                           simulated, or any metric. With a config key, as in x=n, or with x=spectral_gap, the figure shows
                           the final metric against it. With target=, it shows the rounds to the target, or with
                           x=n,megabytes the megabytes.
  y=eval/mean/accuracy     The metrics. The default is the accuracy of the averaged model, or that of the workers' own models
                           if a method is personalized. Config keys, as in y=optimizer.lr, give a table of their values.
  by=algorithm,topology    The config keys that tell the rows apart. The default is every key that differs, except the seed.
  columns=partition.alpha  Each value of these config keys gets a column in the table and a panel in the figure. Bold type,
                           the baseline and the notes then apply within each column.
  topology=ring seed=0,1   Any other config key selects the runs that have one of these values.
  --list                   Lists the metrics, axes and config keys of the runs.

Choose what to measure
  target=0.9               Adds the cost to reach this value of the first metric. (2/3) means that two of three runs reached it.
  at=megabytes:10          Reads every run as if it had ended at this budget. Training with budget=… is fairer,
                           because it also fits the learning rate schedule to the budget.
  baseline=dpsgd           Adds the difference from this row, paired by seed. With a target, it also adds the speed-up.
  interval=t               se is the standard error (the default), std the standard deviation, t and bootstrap are 95 %
                           confidence intervals, and median is the median with its 95 % confidence interval.
  last=5                   Takes the mean of each run's last 5 evaluations as its final value.
  best=true                Adds the best value of the first metric during each run. On test data, this value is optimistic.

Choose the output
  format=latex             The format of the table: text (the default), markdown, latex, csv, or parquet, which writes a file.
  names='{dpsgd: D-PSGD}'  Renames rows, columns, config keys and metrics, and shows them in this order. Names are plain text.
  percent=true             Prints accuracies in percent. target= remains a fraction.
  out=figure.pdf           The figure's file: .png, .svg or .pdf, or null for none (default: compare.png in the first folder).
  width=3.3                The figure's width in inches. One column of a paper is about 3.3 inches wide.
  plot=pareto              Draws the Pareto front. plot=METRIC,… draws these metrics instead of those in y.
  xscale=log yscale=log    The scales of the axes: auto (the default), linear or log.
  html=page.html           Also writes an interactive page, which works offline.
  workspace=NAME           Saves these panels as a view of the W&B project (pip install wandb-workspaces).

Separate several keys by commas. Two examples:
    gossip-sgd compare runs/latest x=megabytes,round by=algorithm,topology target=0.9
    gossip-sgd compare runs/latest by=algorithm columns=partition.alpha percent=true format=latex \\
        names='{dpsgd: D-PSGD, partition.alpha: α}' out=figure.pdf width=3.3
"""


def main(arguments: Sequence[str], say: Callable[[str], None] = print, cores: bool = False) -> int:
    """Run the command, and return its exit status.

    With ``cores``, one process for each core reads the records. These processes import the main module again, so a script
    that sets ``cores`` needs an ``if __name__ == "__main__"`` guard.
    """
    if not arguments or {"-h", "--help"} & set(arguments):
        say(USAGE)
        return 0 if arguments else 2
    try:
        _compared(arguments, say, cores)
    except (ValueError, OSError, ImportError) as error:
        print(f"error: {printable(error, 4000)}", file=sys.stderr)
        return 2
    return 0


def _compared(arguments: Sequence[str], say: Callable[[str], None], cores: bool) -> None:
    rest = [a for a in arguments if a not in ("--list", "list=true")]
    folders, options, where = _parse(rest)
    if not folders:
        raise ValueError("No folder is given. The first words say where the runs are. Give runs/latest, say.")
    if strange := [f for f in folders if f.startswith("-")]:
        raise ValueError(f"{strange[0]} is no option. Options are written key=value. See --help.")
    if len(rest) < len(arguments):
        say(listing(find(folders)[0]))
        return
    form, out, page, view = (options.pop(key, None) for key in ("format", "out", "html", "workspace"))
    home = Path() if folders[0].startswith(PREFIX) else Path(folders[0])
    form, drawn = form or "text", out != "null"
    path = Path(out) if out and drawn else home / "compare.png"
    if form not in FORMATS:
        raise ValueError(f"format={form} is not one of {', '.join(FORMATS)}")
    if path.suffix not in (".png", ".svg", ".pdf"):
        raise ValueError(f"out={out} ends in {path.suffix or 'nothing'}. Use .png, .svg or .pdf.")
    if view is not None:
        workspace.build(folders[0], view, ())  # what is wrong is said before anything is read
    if options.get("names", "").startswith("{") and len(folders) > 1:
        read_names(options["names"])  # without quotes, the shell has made folders of its words
    if cores:
        cache.write_caches(folders)
    runs, unusable = find(folders)
    for key in ("columns", "names", "percent", "last"):  # the runs of a user's own loop may have these as config keys
        if key in options and _is_selection(key, options[key], runs):
            where[key] = options.pop(key)
    result = compare_runs(runs, unusable, Options(**_typed(options), where=where, figure=drawn))

    def comment(text: str) -> None:
        text = printable(text)
        text = {"markdown": markdown(text), "latex": f"% {text}"}.get(form, text)
        print(text, file=sys.stderr) if form == "csv" else say(text)  # so that the table alone can be redirected

    if form == "parquet":
        from experiments.comparison.frame import parquet

        table = path.with_suffix(".parquet")
        _written(table, "table", lambda: parquet(list_values(result), table))
        comment(f"table: {table}")
    else:
        say(result.table(form))
    for note in result.notes:
        comment(f"note: {note}")
    if result.figure is not None:
        _written(path, "figure", lambda: _save(result.figure, path))
        comment(f"figure: {path}")
    if page not in (None, "null"):
        from experiments.comparison.page import page as made

        command = shlex.join(["gossip-sgd", "compare", *arguments])
        _written(
            Path(page),
            "page",
            lambda: write_atomically(Path(page), lambda file: file.write(made(result, command).encode())),
        )
        comment(f"page: {page}")
    if view is not None:
        pairs = next(iter(result.curves.values()))
        comment(f"workspace of all runs: {workspace.save(workspace.build(folders[0], view, pairs))}")


def _is_selection(key: str, value: str, runs: list[Run]) -> bool:
    """Whether some run has this value of a config key."""
    try:
        selected(runs, {key: value}, {})
    except ValueError:
        return False
    return True


def _typed(options: dict[str, str]) -> dict[str, Any]:
    """The options of `compare` as it takes them."""
    found: dict[str, Any] = dict(options)
    found |= {key: _number(key, options[key]) for key in ("target", "width") if key in options}
    for key, meaning in (("best", "It adds a column"), ("percent", "It prints accuracies in percent")):
        if key in options:
            if options[key] not in ("true", "false"):
                raise ValueError(f"{key}={options[key]} is neither true nor false. {meaning}. Give {key}=true.")
            found[key] = options[key] == "true"
    if options.get("last", "").isdecimal():
        found["last"] = int(options["last"])
    if "at" in options:
        axis, _, budget = options["at"].rpartition(":")
        found["at"] = None if options["at"] == "null" else (axis or "round", _number("at", budget))
    return found


def _written(path: Path, what: str, write: Callable[[], None]) -> None:
    option = "html" if what == "page" else "out"
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        write()
    except OSError as error:
        raise ValueError(
            f"The {what} cannot be written ({error}). Say where by {option}=FILE, or {option}=null."
        ) from None


def _save(figure: Any, path: Path) -> None:
    from matplotlib import rc_context

    with warnings.catch_warnings(), rc_context({"pdf.fonttype": 42}):  # what journals ask for: no bitmaps
        warnings.filterwarnings("ignore", "Glyph")  # a letter that the font does not have
        write_atomically(
            path,
            lambda file: figure.savefig(file, dpi=300 if figure.get_figwidth() < 5 else 150, format=path.suffix[1:]),
        )


def _parse(arguments: Sequence[str]) -> tuple[list[str], dict[str, str], dict[str, str]]:
    folders, options, where = [], {}, {}
    for argument in arguments:
        key, equals, value = argument.partition("=")
        if not equals or os.path.exists(argument):  # Path.exists raises for a long list of values
            folders.append(argument)
            continue
        known = key.lstrip("-") in OPTIONS
        into, key = (options, key.lstrip("-")) if known else (where, key)
        if key in into and key == "names":
            raise ValueError(
                "names= is given twice. Without quotes, a shell splits it at its commas. Give names='{…}'."
            )
        if key in into:
            raise ValueError(f"{key}= is given twice. Separate several values by commas, {key}={into[key]},{value}")
        if not value.strip(", "):
            raise ValueError(f"{key}={value} is empty. Give it a value, or leave it out.")
        into[key] = value
    return folders, options, where


def listing(runs: list[Run]) -> str:
    """The keys that the runs offer for x, y and by, and how many values each config key takes."""
    have = available(runs)
    options = [flatten_config(r.config) for r in runs]
    values = {k: len({dump(f.get(k)) for f in options}) for k in dict.fromkeys(k for f in options for k in f)}
    vary = [f"{k} ({v} values)" for k, v in values.items() if v > 1]
    return "\n".join(
        [
            f"{len(runs)} runs",
            f"axes:    {', '.join(k for k in have if k in AXES)}",
            f"metrics: {', '.join(k for k in have if k not in AXES)}",
            f"config keys that differ: {', '.join(vary) or 'none'}",
        ]
    )


def _number(key: str, text: str) -> float | None:
    with contextlib.suppress(ValueError):
        if text == "null" or math.isfinite(float(text)):
            return None if text == "null" else float(text)
    means = {
        "target": "It is the value of the first y to be reached. Give 0.9, say.",
        "at": "It is a budget of an axis. Give at=megabytes:10, say.",
        "width": "It is in inches. Give 3.3, say.",
    }
    raise ValueError(f"{key}={text} is no number. {means[key]}")


class _Callable(types.ModuleType):
    """So that `experiments.compare(…)` works though this module has the same name: `python -m` needs it."""

    def __call__(self, *args: Any, **options: Any) -> Comparison:
        return compare(*args, **options)


sys.modules[__name__].__class__ = _Callable

if __name__ == "__main__":
    gc.disable()  # which would look again and again at the million objects of a large sweep: a fifth of the time
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="replace")  # a console without ± and ─ gets question marks
    sys.exit(main(sys.argv[1:], say, cores=True))
