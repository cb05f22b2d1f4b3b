"""Runs a training with its record, its tracker and its progress bar."""

import contextlib
import logging
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from copy import copy
from pathlib import Path
from typing import Any

import torch
from tqdm import tqdm

import gossip
from experiments.config import optional_compressor, own_code, own_files
from experiments.data import picture
from experiments.data.partition import Partition
from experiments.data.protocols import HasPartition, report_of, supports
from experiments.record import records, tracking, writing
from experiments.record.divergence import Divergence
from experiments.record.graph import mixing_fields
from experiments.record.latest import link_latest
from experiments.record.workers import Evaluation
from experiments.runners.setup import Setup
from gossip.state.by_shape import bind_layout
from gossip.state.optimizer import get_final_step

log = logging.getLogger(__name__)


def recorded(
    run: Callable[[Callable[[dict[str, Any]], None]], Any],
    config: dict[str, Any],
    setup: Setup,
    folder: Path,
    *,
    begun: list[dict[str, Any]],
    say: Callable[[str], object],
    progress: str = "",
    choices: dict[str, str] | None = None,
    overrides: list[str] | None = None,
    varied: Sequence[str] = (),
) -> Any:
    """Record `run(emit)` in `folder` and return its result.

    Args:
        run: the training; it passes rows of metrics and events, {"event": sentence, "lost": workers}, to `emit`.
        begun: the rows of the run that is resumed.
        say: gets the task's report before the run and a summary after it.
        progress: the title of the progress bar, in a sweep.
        choices, overrides: the chosen file of each config group, and the overrides of the command, for the record.
        varied: the overrides in which the jobs of a sweep differ, for the run's name.
    """
    report = report_of(setup.task)
    if report := "\n".join([*(line for line in setup.read if line not in report), report]).strip():
        log.info("%s", report)
        say(report)
    partition = setup.task.partition if supports(setup.task, HasPartition) else None
    split = picture.to_record(partition) if isinstance(partition, Partition) else None
    mixing = mixing_fields(config, setup.algorithm, setup.schedule)
    header = writing.header(config, setup.topology, choices=choices or {}, split=split, **mixing)
    header["read"] = list(setup.read)
    if sources := own_files.sources(config) | own_code.sources(config):
        header["sources"] = sources
    if note := optional_compressor.describe(config):  # a sweep prints it from here
        header["note"] = note
    planned, resumed = config["rounds"], config["resume"]
    in_place = resumed is not None and Path(resumed).resolve() == folder.resolve()
    quiet = not config["progress"] or (bool(progress) and not sys.stderr.isatty())  # a sweep's log needs no inner bars
    # The tracker opens once the folder is ours, and closes last: the record and the summary never wait for its server.
    with contextlib.ExitStack() as last:
        with writing.Writer(folder, header, planned, in_place, begun, overrides=overrides or []) as writer:
            tracker = last.enter_context(
                tracking.tracker(config["track"], config, folder, swept=bool(progress), header=header, varied=varied)
            )
            link_latest(folder)  # not before: resume=runs/latest means the run before this one
            with tqdm(total=planned, desc=progress or "rounds", unit="round", leave=not progress, disable=quiet) as bar:
                watch = _Watch(writer, tracker, bar, _rate(setup.algorithm, setup.clock))
                result = _watched(run, watch, begun, config)
        say(_summary(writer.last, folder))
        tracker.finish(failed=watch.divergence is not None)  # W&B knows no other state that keeps a run out of means
    return result


def _watched(
    run: Callable[["_Watch"], Any], watch: "_Watch", begun: list[dict[str, Any]], config: Mapping[str, Any]
) -> Any:
    """The result of the training, or None if it has diverged. The record gets that status, and the events."""
    for row in begun:
        watch(row)
    try:
        result = run(watch)
    except RuntimeError as error:
        if (reason := watch.divergence or _not_finite(error)) is None:
            raise
        result, watch.divergence = None, reason
    except gossip.NotFinite as error:
        result, watch.divergence = None, _not_finite(error)
    events = "; ".join(watch.events)
    if watch.divergence is not None:
        remedy = "lower optimizer.lr" + (" or algorithm.gamma" if "gamma" in config["algorithm"] else "")
        watch.writer.finish("diverged", f"diverged: {watch.divergence}; {remedy}" + (f" ({events})" if events else ""))
    elif events:
        watch.writer.finish("done", events)
    return result


class _Watch:
    """Passes rows on to the record, the tracker and the progress bar, and collects events."""

    def __init__(self, writer: writing.Writer, tracker: tracking.Off, bar: tqdm, rate: Callable[[float], float] | None):
        self.writer, self.tracker, self.bar, self.rate = writer, tracker, bar, rate
        self.events: list[str] = []
        self.divergence: str | None = None  # why the run has diverged
        self.diverged = Divergence()

    def __call__(self, row: dict[str, Any]) -> None:
        if "event" in row:
            if row["event"] in self.events:  # every survivor reports a loss, as any of them may die next
                return
            self.events.append(row["event"])
            log.info("%s", row["event"])
            return
        if self.rate is not None and isinstance(row, Evaluation):  # the rows of a resumed run have it already
            row = copy(row)  # keeps its `each`, the metrics per worker
            row["train/lr"] = self.rate(row.steps)
        self.writer.log(row)
        self.tracker.log(row)
        self.divergence = self.divergence or self.diverged(row)
        self.bar.update(int(row["round"]) - self.bar.n)
        shown = {k.split("/")[-1]: v for k, v in row.items() if k.startswith("eval/average/")}
        self.bar.set_postfix({k: f"{v:.4g}" for k, v in shown.items()})


def _rate(algorithm: Any, clock: Any) -> Callable[[float], float] | None:
    """Local steps done → the learning rate of the next one; None for an algorithm without a local optimizer."""
    if (factory := algorithm.get_optimizer()) is None:
        return None
    x, done = torch.zeros(1, 1), 0
    local = gossip.LocalOptimizer(bind_layout(factory, None), x, probe=False)  # of one number instead of a model
    if isinstance(clock, gossip.Asynchronous):
        local.last_tick = get_final_step(local.scheduler)

    def rate(steps: float) -> float:
        nonlocal done
        while local.scheduler is not None and done < int(steps):
            local.step(x, torch.zeros_like(x))
            done += 1
        return local.lr

    return rate


def _not_finite(error: Exception) -> str | None:
    """The sentence on a row that is not finite, if that ended the run, here or in one of its processes."""
    match = re.search(r"(?:NotFinite: |^)([^:\n]* NaN or an infinity[^:\n]*?)(?:\. |$)", str(error), re.MULTILINE)
    return match and match[1]


def _summary(row: dict[str, Any], folder: Path) -> str:
    lines = [f"round {row['round']}, {row['megabytes']:.4g} MB sent per worker, {row['seconds']:.3g} s of training"]
    lines[0] += f", {row['simulated']:.4g} simulated seconds" if "simulated" in row else ""
    shown = {name: value for name, value in row.items() if "/" in name}
    width = max(map(len, shown), default=0)
    lines += [f"  {name:>{width}} {value:.6g}" for name, value in shown.items()]
    reason = records.read(folder).status["reason"]
    return "\n".join([*lines, *([reason] if reason else []), f"record: {folder}"])
