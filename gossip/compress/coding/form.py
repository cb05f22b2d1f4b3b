"""The format of a quantizer's message."""

from typing import NamedTuple

import torch


class Form(NamedTuple):
    """How a quantiser's codes are decoded: value = low + scale · (step · code − zero), with codes from 0 to `base` − 1."""

    d: int
    base: int
    zero: int
    step: int = 1
    bucket: int | None = None
    dtype: torch.dtype = torch.float32
    cyclic: bool = False  # codes are taken modulo `base`, a power of two
