"""The audit finds the models that the simulator does not reproduce, names the cause, and leaves no trace."""

import copy
import queue
import random
import signal
import sys
import time
import weakref
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional

from gossip import rng
from gossip.oracle import gradients, replica
from gossip.oracle.audit import comparison
from gossip.oracle.audit.comparison import Comparison
from gossip.oracle.audit.verdict import judge
from gossip.testing import LawViolation, check_model
from tests.support.audited_layers import Annealed, Masked, Noisy, X, Y, build

NOISE = np.random.default_rng(0)


class Centred(nn.Module):
    centre = 0

    def forward(self, x):
        if not self.training:
            return x - self.centre
        self.centre = 0.9 * self.centre + 0.1 * x.detach().mean(0)
        return x - x.mean(0)


class Teacher(nn.Linear):
    def __init__(self):
        super().__init__(8, 8)
        self.slow = nn.Parameter(self.weight.detach().clone(), requires_grad=False)

    def forward(self, x):
        if self.training:
            self.slow.data.lerp_(self.weight.data, 0.1)
        return super().forward(x) + x @ self.slow.T


class Replacing(nn.Module):
    def __init__(self):
        super().__init__()
        self.code = nn.Parameter(torch.zeros(8))

    def forward(self, x):
        if self.training:
            self.code = nn.Parameter((0.8 * self.code + 0.2 * x.mean(0)).detach())
        return x - self.code.detach()


class TiedByView(nn.Linear):
    def __init__(self):
        super().__init__(8, 8)
        self.transposed = self.weight.detach().T

    def forward(self, x):
        return super().forward(x) @ self.transposed


class Weak(nn.Linear):
    def __init__(self):
        super().__init__(8, 8)
        self.me = weakref.ref(self)

    def forward(self, x):
        return x @ self.me().weight


class Global(nn.Module):
    calls = 0

    def forward(self, x):
        Global.calls += 1
        return x * (1 + NOISE.random() / Global.calls)


class Registered(nn.Linear):
    """Is reset through a list of instances, as the neurons of snnTorch are."""

    instances = weakref.WeakSet()

    def __init__(self):
        super().__init__(8, 8)
        self.register_buffer("potential", torch.zeros(()))
        self.instances.add(self)

    def forward(self, x):
        for layer in self.instances:
            layer.potential = torch.zeros(())
        self.potential = self.potential + super().forward(x).mean()
        return x * self.potential


class Branch(nn.Module):
    def __init__(self):
        super().__init__()
        self.inner = nn.Linear(8, 8)
        self.branch = lambda x: self.inner(x).tanh()

    def forward(self, x):
        return x + self.branch(x)


class WholeBatch(nn.Module):
    def forward(self, x):
        return x.view(32, 8)


@pytest.mark.parametrize(
    ("layer", "cause"),
    [
        (Annealed, "changes 'temperature'.*register_buffer"),
        (Centred, "changes 'centre'"),
        (Masked, "has a hook on its parameter 'weight'"),
        (Teacher, "changes 'slow'"),
        (Replacing, "changes 'code'"),
        (TiedByView, "is the first to differ"),
        (Weak, "is used through a global variable or a weak reference"),
        (Registered, "keeps its state from the last step"),
        (Global, "is the first to differ"),
    ],
)
def test_difference_names_its_layer_and_cause(layer, cause):
    with pytest.raises(LawViolation, match=rf"layer '2' \({layer.__name__}\) {cause}"):
        check_model(build(layer), X, Y)


@pytest.mark.parametrize(
    "layer", [Branch, Noisy, WholeBatch, partial(nn.BatchNorm1d, 8), lambda: nn.utils.spectral_norm(nn.Linear(8, 8))]
)
def test_sound_model_passes(layer):
    assert check_model(build(layer), X, Y).passed


