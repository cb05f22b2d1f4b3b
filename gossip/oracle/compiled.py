"""Compiles the gradient computation with `torch.compile`, and measures which number of workers per call is fastest."""

import contextlib
import hashlib
import json
import logging
import platform
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import FunctionType
from typing import Any, Literal

import torch
from torch import Tensor

from gossip.devices import copy_all
from gossip.oracle.attention import restrict_attention
from gossip.state.layout import Layout
from gossip.utils.cache_folder import cache_folder, keep
from gossip.utils.native import compiler

log = logging.getLogger(__name__)
Compile = bool | Literal["auto"]

BLOCKS = 32, 128  # the block sizes to compare: smaller blocks need more calls, and larger ones overflow the CPU cache
FIRST = 40.0  # estimated seconds for a first compilation
AGAIN = 5.0  # estimated seconds for loading a cached compilation
SAVED = 1 / 3  # the fraction of time that compiling is assumed to save until it has been measured


class Compiled:
    """A gradient function that is compiled for blocks of `rows` workers. The last block may overlap the one before it.

    Args:
        gradients: (parameters {name: (rows, …)}, inputs, targets) → (their gradients, losses (rows,)), without side effects.
        x, batch: example parameters (m, d), inputs and targets. Later calls may have fewer workers.
    """

    def __init__(self, gradients: FunctionType, layout: Layout, rows: int, x: Tensor, *batch: Tensor) -> None:
        self.layout = layout
        self.rows = rows
        self._most = len(x)
        self._kind = _kind(x, *batch)
        self._call = compile_copy(gradients)

    def fits(self, x: Tensor, *batch: Tensor) -> bool:
        """Return whether the compiled function supports this number of workers and these shapes, dtypes and devices."""
        return self.rows <= len(x) <= self._most and _kind(x, *batch) == self._kind

    @torch.no_grad()
    def __call__(self, x: Tensor, inputs: Tensor, targets: Tensor, g: Tensor) -> Tensor:
        """Write the gradients at x (m, d) into g (m, d), and return the losses (m,)."""
        losses = x.new_empty(len(x))
        for begin in range(0, len(x), self.rows):
            block = slice(min(begin, len(x) - self.rows), min(begin + self.rows, len(x)))
            with contextlib.nullcontext() if x.is_cpu else restrict_attention(x.device):
                grads, losses[block] = self._call(self.layout.views(x[block]), inputs[block], targets[block])
            copy_all(self.layout.pieces(g[block]), list(grads.values()))
        return losses


def compile_copy(function: FunctionType) -> Callable[..., Any]:
    """Compile a copy of a function. torch compiles one code object for at most eight shapes, and a sweep may need more."""
    copy = FunctionType(function.__code__.replace(), function.__globals__, closure=function.__closure__)
    return torch.compile(copy, fullgraph=True, dynamic=False)


def explain_failure(error: Exception) -> str:
    """Return the reason why compiling has failed, in one line."""
    reason = " ".join(str(error).strip().splitlines()[:2])  # the first line may only name the backend
    return f"torch.compile failed ({type(error).__name__}: {reason})"


def fastest(
    gradients: FunctionType,
    eager: Callable[[], Tensor],
    layout: Layout,
    batch: tuple[Tensor, Tensor, Tensor],
    steps: int | None,
) -> Compiled | None:
    """Compile `gradients` with the fastest block size. Return None if compiling would not save time over `steps` steps.

    The fastest block size is measured once per model, batch shape and machine, and cached in ~/.cache/gossip-sgd/compiled.

    Args:
        gradients: see `Compiled`.
        eager: computes the same gradients for the whole batch without compilation, and returns the losses.
        batch: (x, inputs, targets) of a step.
        steps: the number of steps of the run. None always compiles.
    """
    file = _cache_file(layout, batch)
    uncompiled = seconds(eager)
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
    g = torch.empty_like(batch[0])
    sizes = [cached["rows"]] if cached else sorted({min(rows, len(g)) for rows in BLOCKS})
    candidates = [Compiled(gradients, layout, rows, *batch) for rows in sizes]
    times = [seconds(partial(candidate, *batch, g)) for candidate in candidates]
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


def _kind(*tensors: Tensor) -> list[tuple[Any, ...]]:
    return [(t.dtype, t.device, t.shape[1:]) for t in tensors]


def _cache_file(layout: Layout, batch: tuple[Tensor, ...]) -> Path:
    machine = platform.node(), torch.__version__, torch.get_num_threads()
    text = repr((layout.names, layout.shapes, len(batch[0]), _kind(*batch), machine))
    return cache_folder() / "compiled" / f"{hashlib.blake2b(text.encode(), digest_size=8).hexdigest()}.json"


def _read_measurement(file: Path) -> dict[str, Any] | None:
    """Return the cached measurement, or None if the file is missing or damaged."""
    with contextlib.suppress(OSError, ValueError):
        match json.loads(file.read_text()):
            case {"rows": int(rows), "saved": int() | float()} as known if 0 < rows <= max(BLOCKS):
                return known
    return None
