"""Dropout and stochastic depth stay in one pass with the masks of a plain loop, and a fallback to the loop says why."""

import contextlib
import copy
import pickle
import random
import warnings

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.testing import assert_close
from torch.utils.checkpoint import checkpoint

import gossip
from gossip import rng
from tests.support import made_once, values
from tests.support.accelerator import failure, launch_on_accelerator

WORKERS = 4
BATCH = 6
KEYS = rng.key(0, "masks", torch.arange(WORKERS))


class Around(nn.Module):
    """Applies `layer` twice to activations of the shape (batch, 4, 2, 3)."""

    def __init__(self, layer):
        super().__init__()
        self.first = nn.Linear(5, 24)
        self.layer = layer
        self.last = nn.Linear(24, 3)

    def forward(self, x):
        hidden = self.first(x).unflatten(1, (4, 2, 3))
        hidden = hidden + self.layer(2 * hidden)
        hidden = hidden + self.layer(2 * hidden.tanh())
        return self.last(hidden.flatten(1))


class SelfAttention(nn.MultiheadAttention):
    def forward(self, x):
        x = x.flatten(2)
        return super().forward(x, x, x, need_weights=False)[0].unflatten(2, (2, 3))


class Recurrent(nn.LSTM):
    def forward(self, x):
        return super().forward(x.flatten(2))[0].unflatten(2, (2, 3))


class ChannelsLast(nn.Module):
    def forward(self, x):
        return x.permute(0, 2, 3, 1).contiguous().permute(0, 3, 1, 2)


def one_per_sample(x):
    return len(x), 1, 1, 1


def drop_path_by_empty(x):
    noise = torch.empty(one_per_sample(x), dtype=x.dtype, device=x.device)
    noise.bernoulli_(0.6)
    return x * noise.div_(0.6)


BATCHED = {
    "Dropout": lambda: nn.Dropout(0.3),
    "in place": lambda: nn.Dropout(0.3, inplace=True),
    "Dropout1d": lambda: lambda x: F.dropout1d(x.flatten(2), 0.3).view_as(x),
    "Dropout2d": lambda: nn.Dropout2d(0.3),
    "Dropout3d without samples": lambda: nn.Dropout3d(0.3),
    "AlphaDropout": lambda: nn.AlphaDropout(0.3),
    "FeatureAlphaDropout": lambda: nn.FeatureAlphaDropout(0.3),
    "transposed": lambda: lambda x: F.dropout(x.transpose(1, 3), 0.3).transpose(1, 3),
    "strided": lambda: lambda x: F.dropout(x[..., ::3], 0.3),
    "expanded": lambda: lambda x: F.dropout(x[:, :1].expand_as(x), 0.3),
    "of a constant": lambda: lambda x: x * F.dropout(torch.ones(3, device=x.device), 0.3),
    "rates 0 and 1": lambda: (
        lambda x: F.dropout(x, 0.0) + F.dropout(x, 1.0) + F.dropout(x, 0.3) + F.dropout(x, 0.3, False)
    ),
    "depth by empty": lambda: drop_path_by_empty,
    "depth by new_empty": lambda: lambda x: x * x.new_empty(one_per_sample(x)).bernoulli_(p=0.6),
    "depth by rand": lambda: lambda x: x * (0.6 + torch.rand(one_per_sample(x), device=x.device)).floor_(),
    "depth by rand on the host": lambda: lambda x: x * (torch.rand(len(x), 1, 1, 1) < 0.6).to(x),
    "depth by rand_like": lambda: lambda x: x * (torch.rand_like(x[:, :1]) < 0.6),
    "pooled channels-last": lambda: nn.Sequential(ChannelsLast(), nn.AdaptiveAvgPool2d(1), nn.Dropout(0.3)),
    "after attention": lambda: nn.Sequential(SelfAttention(6, 2), nn.Dropout(0.3)),
}

