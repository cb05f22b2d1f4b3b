"""Studies: fixed questions with their commands, tables and figures."""

import contextlib
import inspect
import math
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

from experiments.compare import Comparison, compare
from experiments.config.options import run_command
from experiments.record import records
from experiments.record.identity import compute_identity, find_changes, read_origin
from experiments.record.keys import higher_is_better
from experiments.result import Result
from experiments.tuning.trials import Trials, add_trial, make_key, read_trials

SEEDS, TUNING = (0, 1, 2), 100  # of the runs that are reported, and of those that tune
Options = dict[str, Any]


def command(main: Callable[..., object]) -> None:
    """Run a study with the words of its command, which are refused if `main` takes none; --help prints the study's docstring."""
    words = sys.argv[1:]
    takes = inspect.signature(main).parameters

    def act() -> None:
        if words and not takes:
            raise ValueError(f"{words[0]} has no effect, as this study takes no options. Leave it out.")
        main(words) if takes else main()

    sys.exit(run_command(sys.modules["__main__"].__doc__ or "", words or ["all"], print, act))


def parse_choices(option: str, text: str, known: Collection[str]) -> list[str]:
    """The distinct names in the value of an option such as `only=a,b`; all known ones if it is empty.

    >>> parse_choices("only", "b,a,b", ["a", "b", "c"]), parse_choices("only", "", ["a", "b"])
    (['b', 'a'], ['a', 'b'])
    """
    names = list(dict.fromkeys(text.split(","))) if text else list(known)
    if unknown := [name for name in names if name not in known]:
        raise ValueError(f"{option}={unknown[0]} is not part of the benchmark. Choose from {', '.join(known)}.")
    return names


def sweep(study: str, overrides: list[str]) -> Path:
    """Run the sweep that `study=…` defines, with these overrides; its folder under runs/. Exits like a sweep that has failed."""
    folder = Path("runs") / study / time.strftime("%Y-%m-%d_%H-%M-%S")
    arguments = ["-m", "experiments.train", "-m", f"study={study}", f"hydra.sweep.dir={folder}", *overrides]
    print("$ python", *arguments, flush=True)
    if code := subprocess.run([sys.executable, *arguments], check=False).returncode:
        sys.exit(code)
    return folder


def compared(study: str, folder: Path, table: Callable[[Comparison], str] = Comparison.table, **options: Any) -> None:
    """Print the table of a sweep's records and draw its figure beside them; the options are those of `compare`."""
    comparison = compare(folder, **options)
    print(f"\n{study}\n{table(comparison)}")
    print("\n".join(comparison.notes))
    path = folder / f"{study}.png"
    assert comparison.figure is not None
    comparison.figure.savefig(path, dpi=150)
    print(f"figure: {path}\n", flush=True)


def titled(comparison: Comparison, columns: Mapping[str, str]) -> str:
    """A table for the guide: {title: column of the comparison}, and the learning rates."""
    lines = [["", *columns, "η"], ["---", *["---:"] * (len(columns) + 1)]]
    for row in comparison.rows:
        lr = comparison.members[row["label"]][0].config["optimizer"]["lr"]
        lines.append([row["label"], *(str(row[column]) for column in columns.values()), f"{lr:g}"])
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def remembered(memory: Path, point: str, compute: Callable[[], Any], configs: Sequence[Mapping[str, Any]] = ()) -> Any:
    """What `compute` returns, or what the file `memory` (JSON lines) has of this point: a study that was interrupted goes on.

    A point that depends on the user's options gives the `configs` of its runs, and is found by their identity.
    """
    if configs:
        trials, key = Trials(memory), make_key([point], configs)
        if key not in trials:
            trials.add(key, compute())
        return trials.get(key)
    if point in (known := read_trials(memory)):
        return known[point]
    found = compute()
    add_trial(memory, point, found)
    return found


def find_place(parent: Path, name: str, config: Mapping[str, Any]) -> Path:
    """The folder for the runs of a setting, with a subfolder for each seed: one that has the run of this config, or a new one."""
    for place in sorted(parent.glob(f"{name}-{'[0-9a-f]' * 8}")):
        with contextlib.suppress(OSError, ValueError):
            record = records.read(place / str(config["seed"]))
            if not any(find_changes(record.config, read_origin(record.header), config)):
                return place
    return parent / f"{name}-{compute_identity(config, size=4)}"


def run_once(folder: Path, run: Callable[[], object]) -> None:
    """Call `run`, which records into `folder`, unless that holds a finished run."""
    if not any(records.read(found).status["status"] in records.RESULTS for found in records.find(folder)):
        shutil.rmtree(folder, ignore_errors=True)  # of a run that was interrupted
        run()


def climbed(value: Callable[[float], float], start: float) -> float:
    """The option at which halving and doubling it stop helping; the same search for every method, without an edge.

    >>> climbed(lambda lr: -abs(lr - 1.9), 0.5)
    2.0
    """
    found = {start: value(start)}
    while (here := max(found, key=lambda x: (found[x], -x))) / 2 not in found and here > start / 1000:
        found[here / 2] = value(here / 2)
    while (here := max(found, key=lambda x: (found[x], -x))) * 2 not in found:
        found[here * 2] = value(here * 2)
    return here


def search_best_first(
    value: Callable[[Options], float],
    starts: Sequence[Options],
    neighbours: Callable[[Options], Iterable[Options]],
    trials: int,
) -> Options:
    """The best of so many trials: the starts, and then always a new neighbour of the best options that have one.

    >>> scaled = lambda options: [{"lr": options["lr"] * factor} for factor in (0.5, 2)]
    >>> [search_best_first(lambda o: -abs(o["lr"] - 9), [{"lr": 1.0}], scaled, trials)["lr"] for trials in (4, 9)]
    [4.0, 8.0]
    """
    tried: list[Options] = []
    values: list[float] = []
    while len(tried) < trials:
        ranked = (tried[i] for i in sorted(range(len(tried)), key=lambda i: -values[i]))
        candidates = chain(starts, chain.from_iterable(map(neighbours, ranked)))
        if (options := next((each for each in candidates if each not in tried), None)) is None:
            break
        tried.append(options)
        values.append(value(options))
    return tried[values.index(max(values))]


def tuned(folder: Path, run: Callable[[float, int, Path | None], Result], metric: str, lr: float) -> None:
    """Search a method's learning rate, from `lr` on, then record its runs with it under `folder`.

    `run(lr, seed, where)` trains and records; `where` is None for a trial. What has run is kept, and not run again.
    """

    def reached(lr: float) -> float:
        found = run(lr, TUNING, None)
        if found.status != "done":
            return -math.inf
        return found[metric] if higher_is_better(metric) else -found[metric]

    best = climbed(lambda lr: remembered(folder / "tuning.jsonl", f"{lr:g}", lambda: reached(lr)), lr)
    for seed in SEEDS:
        run_once(folder / str(seed), partial(run, best, seed, folder / str(seed)))
