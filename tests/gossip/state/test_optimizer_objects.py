"""An optimizer object becomes a factory, or gets an error that names what to pass instead."""

import pickle
from functools import partial

import pytest
from torch import nn, optim

from gossip.state.options import as_factory


class WithAttribute(optim.SGD):
    def __init__(self, params, lr, threshold=1.0):
        super().__init__(params, lr)
        self.threshold = threshold


@pytest.mark.parametrize(
    "make",
    [partial(optim.SGD, momentum=0.9), partial(optim.AdamW, fused=True), optim.Adagrad, optim.Adafactor, WithAttribute],
)
def test_a_pickled_optimizer_gives_the_factory_of_the_original(make):
    model = nn.Linear(2, 2)
    pair = make(model.parameters(), lr=0.3), model
    original, received = as_factory(*pair), as_factory(*pickle.loads(pickle.dumps(pair)))
    assert (received.func, received.keywords) == (original.func, original.keywords)


def test_an_option_outside_the_group_is_refused():
    model = nn.Linear(2, 2)
    with pytest.raises(ValueError, match="does not have all of its options"):
        as_factory(WithAttribute(model.parameters(), 0.1, threshold=2.0), model)


def test_the_error_for_two_groups_names_the_options_that_replace_them():
    model = nn.Linear(2, 2)
    optimizer = optim.AdamW([{"params": [model.weight]}, {"params": [model.bias], "weight_decay": 0}])
    with pytest.raises(ValueError, match=r"decay_biases=False and decay_norms=False.*pass a function"):
        as_factory(optimizer, model)
