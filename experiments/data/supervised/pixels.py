"""Converts, scales and standardises uint8 images. `pixels.cpp` fuses torch's four passes into one, with identical results."""

from ctypes import POINTER, c_float, c_int, c_int64, c_void_p
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from experiments.data.augment import Standardise
from gossip.utils.native import OptionalLibrary

LIBRARY = OptionalLibrary(
    Path(__file__).with_suffix(".cpp"),
    quiet=True,  # whether a run needs it depends on the size of the blocks, which the user does not choose
    standardise=(c_int64, c_int64, c_void_p, c_void_p, c_float, POINTER(c_float), POINTER(c_float), c_int64, c_int),
)
SMALLEST = 1 << 18  # with fewer pixels, the kernel saves less time than its compilation takes


def can_standardise(images: Any, normalise: Any) -> bool:
    """Return whether the native kernel is available and supports these images (b, …) and this normalisation."""
    if type(normalise) is not Standardise or type(images) is not Tensor or images.dtype != torch.uint8:
        return False
    channels = len(normalise.mean)
    if not images.is_cpu or images.numel() < SMALLEST or images.shape[1:].numel() % channels:
        return False
    if type(normalise.mean) is not tuple or type(normalise.deviation) is not tuple:  # tensors may be of float64
        return False
    return len(normalise.deviation) == channels and LIBRARY.load() is not None


def standardise(images: Tensor, scale: float, normalise: Standardise, out: Tensor) -> Tensor:
    """Write `normalise(scale * images)` to `out`, a contiguous float32 tensor of the same shape, and return it."""
    library = LIBRARY.load()
    images = images.contiguous()
    channels = len(normalise.mean)
    assert library is not None
    assert (out.shape, out.dtype) == (images.shape, torch.float32)
    planes = len(images) * channels
    plane_size = images.shape[1:].numel() // channels
    statistics = ((c_float * channels)(*values) for values in (normalise.mean, normalise.deviation))
    threads = torch.get_num_threads()
    library.standardise(planes, plane_size, images.data_ptr(), out.data_ptr(), scale, *statistics, channels, threads)
    return out
