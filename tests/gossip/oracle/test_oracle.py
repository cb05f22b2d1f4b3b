"""Gradients of all rows at once equal those of a model after the other (gossip/oracle)."""

import copy
import logging

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from gossip import Layout, Oracle, rng
from gossip.oracle.paths import batched, closed_form
from gossip.oracle.paths.protocol import GradientPath

M, B = 4, 5
LOOP = GradientPath("loop", "a test asks for it")


class Tied(nn.Module):
    """One matrix as encoder and decoder, and a parameter that no output depends on."""

    def __init__(self):
        super().__init__()
        self.encoder = nn.Linear(6, 6)
        self.decoder = nn.Linear(6, 6)
        self.decoder.weight = self.encoder.weight
        self.unused = nn.Parameter(torch.ones(3))

    def forward(self, x):
        return self.decoder(torch.tanh(self.encoder(x)))


class Branching(nn.Module):
    """Control flow that depends on the data: vmap refuses it."""

    def __init__(self):
        super().__init__()
        self.linear = nn.Linear(6, 3)

    def forward(self, x):
        y = self.linear(x)
        return y if y.sum() > 0 else 2 * y


class Scaled(nn.Module):
    """A scalar parameter and a constant buffer."""

    def __init__(self):
        super().__init__()
        self.linear = nn.Linear(6, 3)
        self.scale = nn.Parameter(torch.tensor(0.5))
        self.register_buffer("shift", torch.arange(3.0))

    def forward(self, x):
        return self.scale * self.linear(x) + self.shift


class Embedded(nn.Module):
    def __init__(self):
        super().__init__()
        self.table, self.head = nn.Embedding(5, 4, sparse=True), nn.Linear(4, 3)

    def forward(self, x):
        return self.head(self.table(x[..., 0].abs().long().clamp(max=4)))


class Padded(Embedded):
    def __init__(self):
        super().__init__()
        self.table = nn.Embedding(5, 4, padding_idx=0)


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.rnn = nn.LSTM(6, 4, batch_first=True)
        self.head = nn.Linear(4, 3)

    def forward(self, x):
        return self.head(self.rnn(x[:, None].expand(-1, 3, -1))[0][:, -1])


def cnn():
    return nn.Sequential(
        nn.Conv2d(1, 4, 3, padding=1), nn.GroupNorm(2, 4), nn.ReLU(), nn.AvgPool2d(2), nn.Flatten(), nn.Linear(36, 3)
    )


class Viewing(nn.Module):
    """`view` refuses images whose channels are last."""

    def __init__(self):
        super().__init__()
        self.conv, self.head = nn.Conv2d(1, 4, 3), nn.Linear(64, 3)

    def forward(self, x):
        return self.head(self.conv(x).relu().view(x.size(0), -1))


def mlp(*between):
    return nn.Sequential(nn.Linear(6, 8), nn.ReLU(), *between, nn.Linear(8, 3))


def instance_norm():
    return nn.Sequential(
        nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4, track_running_stats=False), nn.Flatten(), nn.Linear(64, 3)
    )


MODELS = {
    "mlp": (mlp, (6,), "classes", True),
    "cnn": (cnn, (1, 6, 6), "classes", False),
    "cnn with a view": (Viewing, (1, 6, 6), "classes", False),
    "batch statistics": (instance_norm, (1, 6, 6), "classes", False),
    "tied and unused": (Tied, (6,), "vector", True),
    "scalar and buffer": (Scaled, (6,), "classes", True),
    "branching": (Branching, (6,), "classes", False),
    "recurrent": (Recurrent, (6,), "classes", None),
    "sparse gradients": (Embedded, (6,), "classes", None),
    "padding": (Padded, (6,), "classes", True),
}


def problem(name):
    """A model, loss, M different rows, and each row's batch, in float64."""
    make, shape, kind, vectorised = MODELS[name]
    torch.manual_seed(0)
    model = make().double()
    d = Layout.of(model).d
    x = Layout.of(model).flatten(model) + 0.1 * torch.randn(M, d, dtype=torch.float64)
    inputs = torch.randn(M, B, *shape, dtype=torch.float64)
    if kind == "classes":
        return model, F.cross_entropy, x, inputs, torch.randint(0, 3, (M, B)), vectorised
    return model, F.mse_loss, x, inputs, torch.randn(M, B, *shape, dtype=torch.float64), vectorised


