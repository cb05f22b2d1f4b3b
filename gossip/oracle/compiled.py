"""Gradients compiled by `torch.compile` for a fixed number of rows, and how many rows are the fastest on this machine."""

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

from gossip.cache_folder import cache_folder, keep
from gossip.devices import copy_all
from gossip.native import compiler
from gossip.oracle.attention import restrict_attention
from gossip.state.layout import Layout

log = logging.getLogger(__name__)
Compile = bool | Literal["auto"]

BLOCKS = 32, 128  # rows at a time that are compared: fewer cost calls, more leave the processor's cache
FIRST, AGAIN = 40.0, 5.0  # seconds of compiling, and of reading what is compiled already
SAVED = 1 / 3  # of the time of a gradient, where it is not measured yet


class Compiled:
    """Gradients of rows, compiled for `rows` of them at a time; of the last rows some may be computed twice.

    Args:
        gradients: (parameters {name: (rows, …)}, inputs, targets) → (their gradients, losses (rows,)), without side effects.
        x, batch: rows (m, d), inputs and targets; later ones may have fewer rows.
    """

    def __init__(self, gradients: FunctionType, layout: Layout, rows: int, x: Tensor, *batch: Tensor) -> None:
        self.layout, self.rows, self._most, self._kind = layout, rows, len(x), _kind(x, *batch)
        # torch compiles the same code object for eight shapes at most; a sweep may need more
        own = FunctionType(gradients.__code__.replace(), gradients.__globals__, closure=gradients.__closure__)
        self._call = torch.compile(own, fullgraph=True, dynamic=False)

    def fits(self, x: Tensor, *batch: Tensor) -> bool:
        """Whether it was compiled for such rows and batches."""
        return self.rows <= len(x) <= self._most and _kind(x, *batch) == self._kind

    @torch.no_grad()
    def __call__(self, x: Tensor, inputs: Tensor, targets: Tensor, g: Tensor) -> Tensor:
        """Losses (m,) of rows x (m, d); their gradients are written into g (m, d)."""
        losses = x.new_empty(len(x))
        for begin in range(0, len(x), self.rows):
            block = slice(min(begin, len(x) - self.rows), min(begin + self.rows, len(x)))
            with contextlib.nullcontext() if x.is_cpu else restrict_attention(x.device):
                grads, losses[block] = self._call(self.layout.views(x[block]), inputs[block], targets[block])
            copy_all(self.layout.pieces(g[block]), list(grads.values()))
        return losses


def fastest(
    gradients: FunctionType,
    eager: Callable[[], Tensor],
    layout: Layout,
    batch: tuple[Tensor, Tensor, Tensor],
    steps: int | None,
) -> Compiled | None:
    """The fastest compiled form for such a batch; None if it would not earn back its compilation in so many steps.

    How many rows at a time are the fastest is measured once for a model, a batch and a machine, and kept in
    ~/.cache/gossip-sgd/compiled.

    Args:
        gradients: see `Compiled`.
        eager: the same uncompiled, for all rows of the batch; returns losses.
        batch: (x, inputs, targets) of a step.
        steps: of the whole run; None compiles whatever their number.
    """
    file, uncompiled = _file(layout, batch), seconds(eager)
    known = _read(file)
    cost, saved = (AGAIN, known["saved"]) if known else (FIRST, SAVED)
    if steps is not None and not pays(steps, uncompiled, cost, saved):
        return None
    began, g = time.perf_counter(), torch.empty_like(batch[0])
    sizes = [known["rows"]] if known else sorted({min(rows, len(g)) for rows in BLOCKS})
    forms = [Compiled(gradients, layout, rows, *batch) for rows in sizes]
    times = [seconds(partial(form, *batch, g)) for form in forms]
    least = min(times)
    rows, form = sizes[times.index(least)], forms[times.index(least)]
    log.info(
        "compiled in %.0f s for %d rows at a time: a step takes %.2g s, and %.2g s uncompiled",
        time.perf_counter() - began,
        rows,
        least,
        uncompiled,
    )
    if not known:
        measured = json.dumps({"rows": rows, "saved": 1 - least / uncompiled})
        keep(file, lambda part: part.write_text(measured))
    return form if steps is None or least < uncompiled else None


def seconds(step: Callable[[], Tensor]) -> float:
    """The least that a step takes of three, after a first one."""
    taken = []
    for _ in range(4):
        began = time.perf_counter()
        float(step().sum())  # waits for the device
        taken.append(time.perf_counter() - began)
    return min(taken[1:])


def pays(steps: int, eager: float, cost: float, saved: float = SAVED) -> bool:
    """Whether so many steps of `eager` seconds, of which compiling saves a part, earn back the seconds that it costs."""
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


def _file(layout: Layout, batch: tuple[Tensor, ...]) -> Path:
    machine = platform.node(), torch.__version__, torch.get_num_threads()
    text = repr((layout.names, layout.shapes, len(batch[0]), _kind(*batch), machine))
    return cache_folder() / "compiled" / f"{hashlib.blake2b(text.encode(), digest_size=8).hexdigest()}.json"


def _read(file: Path) -> dict[str, Any] | None:
    """What was measured; None if the file is missing or damaged."""
    with contextlib.suppress(OSError, ValueError):
        match json.loads(file.read_text()):
            case {"rows": int(rows), "saved": int() | float()} as known if 0 < rows <= max(BLOCKS):
                return known
    return None
