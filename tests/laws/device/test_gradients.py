"""On an accelerator, all workers share one pass, also in mixed precision, and the pass is halved if memory runs out."""

import contextlib
import copy
import logging
import weakref
from logging.handlers import BufferingHandler

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.testing import assert_close
from torch.utils.checkpoint import checkpoint

import gossip
from gossip import rng
from gossip.oracle.halving import Halving
from gossip.oracle.paths.casts import Casts
from gossip.oracle.paths.closed_form import Dense
from tests.support import launch, made_once, values
from tests.support.accelerator import failure, launch_on_accelerator

M = 5
B = 12


class Attention(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(7, 8, padding_idx=0)
        self.layer = nn.TransformerEncoderLayer(8, 2, 16, dropout=0.0, activation="gelu", batch_first=True)
        self.head = nn.Linear(8, 3)

    def forward(self, tokens):
        mask = torch.ones(4, 4, dtype=torch.bool, device=tokens.device).triu(1)
        return self.head(self.layer(self.embedding(tokens), mask).mean(1))


class Own(nn.Module):
    """Products by operators, an operation in place, a block in float32, and its own loss."""

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.randn(6, 6) / 3)
        self.exact = nn.Linear(6, 3)
        self.watched = nn.Identity()

    def forward(self, x):
        y = self.watched(x @ self.weight)
        y += x
        y = self.watched(y.tanh() * self.weight[0, 0])
        y = self.watched(y.exp())
        with torch.autocast(x.device.type, enabled=False):
            y = self.exact(y.float())
        return {"logits": y, "loss": (y.bfloat16().exp() - x[:, :3]).square().mean()}


class Branching(nn.Linear):
    def forward(self, x):
        y = super().forward(x)
        return y if y.abs().sum() > 0 else -y


class Recomputed(nn.Linear):
    def forward(self, x):
        return checkpoint(lambda x: F.linear(x, self.weight, self.bias).tanh(), x, use_reentrant=False)


def convolutions(norm):
    layers = nn.Conv2d(3, 4, 3, bias=False), norm, nn.Tanh(), nn.AvgPool2d(2), nn.Flatten(), nn.Linear(16, 3)
    return nn.Sequential(*layers), torch.randn(M, B, 3, 6, 6)


def vectors(*layers):
    return nn.Sequential(*layers), torch.randn(M, B, 6)


BATCHED = {
    "BatchNorm": lambda: convolutions(nn.BatchNorm2d(4)),
    "GroupNorm": lambda: convolutions(nn.GroupNorm(2, 4)),
    "linear layers": lambda: vectors(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 3)),
    "LayerNorm": lambda: vectors(nn.Linear(6, 8), nn.LayerNorm(8), nn.Linear(8, 3)),
    "attention": lambda: (Attention(), torch.randint(7, (M, B, 4))),
    "own model": lambda: vectors(Own()),
}
LOOPED = {"branch": lambda: vectors(Branching(6, 3)), "checkpoint": lambda: vectors(Recomputed(6, 3))}


def watch(model):
    """Return the dtypes of the tensors that the modules of a model and of its copies return, in order."""
    seen = []
    for module in model.modules():
        module.register_forward_hook(lambda _, x, y: seen.append(y.dtype) if torch.is_tensor(y) else None)
    return seen


def setting(make, kind):
    torch.manual_seed(0)
    model, inputs = make()
    x = parameters_to_vector(model.parameters()).detach()
    x = x + 0.05 * torch.randn(M, len(x))
    return model.to(kind), x.to(kind), inputs.to(kind), torch.randint(3, (M, B)).to(kind)


def distance(actual, expected):
    return float((actual - expected).norm() / expected.norm())