def test_reference_does_not_share_a_fault_of_the_simulators_copies(monkeypatch):
    for module in (comparison, gradients, replica):
        monkeypatch.setattr(module, "copied", lambda model, *_, **__: copy.deepcopy(model))
    model = build(Branch)
    verdict = judge(lambda: Comparison(model, functional.cross_entropy, (X, Y), torch.float32), False)
    assert verdict.status == "failed"
    assert "Its gradients differ" in verdict.reason
    assert all(p.grad is None for p in model.parameters())


def test_loss_that_penalises_the_users_own_model_differs():
    model = build(nn.ReLU)
    with pytest.raises(LawViolation, match=r"layer '0' \(Linear\)"):
        check_model(model, X, Y, loss=lambda *pair: functional.cross_entropy(*pair) + model[0].weight.square().sum())


def test_model_that_never_repeats_is_not_blamed_on_the_simulator():
    model = build(nn.ReLU)
    model.register_forward_hook(lambda _, __, out: out * torch.tensor(np.random.default_rng().random(out.shape)))
    with pytest.raises(ValueError, match="two plain loops with equal seeds differ"):
        check_model(model, X, Y)


def test_hook_does_not_write_to_an_object_that_cannot_be_copied():
    model, written = build(nn.ReLU), queue.Queue()
    model.register_forward_hook(lambda *_: written.put(1))
    with pytest.raises(ValueError, match="was not checked"):
        check_model(model, X, Y)
    assert written.empty()


def test_audit_changes_no_object_and_no_generator():
    model = nn.Sequential(nn.ReLU(inplace=True), nn.BatchNorm1d(8), Noisy(), Global(), build(Teacher)).eval()
    seen = []
    model.register_forward_hook(lambda *_: seen.append(1))

    def read():
        values = [t.tolist() for t in (X, torch.get_rng_state(), *model.state_dict().values())]
        return values, rng.host_generators(), NOISE.bit_generator.state, Global.calls, model.training, len(seen)

    before = read()
    with torch.inference_mode(), pytest.raises(LawViolation, match="Global"):
        check_model(model, X, Y)
    assert read() == before


def test_model_that_exits_only_skips_the_audit():
    model = build(nn.ReLU)
    model.register_forward_hook(lambda *_: sys.exit("NaN"))
    with pytest.raises(ValueError, match=r"was not checked.*SystemExit: NaN"):
        check_model(model, X, Y)


@pytest.mark.parametrize("error", [SystemExit, TimeoutError, RuntimeError])
def test_signal_handler_still_ends_the_program(error):
    def handler(*_):
        raise error("signalled")

    model = build(nn.ReLU)
    model.register_forward_hook(lambda *_: signal.raise_signal(signal.SIGTERM))
    former = signal.signal(signal.SIGTERM, handler)
    try:
        with pytest.raises(error, match="signalled"):
            check_model(model, X, Y)
        assert signal.getsignal(signal.SIGTERM) is handler
    finally:
        signal.signal(signal.SIGTERM, former)


def test_endless_pass_only_skips_the_audit(monkeypatch):
    def search(*_):
        for _ in range(2000):
            random.random()
            time.sleep(0.01)
        pytest.fail("the pass was not interrupted")

    monkeypatch.setattr("gossip.oracle.audit.verdict._SECONDS", 0.1)
    model = build(nn.ReLU)
    before = random.getstate()
    verdict = judge(lambda: Comparison(model, search, (X, Y), torch.float32), False)
    assert verdict.status == "skipped"
    assert "more than 0.1 s" in verdict.reason
    assert random.getstate() == before


def contrast(scores, labels):
    if len(labels.unique()) == 1:
        pytest.fail("a search for a sample of another class would never end")
    return functional.cross_entropy(scores, labels)


class Contrasting(nn.Linear):
    def forward(self, x, labels):
        return contrast(super().forward(x), labels)


def test_users_code_gets_all_classes_of_the_batch():
    labels = torch.arange(32) // 31
    assert check_model(build(nn.ReLU), X, labels, loss=contrast).passed
    assert check_model(Contrasting(8, 2), (X, labels)).passed
    with pytest.raises(LawViolation, match="Centred"):
        check_model(build(Centred), X, labels, loss=contrast)
