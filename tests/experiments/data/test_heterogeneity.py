"""The gradients for ζ² are computed in blocks that fit in memory."""

import pytest
import torch
from torch import nn

from experiments.data import heterogeneity
from experiments.data.partition import iid
from experiments.data.supervised.task import Supervised

X = torch.randn(120, 4, generator=torch.Generator().manual_seed(0)).double()
Y = torch.where(torch.arange(120) % 3 == 0, torch.arange(120) % 50, -100)  # some blocks have no target


def make_task(**options):
    return Supervised(lambda: nn.Linear(4, 50), (X, Y), (X, Y), iid, 3, dtype="float64", **options)


def test_large_activations_give_the_same_result_from_blocks_of_the_batch_size(monkeypatch):
    whole = make_task(batch=None)
    gradients = whole.gradient(whole.initial().repeat(3, 1), torch.arange(3), 0)[0]
    sizes = []
    batches = heterogeneity.Batches
    monkeypatch.setattr(heterogeneity, "Batches", lambda parts, *a: sizes.append(len(parts[0])) or batches(parts, *a))
    monkeypatch.setattr(heterogeneity, "ACTIVATIONS", 100)
    found = heterogeneity.heterogeneity(make_task(batch=4))
    assert set(sizes) == {4}
    assert found.zeta2 == pytest.approx(float(gradients.var(0, correction=0).sum()), rel=1e-10)


def test_loss_that_is_not_a_mean_warns_if_it_must_be_split(monkeypatch):
    monkeypatch.setattr(heterogeneity, "ACTIVATIONS", 100)
    with pytest.warns(UserWarning, match="blocks of 4 samples"):
        heterogeneity.heterogeneity(make_task(batch=4, loss=lambda outputs, _: outputs.norm()))


@pytest.mark.parametrize("layer", [lambda: nn.BatchNorm1d(50), nn.Dropout])
def test_result_that_depends_on_the_blocks_stays_the_same_or_warns(monkeypatch, layer):
    def measure(batch):
        data = (X, Y.clamp(min=0))
        task = Supervised(lambda: nn.Sequential(nn.Linear(4, 50), layer()), data, data, iid, 3, batch=batch)
        return heterogeneity.heterogeneity(task)

    whole = measure(10)
    monkeypatch.setattr(heterogeneity, "ACTIVATIONS", 100)
    assert measure(10) == whole
    with pytest.warns(UserWarning, match="blocks of 4 samples.*BatchNorm"):
        assert measure(4) != whole


def test_each_worker_keeps_its_own_weight():
    parts = torch.arange(120).split([10, 30, 80])
    task = Supervised(lambda: nn.Linear(4, 50), (X, Y), (X, Y), lambda *_: parts, 3, batch=None, dtype="float64")
    task.weigh_by_samples()
    expected = task.gradient(task.initial().repeat(3, 1), torch.arange(3), 0)[0].var(0, correction=0).sum()
    assert heterogeneity.heterogeneity(task).zeta2 == pytest.approx(float(expected), rel=1e-10)


def test_dropout_does_not_make_equal_data_look_different():
    data = X[:40].repeat(3, 1), Y[:40].repeat(3)
    model = nn.Sequential(nn.Dropout(), nn.Linear(4, 50))
    task = Supervised(model, data, data, lambda *_: torch.arange(120).split(40), 3, dtype="float64")
    found = heterogeneity.heterogeneity(task)
    assert found.zeta2 < 1e-20 < found.norm2