def one_by_one(model, loss, x, inputs, targets):
    """Ordinary training code: a module per worker, backward, its gradients in the order of its parameters."""
    grads, losses = [], []
    for i in range(len(x)):
        worker = copy.deepcopy(model).train()
        for (_, p), value in zip(worker.named_parameters(), Layout.of(model).views(x[i]).values()):
            p.data.copy_(value)
        value = loss(worker(inputs[i]), targets[i])
        value.backward()
        grads.append(
            torch.cat(
                [(torch.zeros_like(p) if p.grad is None else p.grad.to_dense()).flatten() for p in worker.parameters()]
            )
        )
        losses.append(value.detach())
    return torch.stack(grads), torch.stack(losses)


@pytest.mark.parametrize("name", MODELS)
def test_vmap_loop_and_per_model_autograd_agree(name):
    model, loss, x, inputs, targets, vectorised = problem(name)
    copies = x.clone(), inputs.clone(), targets.clone()
    template = copy.deepcopy(model.state_dict())
    g, losses = one_by_one(model, loss, x, inputs, targets)
    oracle = Oracle(model, loss)
    for _ in range(2):
        found, value = oracle(x, inputs, targets)
        assert torch.allclose(found, g, rtol=0, atol=1e-10)
        assert torch.allclose(value, losses, rtol=0, atol=1e-10)
        assert not found.requires_grad
        assert not value.requires_grad
    assert vectorised in (None, oracle.gradient_path.name != "loop")
    looping = Oracle(model, loss)
    looping.paths.keep_to_loop(LOOP.reason)
    found, value = looping(x, inputs, targets)
    assert torch.allclose(found, g, rtol=0, atol=1e-10)
    assert torch.allclose(value, losses, rtol=0, atol=1e-10)
    for held, before in zip((x, inputs, targets), copies):
        assert torch.equal(held, before)
    assert all(torch.equal(model.state_dict()[k], v) for k, v in template.items())
    assert all(p.grad is None for p in model.parameters())


@pytest.mark.parametrize(("limit", "calls"), [("LARGE", []), ("TOGETHER", [1] * M)])
def test_large_models_run_in_a_loop_or_a_few_rows_at_a_time(limit, calls, monkeypatch):
    model = nn.Sequential(nn.Linear(6, 8), nn.LayerNorm(8), nn.Linear(8, 3)).double()
    x = Layout.of(model).flatten(model).detach() + torch.randn(M, Layout.of(model).d, dtype=torch.float64)
    batch = torch.randn(M, B, 6, dtype=torch.float64), torch.randint(3, (M, B))
    expected, losses = Oracle(model, F.cross_entropy)(x, *batch)
    monkeypatch.setattr(batched, limit, 1)
    counted, vmap = [], torch.vmap
    monkeypatch.setattr(
        "gossip.oracle.paths.batched.vmap", lambda *f: lambda p, *b: counted.append(len(b[0])) or vmap(*f)(p, *b)
    )
    found, value = Oracle(model, F.cross_entropy)(x, *batch)
    assert counted == calls
    assert torch.allclose(found, expected, rtol=0, atol=1e-12)
    assert torch.allclose(value, losses, rtol=0, atol=1e-12)


def classifier(activation, *first):
    return nn.Sequential(*first, nn.Linear(12, 7), activation(), nn.Linear(7, 5), activation(), nn.Linear(5, 3))


