"""Whole-matrix optimizers on rows, against torch's own on each worker's model."""

from functools import partial

import pytest
import torch
from torch import nn
from torch.optim import Adam, AdamW, Muon
from torch.optim.lr_scheduler import StepLR

import gossip
from gossip.state.by_shape import ByShape
from gossip.state.optimizer import LocalOptimizer

M = 3
MUON, ADAM = partial(Muon, lr=0.1), partial(AdamW, lr=0.05)


@pytest.mark.parametrize("broken", [False, True], ids=["through", "resumed"])
def test_by_shape_matches_muon_and_adamw_on_each_model(broken):
    """Two axes by Muon, others by AdamW, both under one schedule; also when a run goes on from its buffers."""
    models = [nn.Sequential(nn.Linear(4, 3), nn.Linear(3, 2)).double() for _ in range(M)]
    layout = gossip.Layout.of(models[0])
    x = torch.stack([layout.flatten(model) for model in models])
    factory = gossip.scheduled(ByShape(MUON, ADAM, layout=layout), partial(StepLR, step_size=2, gamma=0.1))
    local = LocalOptimizer(factory, x)
    each = [
        [
            make([p for p in model.parameters() if (p.ndim == 2) is whole])
            for make, whole in ((MUON, True), (ADAM, False))
        ]
        for model in models
    ]
    for step in range(5):
        if broken and step == 3:
            local = local.take(torch.arange(M))  # another one, with copies of the buffers
        g = torch.randn_like(x)
        before = g.clone()
        local.step(x, g)
        assert torch.equal(g, before)
        for model, optimizers, row in zip(models, each, before):
            for p, view in zip(model.parameters(), layout.views(row).values()):
                p.grad = view.clone()
            for optimizer, lr in zip(optimizers, (0.1, 0.05)):
                optimizer.param_groups[0]["lr"] = lr * 0.1 ** (step // 2)
                optimizer.step()
        expected = torch.stack([layout.flatten(model) for model in models])
        torch.testing.assert_close(x, expected, rtol=0, atol=1e-12)
    assert {name: tuple(b.shape) for name, b in local.tensors.items() if b.ndim} == {
        "0.momentum_buffer": x.shape, "1.exp_avg": x.shape, "1.exp_avg_sq": x.shape,
    }  # fmt: skip


def test_adam_split_by_shape_matches_unsplit_adam():
    adam, layout = partial(Adam, lr=0.1), gossip.Layout.of(nn.Linear(3, 2))
    x, y = torch.zeros(2, M, 8)
    first, second = LocalOptimizer(adam, x), LocalOptimizer(ByShape(adam, adam, layout=layout), y)
    for _ in range(4):
        g = torch.randn(M, 8)
        first.step(x, g)
        second.step(y, g)
    torch.testing.assert_close(x, y)


def test_prepare_binds_layout_to_inner_and_outer_optimizers():
    layout = gossip.Layout.of(nn.Linear(3, 2))
    muon = ByShape(MUON, ADAM)
    algorithm = gossip.DiLoCo(gossip.scheduled(muon, partial(StepLR, step_size=2)), outer=muon)
    prepared = gossip.prepare(algorithm, torch.ones(1, 1), layout.d, layout)
    assert prepared.optimizer.args[0].layout is layout
    assert prepared.outer.layout is layout
