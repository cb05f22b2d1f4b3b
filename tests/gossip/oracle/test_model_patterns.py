"""Models with closures, hooks, caches or their own `train` give the results of a plain loop."""

from dataclasses import replace
from functools import partial
from types import MethodType, SimpleNamespace

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.testing import assert_close

import experiments
import gossip
from experiments.comparison.selection.versions import reconcile
from experiments.record import records
from gossip.oracle.calls import cloned, take, tensors
from gossip.oracle.halving import Halving
from gossip.oracle.replica import copied
from graphs.pyg import import_pyg


class Branch(nn.Module):
    def __init__(self, kind):
        super().__init__()
        self.inner = inner = nn.Linear(4, 4)
        self.features = {}
        forward = inner.forward
        weight = inner.weight
        layers = [inner]

        def helper(x):
            return inner(x)

        def read_hooked(x):
            inner(x)
            return self.features.pop("inner")

        if kind == "forward hook":
            inner.register_forward_hook(lambda _, __, y: self.features.update(inner=y))
        if kind == "backward hook":
            inner.register_full_backward_hook(lambda _, grads, __: (grads[0] / 10,))
        if kind == "backward pre-hook":
            inner.register_full_backward_pre_hook(lambda _, grads: (-grads[0],))
        functions = {
            "self": lambda x: self.inner(x),
            "default": lambda x, layer=inner: layer(x),
            "keyword": lambda x, *, layer=inner: layer(x),
            "method": lambda x: forward(x),
            "bound": MethodType(lambda _, x: inner(x), self),
            "nested": lambda x: helper(x),
            "partial": partial(helper),
            "list": lambda x: layers[0](x),
            "parameter": lambda x: x @ weight,
            "forward hook": read_hooked,
        }
        self.steps = [functions.get(kind, helper)]

    def forward(self, x):
        return x + self.steps[0](x)


def build(layer):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 4), layer(), nn.Tanh(), nn.Linear(4, 3)).double()


def load(model, row):
    trained = [p for p in model.parameters() if p.requires_grad]
    nn.utils.vector_to_parameters(row.clone(), trained)
    return trained


def assert_equals_plain_models(layer, model=None, sizes=(6, 6), **options):
    """Compare the gradients and predictions of two workers with those of newly built models, and return the oracle."""
    oracle = gossip.Oracle(model or build(layer), cross_entropy, **options)
    plain = [build(layer) for _ in range(2)]
    for size in sizes:
        x = torch.randn(2, oracle.layout.d).double()
        inputs = torch.randn(2, size, 4).double()
        targets = torch.randint(3, (2, size))
        g, _ = oracle(x, inputs, targets)
        predicted = oracle.predict(x, inputs[0])
        for i, module in enumerate(plain):
            trained = load(module.train(), x[i])
            grads = torch.autograd.grad(cross_entropy(module(inputs[i]), targets[i]), trained, materialize_grads=True)
            assert_close(g[i], torch.cat([grad.flatten() for grad in grads]))
            assert_close(predicted[i], module.eval()(inputs[0]))
    return oracle


@pytest.mark.parametrize(
    "kind", ["self", "layer", "default", "keyword", "method", "bound", "nested", "partial", "list", "forward hook"]
)
def test_layers_that_a_closure_calls_train_under_vmap(kind):
    assert assert_equals_plain_models(partial(Branch, kind)).gradient_path.name == "vmap"


@pytest.mark.parametrize("kind", ["parameter", "backward hook", "backward pre-hook"])
def test_what_vmap_would_skip_runs_in_the_loop(kind):
    assert assert_equals_plain_models(partial(Branch, kind)).gradient_path.name == "loop"


def test_a_copied_hook_still_writes_to_the_callers_list_and_the_original_keeps_its_hook():
    model = nn.Linear(2, 2)
    seen = []
    model.register_forward_hook(lambda *_: seen.append(id(model)))
    duplicate = copied(model)
    for module in (duplicate, model):
        module(torch.ones(2))
    assert seen == [id(duplicate), id(model)]


class Assigning(nn.Linear):
    def forward(self, batch):
        batch.x -= 5
        batch.x = super().forward(batch.x)
        return batch.x


@pytest.mark.parametrize("kind", ["graph", "object"])
def test_a_model_that_assigns_to_its_batch_gets_the_original_in_every_pass(kind):
    make = import_pyg("data").Data if kind == "graph" else SimpleNamespace
    model = Assigning(4, 3)
    oracle = gossip.Oracle(model, cross_entropy)
    x = oracle.layout.flatten(model).detach().repeat(2, 1)
    expected = model(make(x=torch.ones(5, 4)))
    batch = make(x=torch.ones(5, 4))
    targets = torch.arange(5) % 3
    assert_close(oracle.predict(x, batch)[1], expected)
    assert_close(oracle.outputs(x[0], batch), expected)
    assert_close(tensors(batch, objects=True), [torch.ones(5, 4)])
    assert take(batch, 0) is batch
    assert_close(oracle.each(x[:1], [(batch, targets)])[1][0], cross_entropy(expected, targets))


