"""Finds buffers that a model fills from its inputs. They get no noise, so a private run with one has no finite ε."""

import copy
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn

from gossip.devices import fork_rng
from gossip.oracle.buffers import WorkerBuffers, buffers_of
from gossip.oracle.calls import arguments, mapped
from gossip.traffic.dry_run import dry_run

_VERDICTS = WeakKeyDictionary[WorkerBuffers, dict[str, bool | None]]()  # the results of `_judge`


def find_buffer_with_data(task: Any) -> str | None:
    """Return the name of a buffer that the workers have written, unless trial passes show that it ignores the inputs.

    So the vectors of spectral norm, a count of steps and a cached table are not returned.
    """
    buffers = buffers_of(task)
    if not buffers:
        return None
    if buffers.statistics:
        return next(iter(buffers.statistics))
    each = buffers.of(range(task.n))
    written = sorted({name for own in each for name in own})
    verdicts = _VERDICTS.setdefault(buffers, {})
    if new := [name for name in written if name not in verdicts]:
        verdicts |= _judge(task, new)
    for name in written:
        holds_data = verdicts[name]
        if holds_data is None:  # It is a constant that was only mixed, or later steps write it.
            initial = _read(task.oracle.model, name)
            holds_data = not all(_is_close(own.get(name, initial), initial) for own in each)
        if holds_data:
            return name
    return None


def _judge(task: Any, names: list[str]) -> dict[str, bool | None]:
    """Return whether each buffer follows the inputs, or None if no trial changes it."""
    try:
        trials = _try_inputs(task, names)
    except Exception:  # The task has no such batches, or the model refuses them.
        return dict.fromkeys(names)
    verdicts: dict[str, bool | None] = {}
    for name in names:
        first, *others = (trial[name] for trial in trials)
        if not all(_is_close(first, other) for other in others):
            verdicts[name] = True
        else:
            verdicts[name] = None if _is_close(first, _read(task.oracle.model, name)) else False
    return verdicts


def _try_inputs(task: Any, names: list[str]) -> list[dict[str, Any]]:
    """Return the buffers after one pass on a real batch, and on two batches of its shapes with extreme values."""
    model = task.oracle.model
    device = next(model.parameters()).device
    found = []
    with dry_run():
        ((inputs, _),) = task.each_batch(torch.zeros(1, dtype=torch.int64), 0)
    for value in (None, 1e4, -1e4):
        with dry_run(), fork_rng(device):  # so each pass has the same random numbers
            trial = copy.deepcopy(model)
            for p in trial.parameters():  # so that a buffer that follows the weights changes
                p.add_(torch.randn_like(p), alpha=0.01)
            args, kwargs = arguments(mapped(lambda v, value=value: _replace(v, value), inputs))
            trial(*args, **kwargs)
            found.append({name: _read(trial, name) for name in names})
    return found


def _replace(v: Tensor, value: float | None) -> Tensor:
    if value is None:
        return v.clone()
    return torch.full_like(v, value if v.is_floating_point() else value > 0)


def _read(model: nn.Module, name: str) -> Any:
    path, _, key = name.rpartition(".")
    return getattr(model.get_submodule(path), key, None)


def _is_close(a: Any, b: Any) -> bool:
    if isinstance(a, Tensor) and isinstance(b, Tensor):
        return a.shape == b.shape and torch.allclose(a, b.to(a), rtol=1e-5, atol=0)
    if isinstance(a, tuple | list) and isinstance(b, tuple | list):
        return len(a) == len(b) and all(map(_is_close, a, b))
    return type(a) is type(b) and a == b
