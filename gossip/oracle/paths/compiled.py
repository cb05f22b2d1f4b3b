"""Decides whether to compile the gradients, and which path to wrap. This is the only choice that may go by timing."""

import contextlib
import hashlib
import json
import logging
import platform
import time
import warnings
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Literal

import torch
from torch import Tensor

from gossip.oracle.paths.batched import Batched
from gossip.oracle.paths.closed_form import ClosedForm
from gossip.oracle.paths.compiled_paths import (
    MANY_SHAPES,
    SHAPES,
    CompiledBatched,
    CompiledLoop,
    describe_rows,
    explain_failure,
)
from gossip.oracle.paths.loop import Loop
from gossip.oracle.paths.protocol import GradientPath, Step, Unsupported
from gossip.oracle.runner import Job
from gossip.state.layout import Layout
from gossip.utils.cache_folder import cache_folder, keep
from gossip.utils.native import compiler

log = logging.getLogger(__name__)
Compile = bool | Literal["auto"]
Trial = Callable[[int], tuple[GradientPath, Tensor]]  # runs the first workers of a step uncompiled, and changes none

BLOCKS = 32, 128  # the block sizes to compare: smaller blocks need more calls, and larger ones overflow the CPU cache
FIRST = 40.0  # estimated seconds for a first compilation
AGAIN = 5.0  # estimated seconds for loading a cached compilation
SAVED = 1 / 3  # the fraction of time that compiling is assumed to save until it has been measured
LOOP = "compiled loop"  # under this name, the dropped paths may forbid compiling the loop


class Compiler:
    """A request to compile, with the arguments of `Oracle`.

    Attributes:
        is_pending: whether the next step decides.
        is_compiled: whether the gradients are compiled, or will be if the model allows it.
    """

    def __init__(self, wanted: Compile, steps: int | None) -> None:
        self._wanted = wanted
        self._steps = steps if wanted == "auto" else None
        self._is_resumed = False
        self.is_pending = bool(wanted)
        self.is_compiled = wanted is True

    def follow(self, was_compiled: bool) -> None:
        """Compile if and only if the run that is resumed did, whatever is faster now."""
        self._wanted = self.is_pending = self.is_compiled = self._is_resumed = was_compiled
        self._steps = None

    def wants_stacks(self, shapes: int) -> bool:
        """Return whether listed batches of so many shapes should be stacked, so that `compile` gets them."""
        if self.is_pending and shapes > SHAPES:
            self._give_up(MANY_SHAPES.capitalize())
        return self.is_pending

    def compile(
        self, step: Step, loop: Loop, batched: Batched, dropped: Mapping[str, str], run_uncompiled: Trial
    ) -> CompiledBatched | CompiledLoop | None:
        """Return the compiled batched pass or else the compiled loop, or None if neither is supported and worthwhile."""
        if step.profile.draws or step.profile.serial:
            return self._give_up("The model has dropout or other random numbers, which compiling would change")
        if step.profile.writes_parameters:
            return self._give_up("The forward pass writes to the model's parameters")
        few = min(len(step.x), torch.get_num_threads())
        label, _ = run_uncompiled(few)
        path = None
        if label == ClosedForm.label:
            log.info(
                "compile=%r keeps the gradients of linear layers in closed form, which needs no compiler.", self._wanted
            )
        else:
            rows = few if label.name == "loop" else len(step.x)
            try:
                is_batched = batched.label.name not in dropped and _can_compile_batched(batched, step, few)
                if LOOP in dropped and not is_batched:
                    return self._give_up(dropped[LOOP].capitalize())
                uncompiled = seconds(lambda: run_uncompiled(rows)[1]) * len(step.x) / rows
                if is_batched:
                    path = _compile_batched(batched, step, uncompiled, self._steps)
                else:
                    must_win = rows > 1 and label.name != "loop" and not step.x.is_cpu and not self._is_resumed
                    path = self._compile_loop(loop, step, uncompiled, must_win)
            except Exception as error:  # torch's compiler can raise any type of exception
                return self._give_up(explain_failure(error))
        self.is_pending = False
        self.is_compiled = path is not None
        return path

    def _compile_loop(self, loop: Loop, step: Step, uncompiled: float, must_win: bool) -> CompiledLoop | None:
        """Compile and time one worker. With compile=True, a slower loop is accepted too, unless it `must_win`."""
        if self._steps is not None and not pays(self._steps, uncompiled, FIRST):
            return None
        path = CompiledLoop(loop.runner, loop.objective)
        job = Job(step.x[0].detach(), step.g[0], step.batch_of(0), None, step.buffers.view(0))
        path.refuse_unsuitable(job)
        began = time.perf_counter()
        path.run_jobs([job], step.profile)
        text = f"compiled in {time.perf_counter() - began:.0f} s for one worker at a time"
        compiled = len(step.x) * seconds(lambda: path.run_jobs([job], step.profile)[0][0])
        text += f": a step takes {compiled:.2g} s, and {uncompiled:.2g} s uncompiled"
        log.info("%s", text)
        if compiled >= uncompiled and (must_win or self._steps is not None):
            if self._wanted is True:
                log.warning("compile=True keeps the uncompiled gradients, which are faster than a compiled loop.")
            return None
        if compiled > 1.5 * uncompiled:
            log.warning('The gradients were %s. compile="auto" keeps what is faster.', text)
        return path

    def _give_up(self, reason: str) -> None:
        """Report why nothing is compiled: as a warning with compile=True, and in the log with compile="auto"."""
        self.is_pending = self.is_compiled = False
        text = f"compile={self._wanted!r} compiles no gradients. {reason}."
        if self._wanted == "auto":
            log.info("%s", text)
        else:
            warnings.warn(text, stacklevel=2)


