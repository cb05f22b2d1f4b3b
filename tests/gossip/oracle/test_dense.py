"""The closed-form gradients of linear layers are those of autograd, and `compile` leaves them as they are."""

import subprocess
import warnings

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from gossip import Layout, Oracle
from gossip.oracle.losses import BLANK, squared_error

M, B = 7, 13


def problem(activation=nn.ReLU, widths=(11, 9, 17, 3), dtype=torch.float64, rows=M):
    """A network, and a batch for each row in which some targets do not count."""
    torch.manual_seed(0)
    layers = [layer for sizes in zip(widths, widths[1:]) for layer in (nn.Linear(*sizes), activation())]
    model = nn.Sequential(*layers[:-1]).to(dtype)
    x = Layout.of(model).flatten(model) + 0.1 * torch.randn(rows, Layout.of(model).d, dtype=dtype)
    targets = torch.randint(widths[-1], (rows, B))
    targets[1, 2:] = targets[2] = BLANK
    return model, x, torch.randn(rows, B, widths[0], dtype=dtype), targets


@pytest.mark.parametrize(("loss", "outputs", "shape"), [(F.mse_loss, 3, (M, B, 3)), (squared_error, 1, (M, B))])
def test_closed_form_mse_gradient_matches_autograd(loss, outputs, shape):
    model, x, inputs, _ = problem(widths=(11, 9, outputs))
    targets = torch.randn(shape, dtype=x.dtype)
    oracle, autograd = Oracle(model, loss), Oracle(model, lambda y, t: loss(y, t))
    g, losses = oracle(x, inputs, targets)
    assert oracle.gradient_path.name == "closed form"
    assert autograd.paths.dense is None
    expected, values = autograd(x, inputs, targets)
    assert torch.allclose(g, expected, rtol=1e-12, atol=1e-14)
    assert torch.allclose(losses, values, rtol=1e-12)


def test_layers_may_have_no_bias():
    first, last = nn.Linear(6, 5, bias=False), nn.Linear(4, 3, bias=False)
    model = nn.Sequential(first, nn.Tanh(), nn.Linear(5, 4), nn.Tanh(), last).double()
    x = Layout.of(model).flatten(model) + torch.randn(M, Layout.of(model).d).double()
    batch = torch.randn(M, B, 6).double(), torch.randint(3, (M, B))
    oracle = Oracle(model, F.cross_entropy)
    g, _ = oracle(x, *batch)
    assert oracle.paths.dense is not None
    assert (g - Oracle(model, lambda y, t: F.cross_entropy(y, t))(x, *batch)[0]).norm() <= 1e-14 * g.norm()


@pytest.mark.parametrize("compile", [True, "auto"])
def test_compile_keeps_the_closed_form_without_a_warning_or_a_compiler(compile, monkeypatch):
    monkeypatch.setattr(subprocess, "Popen", lambda *_, **__: pytest.fail("a program was started"))
    model, *batch = problem()
    oracle = Oracle(model, F.cross_entropy, compile=compile, steps=10**9)
    with warnings.catch_warnings(action="error"):
        g, _ = oracle(*batch)
    assert torch.equal(g, Oracle(model, F.cross_entropy)(*batch)[0])
    assert oracle.gradient_path.name == "closed form"
    assert not oracle.paths.compiler.is_compiled


@pytest.mark.parametrize(
    ("loss", "closed"),
    [
        (nn.CrossEntropyLoss(), True),
        (nn.CrossEntropyLoss(label_smoothing=0.1), False),
        (nn.CrossEntropyLoss(torch.ones(3).double()), False),
        (nn.MSELoss(), True),
        (nn.MSELoss(reduction="sum"), False),
    ],
    ids=str,
)
def test_loss_modules_use_closed_form_where_supported(loss, closed):
    model, x, inputs, targets = problem()
    if isinstance(loss, nn.MSELoss):
        targets = torch.randn(M, B, 3).double()
    oracle = Oracle(model, loss)
    assert (oracle.paths.dense is not None) is closed
    expected, _ = Oracle(model, lambda y, t: loss(y, t))(x, inputs, targets)
    assert torch.allclose(oracle(x, inputs, targets)[0], expected, rtol=1e-12, atol=1e-14, equal_nan=True)
