"""A round that changes a variable outside the state is declined, and its trials leave no trace."""

import itertools
import os
import random
import types
from collections import Counter
from dataclasses import dataclass
from functools import cache, partial

import numpy as np
import pytest
import torch

import gossip
from gossip.replay import variables
from gossip.replay.checks import NotRepeatable
from tests.support.replay import DECLINED, RING, SGD, D, N, needs_compiler

pytestmark = needs_compiler
START = torch.linspace(-1, 1, N * D, dtype=torch.float64).view(N, D)
CALLS = 0


def train(gradient, algorithm=None, **options):
    records = gossip.simulate(gradient, algorithm or gossip.DPSGD(SGD), RING, 8, x0=START, every=4, **options)
    return torch.stack([record.x for record in records])


def increment(owner):
    owner.count = getattr(owner, "count", 0) + 1
    return owner.count


def count_in_item(container):
    def count():
        container[0] += 1
        return int(container[0])

    return count


def count_in_cell(calls=0):
    def count():
        nonlocal calls
        calls = calls + 1
        return calls

    return count


def count_globally():
    global CALLS
    CALLS = 0

    @torch.no_grad()
    def count():
        global CALLS
        CALLS += 1
        return CALLS

    return count


def count_in_class():
    class Clock:
        def __call__(self):
            return increment(type(self))

    return Clock()


@dataclass(slots=True)
class Slotted:
    count: int = 0


def count_in_grad():
    layer = torch.nn.Linear(1, 1)
    return lambda: layer.bias.sum().backward() or layer.bias.grad[0]


def count_in_data():
    count = torch.zeros(())
    return lambda: setattr(count, "data", count + 1) or count


def toss(draw):
    """Return a count that is large on a rare event, so that the first rounds are alike."""
    return lambda: 9 * (draw() < 0.2)


def toss_cached_generator():
    get_generator = cache(np.random.default_rng)
    get_generator(0)
    return toss(lambda: get_generator(0).random())


COUNTERS = {
    "cell": count_in_cell,
    "tensor in a cell": lambda: count_in_cell(torch.tensor(0)),
    "global": count_globally,
    "list": lambda: count_in_item([0]),
    "Counter": lambda: count_in_item(Counter()),
    "array": lambda: count_in_item(np.zeros(1)),
    "tensor": lambda: count_in_item(torch.zeros(1)),
    "grad": count_in_grad,
    "data": count_in_data,
    "class": count_in_class,
    "slot": lambda: partial(increment, Slotted()),
    "namespace": lambda: partial(increment, types.SimpleNamespace()),
    "module": lambda: partial(increment, types.ModuleType("settings")),
    "function": lambda: partial(increment, lambda: None),
    "history": lambda: lambda history=[]: history.append(1) or len(history),
    "itertools": lambda: itertools.count().__next__,
    "generator expression": lambda: partial(next, (i for i in range(999))),
    "Generator": lambda: toss(np.random.default_rng(0).random),
    "RandomState": lambda: toss(np.random.RandomState(1).rand),
    "Random": lambda: toss(random.Random(1).random),
    "torch.Generator": lambda: toss(partial(torch.rand, (), generator=torch.Generator().manual_seed(0))),
    "cached generator": toss_cached_generator,
}


@pytest.mark.parametrize("algorithm", [gossip.DPSGD, gossip.ADPSGD])
@pytest.mark.parametrize("name", COUNTERS)
def test_counter_or_generator_is_restored_and_declined(name, algorithm, caplog):
    def run(**options):
        count = COUNTERS[name]()
        return train(lambda x, workers, step: x * (count() < 7), algorithm(optimizer=SGD), **options), count()

    (found, count), (expected, expected_count) = run(compile=True), run()
    assert torch.equal(found, expected)
    assert count == expected_count
    assert caplog.text.count(DECLINED) == 1


