"""A loss keeps its meaning wherever samples are taken apart, metrics follow it, and `result.model` is what was evaluated."""

from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.nn.utils import parameters_to_vector

import experiments
import gossip
from experiments.data import heterogeneity
from experiments.data.supervised import evaluation
from experiments.data.tasks import own

QUIET = {"folder": None, "progress": False}
X = torch.randn(101, 4, generator=torch.Generator().manual_seed(0)).double()
Y, WEIGHT = (torch.arange(101) % 10 == 0).long(), torch.tensor([1.0, 9.0]).double()
LOSSES = {
    "class weights": nn.CrossEntropyLoss(WEIGHT),
    "weights in a function": lambda o, t: F.nll_loss(o.log_softmax(1), t, WEIGHT),
    "weights and smoothing": partial(F.cross_entropy, weight=WEIGHT, label_smoothing=0.1),
    "sum": nn.CrossEntropyLoss(reduction="sum"),
    "root": lambda o, t: F.mse_loss(o[:, 0], t.double()).sqrt(),
    "dice": lambda o, t: 1 - 2 * (o[:, 1].sigmoid() * t).sum() / (o[:, 1].sigmoid().sum() + t.sum()),
    "ignored": nn.CrossEntropyLoss(ignore_index=0),
}


@pytest.fixture(autouse=True)
def seed():
    torch.manual_seed(0)


def measured(model, data, **options):
    task = own.of(model, data, data, 2, **options)
    task.evaluator.pairs = 28  # blocks of 7 samples
    return {name: float(value) for name, value in task.evaluate(task.initial()[None]).items()}


@pytest.mark.parametrize("norm", [False, True])
@pytest.mark.parametrize("name", LOSSES)
def test_loss_and_gradient_match_torch_for_uneven_workers_and_blockwise_evaluation(name, norm, monkeypatch):
    model, loss = nn.Sequential(nn.Linear(4, 2), *[nn.BatchNorm1d(2)] * norm).double(), LOSSES[name]
    task = own.of(model, (X, Y), (X, Y), 2, batch=None, loss=loss, dtype="float64")
    grads = [torch.autograd.grad(loss(model(X[i]), Y[i]), [*model.parameters()]) for i in task.partition]
    expected = torch.stack([*map(parameters_to_vector, grads)])
    torch.testing.assert_close(task.gradient(task.initial().repeat(2, 1), torch.arange(2), 0)[0], expected)
    whole = loss(model.eval()(X), Y).item()
    assert measured(model, (X, Y), loss=loss, dtype="float64")["loss"] == pytest.approx(whole, rel=1e-12)
    if not norm:
        monkeypatch.setattr(heterogeneity, "BATCH", 16)
        assert heterogeneity.heterogeneity(task).norm2 == pytest.approx(float(expected.mean(0).square().sum()))


@pytest.mark.parametrize("name", [name for name in LOSSES if name != "ignored"])
def test_clipping_rejects_a_loss_that_is_not_a_mean_over_examples(name):
    model, batch = nn.Linear(4, 2).double(), (torch.ones(1, 10).double(), X[None], Y[None])
    with pytest.raises(ValueError, match="not the mean of the losses of its examples"):
        gossip.Oracle(model, LOSSES[name], clip=1.0)(*batch)

    def remedy(outputs, targets):
        return F.cross_entropy(outputs, targets, WEIGHT, reduction="none").mean()

    torch.testing.assert_close(gossip.Oracle(model, remedy, clip=1e6)(*batch), gossip.Oracle(model, remedy)(*batch))


def test_evaluation_warns_when_it_approximates_the_loss_by_a_block_average(monkeypatch):
    monkeypatch.setattr(evaluation, "KEPT", 20)
    with pytest.warns(UserWarning, match="average over blocks"):
        measured(nn.Linear(4, 2), (X, Y), loss=LOSSES["dice"])


@pytest.mark.parametrize("ignored", [255, -1, -100, 0])
@pytest.mark.parametrize("module", [True, False])
def test_accuracy_respects_the_ignore_index_of_the_loss(ignored, module):
    model, y = nn.Linear(4, 3), torch.randint(3, (101,))
    y[::2] = ignored
    loss = nn.CrossEntropyLoss(ignore_index=ignored)
    right = (model(X.float()).argmax(1) == y)[y != ignored]
    found = measured(model, (X, y), loss=loss if module else lambda o, t: 2 * loss(o, t))
    assert found["accuracy"] == right.double().mean()


