"""A subclass whose methods only call `super()` gives the results of its parent."""

import dataclasses
import functools
import inspect

import pytest
import torch

import gossip
import graphs
from tests.support import wrapped_variants
from tests.support.placed import D, N
from tests.support.variants import ALGORITHMS, COMPRESSORS, VARIANTS, coarse, early, schedule_for
from tests.support.wrapped_threads import wrapped_in_threads

TARGETS = torch.randn(N, D, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
COST = gossip.Cost(gossip.work.Constant([1.0] * (N - 1) + [10.0]))
# The last quick variant of each class, which has a lossy compressor if it takes one.
EXAMPLES = {type(algorithm): algorithm for algorithm in VARIANTS.values() if early(algorithm)}
EXAMPLES[gossip.ADPSGD] = gossip.ADPSGD()


def list_methods(cls):
    methods = [name for name in dir(cls) if inspect.isfunction(inspect.getattr_static(cls, name))]
    options = {field.name for field in dataclasses.fields(cls)}
    return [name for name in methods if (name == "__call__" or not name.startswith("_")) and name not in options]


def forwarding(parent, methods, **members):
    """Return a copy of `parent` as an instance of a subclass whose `methods` only call `super()`."""

    def forward(name):
        def method(self, *args, **kwargs):
            return getattr(super(subclass, self), name)(*args, **kwargs)

        return method

    subclass = type("Logged", (type(parent),), {name: forward(name) for name in methods} | members)
    options = {field.name: getattr(parent, field.name) for field in dataclasses.fields(parent) if field.init}
    return subclass(**options)


def simulate(algorithm, schedule, **options):
    """Return the last record and the number of gradients, or None if the algorithm refuses the options."""
    gradients = []

    def gradient(x, workers, step):
        gradients.append(len(x))
        error = x - TARGETS[workers]
        return error, error.square().sum(1)

    x0 = torch.zeros(D, dtype=torch.float64)
    try:
        *_, last = gossip.simulate(gradient, algorithm, schedule, 4, x0=x0, every=4, cost=COST, **options)
    except gossip.Incompatible:
        return None
    names = ("x", "model", "loss", "consensus", "bits", "messages", "seconds")
    return {name: getattr(last, name) for name in names} | {"gradients": sum(gradients)}


assert_same = functools.partial(torch.testing.assert_close, rtol=0, atol=1e-12)


@pytest.mark.parametrize("cls", [*ALGORITHMS, gossip.ADPSGD], ids=lambda cls: cls.__name__)
def test_subclass_of_an_algorithm_gives_the_results_of_its_parent(cls):
    parent = EXAMPLES[cls]
    subclasses = [forwarding(parent, methods) for methods in ([], ["compute"], ["send", "receive"], list_methods(cls))]
    schedule = graphs.ring(N) if cls is gossip.ADPSGD else schedule_for(parent, "ring")
    assert simulate(parent, schedule) is not None
    for options in ({}, {"overlap": True}, {"clock": gossip.Asynchronous()}):
        expected = simulate(parent, schedule, **options)
        for subclass in subclasses:
            assert_same(simulate(subclass, schedule, **options), expected)


@pytest.mark.parametrize("cls", ALGORITHMS, ids=lambda cls: cls.__name__)
def test_wrapped_subclass_gives_the_weights_of_its_parent(cls, monkeypatch):
    variants = wrapped_variants.VARIANTS
    parent = variants.get(f"{cls.__name__}(compressor)", variants[cls.__name__])

    def train(algorithm):
        monkeypatch.setitem(variants, "tried", algorithm)
        return wrapped_in_threads(2, lambda transport: wrapped_variants.Loop("tried", transport).train(3))

    assert_same(train(forwarding(parent, list_methods(cls))), train(parent))


@pytest.mark.parametrize("cls", COMPRESSORS, ids=lambda cls: cls.__name__)
def test_subclass_of_a_compressor_gives_the_results_of_its_parent(cls):
    parent = coarse(cls)
    expected = simulate(gossip.Choco(compressor=parent, gamma=0.1), graphs.ring(N))
    assert expected is not None
    for methods in ([], list_methods(cls)):
        algorithm = gossip.Choco(compressor=forwarding(parent, methods), gamma=0.1)
        assert_same(simulate(algorithm, graphs.ring(N)), expected)