@pytest.mark.parametrize("owner", ["self", "net", "state.x"])
def test_counter_in_an_attribute_is_declined(owner, caplog):
    class Counting(gossip.DPSGD):
        def communicate(self, state, net):
            attributes = vars({"self": self, "net": net, "state.x": state.x}[owner])
            attributes["_count"] = attributes.get("_count", 0) + 1
            state.x.mul_(0.5 if attributes["_count"] == 7 else 1)
            return super().communicate(state, net)

    gradient = lambda x, workers, step: x  # noqa: E731
    assert torch.equal(train(gradient, Counting(SGD), compile=True), train(gradient, Counting(SGD)))
    assert "'_count'" in caplog.text


def keep_snapshot(kept, x, step):
    if step % 7 == 3:
        kept["x"] = x.clone()
    return x - kept["x"]


def overwrite_snapshot(kept, x, step):
    if step % 7 == 3:
        kept["x"].copy_(x)
    return x - kept["x"]


def keep_previous(kept, x, step):
    """The first round overwrites the tensor with the values that it has."""
    change = x - kept["x"]
    kept["x"].copy_(x)
    return change


def set_flag(kept, x, step):
    if step == 5:
        kept["is_late"] = True
    return x * kept.get("is_late", False)


def treat_first_call_differently(kept, x, step):
    is_first = kept.get("is_first", True)
    kept["is_first"] = False
    return x * is_first


@pytest.mark.parametrize(
    "term", [keep_snapshot, overwrite_snapshot, keep_previous, set_flag, treat_first_call_differently]
)
def test_kept_value_gives_the_ordinary_result(term, caplog):
    def run(**options):
        kept = {"x": START.clone()}
        return train(lambda x, workers, step: x + term(kept, x, step), **options)

    torch.testing.assert_close(run(compile=True), run(), rtol=0, atol=1e-14)
    assert "changes 'kept' (test_hidden_variables.py, line" in caplog.text


def test_numpy_view_of_the_state_is_declined(caplog):
    class Clipping(gossip.DPSGD):
        def init(self, x, net):
            vars(self)["view"] = x.numpy()[1:]
            return super().init(x, net)

        def compute(self, state, grad):
            self.view.clip(-1.05, 1.05, out=self.view)
            return super().compute(state, grad)

    gradient = lambda x, workers, step: x - 9  # noqa: E731
    assert torch.equal(train(gradient, Clipping(SGD), compile=True), train(gradient, Clipping(SGD)))
    assert "is a NumPy view of the state" in caplog.text


def test_state_that_cannot_be_restored_is_an_error(monkeypatch):
    monkeypatch.setenv("GOSSIP_TEST_COUNT", "1")

    def gradient(x, workers, step):
        os.environ["GOSSIP_TEST_COUNT"] += "1"
        return x * len(os.environ["GOSSIP_TEST_COUNT"]) * x.max().item()

    with pytest.raises(NotRepeatable, match="two ordinary rounds from the same state differ"):
        train(gradient, compile=True)


def test_tensor_that_is_too_large_to_restore_is_an_error(monkeypatch):
    monkeypatch.setattr(variables, "MAX_COPIED_BYTES", 0)
    count = count_in_item(torch.zeros(1))
    with pytest.raises(NotRepeatable, match="'container' .* cannot be restored"):
        train(lambda x, workers, step: x * (count() < 7), compile=True)


def test_long_list_of_samples_hides_no_counter(monkeypatch, caplog):
    monkeypatch.setattr(variables, "MAX_OBJECTS", 200)
    samples = [(i, -i) for i in range(999)]
    count = count_in_item([0])
    train(lambda x, workers, step, nested=[[[count]]]: x * (nested[0][0][0]() < len(samples)), compile=True)
    assert count() == 9
    assert "changes 'container'" in caplog.text


def test_caches_cycles_and_unused_generators_are_compiled(caplog):
    identity = cache(lambda d: torch.eye(d, dtype=torch.float64))
    problem = types.SimpleNamespace(generator=np.random.default_rng(0), offset=None)

    def gradient(x, workers, step):
        if problem.offset is None:
            problem.offset = START.flip(0)
        cycle = [x @ identity(D) if step % 2 else x]
        cycle.append(cycle)
        return cycle[0] - problem.offset

    torch.testing.assert_close(train(gradient, compile=True), train(gradient), rtol=0, atol=1e-14)
    assert DECLINED not in caplog.text
