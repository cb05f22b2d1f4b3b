"""Shows the progress of a sweep in the terminal: finished and running jobs, the remaining time, and the best runs so far.

gossip-sgd watch runs/latest
"""

import contextlib
import io
import math
import shlex
import shutil
import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path

from experiments.config.options import parse_number, run_command, split_options
from experiments.record import records
from experiments.record.evaluation.directions import Directions
from experiments.record.files import printable, resolve_latest, say
from experiments.record.provenance.settings import format_override
from experiments.record.records import read_sweep_definition
from experiments.record.reporting.progress import (
    Progress,
    Watcher,
    distinct_overrides,
    is_alive,
    list_stopped,
    rank_runs,
    remaining_seconds,
)

USAGE = """gossip-sgd watch [FOLDER] [option=value …]

The command shows the progress of the runs in FOLDER (default: runs/latest) while other processes train them, and exits when
they have ended. Ctrl-C stops only this display, never the runs.

metric=…    The metric by which the runs are ranked (default: the accuracy of the averaged model).
every=2     The seconds between two updates.
once=true   Prints the progress once and exits. The command always does so if its output is not a terminal.
"""
OWN = {"metric": "", "every": "2", "once": "false"}
MOST = 8  # the maximum number of runs shown in each section
CLEAR = "\x1b[H\x1b[J"


def main(
    arguments: Sequence[str], say: Callable[[str], None] = print, terminal: bool = False, wait: Callable = time.sleep
) -> int:
    """Run `gossip-sgd watch` and return its exit code. If `terminal` is true, refresh the display until the runs end."""
    with contextlib.suppress(KeyboardInterrupt):
        return run_command(USAGE, arguments or ["runs/latest"], say, lambda: _watch(arguments, say, terminal, wait))
    return 0


def _watch(arguments: Sequence[str], say: Callable[[str], None], terminal: bool, wait: Callable) -> None:
    options, positional = split_options(arguments, OWN)
    if len(positional) > 1 or any("=" in argument and not Path(argument).exists() for argument in positional):
        raise ValueError(
            f"watch takes one folder and the options {', '.join(OWN)}, got {' '.join(positional)}. See --help."
        )
    folder = resolve_latest(Path(*positional or ["runs/latest"]))
    every = parse_number("every", options["every"], "2")
    if options["once"] not in ("true", "false"):
        raise ValueError(f"once must be true or false, got {options['once']!r}.")
    if not 0.1 <= every <= 3600:
        raise ValueError(f"every must be between 0.1 and 3600 seconds, got {every:g}.")
    if not folder.is_dir():
        raise ValueError(f"{folder} is not a folder. Pass a folder that contains runs, such as runs/latest.")
    watcher = Watcher(folder)
    while True:
        runs = watcher.scan()
        size = shutil.get_terminal_size()
        lines = picture(folder, runs, options["metric"])
        if options["once"] == "true" or not terminal:
            say("\n".join(lines))
            return
        say(CLEAR + "\n".join(line[: size.columns - 1] for line in lines[: size.lines - 1]))
        if runs and not is_alive(folder) and not any(run.running for run in runs):
            return
        wait(every)


def picture(folder: Path, runs: Sequence[Progress], metric: str = "") -> list[str]:
    """Return the lines of the display: a progress bar, then the best, the running and the unsuccessful runs."""
    if not runs:
        return [f"{printable(folder)}: no run has begun"]
    names = dict(zip((run.folder for run in runs), distinct_overrides(runs)))
    counts = Counter(run.status for run in runs)
    total = max(len(runs), read_sweep_definition(folder).get("jobs") or 0)
    not_started = total - len(runs)
    done = sum(run.status in records.RESULTS for run in runs)
    summary = [f"{count} {status}" for status, count in counts.items() if status != "done"]
    if not_started:
        summary.append(f"{not_started} to come")
    if not counts["running"] and not is_alive(folder):
        override = shlex.quote(format_override("hydra.sweep.dir", printable(folder)))
        if read_sweep_definition(folder) and (not_started or counts["killed"]):
            advice = f"to continue the sweep, repeat its command with {override}"
            if records.is_python_sweep(folder):
                advice = f"to continue the sweep, repeat its call with resume={printable(folder)!r}"
            summary.append(f"nothing is running: {advice}")
    elif (seconds := remaining_seconds(runs, not_started + counts["killed"])) is not None:
        summary.append(f"about {duration(seconds)} left")
    filled = round(20 * (done + sum(run.share for run in runs if run.running)) / total)
    lines = [f"{'█' * filled}{'░' * (20 - filled)}  {done} of {total} done  {printable(folder)}"]
    if summary:
        lines.append(", ".join(summary))
    metric, best = rank_runs(runs, metric)
    if metric and any(run.metrics for run in runs) and not any(metric in run.metrics for run in runs):
        available = ", ".join(dict.fromkeys(key for run in runs for key in run.metrics))
        raise ValueError(f"No run has metric={metric}. Available metrics: {available}.")
    if not best and any(math.isfinite(run.metrics.get(metric, math.nan)) for run in runs if not run._is_stopped):
        lines.append(f"The runs are not ranked. {Directions().describe_unknown(metric)}.")
    stopped = [(f"round {run._round:g}", names[run.folder]) for run in list_stopped(runs)]
    lines += _format_section("stopped at the target", stopped)
    title = f"best {metric} of the others" if stopped else f"best {metric}"
    lines += _format_section(title, [(f"{run.metrics[metric]:.4g}", names[run.folder]) for run in best])
    active = [run for run in runs if run.running]
    positions = [f"round {run._round:g} of {run.planned or '?'}" for run in active]
    lines += _format_section("running", [(position, names[run.folder]) for position, run in zip(positions, active)])
    unsuccessful = [run for run in runs if not run.running and run.status != "done"]
    descriptions = [f"{names[run.folder]}: {run.reason}" if run.reason else names[run.folder] for run in unsuccessful]
    return lines + _format_section("not done", [(run.status, text) for run, text in zip(unsuccessful, descriptions)])


def _format_section(title: str, pairs: Sequence[tuple[str, str]]) -> list[str]:
    if not pairs:
        return []
    width = max(len(label) for label, _ in pairs[:MOST])
    lines = [f"  {label:>{width}}  {printable(text, 300)}" for label, text in pairs[:MOST]]
    if len(pairs) > MOST:
        lines.append(f"  and {len(pairs) - MOST} more")
    return ["", title, *lines]


def duration(seconds: float) -> str:
    """Format a duration in seconds, minutes, hours or days.

    >>> [duration(seconds) for seconds in (8, 200, 9000, 200000)]
    ['8 s', '3 min', '2.5 h', '2.3 days']
    """
    for size, unit in ((86400, "days"), (3600, "h")):
        if seconds >= size:
            return f"{seconds / size:.1f} {unit}"
    return f"{seconds / 60:.0f} min" if seconds >= 100 else f"{seconds:.0f} s"


if __name__ == "__main__":
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="replace")
    sys.exit(main(sys.argv[1:], say, terminal=sys.stdout.isatty()))