@pytest.mark.parametrize(
    ("layer", "shape", "axis"),
    [
        (partial(nn.Conv2d, kernel_size=1), (3, 3, 3), 1),
        (partial(nn.Conv2d, kernel_size=1), (3, 8, 8), 1),
        (partial(nn.Conv2d, kernel_size=1), (3, 8, 1), 1),
        (partial(nn.Conv1d, kernel_size=1), (3, 3), 1),
        (nn.Linear, (5, 3), -1),
    ],
)
def test_default_loss_and_accuracy_agree_on_the_class_axis(layer, shape, axis):
    model, x = layer(3, 3), torch.randn(20, *shape)
    y, scores = x.argmax(axis), model(x).detach().movedim(axis, 1)
    expected = {"accuracy": float((scores.argmax(1) == y).double().mean()), "loss": float(F.cross_entropy(scores, y))}
    assert measured(model, (x, y)) == pytest.approx(expected)


def test_ambiguous_class_axis_requires_an_explicit_loss():
    model, x, y = nn.Linear(3, 3), torch.randn(20, 3, 3), torch.randint(3, (20, 3))
    with pytest.raises(ValueError, match="on axis 1 or on the last one"):
        measured(model, (x, y))
    for loss, axis in ((F.cross_entropy, 1), (gossip.sequence_cross_entropy, -1)):
        assert measured(model, (x, y), loss=loss)["accuracy"] == (model(x).argmax(axis) == y).double().mean()


def test_metrics_follow_binary_soft_and_regression_losses():
    x, linear, two = X.float(), nn.Linear(4, 1), nn.Linear(4, 2)
    right = ((linear(x)[:, 0] > 0) == Y).double().mean()
    for model, y, loss in [
        (linear, Y[:, None].float(), nn.BCEWithLogitsLoss()),
        (nn.Sequential(linear, nn.Sigmoid()), Y[:, None], lambda o, t: F.binary_cross_entropy(o, t.float())),
        (linear, 2 * Y - 1, lambda o, t: (1 - o[:, 0] * t).relu().mean()),
    ]:
        assert measured(model, (x, y), loss=loss)["accuracy"] == right
    soft = measured(two, (x, F.one_hot(Y).float()), loss=F.cross_entropy)
    assert soft == pytest.approx(measured(two, (x, Y)))
    counts = measured(linear, (x, 5 * Y), loss=lambda o, t: F.mse_loss(o[:, 0], t.float()))
    assert counts == pytest.approx(measured(linear, (x, 5.0 * Y)))


@pytest.mark.integration
@pytest.mark.parametrize(
    "options",
    [
        {"faults": "kill"},
        {"faults": "rejoin", "buffers": "mix"},
        {"attack": "sign_flip", "attack.workers": [1]},
        {"clock": "asynchronous"},
        {"algorithm": "sgp", "precision": "bf16"},
        {"data": {"scale": 3.0, "normalise": torch.tanh}},
    ],
    ids=lambda options: ",".join(options),
)
def test_the_model_of_a_result_is_the_one_that_was_evaluated(options):
    model, data = nn.Sequential(nn.Linear(4, 5), nn.BatchNorm1d(5), nn.Dropout(), nn.Linear(5, 2)), (X.float(), Y)
    result = experiments.run(model, data, data, n=4, rounds=8, **options, **QUIET)
    with torch.autocast("cpu", enabled="precision" in options):
        assert F.cross_entropy(result.model(data[0]), Y).item() == pytest.approx(result["eval/average/loss"], rel=1e-5)
    assert result.model[1].num_batches_tracked > 0
    assert type(result.model[2]) is nn.Dropout


@pytest.mark.integration
def test_an_embedding_with_max_norm_trains():
    x = torch.randint(30, (200, 2))
    model, data = nn.Sequential(nn.Embedding(30, 3, max_norm=1), nn.Flatten(), nn.Linear(6, 2)), (x, x[:, 0] % 2)
    result = experiments.run(model, data, data, n=4, rounds=60, lr=1.0, **QUIET)
    assert result["eval/average/accuracy"] > 0.9
    assert result.model[0].weight.norm(dim=1).max() < 1.1
