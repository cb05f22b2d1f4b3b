"""Models with closures, hooks, caches or their own `train` give the results of a plain loop."""

from functools import partial
from types import MethodType, SimpleNamespace

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.testing import assert_close

import gossip
from gossip.oracle.calls import take, tensors
from gossip.oracle.replica import copied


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
    make = pytest.importorskip("torch_geometric.data").Data if kind == "graph" else SimpleNamespace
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