def compare_with_autocast(name, kind):
    model, x, inputs, targets = setting((BATCHED | LOOPED)[name], kind)
    seen = watch(model)
    oracle = gossip.Oracle(model, precision="bf16")
    with pytest.warns(UserWarning, match="one after the other") if name in LOOPED else contextlib.nullcontext():
        oracle(x, inputs, targets)
    oracle.buffers.reset()
    seen.clear()
    g, losses = oracle(x, inputs, targets)
    dtypes = seen.copy()
    outputs = oracle.predict(x, inputs[0])
    for i in range(M):
        worker_model = copy.deepcopy(model)
        vector_to_parameters(x[i].clone(), worker_model.parameters())
        seen.clear()
        with torch.autocast(kind, torch.bfloat16):
            y = worker_model(inputs[i])
        loss = y["loss"] if isinstance(y, dict) else F.cross_entropy(y.float(), targets[i])
        assert torch.bfloat16 in seen
        assert dtypes == seen * (1 if name in BATCHED else M)
        assert distance(g[i], parameters_to_vector(torch.autograd.grad(loss, [*worker_model.parameters()]))) < 0.02
        assert_close(losses[i], loss, rtol=0.01, atol=0)
        assert_close(oracle.buffers[i], dict(worker_model.named_buffers()), rtol=0.01, atol=1e-3)
        with torch.autocast(kind, torch.bfloat16):
            y = worker_model.eval()(inputs[0])
        assert distance(outputs[i], (y["logits"] if isinstance(y, dict) else y).detach().float()) < 0.02
    assert g.dtype == losses.dtype == outputs.dtype == torch.float32


def compare_options(options, kind):
    model, x, inputs, targets = setting(BATCHED["LayerNorm"], kind)
    oracle, looping = (gossip.Oracle(model, precision="bf16", **options) for _ in range(2))
    looping.paths.keep_to_loop("a test asks for it")
    with pytest.warns(UserWarning, match="a test asks for it"):
        expected = looping(x, inputs, targets)[0]
    assert distance(oracle(x, inputs, targets)[0], expected) < 0.02
    assert oracle.gradient_path.name == "vmap"


class Memory:
    """Stands for a device on which a pass of more than `rows` workers fails at its end."""

    def __init__(self):
        self.rows = M
        self.sizes = []
        self.held = []

    def take(self, tensor):
        assert not any(reference() is not None for reference in self.held), "the failed pass still holds memory"
        self.sizes.append(len(tensor))
        if len(tensor) > self.rows:
            self.held.append(weakref.ref(tensor))
            raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 GiB")
        return tensor


def compare_halved(name, kind, precision="full", keyed=True):
    models = {
        "in place": lambda: vectors(nn.ELU(inplace=True), nn.Dropout(0.3), nn.Linear(6, 3), nn.BatchNorm1d(3)),
        "closed form": BATCHED["linear layers"],
    }
    model, x, inputs, targets = setting(models[name], kind)
    memory = Memory()
    notices = BufferingHandler(100)
    results = []
    notices.setLevel(logging.WARNING)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(logging.getLogger("gossip"), "handlers", [notices])
        patch.setattr("gossip.oracle.paths.batched.vmap", lambda *f: lambda *a: memory.take(torch.vmap(*f)(*a)))
        of_rows = Dense._of_rows
        patch.setattr(Dense, "_of_rows", lambda *args: memory.take(of_rows(*args)))
        for limits in ([M] * 4, [M, 2, 2, 1]):
            torch.manual_seed(1)
            oracle = gossip.Oracle(model, F.cross_entropy, precision=precision)
            steps = []
            memory.sizes = []
            for step, memory.rows in enumerate(limits):
                keys = rng.key(step, "test", torch.arange(M)) if keyed else None
                steps.append([t.clone() for t in oracle(x, inputs.clone(), targets, keys)])
            results.append((steps, oracle.buffers.of(range(M)), torch.get_rng_state()))
        trials = [] if keyed else [5]  # the check needs keys
        assert memory.sizes == [*trials, 5, 5, 3, 2, 2, 1, 2, 2, 1, 2, 1, 1, 1, 1, 1]
        (notice,) = notices.buffer
        assert "Gradients of 5 workers at once do not fit" in notice.getMessage()
        assert "for 2 at a time" in notice.getMessage()
        assert_close(*results, **({"rtol": 0.02, "atol": 0.02} if precision == "bf16" else {}))
        if name == "in place":
            memory.rows = M
            whole = oracle.predict(x, inputs[0])
            memory.rows = 3
            memory.sizes = []
            assert_close(oracle.predict(x, inputs[0]), whole)
            assert memory.sizes == [5, 3, 2]