# the layer, and a part of the reason
LOOPED = {
    "fused attention": (
        lambda: lambda x: F.scaled_dot_product_attention(x, x, x, dropout_p=0.3),
        "attn_implementation=eager",
    ),
    "MultiheadAttention": (lambda: SelfAttention(6, 2, dropout=0.3), "Set its `dropout` to 0"),
    "noise": (lambda: lambda x: F.dropout(x, 0.3) + torch.randn_like(x), "random numbers other than"),
    "skipped layer": (lambda: lambda x: x if torch.rand(()) < 0.5 else 2 * x, "branches on"),
    "Python's generator": (lambda: lambda x: x * random.random(), "Python or NumPy"),
    "checkpoint": (lambda: lambda x: checkpoint(F.dropout, x, use_reentrant=False), "checkpointing"),
    "reentrant checkpoint": (lambda: lambda x: checkpoint(F.dropout, x, use_reentrant=True), "checkpointing"),
    "LSTM": (lambda: Recurrent(6, 6, 2, dropout=0.3), "recurrent"),
}


def make_problem(make_layer, kind):
    torch.manual_seed(0)
    model = Around(make_layer())
    x = parameters_to_vector(model.parameters()).detach()
    x = x + 0.05 * torch.randn(WORKERS, len(x))
    inputs = torch.randn(WORKERS, BATCH, 5)
    targets = torch.randint(3, (WORKERS, BATCH))
    return model.to(kind), x.to(kind), inputs.to(kind), targets.to(kind)


def compute_in_plain_loop(model, x, inputs, targets, keys, bf16=False):
    gradients = []
    for worker in range(WORKERS):
        local = copy.deepcopy(model)
        vector_to_parameters(x[worker].clone(), local.parameters())
        if keys is not None:
            torch.manual_seed(int(keys[worker]))
        with torch.autocast(x.device.type, torch.bfloat16, enabled=bf16):
            outputs = local(inputs[worker])
        F.cross_entropy(outputs.float(), targets[worker]).backward()
        gradients.append(parameters_to_vector(p.grad for p in local.parameters()))
    return torch.stack(gradients)


def compare_with_plain_loop(oracle, model, x, inputs, targets):
    for keys, size in ((KEYS, BATCH), (KEYS + 1, BATCH - 2), (None, BATCH)):
        batch = inputs[:, :size], targets[:, :size]
        oracle(x, *batch, keys)  # a trial pass draws from Python's generator too
        results = []
        for compute in (lambda *args: oracle(*args)[0], lambda *args: compute_in_plain_loop(model, *args)):
            torch.manual_seed(1)
            random.seed(1)
            results.append(compute(x, *batch, keys))
        assert_close(*results, rtol=1e-4, atol=1e-5)


def check_batched(name, kind):
    model, *problem = make_problem(BATCHED[name], kind)
    oracle = gossip.Oracle(model)
    compare_with_plain_loop(oracle, model, *problem)
    assert oracle.gradient_path.name == "vmap"


def check_looped(name, kind):
    make_layer, reason = LOOPED[name]
    model, *problem = make_problem(make_layer, kind)
    oracle = gossip.Oracle(model)
    with warnings.catch_warnings(record=True, action="always") as caught:
        compare_with_plain_loop(oracle, model, *problem)
    assert oracle.gradient_path.name == "loop"
    assert reason in oracle.gradient_path.reason
    notices = [str(warning.message) for warning in caught if "one after the other" in str(warning.message)]
    assert len(notices) == (0 if kind == "cpu" else 1)
    assert all(reason in notice for notice in notices)


def check_options(options, kind):
    model, *problem = make_problem(BATCHED["Dropout"], kind)
    oracle = gossip.Oracle(model, **options)
    looping = gossip.Oracle(model, **options)
    looping.paths.keep_to_loop("a test asks for it")
    with warnings.catch_warnings(action="ignore"):
        expected = looping(*problem, KEYS)
    assert_close(oracle(*problem, KEYS), expected, rtol=1e-4, atol=1e-5)
    assert oracle.gradient_path.name == "vmap"


