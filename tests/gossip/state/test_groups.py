"""A factory with parameter groups keeps them, and one that ignores its argument is rejected."""

from functools import partial

import pytest
import torch
from torch import nn
from torch.optim import SGD, Adam
from torch.optim.lr_scheduler import LambdaLR

import experiments
import gossip
from gossip.state.by_shape import ByShape

X = torch.randn(32, 4, generator=torch.Generator().manual_seed(0))
DATA = X, X[:, :2].argmax(1)


def by_axes(params, kind=Adam):
    vectors = {"params": [p for p in params if p.ndim < 2], "lr": 0.5}
    return kind([vectors, {"params": [p for p in params if p.ndim > 1], "weight_decay": 0.3}], lr=0.03)


@pytest.mark.parametrize("wrap", [lambda f: f, partial(gossip.clipped, norm=1), lambda f: ByShape(f, f)])
def test_factory_that_takes_the_models_own_parameters_is_rejected(wrap):
    model = nn.Linear(2, 2)
    with pytest.raises(ValueError, match=r"^Adam does not hold .* train nothing"):
        gossip.LocalOptimizer(wrap(lambda _: Adam(model.parameters())), torch.zeros(2, 1))


def test_optimizer_may_hold_views_of_its_parameters():
    def factory(params):
        (rows,) = params
        view = rows.detach()
        optimizer = SGD([view], lr=1.0)
        optimizer.register_step_pre_hook(lambda *_: setattr(view, "grad", rows.grad))
        return optimizer

    x = torch.zeros(2, 1)
    gossip.LocalOptimizer(factory, x).step(x, torch.ones(2, 1))
    assert x.tolist() == [[-1], [-1]]


class ShardedMasters:
    def __init__(self, params, lists_them):
        (self.rows,) = params
        self.masters = [nn.Parameter(column.clone()) for column in self.rows.detach().T]
        self.param_groups = [{"lr": 1.0, "params": self.masters} if lists_them else {"lr": 1.0}]
        self.state = {}

    def step(self):
        for master, column, gradient in zip(self.masters, self.rows.data.T, self.rows.grad.T):
            column.copy_(master.data.copy_(column).sub_(gradient))


@pytest.mark.parametrize("lists_them", [True, False])
def test_optimizer_may_hold_copies_of_other_shapes(lists_them):
    x = torch.zeros(1, 2)
    gossip.LocalOptimizer(partial(ShardedMasters, lists_them=lists_them), x).step(x, torch.ones(1, 2))
    assert x.tolist() == [[-1, -1]]


def test_factory_that_filters_out_the_rows_is_rejected():
    with pytest.raises(ValueError, match="train nothing"):
        gossip.LocalOptimizer(lambda params: Adam([{"params": [p for p in params if p.ndim == 1]}]), torch.zeros(2, 1))


def test_scheduler_may_have_an_option_for_each_group():
    scheduler = partial(LambdaLR, lr_lambda=[lambda _: 0.5, lambda _: 1.0])
    factory = gossip.scheduled(lambda params: Adam([{"params": params}, {"params": []}], lr=1.0), scheduler)
    assert gossip.LocalOptimizer(factory, torch.zeros(2, 1)).lr == 0.5


@pytest.mark.integration
@pytest.mark.parametrize(
    "options",
    [
        {"decay_biases": False},
        {"algorithm": "choco", "scheduler": "exponential"},
        {"algorithm": "adpsgd", "cost": "stragglers"},
    ],
)
def test_a_run_keeps_the_groups_and_resumes_exactly(options, tmp_path):
    def by_hand(params):
        return by_axes(params)

    by_hand.row_wise = True
    shared = {"n": 4, "batch": 4, "progress": False, "track": "off", "folder": tmp_path, "checkpoint_every": 2}
    run = partial(experiments.run, nn.Linear(4, 2), DATA, DATA, **shared, **options)
    grouped = run(optimizer=by_axes, rounds=4)
    assert not torch.equal(grouped.models, run(optimizer=by_hand, rounds=4).models)
    assert torch.equal(
        grouped.models, run(optimizer=by_axes, rounds=4, resume=run(optimizer=by_axes, rounds=2).folder).models
    )
