"""The checks of a user's loss and optimizer give the CPU's answers on an accelerator, wherever these keep their tensors."""

from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import experiments
from experiments.data.supervised.samples import Samples
from experiments.data.tasks import own
from tests.support import values
from tests.support.accelerator import assert_equal, failure, launch_on_accelerator

pytestmark = pytest.mark.integration

X = torch.randn(24, 4, generator=torch.Generator().manual_seed(0))
Y = X.sum(1)


class Scaled(nn.Module):
    """It broadcasts outputs (b, 1) against targets (b,)."""

    def __init__(self):
        super().__init__()
        self.register_buffer("scale", torch.tensor([2.0]))

    def forward(self, outputs, targets):
        return (self.scale * (outputs - targets)).abs().mean()


def make_task(kind, targets=Y, model=None, **options):
    return own.of(model or nn.Linear(4, 1), (X, targets), (X, targets), n=2, device=kind, **options)


def make_regression(kind, loss, model=nn.Linear):
    return Samples((X, Y), (X, Y), 1).task(2, model, device=kind, loss=loss)


def refuses_broadcasting(kind):
    on_device = Scaled().to(kind)

    def on_host(outputs, targets):
        return abs(outputs.numpy() - targets.numpy()).mean()

    for options in (
        {"loss": Scaled()},
        {"loss": lambda outputs, targets: on_device(outputs, targets)},
        {"metrics": {"error": on_device}},
        {"metrics": {"error": on_host}},
    ):
        with pytest.raises(ValueError, match="compares each output with every target"):
            make_task(kind, **options)


def flattens_outputs(kind):
    on_device = Scaled().to(kind)
    for device, loss in (kind, Scaled()), (kind, on_device), ("cpu", on_device), (kind, lambda *both: on_device(*both)):
        task = make_regression(device, loss)
        outputs = task.oracle.outputs(task.initial(), task.test_inputs).cpu()
        assert_equal(task.evaluate(task.initial()[None])["loss"][0], 2 * F.l1_loss(outputs[:, 0], Y))


def accepts_losses_that_reject_the_probe(kind):
    levels = torch.tensor([1.0, 2.0], device=kind)

    def by_level(outputs, targets):
        return F.l1_loss(outputs.flatten(), levels.gather(0, targets - 1))

    def of_probabilities(outputs, targets):
        return F.binary_cross_entropy(outputs.flatten(), levels[0] * (targets > 0))

    def make_model(inputs, classes):
        return nn.Sequential(nn.Linear(inputs, classes), nn.Sigmoid())

    for task in make_task(kind, 1 + (Y > 0).long(), loss=by_level), make_regression(kind, of_probabilities, make_model):
        assert task.evaluate(task.initial()[None])["loss"].isfinite().all()


class Shifted(nn.Linear):
    def forward(self, inputs):
        return super().forward(inputs + X[0])


def names_the_device(kind):
    weights = torch.tensor([1.0, 2.0])
    classes = (Y > 0).long()
    with pytest.raises(ValueError, match=r"another device.* weights\.to\(outputs\.device\)") as caught:
        make_task(kind, classes, nn.Linear(4, 2), loss=lambda outputs, y: F.cross_entropy(outputs, y, weights))
    assert "auxiliary" not in str(caught.value)
    with pytest.raises(ValueError, match=r"another device.* weights\.to\(inputs\.device\)"):
        make_task(kind, classes, Shifted(4, 2))
    task = make_task(kind, classes, nn.Linear(4, 2), metrics={"mean": lambda outputs, _: (outputs * weights).mean()})
    with pytest.raises(ValueError, match="the metric mean .* another device"):
        task.evaluate(task.initial()[None])


def trains_with_an_optimizer_that_needs_a_gpu(kind):
    options = {"n": 2, "rounds": 3, "device": kind, "folder": None, "progress": False, "cost": "stragglers"}
    model = nn.Linear(4, 1)
    results = [
        experiments.run(model, (X, Y), (X, Y), optimizer=partial(torch.optim.Adam, lr=0.1, capturable=flag), **options)
        for flag in (True, False)
    ]
    assert_equal(results[0].models, results[1].models)


CHECKS = (
    refuses_broadcasting,
    flattens_outputs,
    names_the_device,
    trains_with_an_optimizer_that_needs_a_gpu,
    accepts_losses_that_reject_the_probe,
)


def run_checks(rank, size, store, kind):
    return [failure(check, kind) for check in CHECKS]


def test_probes_do_not_depend_on_the_device(tmp_path):
    (failures,) = values(launch_on_accelerator(run_checks, 1, tmp_path))
    assert not any(failures), "\n".join(failures)
