"""A running sweep in the terminal: what is done, what runs, how long it will take, and the best runs so far.

gossip-sgd watch runs/latest
"""

import contextlib
import io
import shlex
import shutil
import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path

from experiments.config.options import parse_number, run_command, split_options
from experiments.record import records
from experiments.record.files import printable, resolve_latest, say
from experiments.record.progress import Progress, Watcher, distinct_overrides, is_alive, rank_runs, remaining_seconds
from experiments.record.records import read_sweep_definition
from experiments.record.settings import format_override

USAGE = """gossip-sgd watch [FOLDER] [option=value …]

The command shows the progress of the runs in FOLDER (default: runs/latest) while other processes train them, and exits when
they have ended. Ctrl-C stops only this display, never the runs.

metric=…    The metric by which the runs are ranked (default: the accuracy of the averaged model).
every=2     The seconds between two updates.
once=true   Prints the progress once and exits. The command always does so if its output is not a terminal.
"""
OWN = {"metric": "", "every": "2", "once": "false"}
MOST = 8  # lines of each list
CLEAR = "\x1b[H\x1b[J"


def main(
    arguments: Sequence[str], say: Callable[[str], None] = print, terminal: bool = False, wait: Callable = time.sleep
) -> int:
    """The command; returns its exit status. In a `terminal` it looks again and again."""
    with contextlib.suppress(KeyboardInterrupt):
        return run_command(USAGE, arguments or ["runs/latest"], say, lambda: _watched(arguments, say, terminal, wait))
    return 0


def _watched(arguments: Sequence[str], say: Callable[[str], None], terminal: bool, wait: Callable) -> None:
    own, rest = split_options(arguments, OWN)
    if len(rest) > 1 or any("=" in word and not Path(word).exists() for word in rest):
        raise ValueError(f"{' '.join(rest)}: a view is of one folder. Its options are {', '.join(OWN)}. See --help.")
    folder, every = resolve_latest(Path(*rest or ["runs/latest"])), parse_number("every", own["every"], "2")
    if own["once"] not in ("true", "false"):
        raise ValueError(f"once={own['once']} is neither true nor false. It asks for one look. Give once=true.")
    if not 0.1 <= every <= 3600:
        raise ValueError(f"every={every:g} is not from 0.1 to 3600. It is in seconds. Give every=2, say.")
    if not folder.is_dir():
        raise ValueError(f"{folder} is no folder. A view is of a folder that holds runs. Give runs/latest, say.")
    watcher = Watcher(folder)
    while True:
        runs, size = watcher.scan(), shutil.get_terminal_size()
        lines = picture(folder, runs, own["metric"])
        if own["once"] == "true" or not terminal:
            say("\n".join(lines))
            return
        say(CLEAR + "\n".join(line[: size.columns - 1] for line in lines[: size.lines - 1]))
        if runs and not is_alive(folder) and not any(run.running for run in runs):
            return
        wait(every)


def picture(folder: Path, runs: Sequence[Progress], metric: str = "") -> list[str]:
    """The lines of one look."""
    if not runs:
        return [f"{printable(folder)}: no run has begun"]
    names = dict(zip((run.folder for run in runs), distinct_overrides(runs)))
    counts, total = Counter(run.status for run in runs), max(len(runs), read_sweep_definition(folder).get("jobs") or 0)
    ahead = total - len(runs)
    done = sum(run.status in records.RESULTS for run in runs)
    told = [f"{count} {status}" for status, count in counts.items() if status != "done"]
    told += [f"{ahead} to come"] if ahead else []
    if not counts["running"] and not is_alive(folder):
        again = shlex.quote(format_override("hydra.sweep.dir", printable(folder)))
        again = f"nothing is running: to continue the sweep, repeat its command with {again}"
        told += [again] if read_sweep_definition(folder) and (ahead or counts["killed"]) else []
    elif (seconds := remaining_seconds(runs, ahead + counts["killed"])) is not None:
        told += [f"about {duration(seconds)} left"]
    part = round(20 * (done + sum(run.share for run in runs if run.running)) / total)
    lines = [f"{'█' * part}{'░' * (20 - part)}  {done} of {total} done  {printable(folder)}"]
    lines += [", ".join(told)] if told else []
    metric, best = rank_runs(runs, metric)
    if metric and not best and any(run.metrics for run in runs):
        have = ", ".join(dict.fromkeys(key for run in runs for key in run.metrics))
        raise ValueError(f"metric={metric}: no run has it. The runs have {have}. Choose one of these.")
    lines += _list(f"best {metric}", [(f"{run.metrics[metric]:.4g}", names[run.folder]) for run in best])
    active = [run for run in runs if run.running]
    at = [f"round {run.metrics.get('round', 0):g} of {run.planned or '?'}" for run in active]
    lines += _list("running", [(where, names[run.folder]) for where, run in zip(at, active)])
    wrong = [run for run in runs if not run.running and run.status != "done"]
    words = [f"{names[run.folder]}{': ' * bool(run.reason)}{run.reason}" for run in wrong]
    return lines + _list("not done", [(run.status, text) for run, text in zip(wrong, words)])


def _list(title: str, pairs: Sequence[tuple[str, str]]) -> list[str]:
    if not pairs:
        return []
    width = max(len(first) for first, _ in pairs[:MOST])
    lines = [f"  {first:>{width}}  {printable(second, 300)}" for first, second in pairs[:MOST]]
    more = [f"  and {len(pairs) - MOST} more"] if len(pairs) > MOST else []
    return ["", title, *lines, *more]


def duration(seconds: float) -> str:
    """In words.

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
