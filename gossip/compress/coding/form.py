"""The format of a quantizer's message."""

from typing import NamedTuple

import torch


class Form(NamedTuple):
    """The format on which sender and receiver agree: value = low + scale · (step · code − zero), codes below `base`."""

    d: int
    base: int
    zero: int
    step: int = 1
    bucket: int | None = None
    dtype: torch.dtype = torch.float32
    cyclic: bool = False  # codes are taken modulo `base`, a power of two
