"""Checks and runs the jobs of `experiments.sweep`, in this process or in the pool of processes."""

import contextlib
import dataclasses
import traceback
from collections import defaultdict
from collections.abc import Generator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import gossip
import graphs
from experiments._words import ALIASES
from experiments.api.call_hints import hint_on_errors
from experiments.api.python_call import Call
from experiments.api.python_grid import Point, list_covering
from experiments.api.result import Result
from experiments.api.run import Described, SweepJob, compose_call, describe_call, run_call
from experiments.data.models import factories
from experiments.data.supervised.custom_loss import load_loss
from experiments.jobs import parcel
from experiments.record.provenance.python_objects import describe_object
from experiments.runners.processes import pool

_received: list[Any] = []  # in a process of the pool: what `parcel.unpack` returns, and the notes on it


class Outcome(NamedTuple):
    """How a job has ended. Without a result, `error` has the traceback."""

    result: Result | None
    notes: list[str]
    error: str = ""
    status: str = "failed"


Outcomes = Generator[tuple[int, Outcome]]  # each with the index of its point, in the order in which the jobs end


def check_points(points: Sequence[Point]) -> bool:
    """Compose one run for each value of each axis, which is far faster than all combinations. Return their `progress`."""
    shows_progress = False
    for point in list_covering(points):
        try:
            with hint_on_errors(point.arguments):
                call, config, *_ = compose_call(_make_call(point), point.former)
            shows_progress |= bool(config["progress"])
            if isinstance(call.model, str):
                factories._resolve(call.model)
            if isinstance(call.loss, str):
                load_loss(call.loss)
        except Exception as error:
            if "Only other choices have it" in str(error):
                grids = '[{"algorithm": ["dpsgd"]}, {"algorithm": ["choco"], "gamma": [0.1, 0.3]}]'
                error.add_note(f"For an option that only some runs have, pass a list of grids, as in over={grids}.")
            error.add_note(f"This concerns the run with {point.title}. No run has started.")
            raise
    return shows_progress


def describe_shared_schedule(points: Sequence[Point]) -> str:
    """Return a note if several seeds get one schedule object that has no period, or equal built-in ones. Else return ""."""
    schedules = {}
    seeds = defaultdict(set)
    for point in points:
        seed = next((value for key, value in point.arguments.items() if ALIASES.get(key, key) == "seed"), 0)
        for value in point.arguments.values():
            if isinstance(value, graphs.Schedule) and value.period is None:
                if id(value) not in schedules:
                    schedules[id(value)] = repr(describe_object(value)) if value.name else id(value)
                seeds[schedules[id(value)]].add(str(seed))
    if all(len(each) == 1 for each in seeds.values()):
        return ""
    return (
        "note: several seeds share a schedule object, so they mix by the same matrices. If it is random, build one for "
        'each seed, or pass its graph and its name, as in graph=graphs.ring(8), schedule="pairwise"'
    )


def _make_call(point: Point) -> Call:
    """Do this in the process that trains, as the marks of omitted arguments do not survive pickling."""
    options = dict(point.arguments)
    names = [each.name for each in dataclasses.fields(Call) if not each.kw_only and each.name != "options"]
    return Call(**{name: options.pop(name) for name in names if name in options}, options=options, labels=point.labels)


def describe_point(point: Point) -> Described:
    """Return the config and the objects that the point's run would have."""
    with hint_on_errors(point.arguments):
        return describe_call(_make_call(point), point.former)


def run_points(points: Sequence[Point], root: Path, processes: int) -> Outcomes:
    """Return an iterator that records each point in its subfolder of `root`. Closing it ends the processes."""
    if processes <= 1:
        return _run_here(points, root)
    try:  # each process gets all points once, so that large data are not copied for every run
        packed, known = parcel.pack(points)
    except Exception as error:
        raise ValueError(f"Your objects cannot be copied to other processes ({error}). Pass n_jobs=1.") from error
    return _run_in_pool(points, root, processes, packed, known)


def _run_point(point: Point, root: Path, is_copy: bool = False) -> Outcome:
    notes: list[str] = []
    try:
        with hint_on_errors(point.arguments):
            result = run_call(
                _make_call(point), SweepJob(root / point.name, point.position, notes.append, point.former)
            )
    except Exception as error:
        status = "incompatible" if isinstance(error, gossip.Incompatible) else "failed"
        return Outcome(None, notes, traceback.format_exc(), status)
    result._axes = point.title
    # Further batches could advance the generator of a Dataset or an `augment`, and so change the caller's later runs.
    result._drop_task(may_draw_batches=is_copy)
    return Outcome(result, notes)


def _run_here(points: Sequence[Point], root: Path) -> Outcomes:
    for index, point in enumerate(points):
        yield index, _run_point(point, root)


def _run_in_pool(points: Sequence[Point], root: Path, processes: int, packed: bytes, known: list[Any]) -> Outcomes:
    devices = {str(point.arguments.get("device", "cpu")) for point in points}
    with pool.end_new_fork_server_on_interrupt():
        workers = pool.open_pool(
            _run_received,
            processes,
            partial(_receive, packed, devices.pop() if len(devices) == 1 else "cpu"),
            has_ranks=True,
            imports_main=False,
            survives_exits=True,
            preloaded=(__name__, "torch._dynamo"),
        )
        if workers is None:
            yield from _run_here(points, root)
            return
        with workers:
            for index, reply in workers.run([(index, root) for index in range(len(points))]):
                if isinstance(reply, pool.Death):
                    yield index, Outcome(None, [], f"Its process has died. {reply}")
                else:
                    yield index, parcel.unpack_reply(reply, known)


def _receive(packed: bytes, device: str) -> None:
    with contextlib.suppress(ValueError):  # each run reports a device that does not exist
        gossip.local_device(device)  # first, because unpacking the caller's tensors may use GPU 0
    try:
        points, known, caller = parcel.unpack(packed)
    except Exception as error:
        raise ValueError(f"Your objects cannot be rebuilt in other processes ({error}). Pass n_jobs=1.") from error
    _received[:] = points, known, caller, caller.compare_values()


def _run_received(index: int, root: Path) -> bytes:
    points, known, caller, notes = _received
    with caller.watch_generators(notes.append):
        outcome = _run_point(points[index], root, is_copy=True)
    outcome.notes.extend(notes)
    notes.clear()
    try:
        return parcel.pack_reply(outcome, known)
    except Exception as error:  # such as a model that has opened a file
        assert outcome.result is not None
        note = f"note: a result has no model, because it cannot be copied from its process ({error})"
        result = Result(outcome.result.folder, outcome.result.models, None, outcome.result.report)
        result._axes = outcome.result._axes
        return parcel.pack_reply(Outcome(result, [*outcome.notes, note]), known)
