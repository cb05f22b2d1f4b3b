"""Compiles and calls `dense.cpp`, which computes the gradients of one multilayer perceptron for one batch size."""

import ctypes
from collections.abc import Callable, Sequence
from functools import cache
from pathlib import Path

import torch
from torch import Tensor

from gossip.utils.native import load_library

SOURCE = Path(__file__).with_name("dense.cpp")
TYPES = {torch.float32: "float", torch.float64: "double"}


class Kernel:
    """Computes the gradients of `gossip.oracle.dense` in C++, in half the time, or in a tenth for a single worker.

    Compiling takes a second for each new batch size. The library is cached in ~/.cache/gossip-sgd/compiled. The results equal
    torch's up to rounding. A worker's results depend neither on the other workers nor on the number of threads.

    Args:
        widths: the input size, followed by the output size of each layer.
        biased: whether each layer has a bias.
        activation: the name of an activation function in `dense.cpp`.
        samples: the batch size of one worker.
        dtype: float32 or float64.
        squared: use the squared error instead of the cross-entropy.

    Raises:
        RuntimeError: the compilation fails.
    """

    def __init__(
        self,
        widths: Sequence[int],
        biased: Sequence[bool],
        activation: str,
        samples: int,
        dtype: torch.dtype,
        squared: bool,
    ) -> None:
        self.samples = samples
        self.dtype = dtype
        constants = {
            "WIDTHS": ",".join(map(str, widths)),
            "BIASED": ",".join(str(int(layer)) for layer in biased),
            "ACTIVATION": activation,
            "LOSS": "squared_error" if squared else "cross_entropy",
            "TARGET": TYPES[dtype] if squared else "int64_t",
            "SAMPLES": samples,
            "REAL": TYPES[dtype],
        }
        self._constants = tuple(f"-D{name}={value}" for name, value in constants.items())
        _library(*self._constants)

    def fits(self, x: Tensor, inputs: Tensor, targets: Tensor) -> bool:
        """Return whether the kernel supports the device, batch size, dtype and strides of these tensors."""
        on_cpu = x.is_cpu and inputs.is_cpu and targets.is_cpu
        return on_cpu and inputs.shape[1] == self.samples and x.dtype == self.dtype and x.stride(1) == 1

    def __call__(self, x: Tensor, inputs: Tensor, targets: Tensor, g: Tensor) -> Tensor | None:
        """Write the gradients at x (m, d) into g (m, d). Return the losses (m,), or None if a class index is out of range."""
        inputs = inputs.contiguous()
        targets = targets.contiguous()
        losses = x.new_empty(len(x))
        pointers_and_strides = [number for t in (targets, g) for number in (t.data_ptr(), t.stride(0))]
        threads = torch.get_num_threads()
        # The function is not stored in an attribute, because it could not be copied or pickled with the oracle.
        gradients = _library(*self._constants)
        valid = gradients(
            len(x), x.data_ptr(), x.stride(0), inputs.data_ptr(), *pointers_and_strides, losses.data_ptr(), threads
        )
        return losses if valid else None


@cache
def _library(*constants: str) -> Callable[..., int]:
    """Return the `gradients` function of `dense.cpp` for these compile-time constants, compiling it unless it is cached."""
    function = load_library(SOURCE, constants, ["gradients"]).gradients
    number = ctypes.c_int64
    pointer = ctypes.c_void_p
    function.argtypes = number, pointer, number, pointer, pointer, number, pointer, number, pointer, ctypes.c_int
    return function