def check_mixed_precision(name, kind):
    model, *problem = make_problem(BATCHED[name], kind)
    oracle = gossip.Oracle(model, precision="bf16")
    expected = compute_in_plain_loop(model, *problem, KEYS, bf16=True)
    assert (oracle(*problem, KEYS)[0] - expected).norm() < 0.03 * expected.norm()
    assert oracle.gradient_path.name == "vmap"


def check_unequal_batches(kind):
    model, x, inputs, targets = make_problem(BATCHED["Dropout"], kind)
    batches = [(inputs[i, i:], targets[i, i:]) for i in range(WORKERS)]
    oracle = gossip.Oracle(model)
    oracle.each(x[:1], batches[:1])  # a single worker loses nothing, and gets no warning
    with pytest.warns(UserWarning, match="pad them to one length"):
        oracle.each(x, batches)


def list_attention_backends():
    cuda = torch.backends.cuda
    enabled = {
        "math": cuda.math_sdp_enabled(),
        "flash": cuda.flash_sdp_enabled(),
        "efficient": cuda.mem_efficient_sdp_enabled(),
        "cudnn": cuda.cudnn_sdp_enabled(),
    }
    return {name for name in enabled if enabled[name]}


def check_attention_backends(kind):
    seen = []

    def attend(x):
        seen.append(list_attention_backends())
        return F.scaled_dot_product_attention(x, x, x)

    model, x, inputs, targets = make_problem(lambda: attend, kind)
    fastest = {"math"} if kind == "cpu" else {"math", "flash"}
    for users_choice, expected in ((contextlib.nullcontext, fastest), (lambda: sdpa_kernel(SDPBackend.MATH), {"math"})):
        with users_choice():
            before = list_attention_backends()
            oracle = gossip.Oracle(model)
            for _ in range(2):  # the first call ends with the loop of its check
                oracle(x, inputs, targets)
            assert seen[-1] == expected
            oracle.predict(x, inputs[0])
            assert seen[-1] == expected
            assert list_attention_backends() == before


CASES = {f"batched: {name}": (check_batched, name) for name in BATCHED}
CASES |= {f"looped: {name}": (check_looped, name) for name in LOOPED}
CASES |= {
    str(options): (check_options, options) for options in ({"clip": 0.5}, {"accumulate": 2}, {"label_smoothing": 0.2})
}
CASES["attention backends"] = (check_attention_backends,)
DEVICE_CASES = CASES | {"unequal batches": (check_unequal_batches,)}
DEVICE_CASES |= {f"bf16: {name}": (check_mixed_precision, name) for name in ("Dropout", "Dropout2d", "depth by empty")}


@pytest.mark.parametrize("name", CASES)
def test_random_masks_match_loop_or_fall_back_on_cpu(name):
    check, *arguments = CASES[name]
    check(*arguments, "cpu")


def run_cases(rank, size, store, kind):
    return {name: failure(*case, kind) for name, case in DEVICE_CASES.items()}


@pytest.fixture(scope="module")
def failures(tmp_path_factory):
    folder = tmp_path_factory.mktemp("masks")
    return values(made_once(tmp_path_factory, __name__, lambda: launch_on_accelerator(run_cases, 1, folder)))[0]


@pytest.mark.integration
@pytest.mark.parametrize("name", DEVICE_CASES)
def test_random_masks_match_loop_or_fall_back_on_accelerator(name, failures):
    assert not failures[name], failures[name]


def test_an_oracle_with_masks_can_be_pickled():
    model, *problem = make_problem(BATCHED["depth by empty"], "cpu")
    oracle = gossip.Oracle(model)
    expected = oracle(*problem, KEYS)
    assert_close(pickle.loads(pickle.dumps(oracle))(*problem, KEYS), expected)
