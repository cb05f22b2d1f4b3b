"""Summarises what a model computes, and finds the layer and the state that explain a difference."""

from collections.abc import Mapping
from typing import Any, Self

import torch
from torch import Tensor, nn

from gossip.oracle.audit.isolation import TENSOR_HOOKS
from gossip.oracle.calls import mapped, tensors

TOLERANCE = 1e-5  # both sides use the same kernels, so a sound model usually agrees exactly
_OF_TORCH = frozenset(vars(nn.Module()))
_WAVE = torch.arange(1.0, 4100, dtype=torch.float32, device="cpu").square().sin()  # of prime length


def summarise(nested: Any) -> Tensor:
    """Return the norm and a fixed projection (k, 2) of each of k tensors, so that no gradient has to be stored."""
    rows = []
    for tensor in tensors(nested):
        values = tensor.detach().to_dense().flatten().float()
        norm = values.norm()
        if not norm.isfinite():  # logits may be masked with −inf
            values = values.where(values.abs() < 1e15, 0)
            norm = values.norm()
        rest = len(values) % len(_WAVE)
        projection = values[:rest] @ _WAVE[:rest] + (values[rest:].reshape(-1, len(_WAVE)) @ _WAVE).sum()
        rows.append((float(norm), float(projection)))
    return torch.tensor(rows, dtype=torch.float64).view(-1, 2)


def measure_distance(found: Tensor, expected: Tensor) -> float:
    """Return the relative distance of two summaries."""
    if found.shape != expected.shape:
        return 1.0
    return float((found - expected).norm() / max(found.norm(), expected.norm(), 1e-30))


class Trace:
    """Holds the summaries of one side's results by stage, and of the inputs and outputs of the layers that it watches."""

    def __init__(self) -> None:
        self.results: dict[Any, Tensor] = {}
        self.calls: dict[Any, list[tuple[str, Tensor, Tensor]]] = {}
        self.pending: list[tuple[str, Tensor, Tensor]] = []

    def add(self, stage: Any, result: Any) -> None:
        self.results[stage] = summarise(result)
        self.calls[stage] = self.pending
        self.pending = []

    def watch(self, model: nn.Module) -> None:
        for name, layer in model.named_modules():
            layer.register_forward_hook(_Watcher(self, name), with_kwargs=True)

    def find_layer(self, expected: "Trace", stage: Any) -> str | None:
        """Return the first layer that has turned equal inputs into different outputs."""
        for found, wanted in zip(self.calls[stage], expected.calls[stage]):
            if found[0] != wanted[0]:
                break
            if measure_distance(found[1], wanted[1]) <= TOLERANCE < measure_distance(found[2], wanted[2]):
                return found[0]
        return None


class _Watcher:
    def __init__(self, trace: Trace, name: str) -> None:
        self.trace = trace
        self.name = name

    def __deepcopy__(self, memo: Any) -> Self:
        return self

    def __call__(self, layer: nn.Module, args: Any, kwargs: Any, outputs: Any) -> None:
        self.trace.pending.append((self.name, summarise((args, kwargs)), summarise(outputs)))


def read_state(model: nn.Module) -> dict[tuple[str, str], str]:
    """Describe the state that is neither trained nor in buffers, by layer and attribute."""
    state = {}
    trained = {p.data_ptr() for p in model.parameters() if p.requires_grad}
    for path, layer in model.named_modules():
        values = {key: value for key, value in vars(layer).items() if key not in _OF_TORCH}
        values |= {key: id(p) if p.requires_grad else p for key, p in layer.named_parameters(recurse=False)}
        for key, value in values.items():
            is_view = isinstance(value, Tensor) and value.layout == torch.strided and value.data_ptr() in trained
            if not is_view:
                state[path, key] = repr(mapped(lambda tensor: summarise(tensor).tolist(), value))
    return state


def explain(model: nn.Module, before: Mapping[tuple[str, str], str], layer: str | None, parameter: str) -> str:
    """Name the likely cause of a difference, with a remedy.

    Args:
        model: a plain copy after its steps. `before` is its `read_state` before them.
        layer: the first layer whose outputs differ, if there is one.
        parameter: the parameter whose gradient differs most, or "".
    """
    hooked = [name for name, p in model.named_parameters() if any(getattr(p, table) for table in TENSOR_HOOKS)]
    if layer is None and hooked:
        path, _, key = (parameter if parameter in hooked else hooked[0]).rpartition(".")
        return (
            f"{name_layer(model, path)} has a hook on its parameter {key!r}, which simulated workers do not call. "
            "Apply the hook's effect in forward"
        )
    if layer is None and parameter:
        return (
            f"{name_layer(model, parameter.rpartition('.')[0])} differs most, although no layer's output does. Keep state "
            "out of the loss and the backward pass, and compute a penalty on parameters in forward"
        )
    layer = layer or ""
    changed = [place for place, value in read_state(model).items() if before.get(place) != value]
    if keys := [repr(key) for path, key in changed if path == layer]:
        return (
            f"{name_layer(model, layer)} changes {', '.join(keys[:5])}, which the workers do not keep separately. "
            "Keep such state in tensors with register_buffer"
        )
    return (
        f"{name_layer(model, layer)} is the first to differ. Keep its state in tensors with register_buffer, read "
        "parameters only in forward, and call model.train() before the run"
    )


def name_layer(model: nn.Module, path: str) -> str:
    kind = type(dict(model.named_modules()).get(path, model)).__name__
    return f"The layer {path!r} ({kind})" if path else f"The top layer ({kind})"