def _can_compile_batched(batched: Batched, step: Step, few: int) -> bool:
    """Return whether the batched pass takes the step and has no side effects. Compiled, it also gains on large activations."""
    is_simple = step.is_plain and not step.buffers.flat and not batched.objective.weighed and batched.autocast is None
    if not is_simple or batched.find_obstacle(step._replace(profile=step.profile._replace(nbytes=0))):
        return False
    try:
        batched(step.copy(slice(few)))
    except Unsupported:
        return False
    return True


def _compile_batched(batched: Batched, step: Step, uncompiled: float, steps: int | None) -> CompiledBatched | None:
    """Compile the batched pass with the fastest block size. Return None if compiling would not save time over `steps` steps.

    The fastest block size is measured once per model, batch shape and machine, and cached in ~/.cache/gossip-sgd/compiled.
    """
    file = _cache_file(batched.layout, (step.x, *step.batch))
    cached = _read_measurement(file)
    if cached:
        cost = AGAIN
        saved = cached["saved"]
    else:
        cost = FIRST
        saved = SAVED
    if steps is not None and not pays(steps, uncompiled, cost, saved):
        return None
    began = time.perf_counter()
    sizes = [cached["rows"]] if cached else sorted({min(rows, len(step.x)) for rows in BLOCKS})
    candidates = [CompiledBatched(batched, rows, step) for rows in sizes]
    times = [seconds(partial(candidate, step.copy(slice(None)))) for candidate in candidates]
    best_time = min(times)
    rows = sizes[times.index(best_time)]
    best = candidates[times.index(best_time)]
    log.info(
        "compiled in %.0f s for %d rows at a time: a step takes %.2g s, and %.2g s uncompiled",
        time.perf_counter() - began,
        rows,
        best_time,
        uncompiled,
    )
    if not cached:
        measured = json.dumps({"rows": rows, "saved": 1 - best_time / uncompiled})
        keep(file, lambda part: part.write(measured.encode()))
    return best if steps is None or best_time < uncompiled else None


def seconds(step: Callable[[], Tensor]) -> float:
    """Return the shortest time of three calls of `step`, after one warm-up call."""
    times = []
    for _ in range(4):
        began = time.perf_counter()
        float(step().sum())  # waits for the device
        times.append(time.perf_counter() - began)
    return min(times[1:])


def pays(steps: int, eager: float, cost: float, saved: float = SAVED) -> bool:
    """Return whether compiling saves more than the `cost` seconds that it takes, and log the decision.

    The run has `steps` steps of `eager` seconds each, of which compiling saves the fraction `saved`.
    """
    if compiler() is None:
        log.info("compile=auto: there is no C++ compiler, so gradients are not compiled. Install g++, or clang++")
        return False
    compiles = steps * eager * saved > cost
    log.info(
        "compile=auto: %d steps take %.0f s uncompiled. Compiling saves %.0f s of them and takes about %.0f s, so gradients "
        "are %scompiled",
        steps,
        steps * eager,
        steps * eager * saved,
        cost,
        "" if compiles else "not ",
    )
    return compiles


def _cache_file(layout: Layout, batch: tuple[Tensor, ...]) -> Path:
    machine = platform.node(), torch.__version__, torch.get_num_threads()
    text = repr((layout.names, layout.shapes, len(batch[0]), describe_rows(*batch), machine))
    return cache_folder() / "compiled" / f"{hashlib.blake2b(text.encode(), digest_size=8).hexdigest()}.json"


def _read_measurement(file: Path) -> dict[str, Any] | None:
    """Return the cached measurement, or None if the file is missing or damaged."""
    with contextlib.suppress(OSError, ValueError):
        match json.loads(file.read_text()):
            case {"rows": int(rows), "saved": int() | float()} as known if 0 < rows <= max(BLOCKS):
                return known
    return None
