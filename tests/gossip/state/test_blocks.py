"""Large rows are stepped block by block, with the numbers of torch's step of the whole."""

from functools import partial

import pytest
import torch
from torch import nn, optim

import gossip
from gossip.state import blocks, optimizer
from gossip.state.decay import WithoutDecay

LAYOUT = gossip.Layout.of(nn.Linear(100, 3))
FACTORIES = [
    *(partial(kind, lr=0.01, weight_decay=0.1) for kind in blocks.ELEMENT_WISE),
    partial(optim.Adam, amsgrad=True, maximize=True),
    partial(optim.Adagrad, initial_accumulator_value=0.5, lr_decay=0.1),
    partial(optim.RMSprop, centered=True, momentum=0.5),
    partial(optim.SGD, lr=0.1, momentum=0.9, nesterov=True),
    partial(optim.SGD, lr=0.1, momentum=0.9, dampening=0.5),
    gossip.scheduled(optim.AdamW, partial(optim.lr_scheduler.OneCycleLR, max_lr=0.1, total_steps=9)),
    gossip.clipped(optim.AdamW, 1.0),
    WithoutDecay(gossip.clipped(optim.AdamW, 1.0), {"bias"}, LAYOUT),
    WithoutDecay(gossip.clipped(partial(optim.Adam, weight_decay=0.1), 1.0), {"bias"}, LAYOUT),
]


def draw(seed):
    return torch.randn(5, LAYOUT.d, generator=torch.Generator().manual_seed(seed))


def step_with_torch(factory):
    x = nn.Parameter(draw(0))
    made = factory([x])
    whole, scheduler = made if isinstance(made, tuple) else (made, None)
    for step in range(1, 5):
        x.grad = draw(step)
        whole.step()
        if scheduler is not None:
            scheduler.step()
    return x.data, whole.state[x]


def step_locally(factory, monkeypatch, size):
    """The rows, their buffers, and how many steps were taken in blocks."""
    x, calls = draw(0), []
    local = gossip.LocalOptimizer(factory, x)
    monkeypatch.setattr(blocks, "_get_block_size", lambda x: size)
    monkeypatch.setattr(optimizer, "step_in_blocks", lambda *args: calls.append(blocks.step_in_blocks(*args)))
    for step in range(1, 5):
        local.step(x, g := draw(step))
        assert torch.equal(g, draw(step))
    return x, local.tensors, len(calls)


@pytest.mark.parametrize("size", [71, 500], ids=["parts of a row", "several rows"])
@pytest.mark.parametrize("factory", FACTORIES)
def test_blockwise_optimizer_step_matches_torch(factory, size, monkeypatch):
    x, buffers, in_blocks = step_locally(factory, monkeypatch, size)
    assert in_blocks == 4
    torch.testing.assert_close((x, buffers), step_with_torch(factory))


def with_own_hook(params):
    made = optim.Adam(params)
    made.register_step_pre_hook(lambda made, *_: made.param_groups[0].update(lr=made.param_groups[0]["lr"] / 2))
    return made


class OwnAdam(optim.Adam):
    pass


@pytest.mark.parametrize(
    "factory",
    [
        with_own_hook,
        OwnAdam,
        gossip.clipped(WithoutDecay(partial(optim.Adam, weight_decay=9.0), {"bias"}, LAYOUT), 1.0),
    ],
)
def test_custom_code_and_late_clipping_disable_blockwise_step(factory, monkeypatch):
    x, buffers, in_blocks = step_locally(factory, monkeypatch, 71)
    assert not in_blocks
    torch.testing.assert_close((x, buffers), step_with_torch(factory), rtol=0, atol=0)
