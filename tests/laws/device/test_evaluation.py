"""On an accelerator, an evaluation gives the CPU's results with few kernels, and waits at most a few times per model."""

from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from experiments.data import models
from experiments.data.partition import iid
from experiments.data.sampling.sources import Loaded
from experiments.data.supervised.losses import entropy
from experiments.data.supervised.task import Supervised
from tests.support import emulator, own_losses, values
from tests.support.accelerator import assert_equal, emulated_only, failure, launch_on_accelerator

pytestmark = [pytest.mark.integration, emulated_only]


class OwnLoss(nn.Linear):
    def forward(self, x, labels):
        scores = super().forward(x.flatten(1))
        return {"logits": scores, "loss": F.cross_entropy(scores, labels) + F.cross_entropy(scores / 2, labels)}


def list_cases():
    images, y, tokens = torch.randn(48, 1, 4, 4), torch.arange(48) % 3, torch.randint(3, (48, 5))
    resnet, mlp = partial(models.resnet, 16, 3, depth=8, width=2, norm="batch"), partial(models.mlp, 16, 3)
    yield resnet, (images, y), {}
    yield resnet, Loaded(list(zip(images, y))), {}
    yield mlp, (images, y.masked_fill(torch.arange(48) // 4 == 3, -100)), {}
    yield mlp, (images, y), {"loss": nn.CrossEntropyLoss(torch.tensor([1.0, 2.0, 5.0]), ignore_index=1)}
    yield mlp, (images, y), {"metrics": {"largest": lambda outputs, _: outputs.max()}}
    yield mlp, (images, torch.randn(48, 3)), {}
    yield partial(OwnLoss, 16, 3), ({"x": images, "labels": y}, y), {}
    yield partial(models.lstm, 3, width=4), (tokens, tokens.flip(1)), {"loss": entropy}
    for name in ("mean", "sum", "masked"):
        yield partial(own_losses.Words, own_losses.LOSSES[name]), own_losses.DATA, {"loss": own_losses.second}


def compare(kind, model, data, options):
    on_cpu, task = (Supervised(model, data, data, iid, 3, 4, device=device, **options) for device in ("cpu", kind))
    x = on_cpu.initial() + 0.1 * torch.randn(3, on_cpu.layout.d)
    rows = x.to(kind)
    assert_equal(task.evaluate(rows), on_cpu.evaluate(x))
    task.evaluator.pairs = 8
    task.evaluator.sizing.growth = 2  # 12 blocks
    task.evaluate(rows[:1])
    for task.evaluator.sizing.pairs in (4, 12):  # one model in a pass, or all
        with emulator.counting() as counts:
            found = task.evaluate(rows)
        assert_equal(found, on_cpu.evaluate(x))
        assert counts["waits"] <= 2 * len(x) + 2, (model, options, counts)


def count_resnet20(kind):
    data = torch.randn(24, 3, 32, 32), torch.arange(24) % 10
    task = Supervised(partial(models.resnet20, 3072, 10), data, data, iid, 2, 2, device=kind)
    x = task.initial()
    task.evaluate(x[None])
    with emulator.counting() as counts:
        task.evaluate(x[None])
    assert counts["kernels"] < 500, counts  # one pass
    assert task.evaluator.pairs // 4 * task.evaluator.sizing.growth > 2000
    with emulator.counting() as counts:
        task.estimate_statistics(x, 0, 2, {})
    assert counts["waits"] == 0, counts


def check_all(rank, size, store, kind):
    torch.manual_seed(0)
    return "".join(failure(compare, kind, *case) for case in list_cases()) + failure(count_resnet20, kind)


@pytest.mark.parametrize("float64", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_evaluation_equals_that_of_the_cpu_and_rarely_waits(float64, tmp_path):
    (failures,) = values(launch_on_accelerator(check_all, 1, tmp_path, float64=float64))
    assert not failures, failures
