"""Gradients of linear layers in C++ are those of torch (gossip/oracle/kernel.py, dense.cpp)."""

import copy
import logging
import os
import pickle

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from gossip import Layout, Oracle
from gossip.oracle import dense, kernel
from gossip.oracle.compiled import compiler
from gossip.oracle.dense import squared_error
from gossip.utils import native

needs_compiler = pytest.mark.skipif(compiler() is None, reason="no C++ compiler: neither g++ nor clang++")
M, B = 7, 13


@pytest.fixture(autouse=True)
def cache(monkeypatch, tmp_path):
    """A folder of its own, in which nothing is compiled yet."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    kernel._library.cache_clear()
    yield tmp_path / "gossip-sgd" / "compiled"
    kernel._library.cache_clear()


def problem(activation=nn.ReLU, widths=(11, 9, 17, 3), dtype=torch.float64, rows=M):
    """A network, and a batch for each row in which some targets do not count."""
    torch.manual_seed(0)
    layers = [layer for sizes in zip(widths, widths[1:]) for layer in (nn.Linear(*sizes), activation())]
    model = nn.Sequential(*layers[:-1]).to(dtype)
    x = Layout.of(model).flatten(model) + 0.1 * torch.randn(rows, Layout.of(model).d, dtype=dtype)
    targets = torch.randint(widths[-1], (rows, B))
    targets[1, 2:] = targets[2] = dense.BLANK
    return model, x, torch.randn(rows, B, widths[0], dtype=dtype), targets


@pytest.mark.integration
@needs_compiler
@pytest.mark.parametrize(
    ("activation", "widths", "dtype", "error"),
    [
        (nn.ReLU, (11, 9, 17, 3), torch.float64, 1e-14),
        (nn.Tanh, (64, 33, 10), torch.float32, 1e-6),
        (nn.Sigmoid, (5, 12, 2), torch.float64, 1e-14),
        (nn.SiLU, (8, 6, 7), torch.float32, 1e-6),
        (nn.GELU, (8, 6, 7), torch.float64, 1e-14),
        (nn.GELU, (20, 40, 3), torch.float32, 1e-6),
        (nn.ReLU, (40, 10), torch.float32, 1e-6),
    ],
)
def test_kernel_gradients_match_torch(activation, widths, dtype, error):
    model, x, *batch = problem(activation, widths, dtype)
    oracle = Oracle(model, F.cross_entropy, compile=True)
    g, losses = oracle(x, *batch)
    assert oracle._dense.kernel is not None
    expected, values = Oracle(model, F.cross_entropy)(x, *batch)
    assert (g - expected).norm() <= error * expected.norm()
    assert torch.allclose(losses, values, rtol=error, atol=0, equal_nan=True)
    assert losses.isnan().tolist() == [False, False, True, False, False, False, False]  # a batch without targets


@pytest.mark.integration
@needs_compiler
@pytest.mark.parametrize(("loss", "outputs", "shape"), [(F.mse_loss, 3, (M, B, 3)), (squared_error, 1, (M, B))])
@pytest.mark.parametrize("compile", [False, True])
def test_closed_form_mse_gradient_matches_autograd(loss, outputs, shape, compile):
    model, x, inputs, _ = problem(widths=(11, 9, outputs))
    targets = torch.randn(shape, dtype=x.dtype)
    oracle, autograd = Oracle(model, loss, compile=compile), Oracle(model, lambda y, t: loss(y, t))
    g, losses = oracle(x, inputs, targets)
    assert (oracle._dense.kernel is not None) is compile
    assert autograd._dense is None
    expected, values = autograd(x, inputs, targets)
    assert torch.allclose(g, expected, rtol=1e-12, atol=1e-14)
    assert torch.allclose(losses, values, rtol=1e-12)


@pytest.mark.integration
@needs_compiler
@pytest.mark.parametrize("compile", [False, True])
def test_layers_may_have_no_bias(compile):
    first, last = nn.Linear(6, 5, bias=False), nn.Linear(4, 3, bias=False)
    model = nn.Sequential(first, nn.Tanh(), nn.Linear(5, 4), nn.Tanh(), last).double()
    x = Layout.of(model).flatten(model) + torch.randn(M, Layout.of(model).d).double()
    batch = torch.randn(M, B, 6).double(), torch.randint(3, (M, B))
    oracle = Oracle(model, F.cross_entropy, compile=compile)
    g, _ = oracle(x, *batch)
    assert oracle._dense is not None
    assert (g - Oracle(model, lambda y, t: F.cross_entropy(y, t))(x, *batch)[0]).norm() <= 1e-14 * g.norm()


@pytest.mark.integration
@needs_compiler
def test_gradient_is_independent_of_other_workers_strides_and_threads():
    """Neither on the other rows, nor on their place in memory, nor on threads."""
    model, x, inputs, targets = problem()
    oracle, threads = Oracle(model, F.cross_entropy, compile=True), torch.get_num_threads()
    together, losses = (t.clone() for t in oracle(x, inputs, targets))
    torch.set_num_threads(3)
    try:
        shared = [t.clone() for t in oracle(x, inputs, targets)]
    finally:
        torch.set_num_threads(threads)
    assert torch.equal(together, shared[0])
    wide = torch.cat([x, x], 1)[:, : x.shape[1]]  # its rows lie apart
    assert torch.equal(together, oracle(wide, inputs.transpose(1, 2).contiguous().transpose(1, 2), targets)[0])
    for i in range(M):
        alone, loss = oracle(x[i : i + 1], inputs[i : i + 1], targets[i : i + 1])
        assert torch.equal(alone[0], together[i])
        assert torch.equal(loss.nan_to_num(), losses[i : i + 1].nan_to_num())


@pytest.mark.integration
@needs_compiler
def test_unsupported_batches_fall_back_to_torch():
    model, x, inputs, targets = problem()
    oracle, eager = Oracle(model, F.cross_entropy, compile=True), Oracle(model, F.cross_entropy)
    oracle(x, inputs, targets)
    fewer = x, inputs[:, :4], targets[:, :4]
    assert torch.equal(oracle(*fewer)[0], eager(*fewer)[0])
    targets[0, 0] = 3
    with pytest.raises(RuntimeError, match="index 3 is out of bounds"):
        oracle(x, inputs, targets)


@pytest.mark.integration
@needs_compiler
def test_copies_of_an_oracle_are_compiled_too():
    model, *batch = problem(widths=(4, 3))
    oracle = Oracle(model, F.cross_entropy, compile=True)
    g = oracle(*batch)[0]
    for other in (copy.deepcopy(oracle), pickle.loads(pickle.dumps(oracle))):
        assert other._dense.kernel is not None
        assert torch.equal(other(*batch)[0], g)


@pytest.mark.integration
@needs_compiler
def test_compile_false_disables_the_kernel():
    model, *batch = problem(widths=(4, 3))
    oracle = Oracle(model, F.cross_entropy, compile=True)
    oracle(*batch)
    oracle.compile(False)
    assert torch.equal(oracle(*batch)[0], Oracle(model, F.cross_entropy)(*batch)[0])
    assert oracle._dense.kernel is None


@pytest.mark.integration
@needs_compiler
def test_kernel_is_accurate_for_small_weights():
    model, x, *batch = problem(nn.Tanh, (8, 6, 3), torch.float32)
    x *= 1e-3
    g = Oracle(model, F.cross_entropy, compile=True)(x, *batch)[0][:, 54:72].clone()  # of the second W
    expected = Oracle(model, F.cross_entropy)(x, *batch)[0][:, 54:72]
    assert (g - expected).norm() <= 1e-6 * expected.norm()


@pytest.mark.integration
@needs_compiler
def test_compiled_library_is_cached_unless_damaged_or_owned_by_another_user(cache, caplog, monkeypatch):
    caplog.set_level(logging.INFO, "gossip.native")
    model, *batch = problem(widths=(4, 3))
    compiles, again = [], native._compile
    monkeypatch.setattr(native, "_compile", lambda *words: compiles.append(words) or again(*words))

    def gradients():
        kernel._library.cache_clear()  # as in another process
        return Oracle(model, F.cross_entropy, compile=True)(*batch)[0]

    first = gradients()
    (file,) = cache.glob("*.so")
    file.write_bytes(b"damaged")
    assert torch.equal(gradients(), first)
    assert torch.equal(gradients(), first)
    assert len(compiles) == 2
    assert "compiled dense.cpp in" in caplog.text
    monkeypatch.setattr(os, "getuid", lambda: -1)  # the file belongs to another user
    assert torch.equal(gradients(), first)
    assert len(compiles) == 3


def test_unsupported_model_or_batch_warns_and_falls_back_to_torch():
    model, x, inputs, targets = problem()
    mixed = nn.Sequential(*model[:-2], nn.Tanh(), model[-1])
    transposed = copy.deepcopy(model)
    transposed[0].weight = nn.Parameter(model[0].weight.detach().T.contiguous().T)
    many = inputs[:, :1].expand(-1, dense.LARGEST + 1, -1), targets[:, :1].expand(-1, dense.LARGEST + 1)
    for network, batch, told in (
        (mixed, (inputs, targets), "There are several kinds of activation"),
        (transposed, (inputs, targets), "There are transposed weights"),
        (model, many, "There are 257 samples in torch.float64 on cpu"),
    ):
        with pytest.warns(UserWarning, match=f"compile=True compiles no gradients. {told}"):
            g, _ = Oracle(network, F.cross_entropy, compile=True)(x, *batch)
        assert torch.equal(g, Oracle(network, F.cross_entropy)(x, *batch)[0])


@pytest.mark.integration
@pytest.mark.parametrize(
    ("program", "reason"), [("/nothing/g++", "No such file"), ("false", "false ended with exit code 1")]
)
def test_compiler_failure_warns_and_falls_back_to_torch(program, reason, monkeypatch):
    monkeypatch.setattr(native, "compiler", lambda: program)
    model, x, *batch = problem(widths=(4, 2))
    with pytest.warns(UserWarning, match=f"compile=True compiles no gradients.*({reason})"):
        g, _ = Oracle(model, F.cross_entropy, compile=True)(x, *batch)
    assert torch.equal(g, Oracle(model, F.cross_entropy)(x, *batch)[0])


@pytest.mark.integration
@needs_compiler
@pytest.mark.parametrize(("steps", "compiles"), [(10, False), (10**8, True)])
def test_auto_compiles_for_long_runs(steps, compiles, caplog):
    caplog.set_level(logging.INFO, "gossip.oracle")
    model, *batch = problem(widths=(4, 2))
    oracle = Oracle(model, F.cross_entropy, compile="auto", steps=steps)
    oracle(*batch)
    assert (oracle._dense.kernel is not None) is compiles
    assert f"so gradients are {'' if compiles else 'not '}compiled" in caplog.text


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
    assert (oracle._dense is not None) is closed
    expected, _ = Oracle(model, lambda y, t: loss(y, t))(x, inputs, targets)
    assert torch.allclose(oracle(x, inputs, targets)[0], expected, rtol=1e-12, atol=1e-14, equal_nan=True)
