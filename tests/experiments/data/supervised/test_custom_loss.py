"""A custom loss of a built-in regression task gets standardized targets, and the run says so where it matters."""

import numpy as np
import pytest
import torch
from torch import nn

import experiments
from experiments.data.supervised.custom_loss import fit_to_regression
from experiments.record import records


def msle(outputs, targets):
    return (outputs.view(-1).clamp(min=0).log1p() - targets.log1p()).square().mean()


@pytest.mark.parametrize(
    ("loss", "warns"),
    [
        (msle, True),
        (nn.PoissonNLLLoss(), True),
        (lambda outputs, targets: (outputs / targets - 1).abs().mean(), True),
        (nn.HuberLoss(), False),
        (lambda outputs, targets: (outputs[:, 0] - targets).abs().mean(), False),
        (lambda outputs, targets: (outputs - targets[:, None] + torch.rand(())).abs().mean(), False),
    ],
)
def test_only_a_loss_that_needs_raw_targets_is_told_of_their_standardization(loss, warns, caplog):
    fit_to_regression(loss, torch.device("cpu"))
    assert ("it gets standardized targets" in caplog.text) == warns


@pytest.mark.integration
def test_a_loss_that_is_never_finite_is_not_blamed_on_the_learning_rate(tmp_path):
    x = np.random.default_rng(0).normal(size=(100, 2))
    np.savez(tmp_path / "prices.npz", x=x, y=50 + 10 * x[:, 0])
    options = {"task.path": str(tmp_path / "prices.npz"), "n": 2, "rounds": 3, "progress": False}
    result = experiments.run(task="arrays", loss=msle, folder=tmp_path / "runs", **options)
    reason = records.read(result.folder).status["reason"]
    assert "not finite before the first step" in reason
    assert "optimizer.lr" not in reason
