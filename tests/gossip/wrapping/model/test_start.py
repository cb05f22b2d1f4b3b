"""`wrap` of an optimizer that has stepped, and of a model under activation checkpointing."""

import copy

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

import gossip
import graphs
from tests.support.single_worker import ONE
from tests.support.single_worker import alone as alone  # a fixture
from tests.support.wrapped_threads import wrapped_in_threads


def test_wrap_broadcasts_rank_0_optimizer_state_in_place():
    def start(transport):
        params = [nn.Parameter(torch.ones(3, 4)), nn.Parameter(torch.ones(5))]
        inner = torch.optim.AdamW(params)
        for p in params[: 2 - transport.rank]:  # rank 1 has used one parameter, and rank 2 none
            p.grad = torch.full_like(p, 1.0 + transport.rank)
        inner.step()
        own, before = [state["exp_avg"] for state in inner.state.values()], copy.deepcopy(inner.state_dict()["state"])
        gossip.wrap(inner, gossip.DPSGD(), graphs.ring(3), transport=transport)
        assert all(moment.data_ptr() == inner.state[p]["exp_avg"].data_ptr() for moment, p in zip(own, params))
        return before, inner.state_dict()["state"]

    ranks = wrapped_in_threads(3, start)
    for _, after in ranks:
        torch.testing.assert_close(after, ranks[0][0], rtol=0, atol=0)


def test_buckets_require_non_reentrant_checkpointing_for_reused_block(alone):
    def train(use_reentrant, buckets):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(3, 2), nn.Sequential(nn.Linear(2, 20), nn.Linear(20, 2)))
        sgd = torch.optim.SGD(model.parameters(), lr=0.1)
        optimizer = gossip.wrap(sgd, gossip.DPSGD(), ONE, transport=alone, buckets=buckets)
        h = model[0](torch.ones(4, 3))
        for _ in range(2):
            h = checkpoint(model[1], h, use_reentrant=use_reentrant)
        h.square().mean().backward()
        optimizer.step()
        return nn.utils.parameters_to_vector(model.parameters())

    assert torch.equal(train(False, 3), train(True, 1))
    with pytest.raises(RuntimeError, match="use_reentrant=False"):
        train(True, 3)
