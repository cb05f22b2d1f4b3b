"""The gradients of ResNet-20 with `compile=True` against the uncompiled loop, on one thread in float32."""

from collections.abc import Iterator
from functools import partial

import torch

import gossip
from experiments.data import models

from .harness import Row, reported, side_by_side

WORKERS, BATCH = 3, 32


def rows() -> Iterator[Row]:
    torch.set_num_threads(1)
    for norm in ("batch", "evo", "group"):
        model = models.resnet20(3072, 10, norm)
        eager, compiled = (gossip.Oracle(model, compile=each) for each in (False, True))
        x = eager.layout.flatten(model).detach().repeat(WORKERS, 1)
        batch = x, torch.randn(WORKERS, BATCH, 3, 32, 32), torch.randint(10, (WORKERS, BATCH))
        ratio, before, after = side_by_side(partial(eager, *batch), partial(compiled, *batch))
        assert compiled.gradient_path.name == "compiled"
        yield reported(f"compiled ResNet-20, norm={norm}", "uncompiled", ratio, f"{after:.2f} against {before:.2f} s")