@pytest.mark.parametrize("activation", closed_form.ACTIVATIONS)
@pytest.mark.parametrize(("dtype", "error"), [(torch.float64, 1e-12), (torch.float32, 1e-6)])
def test_closed_form_gradient_matches_autograd_for_any_block_size(activation, dtype, error, monkeypatch):
    torch.manual_seed(0)
    model = classifier(activation, nn.Flatten()).to(dtype)
    layout = Layout.of(model)
    x = layout.flatten(model) + 0.1 * torch.randn(7, layout.d, dtype=dtype)
    inputs, targets = torch.randn(7, B, 3, 4, dtype=dtype), torch.randint(3, (7, B))
    targets[2, 1:] = -100  # as full batches of uneven workers are filled up
    g, losses = one_by_one(model, F.cross_entropy, x, inputs, targets)
    few, own = 3 * 8 * 2 * layout.d, torch.get_num_threads()
    for cache, threads in ((closed_form.CACHE, 1), (few, 1), (few // 8, 2)):  # all rows at once, and a few at a time
        monkeypatch.setattr(closed_form, "CACHE", cache)
        torch.set_num_threads(threads)
        oracle = Oracle(model, F.cross_entropy)
        assert oracle.paths.dense is not None
        found, value = oracle(x, inputs, targets)
        assert (found - g).norm() <= error * g.norm()
        assert (value - losses).norm() <= error * losses.norm()
    torch.set_num_threads(own)


@pytest.mark.parametrize("sizes", [(2, 0), (0, 3)])
@pytest.mark.parametrize("clip", [None, 1.0])
@pytest.mark.parametrize("loss", [F.cross_entropy, F.mse_loss])
def test_empty_batch_or_zero_workers_give_zero_gradients(sizes, clip, loss):
    model = classifier(nn.ReLU, nn.Flatten())
    targets = torch.zeros(sizes).long() if loss is F.cross_entropy else torch.zeros(*sizes, 3)
    g, losses = Oracle(model, loss, clip)(torch.zeros(sizes[0], Layout.of(model).d), torch.zeros(*sizes, 3, 4), targets)
    assert (len(g), len(losses)) == (sizes[0], sizes[0])
    assert (g == 0).all()


def test_batch_of_only_ignore_index_gives_zero_gradient():
    model = classifier(nn.ReLU)
    x = Layout.of(model).flatten(model).repeat(2, 1)
    g, losses = Oracle(model, F.cross_entropy)(x, torch.randn(2, B, 12), torch.tensor([[-100] * B, [1] * B]))
    assert (g[0] == 0).all()
    assert losses.isfinite().tolist() == [False, True]  # the mean over no sample


@pytest.mark.parametrize(
    "what",
    ["frozen", "tied", "weight norm", "dropout", "two activations", "loss", "backward hook", "last ReLU", "forward"],
)
def test_models_and_losses_without_closed_form_use_autograd(what):
    model, loss = classifier(nn.ReLU), F.cross_entropy
    if what == "frozen":
        model[0].weight.requires_grad_(False)
    elif what == "tied":
        model = nn.Sequential(layer := nn.Linear(3, 3), nn.ReLU(), layer)
    elif what == "weight norm":
        model[2] = nn.utils.parametrizations.weight_norm(model[2])
    elif what == "loss":
        loss = nn.CrossEntropyLoss(label_smoothing=0.1)
    elif what == "last ReLU":  # the same module as the first
        model = nn.Sequential(nn.Linear(3, 3), relu := nn.ReLU(), nn.Linear(3, 3), relu)
    elif what == "forward":
        model[0].forward = lambda x: 2 * F.linear(x, model[0].weight)
    elif what == "backward hook":
        model[2].register_full_backward_hook(lambda module, before, after: None)
    else:
        model.insert(1, nn.Dropout() if what == "dropout" else nn.Tanh())
    assert Oracle(classifier(nn.ReLU), F.cross_entropy).paths.dense is not None
    assert Oracle(model, loss).paths.dense is None


@pytest.mark.parametrize("name", MODELS)
def test_predictions_are_those_of_each_model_in_evaluation_mode(name):
    model, loss, x, inputs, targets, _ = problem(name)
    oracle = Oracle(model, loss)
    found = oracle.predict(x, inputs[0])
    assert not found.requires_grad
    for i in range(M):
        worker = copy.deepcopy(model).eval()
        for p, value in zip(worker.parameters(), Layout.of(model).views(x[i]).values()):
            p.data.copy_(value)
        assert torch.allclose(found[i], worker(inputs[0]), rtol=0, atol=1e-10)
    oracle(x, inputs, targets)  # may have turned to the loop
    assert torch.allclose(oracle.predict(x, inputs[0]), found, rtol=0, atol=1e-12)


def test_gradient_buffer_is_reused_between_calls():
    model, loss, x, inputs, targets, _ = problem("mlp")
    oracle = Oracle(model, loss)
    first, _ = oracle(x, inputs, targets)
    second, _ = oracle(x, inputs, targets)
    assert first.data_ptr() == second.data_ptr()
    fewer, _ = oracle(x[:2], inputs[:2], targets[:2])
    assert torch.allclose(fewer, first[:2], rtol=0, atol=1e-12)


def test_shape_mismatch_raises_and_leaves_oracle_usable():
    model, loss, x, inputs, targets, _ = problem("mlp")
    oracle = Oracle(model, loss)
    for _ in range(2):
        with pytest.raises(ValueError, match="but the layout expects"):
            oracle(x[:, 1:], inputs, targets)
    with pytest.raises(ValueError, match="got 4 rows, 2 inputs and 4 targets"):
        oracle(x, inputs[:2], targets)
    assert torch.equal(oracle(x, inputs, targets)[0], Oracle(model, loss)(x, inputs, targets)[0])


def test_gradient_dtype_follows_parameter_dtype():
    model, loss, x, inputs, targets, _ = problem("mlp")
    oracle = Oracle(model, loss)
    exact = oracle(x, inputs, targets)[0].clone()
    g, _ = oracle(x.float(), inputs.float(), targets)
    assert g.dtype == torch.float32
    assert torch.allclose(g.double(), exact, rtol=0, atol=1e-5)
    assert oracle(x, inputs, targets)[0].dtype == torch.float64


def test_loop_fallback_is_logged_once_and_works_under_no_grad(caplog):
    model, loss, x, inputs, targets, _ = problem("branching")
    oracle = Oracle(model, loss)
    expected = one_by_one(model, loss, x, inputs, targets)[0]
    with caplog.at_level(logging.INFO, "gossip.oracle"), torch.no_grad():
        for _ in range(3):
            assert torch.allclose(oracle(x, inputs, targets)[0], expected, rtol=0, atol=1e-10)
    assert [r.message for r in caplog.records if "is dropped" in r.message] == [caplog.records[0].message]


# -- dropout -------------------------------------------------------------------------------------------------------------


def test_dropout_depends_only_on_rng_keys():
    torch.manual_seed(0)
    model = mlp(nn.Dropout(0.5)).double()
    d = Layout.of(model).d
    x = Layout.of(model).flatten(model).expand(M, d).clone()
    inputs, targets = torch.randn(1, 64, 6).double().expand(M, 64, 6), torch.randint(0, 3, (1, 64)).expand(M, 64)
    keys = rng.key(0, "dropout", 3, torch.arange(M))
    oracle = Oracle(model, F.cross_entropy)
    first = oracle(x, inputs, targets, keys)[0].clone()
    torch.manual_seed(99)
    state = torch.get_rng_state()
    again = oracle(x, inputs, targets, keys)[0].clone()
    assert torch.equal(first, again)
    assert torch.equal(torch.get_rng_state(), state), "the global generator was consumed"
    part = oracle(x[[2, 0]], inputs[:2], targets[:2], keys[[2, 0]])[0].clone()
    assert torch.equal(part, first[[2, 0]])
    assert not torch.allclose(first[0], first[1], atol=1e-3)  # masks differ between workers
    other = oracle(x, inputs, targets, rng.key(0, "dropout", 4, torch.arange(M)))[0]
    assert not torch.allclose(other, first, atol=1e-3)


class Dropped(nn.Module):
    """With a dropout layer for each hidden layer, or one for both."""

    def __init__(self, shared):
        super().__init__()
        self.layers = nn.ModuleList([nn.Linear(6, 8), nn.Linear(8, 5), nn.Linear(5, 3)])
        self.first, self.other = nn.Dropout(0.3), nn.Dropout(0.5)
        self.shared = shared

    def forward(self, x):
        one, two, three = self.layers
        x = two(self.first(one(x).relu().T).T).relu()  # masks are drawn in the order of the memory
        return three(self.first(x) if self.shared else self.other(x))


@pytest.mark.parametrize("shared", [False, True])
def test_vmapped_dropout_matches_per_worker_dropout(shared):
    model = Dropped(shared).double()
    x = Layout.of(model).flatten(model) + 0.1 * torch.randn(M, Layout.of(model).d).double()
    keys, alone, oracle = (
        rng.key(0, "dropout", torch.arange(M)),
        Oracle(model, F.cross_entropy),
        Oracle(model, F.cross_entropy),
    )
    alone.paths.keep_to_loop(LOOP.reason)
    for samples in (B, 2 * B):
        batch = torch.randn(M, samples, 6).double(), torch.randint(3, (M, samples)), keys
        g, losses = oracle(x, *batch)
        expected, values = alone(x, *batch)
        assert torch.allclose(g, expected, rtol=1e-12, atol=1e-14)
        assert torch.allclose(losses, values, rtol=1e-12)
    assert oracle.gradient_path.name == "vmap"


def test_dropout_layers_keep_their_hooks():
    model = mlp(nn.Dropout(0.5))
    model[2].register_forward_hook(lambda layer, x, y: 0 * y)
    x = Layout.of(model).flatten(model).repeat(M, 1)
    g, _ = Oracle(model, F.cross_entropy)(x, torch.randn(M, B, 6), torch.randint(3, (M, B)))
    assert (g[:, :-3] == 0).all()  # all but the last bias


class Noisy(nn.Module):
    """A random layer that is neither dropout nor stochastic depth."""

    def __init__(self):
        super().__init__()
        self.linear = nn.Linear(6, 3)

    def forward(self, x):
        return self.linear(x + torch.randn_like(x))


def test_model_randomness_depends_only_on_rng_keys():
    oracle = Oracle(Noisy(), F.cross_entropy)
    x = Layout.of(Noisy()).flatten(Noisy()).expand(M, -1).clone()
    inputs, targets, keys = torch.zeros(M, B, 6), torch.zeros(M, B).long(), rng.key(0, "noise", torch.arange(M))
    first = oracle(x, inputs, targets, keys)[0].clone()
    assert oracle.paths.draws
    torch.manual_seed(7)
    assert torch.equal(oracle(x[1:2], inputs[:1], targets[:1], keys[1:2])[0][0], first[1])
    plain = Oracle(mlp(nn.ReLU()), F.cross_entropy)
    plain(Layout.of(plain.model).flatten(plain.model)[None], inputs[:1], targets[:1])
    assert not plain.paths.draws


def test_dropout_is_off_in_predictions():
    model = mlp(nn.Dropout(0.5))
    oracle, x = Oracle(model, F.cross_entropy), Layout.of(model).flatten(model)[None]
    inputs = torch.randn(8, 6)
    assert torch.allclose(oracle.predict(x, inputs)[0], model.eval()(inputs), atol=1e-6)
    assert torch.equal(oracle.predict(x, inputs), oracle.predict(x, inputs))


# -- refusals ------------------------------------------------------------------------------------------------------------


def test_sync_batchnorm_and_batchnorm_with_per_example_clipping_raise():
    with pytest.raises(ValueError, match="Module '2' is a SyncBatchNorm"):
        Oracle(mlp(nn.SyncBatchNorm(8)), F.cross_entropy)
    oracle = Oracle(mlp(nn.BatchNorm1d(8)), F.cross_entropy, clip=1.0)
    with pytest.raises(ValueError, match=r"Module '2' \(BatchNorm1d\) keeps running statistics.*Use nn\.GroupNorm"):
        oracle(torch.zeros(M, oracle.layout.d), torch.randn(M, B, 6), torch.zeros(M, B).long())


def test_a_frozen_batch_norm_uses_its_pretrained_statistics():
    norm = nn.BatchNorm1d(8)
    norm.running_mean += torch.randn(8)
    model = mlp(norm).train()
    norm.eval()
    x, inputs, targets = (
        Layout.of(model).flatten(model).expand(M, -1),
        torch.randn(M, B, 6),
        torch.randint(0, 3, (M, B)),
    )
    expected = torch.stack([F.cross_entropy(model(i), t) for i, t in zip(inputs, targets)])
    assert torch.allclose(Oracle(model, F.cross_entropy)(x, inputs, targets)[1], expected)


@pytest.mark.parametrize(
    ("inputs", "targets", "error", "message"),
    [
        (torch.zeros(M, B, 7).double(), torch.zeros(M, B).long(), RuntimeError, "shapes cannot be multiplied"),
        (torch.zeros(M, B, 6).double(), torch.zeros(M, B + 1).long(), ValueError, "batch_size"),
        (torch.zeros(M, B, 6), torch.zeros(M, B).long(), RuntimeError, "dtype"),
    ],
    ids=["width", "targets", "dtype"],
)
def test_invalid_batch_error_propagates_and_keeps_vmap_enabled(inputs, targets, error, message):
    model, loss, x, good, labels, _ = problem("mlp")
    oracle = Oracle(model, loss)
    with pytest.raises(error, match=message):
        oracle(x, inputs, targets)
    oracle(x, good, labels)
    assert not oracle.paths.dropped


def test_exception_in_loss_propagates_unchanged():
    model, _, x, inputs, targets, _ = problem("mlp")

    def loss(outputs, targets):
        raise KeyError("the user's own")

    with pytest.raises(KeyError, match="the user's own"):
        Oracle(model, loss)(x, inputs, targets)


def test_non_scalar_loss_raises():
    model, _, x, inputs, targets, _ = problem("mlp")
    with pytest.raises(ValueError, match=r"shape \(5,\). It must be a scalar.*reduction='mean'"):
        Oracle(model, lambda o, t: F.cross_entropy(o, t, reduction="none"))(x, inputs, targets)


def test_negative_clip_norm_raises():  # a negative one would turn every gradient round
    with pytest.raises(ValueError, match="clip must be a positive number, got clip=-1.0"):
        Oracle(nn.Linear(2, 1), F.mse_loss, clip=-1.0)
