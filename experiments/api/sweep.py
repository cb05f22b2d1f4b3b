"""`experiments.sweep`: runs `experiments.run` for each point of a grid of Python objects."""

import contextlib
import json
import os
import shutil
import tempfile
import time
import uuid
import weakref
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from experiments.api.python_grid import Grid, list_points
from experiments.api.reused_result import ReusedResult
from experiments.api.run import name_folder
from experiments.api.stored_sweep import continue_points
from experiments.api.sweep_jobs import check_points, describe_shared_schedule, run_points
from experiments.api.sweep_results import Results, collect_results
from experiments.record import lock, records, tracking
from experiments.record.files import resolve_latest, write_atomically
from experiments.record.latest import link_latest
from experiments.runners.processes.resources import cores
from graphs.numbers import _to_python


def sweep(
    model: Any = None,
    train: Any = None,
    test: Any = None,
    *,
    over: Grid | Sequence[Grid],
    n_jobs: int = 1,
    folder: str | Path | None = "runs",
    **arguments: Any,
) -> Results:
    """Call `experiments.run` for each combination of the values in `over`. The other arguments go to every run.

    Runs that differ only along the axis that holds `seed` are repetitions, and share a row in `compare`. So the axis
    ``("seed", "train", "test")`` takes the folds of a cross-validation, and ``("seed", "model")`` a module for each seed.
    Methods, their options, architectures and families of graphs keep their own rows, also on that axis.

    Args:
        over: {argument or option: its values}. The last axis varies fastest. A dict of values names them: the names become
            labels, whose key is the axis, "dataset" for `train`, or KEY_name if the axis is an option. A tuple of keys takes
            tuples of values, which vary together. A list of grids runs them all, as in scikit-learn's `ParameterGrid`; use it
            for an option that only some algorithms have. A sweep has at most 100,000 runs.
        n_jobs: the number of processes, or -1 for one per core. With 1, the runs take turns in this process. Other processes
            need no ``__main__`` guard. They get copies of the objects of your script or notebook, so whatever your functions
            change is lost. They import your other modules afresh, without the changes that you have made to them in memory.
            A note says if your code then reads other values, or draws random numbers that `seed` does not set. They build
            the model on one thread, so an initialization such as `orthogonal_` may round differently.
        folder: the runs are recorded in a new subfolder DATE/TIME of this folder. With None, the records go with the results.
        arguments: those of `experiments.run`. ``resume=FOLDER``, the folder of an earlier sweep, continues that sweep there.
            Repeat its call, perhaps with more seeds or values. Finished runs are reused, and the others go on from their
            checkpoints or start again. A reused run has a model only with `checkpoint_every`. If the records show other data,
            another model or other options, ValueError names the difference. With the folder of one run, each run resumes that.

    Returns:
        A list with the result of each run that has not failed. It prints as a table, and has `folder` and `failures`.

    A misspelt choice raises ValueError before any run starts. A run that fails logs a warning, and the others go on. If all
    fail, RuntimeError is raised. After Ctrl-C, `resume` continues the sweep.

    >>> from experiments.data.tasks.quadratic import quadratic
    >>> len(sweep(quadratic(4), over={"lr": [0.1, 0.3], "rounds": [1, 2]}, folder=None, progress=False))
    4
    """
    n_jobs = _to_python(n_jobs)
    if type(n_jobs) is not int or n_jobs < -1 or n_jobs == 0:
        raise ValueError(f"n_jobs must be a positive integer, or -1 for one process per core, got {n_jobs!r}.")
    if resumed := _find_stored_sweep(arguments.get("resume")):
        del arguments["resume"]
    positional = {"model": model, "train": train, "test": test}
    common = {key: value for key, value in positional.items() if value is not None} | arguments
    points = list_points(over, common, uuid.uuid4().hex)
    with contextlib.ExitStack() as stack:
        reused = {}
        if resumed:
            stack.enter_context(lock.hold(resumed))
            points, finished = continue_points(points, resumed)
            reused = {index: ReusedResult(record, points[index]) for index, record in finished.items()}
            for index, record in finished.items():
                tracking._complete_cut_run(points[index].arguments.get("track", "off"), record.folder, ())
        waiting = [point for index, point in enumerate(points) if index not in reused]
        shows_progress = check_points(waiting)
        if note := describe_shared_schedule(points):
            print(note)

        scratch = _Scratch() if folder is None and not resumed else _scratches.get(resumed)
        root = resumed or (scratch.path if scratch else name_folder(str(folder)))
        outcomes = run_points(waiting, root, min(cores() if n_jobs == -1 else n_jobs, len(waiting)))
        root.mkdir(parents=True, exist_ok=True)
        stack.enter_context(lock.hold(root))
        definition = json.dumps({"overrides": [], "jobs": len(points), "former_defaults": points[0].former})
        write_atomically(root / records.SWEEP, lambda file: file.write(definition.encode()))
        link_latest(root)
        try:
            with contextlib.closing(outcomes):
                results = collect_results(outcomes, points, root, shows_progress, reused)
        except KeyboardInterrupt as stop:
            if scratch is None:
                stop.add_note(f"The finished runs are in {root}. To go on, repeat the call with resume={str(root)!r}.")
            raise
    for holder in (results, *results) if scratch else ():
        vars(holder).update(_scratch=scratch, _kept=False)
    return results


def _find_stored_sweep(resume: object) -> Path | None:
    """Return the folder of the sweep that `resume` names, or None if it is missing or names a single run."""
    if resume is None:
        return None
    if not isinstance(resume, str | os.PathLike) or not (folder := resolve_latest(Path(resume))).exists():
        raise ValueError(
            f'resume must be the folder of a sweep, such as "runs/latest", or of a run, got {resume!r:.200}.'
        )
    if not (folder / records.SWEEP).exists():
        return None
    if not records.is_python_sweep(folder):
        raise ValueError(f"{folder} holds a sweep of the command. To continue it, repeat that with hydra.sweep.dir.")
    return folder.resolve()


class _Scratch:
    """A temporary folder that is deleted with the last result that refers to it."""

    def __init__(self) -> None:
        self.path = Path(tempfile.mkdtemp(prefix=f"gossip-{time.time_ns()}-"))  # the name orders the sweeps
        weakref.finalize(self, shutil.rmtree, self.path, ignore_errors=True)
        _scratches[self.path.resolve()] = self


_scratches: weakref.WeakValueDictionary[Path | None, _Scratch] = weakref.WeakValueDictionary()
