"""Calls a user's loss or metric with made-up values, on the device that holds its tensors."""

import math
import re
import warnings
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext, suppress
from typing import Any

import torch
from torch import Tensor

from experiments.data.models import seeded
from gossip import devices
from gossip.oracle.calls import mapped
from gossip.utils.dispatch import intercept_operators

_MIXED_DEVICES = re.compile(r"(same|two|mixed|different) devices?|allocated on MPS device|Input type \(torch\.")


def _try_on_host(func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Try an operation on copies in CPU memory first.

    A CPU raises an error for an invalid value, such as an index out of range. A GPU's kernel fails an assertion instead, after
    which the process cannot use that GPU again.
    """
    host_args, host_kwargs = mapped(lambda t: t.to(devices.CPU, copy=True), (args, kwargs))
    func(*host_args, **host_kwargs)
    return func(*args, **kwargs)


def probe(function: Callable[..., Any], outputs: Tensor, targets: Tensor, device: torch.device) -> float | None:
    """Return the number that `function` gives for these CPU tensors on `device`, or else on the CPU. None if it rejects them.

    >>> outputs, targets = torch.tensor([0.5, 2.0]), torch.ones(2)
    >>> [probe(loss, outputs, targets, devices.CPU) for loss in (torch.nn.L1Loss(), torch.nn.BCELoss())]
    [0.75, None]
    """
    for place in dict.fromkeys([device, devices.CPU]):
        arguments = [t.to(place, copy=True) for t in (outputs, targets)]
        with (
            suppress(Exception),
            warnings.catch_warnings(action="ignore"),
            devices.fork_rng(device),
            nullcontext() if device.type == "cpu" else intercept_operators(_try_on_host),
        ):
            return float(seeded(0, function, *arguments))
    return None


def check_no_broadcasting(name: str, function: Callable[..., Any], dtype: torch.dtype, device: torch.device) -> None:
    """Raise ValueError if `function` broadcasts outputs (b, 1) and targets (b,) to the shape (b, b)."""
    outputs = torch.tensor([0.25, 0.5, 0.75])
    targets = torch.tensor([0, 0, 1]).to(dtype)
    of_column = probe(function, outputs[:, None], targets, device)
    of_vector = probe(function, outputs, targets, device)
    if of_column is None or of_vector is None or math.isclose(of_column, of_vector, rel_tol=1e-5):
        return
    # A function that is written for a column, as with targets[:, None], broadcasts the vector instead, and so ignores the order.
    of_reversed = probe(function, outputs, targets.flip(0), device)
    if of_reversed is None or not math.isclose(of_reversed, of_vector, rel_tol=1e-5):
        raise ValueError(
            f"{name} compares each output with every target, because outputs of shape (b, 1) broadcast against targets of "
            "shape (b,). Reshape the targets to (N, 1), or use outputs[:, 0] in the function."
        )


def advise_on_devices(error: Exception, argument: str) -> str:
    """Return the remedy if `error` is about tensors on different devices, or "". `argument` is a tensor that the code gets."""
    if not _MIXED_DEVICES.search(str(error)):
        return ""
    return (
        f"It uses a tensor on another device than its {argument}. Write weights.to({argument}.device) for such a tensor. "
        "A model or a loss that is a module can also keep it with register_buffer, which moves it."
    )