def compare_last_resort(kind):
    model, x, inputs, targets = setting(BATCHED["BatchNorm"], kind)
    expected = gossip.Oracle(model)(x, inputs, targets)
    memory = Memory()
    memory.rows = 0
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("gossip.oracle.paths.batched.vmap", lambda *f: lambda *a: memory.take(torch.vmap(*f)(*a)))
        assert_close(gossip.Oracle(model)(x, inputs, targets), expected, rtol=1e-4, atol=1e-5)
    assert memory.sizes == [5, 3, 2, 1]


CASES = {f"bf16: {name}": (compare_with_autocast, name) for name in BATCHED | LOOPED}
CASES |= {f"bf16: {o}": (compare_options, o) for o in ({"clip": 0.5}, {"accumulate": 2}, {"label_smoothing": 0.2})}
CASES |= {f"halved: {name}": (compare_halved, name) for name in ("in place", "closed form")}
CASES["halved: bf16"] = (lambda kind: compare_halved("in place", kind, "bf16"),)
CASES["halved: not even one"] = (compare_last_resort,)


def run_cases(rank, size, store, kind):
    return {name: failure(*case, kind) for name, case in CASES.items()}


@pytest.fixture(scope="module")
def failures(tmp_path_factory):
    folder = tmp_path_factory.mktemp("gradients")
    return values(made_once(tmp_path_factory, __name__, lambda: launch_on_accelerator(run_cases, 1, folder)))[0]


@pytest.mark.integration
@pytest.mark.parametrize("name", CASES)
def test_batched_gradients_match_per_worker_gradients(name, failures):
    assert not failures[name], failures[name]


@pytest.mark.parametrize("keyed", [True, False])
def test_a_failed_pass_uses_up_no_dropout_masks(keyed):
    compare_halved("in place", "cpu", keyed=keyed)


@pytest.mark.parametrize("name", BATCHED)
def test_learned_casts_under_vmap_match_autocast(name):
    model, _, inputs, _ = setting(BATCHED[name], "cpu")
    seen = watch(model)
    casts = Casts(torch.device("cpu"), torch.bfloat16)
    with torch.autocast("cpu", torch.bfloat16):
        model(inputs[0])
    expected = seen.copy()
    casts.learn(lambda: model(inputs[0]))
    stacks = {name: torch.stack([t] * M) for name, t in model.state_dict().items()}
    seen.clear()
    with torch.nn.attention.sdpa_kernel(torch.nn.attention.SDPBackend.MATH), casts.applied():
        torch.vmap(lambda own, x: torch.func.functional_call(model, own, x))(stacks, inputs)
    assert seen == expected


def test_casts_reject_op_not_seen_in_trial_pass():
    with Casts(torch.device("cpu"), torch.bfloat16).applied(), pytest.raises(RuntimeError, match="trial pass"):
        torch.ones(2, 2) @ torch.ones(2, 2)


@pytest.mark.parametrize(
    "text",
    [
        "CUDNN_STATUS_INTERNAL_ERROR_DEVICE_ALLOCATION_FAILED",
        "GET was unable to find an engine to execute this computation",
    ],
)
def test_cudnn_memory_errors_halve_workers_per_pass(text):
    def compute(block):
        if block.stop - block.start > 4:
            raise RuntimeError(text)
        return block.stop - block.start

    assert Halving("Gradients").run(compute, 16) == [4, 4, 4, 4]


class SummedLoss(nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().sum()}


def compare_accumulated_without_tf32(rank, size, store):
    torch.backends.fp32_precision = "ieee"
    x = torch.randn(2, 8)
    inputs = torch.randn(2, 8, 3)
    assert_close(gossip.Oracle(SummedLoss(3, 2), accumulate=2)(x, inputs), gossip.Oracle(SummedLoss(3, 2))(x, inputs))


@pytest.mark.integration
def test_accumulation_works_after_tf32_is_switched_off(tmp_path):
    values(launch(compare_accumulated_without_tf32, 1, tmp_path))  # in a process of its own, as the setting stays