class Merging(nn.Module):
    """Adds its adapter to a frozen weight for evaluation. All its parameters belong to its children."""

    def __init__(self, is_plain=False):
        super().__init__()
        self.base = nn.Linear(4, 4).requires_grad_(False)
        self.adapter = nn.Linear(4, 4, bias=False)
        self.is_plain = is_plain

    def train(self, mode=True):
        if mode != self.training and not self.is_plain:
            self.base.weight.data += (-1 if mode else 1) * self.adapter.weight
        return super().train(mode)

    def forward(self, x):
        return self.base(x) + (self.adapter(x) if self.training or self.is_plain else 0)


class Caching(nn.Linear):
    def __init__(self, is_plain=False):
        super().__init__(4, 4)
        self.cache = {}
        self.is_plain = is_plain

    def train(self, mode=True):
        if mode:
            self.cache = {}
        return super().train(mode)

    def forward(self, x):
        weight = self.weight.tanh()
        return x @ (weight if self.training or self.is_plain else self.cache.setdefault("weight", weight)) + self.bias


class Rotary(nn.Module):
    def __init__(self, is_plain=False, length=0):
        super().__init__()
        self.register_buffer("frequencies", torch.rand(4).double())
        self.is_plain = is_plain
        self.length = 0
        self.angles = self.pair = None
        if length:
            self.extend(length)

    def extend(self, length):
        self.length = length
        self.angles = torch.outer(torch.arange(length), self.frequencies)
        self.pair = self.angles.cos(), self.angles.sin()

    def forward(self, x):
        if len(x) > self.length or self.is_plain:
            self.extend(len(x))
        return x * self.pair[0][: len(x)] + self.angles[: len(x)] / 100


@pytest.mark.parametrize("layer", [Merging, Caching, Rotary, partial(Rotary, length=5)])
@pytest.mark.parametrize("training", [True, False])
def test_merging_and_caching_layers_equal_plain_models_and_leave_the_callers_alone(layer, training):
    model = build(layer).train(training)
    assert_equals_plain_models(layer, model, sizes=(4, 7, 6, 9))
    assert_close(model.state_dict(), build(layer).train(training).state_dict(), rtol=0, atol=0)


def test_a_backbone_that_train_only_freezes_is_not_copied():
    addresses = set()

    class Freezing(Merging):
        def train(self, mode=True):
            self.base.requires_grad_(False)
            self.base.weight.requires_grad = False
            nn.Module.train(self, mode)

        def forward(self, x):
            addresses.add(self.base.weight.data_ptr())
            return self.adapter(self.base(x))

    model = Freezing()
    model.eval()
    gossip.Oracle(model).predict(torch.ones(2, 16), torch.ones(3, 4))
    assert addresses == {model.base.weight.data_ptr()}


def test_a_kept_output_beside_a_buffer_is_no_state():
    class Keeping(Rotary):
        def forward(self, x):
            self.angles = x * self.frequencies
            return self.angles

    oracle = assert_equals_plain_models(Keeping)
    assert oracle.gradient_path.name == "vmap"
    assert not oracle.buffers.workers


METHODS = [
    {},
    pytest.param({"algorithm": "choco", "compressor": "sign", "algorithm.gamma": 0.3}, marks=pytest.mark.slow),
    pytest.param({"algorithm": "adpsgd", "cost": "stragglers"}, marks=pytest.mark.slow),
]


@pytest.mark.integration
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("layer", [Merging, Caching, Rotary])
def test_resumed_record_result_and_export_equal_those_of_a_plain_layer(layer, method, tmp_path):
    inputs = torch.randn(48, 4, generator=torch.Generator().manual_seed(0)).double()
    data = inputs, inputs[:, :3].argmax(1)
    options = dict(n=3, batch=4, dtype="float64", checkpoint_every=3, progress=False, track="off", **method)
    expected = experiments.run(build(partial(layer, True)), data, data, rounds=6, folder=tmp_path / "plain", **options)
    model = build(layer)
    half = experiments.run(model, data, data, rounds=3, folder=tmp_path / "half", **options)
    result = experiments.run(model, data, data, rounds=6, folder=tmp_path / "rest", resume=str(half.folder), **options)
    assert_close(model.state_dict(), build(layer).state_dict(), rtol=0, atol=0)
    for key in ("eval/mean/loss", "eval/average/loss"):
        assert result[key] == pytest.approx(expected[key], rel=1e-9)
    assert_close(result.model(inputs), expected.model(inputs))
    assert result.model.state_dict().keys() == model.state_dict().keys()
    model.load_state_dict(gossip.export(result.folder / "checkpoint.pt", model=model))
    assert_close(model.eval()(inputs), expected.model(inputs))


@pytest.mark.integration
@pytest.mark.parametrize(("layer", "rows"), [(Merging, 2), (partial(Branch, "forward hook"), 2), (nn.Identity, 1)])
def test_compare_separates_earlier_runs_only_of_corrected_models(layer, rows, tmp_path):
    data = torch.eye(4).repeat(4, 1), torch.arange(16) % 3
    result = experiments.run(
        build(layer), data, data, n=2, batch=4, rounds=1, folder=tmp_path, progress=False, track="off"
    )
    new = records.read(result.folder)
    former = replace(new, header=new.header | {"revisions": [5], "data_traits": []})
    assert len({run.config.get("release") for run in reconcile([former, new])}) == rows


