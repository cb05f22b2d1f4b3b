"""Predicted against measured: the first two of a plan and its fastest baseline, run for real on the same hosts."""

import json
import math
import os
import time
from collections.abc import Callable, Sequence
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any

from experiments.config.options import make_config
from experiments.planning.pilot import Target
from experiments.planning.report import Plan
from experiments.planning.trust import refuse_code, remember
from experiments.record import records
from experiments.record.files import parse_json_object, printable, read_regular_file
from experiments.record.keys import get_metric
from experiments.runners import launch
from experiments.train import run

FILE = "plan.json"
ENOUGH = 1.0  # seconds: a shorter run goes on, as its first steps, which allocate, would weigh too much
SLOW = 1.25  # times as long as predicted: worth a word on why


def keep(plan: Plan, folder: Path) -> None:
    """Write what `check` needs: the options of each, and what was predicted of it."""
    chosen = [*plan.found[:2], *sorted(plan.baselines, key=lambda f: f.seconds)[:1]]
    runs: list[dict[str, Any]] = [
        {
            "name": f.candidate.name,
            "options": f.candidate.words(),
            "rounds": f.reached[0].rounds,
            "seconds": f.reached[0].rounds * f.per_round,
        }
        for f in chosen
        if f.seconds < math.inf
    ]
    found = {"target": plan.target.value, "metric": plan.target.metric, "runs": runs}
    (folder / FILE).write_text(json.dumps(found, indent=1), encoding="utf-8")
    remember(word for run in runs for word in run["options"])


def check(
    folder: Path, say: Callable[[str], object] = print, confirmed: Sequence[str] = ()
) -> list[tuple[str, float, float]]:
    """Run them with a process per worker. Returns name, predicted and measured seconds to the target; only rank 0 has them.

    The seed is that of the first pilot, so that after as many rounds the models are the same, and the difference is one of
    seconds. A run that is to take less than `ENOUGH` goes on for several times its rounds, and the median is taken.

    Raises:
        ValueError: the plan has options that may run code, such as a user's model. They are taken only if this user has made
            the plan in the current folder, or has `confirmed` them.
    """
    target, runs = _read(folder)
    refuse_code(folder, [word for _, options, *_ in runs for word in options], confirmed)
    found, begun = [], folder / time.strftime("check-%Y-%m-%d_%H-%M-%S")
    for k, (name, options, rounds, seconds) in enumerate(runs):
        live, last, place = "clock=asynchronous" in options, math.ceil(rounds), begun / str(k)
        words = [o for o in options if o != "clock=asynchronous" and not o.startswith("clock.")]
        words += ["clock=live"] * live  # the same in real time
        times = 1 if seconds >= ENOUGH else 1 + math.ceil(ENOUGH / seconds)
        run(make_config([*words, "launch=workers", "track=off"], rounds=times * last, evaluate_every=last), place)
        if launch.under_torchrun() and os.environ["RANK"] != "0":
            continue
        rows = records.read(place).rows
        spans = [after["seconds"] - before["seconds"] for before, after in pairwise(rows)]
        measured = median(spans[1:] or spans) * rounds / last
        then = f"{target.metric} is {get_metric(rows[1], target.metric):.3g} at that point"
        times = f"{measured / seconds:.2f} times as long"
        why = _late(place) if measured > SLOW * seconds else ""
        say(f"{name}: predicted {seconds:.3g} s, measured {measured:.3g} s, {times}; {then}{why}")
        found.append((name, seconds, measured))
    return found


def _read(folder: Path) -> tuple[Target, list[tuple[str, list[str], float, float]]]:
    """The target of a plan, and of each run that it chose: name, options, rounds and seconds."""
    try:
        plan = parse_json_object(read_regular_file(folder / FILE, 2**24))
        target = Target(float(plan["target"]), str(plan["metric"]))
        runs = [
            (printable(str(r["name"])), [str(o) for o in r["options"]], float(r["rounds"]), float(r["seconds"]))
            for r in plan["runs"]
        ]
        if not all(0 < number < math.inf for _, _, *numbers in runs for number in numbers):
            raise ValueError("rounds and seconds are above 0")
    except (OSError, ValueError, LookupError, TypeError) as error:
        raise ValueError(
            f"{folder} holds no plan ({error}). A folder that experiments.plan has written holds {FILE}. Give such a folder."
        ) from None
    return target, runs


def _late(place: Path) -> str:
    """Which link to measure again after a run that took much longer than was predicted."""
    if not (place / "waits.csv").exists():
        return ""
    waits = [line.split(",") for line in (place / "waits.csv").read_text(encoding="utf-8").splitlines()[1:]]
    waiting, slow, seconds = max(waits, key=lambda wait: float(wait[2]), default=("0", "0", "0"))
    if not float(seconds):  # an all-reduce waits for nobody in particular
        return ". Links or workers may be slower than the plan assumed. Plan again with links=measure."
    return (
        f". Worker {waiting} waited {float(seconds):.3g} s for worker {slow}, more than anybody else. That link or that worker "
        "may be slower than the plan assumed. Plan again with links=measure."
    )
