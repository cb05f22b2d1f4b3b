"""A simulation leaves a parameter without a gradient alone, as plain torch optimizers and `wrap` do."""

import copy
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from torch import nn

import experiments
import gossip
import graphs


class Model(nn.Module):
    def __init__(self, branches=False):
        super().__init__()
        torch.manual_seed(0)
        self.spare, self.always, self.sometimes = nn.Parameter(torch.ones(2)), nn.Linear(2, 2), nn.Linear(2, 2)
        self.branches = branches

    def forward(self, x):
        y = self.always(x).sin()
        return y if self.branches and x[0, 0] > 0 else self.sometimes(y)


@pytest.mark.integration
@pytest.mark.parametrize("kind", [gossip.DPSGD, gossip.AllReduce, gossip.GradientTracking])
def test_unused_parameter_gets_no_weight_decay(kind, tmp_path):
    model, x = Model(), torch.randn(32, 2)
    algorithm = kind(partial(torch.optim.AdamW, lr=0.1, weight_decay=0.1))
    run = experiments.run(model, (x, x), (x, x), algorithm=algorithm, n=2, rounds=20, folder=tmp_path, progress=False)
    assert run.model.spare.tolist() == [1, 1]
    assert not torch.allclose(run.model.always.weight, model.always.weight)


def test_a_branch_is_stepped_only_by_the_workers_that_took_it():
    model, W = Model(branches=True).double(), graphs.metropolis(graphs.path(3)).to_dense()
    data, sgd = torch.randn(8, 3, 4, 2).double(), partial(torch.optim.SGD, lr=0.1, momentum=0.9, weight_decay=0.1)
    oracle = gossip.Oracle(model, nn.functional.mse_loss)
    layout = oracle.layout
    task = SimpleNamespace(
        n=3, layout=layout, initial=lambda: layout.flatten(model), gradient=lambda x, _, t: oracle(x, data[t], data[t])
    )
    *_, last = gossip.simulate(task, gossip.DPSGD(sgd), W, len(data))
    models = [copy.deepcopy(model) for _ in W]
    optimizers = [sgd(own.parameters()) for own in models]
    for batches in data:
        for own, optimizer, x in zip(models, optimizers, batches):
            optimizer.zero_grad()
            nn.functional.mse_loss(own(x), x).backward()
            optimizer.step()
        rows = W @ torch.stack([layout.flatten(own) for own in models]).detach()
        for own, row in zip(models, rows):
            own.load_state_dict(layout.views(row))
    torch.testing.assert_close(last.x, rows, rtol=0, atol=1e-12)