def test_a_block_above_the_largest_buffer_of_mps_is_halved():
    def compute(block):
        if block.stop - block.start > 2:
            raise RuntimeError("Invalid buffer size: 8.00 GiB")
        return block.start

    assert Halving("Predictions").run(compute, 4) == [0, 2]


class RequiresMode(nn.Sequential):
    def train(self, mode):
        return super().train(mode)


@pytest.mark.parametrize("training", [True, False])
def test_train_may_require_its_mode(training):
    model = RequiresMode(*build(nn.Tanh)).train(training)
    assert_equals_plain_models(nn.Tanh, model)
    assert gossip.testing.check_model(model, torch.randn(8, 4).double(), torch.arange(8) % 3).passed


class Forwarding:
    def __init__(self, **fields):
        self.fields = fields

    def __getattr__(self, name):
        return self.fields[name]


class Delegating:
    def __init__(self, x):
        self.x = x

    def __getattr__(self, name):
        return getattr(self.x, name)


class Fields(dict):
    x = property(lambda self: self["x"])


class Pair(tuple):
    x = property(lambda self: self[0])

    def __new__(cls, x):
        return super().__new__(cls, (x, None))


@pytest.mark.parametrize("kind", [Forwarding, Delegating, Fields, Pair])
def test_custom_batch_reaches_the_model_with_its_types(kind):
    is_nested = kind in (Fields, Pair)
    model = nn.Linear(4, 3)
    model.register_forward_pre_hook(lambda _, args: args[0].parts[0].x if is_nested else args[0].x)
    batch = kind(x=torch.randn(5, 4))
    if is_nested:
        batch = SimpleNamespace(parts=[batch])
    oracle = gossip.Oracle(model, cross_entropy)
    x = oracle.layout.flatten(model).detach()[None]
    targets = torch.arange(5) % 3
    assert_close(oracle.predict(x, batch)[0], model(batch))
    assert_close(oracle.each(x, [(batch, targets)])[1][0], cross_entropy(model(batch), targets))


def test_tensors_in_a_subclass_of_dict_are_listed_and_cloned():
    batch = SimpleNamespace(fields=Fields(x=torch.ones(2)))
    cloned(batch).fields.x.zero_()
    assert_close(tensors(batch, objects=True), [torch.ones(2)])


class Asking(nn.Linear):
    def __init__(self, question):
        super().__init__(4, 4)
        self.bias.requires_grad_(False)
        self.question = question

    def forward(self, x):
        h = super().forward(x)
        return 2 * h.detach() - h if self.question(self, h) else h


QUESTIONS = {
    "hook": lambda _, h: h.requires_grad and not h.register_hook(torch.neg),
    "activation": lambda _, h: h.requires_grad,
    "weight": lambda layer, _: layer.weight.requires_grad,
    "grad_fn": lambda _, h: h.grad_fn is not None,
    "is_leaf": lambda _, h: not h.is_leaf,
    "frozen": lambda layer, _: layer.bias.requires_grad,
}


@pytest.mark.parametrize("accumulate", [1, 2])
@pytest.mark.parametrize("name", QUESTIONS)
def test_model_that_branches_on_requires_grad_gets_the_plain_gradient(name, accumulate):
    oracle = assert_equals_plain_models(partial(Asking, QUESTIONS[name]), accumulate=accumulate)
    assert oracle.gradient_path.name == ("vmap" if name == "frozen" else "loop")


@pytest.mark.parametrize("part", ["model", "first layer"])
def test_model_that_went_through_torch_compile_gets_the_plain_gradient(part):
    torch.compiler.reset()
    model = build(nn.Tanh)
    if part == "model":
        model = torch.compile(model, backend="aot_eager", dynamic=True)
    else:
        model[0] = torch.compile(model[0], backend="aot_eager")
    assert_equals_plain_models(nn.Tanh, model, sizes=(6, 5))


def test_estimating_statistics_does_not_compile_a_model_for_each_batch():
    graphs = []
    oracle = gossip.Oracle(torch.compile(nn.BatchNorm1d(1), backend=lambda graph, _: graphs.append(graph) or graph))
    assert oracle.estimate_statistics(torch.ones(2), torch.arange(4.0).view(2, 2, 1))["_orig_mod.running_mean"] == 1.5
    assert not graphs


class Perceptron(nn.Module):
    def __init__(self):
        super().__init__()
        self.first = nn.Linear(6, 8)
        self.last = nn.Linear(8, 2)

    def forward(self, x):
        return self.last(self.first(x).tanh())


@pytest.mark.integration
def test_run_of_a_compiled_model_equals_the_uncompiled_run():
    torch.compiler.reset()
    model = Perceptron()
    data = torch.randn(64, 6), torch.arange(64) % 2
    expected, found = (
        experiments.run(each, data, data, n=4, rounds=2, batch=8, folder=None, progress=False).models
        for each in (model, torch.compile(model, backend="aot_eager"))
    )
    assert_close(found, expected)
