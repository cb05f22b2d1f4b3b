"""An evaluation loads each model once and takes large blocks, with the results of a plain loop."""

import copy

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.nn.utils import vector_to_parameters
from torch.testing import assert_close

from experiments.data.partition import iid
from experiments.data.supervised import blocks
from experiments.data.supervised.task import Supervised
from gossip.oracle.replica import assign
from gossip.oracle.runner import Runner

X = torch.randn(50, 2, 4, 4, generator=torch.Generator().manual_seed(0)).double()
Y = torch.arange(50) % 3
BASE, LARGE = 4, 20


def convolving(*layers, **options):
    first = nn.Conv2d(2, 3, 3, padding=1, **options)
    return nn.Sequential(first, *layers, nn.Flatten(), nn.Linear(48, 3))


class Apply(nn.Module):
    def __init__(self, function):
        super().__init__()
        self.function = function

    def forward(self, x):
        return self.function(x)


class Counting(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("calls", torch.zeros(()))

    def forward(self, x):
        return x + self.calls.add_(1)


class Clamping(nn.Module):
    def __init__(self, through_data=False):
        super().__init__()
        self.layers = convolving(nn.BatchNorm2d(3))
        self.through_data = through_data

    def forward(self, x):
        weight = self.layers[0].weight
        (weight.data if self.through_data else weight.detach()).clamp_(-0.1, 0.1)
        return self.layers(x)


class CountingInData(Counting):
    def forward(self, x):
        return x + self.calls.data.add_(1)


class Tapping(Clamping):
    def forward(self, x):
        with self.layers[1].register_forward_hook(lambda _, __, y: y.abs()):
            return self.layers(x)


class Mirroring(Clamping):
    def forward(self, x):
        return self.layers(x) + torch.func.functional_call(self.layers, {"0.weight": self.layers[0].weight.flip(3)}, x)


def centring_with_zero_head():
    model = convolving(Apply(lambda x: x - x.mean(0)))
    nn.init.zeros_(model[-1].weight)
    return model


def hooked():
    model = convolving(nn.BatchNorm2d(3))
    model[0].register_forward_hook(lambda _, __, y: y.abs())
    return model


def make_task(model, test=(X, Y), **options):
    """Return a task with the blocks of a large model, and three workers' models, each with its own buffers."""
    task = Supervised(model, (X, Y), test, iid, n=3, batch=4, dtype="float64", **options)
    task.evaluator.pairs = 4 * BASE
    task.evaluator.sizing.growth = LARGE // BASE
    task.evaluator.sizing.pairs = LARGE
    x = task.initial().repeat(3, 1)
    return task, x - 0.5 * task.gradient(x, torch.arange(3), 0)[0]


def plain_losses(task, x):
    losses = torch.zeros(len(x)).double()
    for i, row in enumerate(x):
        for inputs, targets in task.blocks(task.test, BASE):
            model = copy.deepcopy(task.oracle.model).eval()
            vector_to_parameters(row.clone(), model.parameters())
            assign(model, task.oracle.buffers[i])
            losses[i] += task.loss(model(inputs), targets).detach() * len(targets) / len(Y)
    return losses


MODELS = {
    "folded": lambda: convolving(nn.BatchNorm2d(3), nn.ReLU()),
    "no affine or bias": lambda: convolving(nn.BatchNorm2d(3, affine=False), bias=False),
    "reflected": lambda: convolving(nn.BatchNorm2d(3), padding_mode="reflect"),
    "hooked": hooked,
    "views": lambda: convolving(nn.BatchNorm2d(3), Apply(lambda x: x.view(len(x), -1))),
    "in place": lambda: nn.Sequential(nn.ELU(inplace=True), convolving()),
    "writes a buffer": lambda: convolving(Counting()),
    "writes a weight": Clamping,
    "writes a weight's data": lambda: Clamping(through_data=True),
    "writes a buffer's data": lambda: convolving(CountingInData()),
    "hooked within a pass": Tapping,
    "two sets of weights": Mirroring,
    "centres its batch before a zero head": centring_with_zero_head,
    "batch statistics": lambda: convolving(nn.BatchNorm2d(3, track_running_stats=False)),
    "centres its batch": lambda: convolving(Apply(lambda x: x - x.mean(0))),
}


@pytest.mark.parametrize("name", MODELS)
def test_losses_are_those_of_a_plain_loop_over_base_blocks(name):
    task, x = make_task(MODELS[name], (X.clone(), Y))
    before = x.clone()
    found = task.evaluate(x)["loss"]
    assert torch.equal(x, before)
    task.test_inputs = X.clone()
    rows = 1 if name == "in place" else 3  # the plain loop spoils the test set
    assert_close(found[:rows], plain_losses(task, x[:rows]))
    assert task.evaluator.can_enlarge_blocks == ("batch" not in name)


def test_contrastive_loss_keeps_its_base_blocks():
    task, x = make_task(convolving, loss=lambda y, _: F.cross_entropy(y @ y.T, torch.arange(len(y))), metrics={})
    with pytest.warns(UserWarning, match="average over blocks"):
        assert_close(task.evaluate(x)["loss"], plain_losses(task, x))


def balanced(scores, y):
    return F.cross_entropy(scores, y, 1 / y.bincount(minlength=3).clamp(min=1).to(scores))


@pytest.mark.parametrize("options", [{"loss": balanced}, {"metrics": {"balanced": (balanced, torch.exp)}}])
def test_class_weights_of_a_block_are_noticed_in_a_sorted_test_set(options):
    task, _ = make_task(convolving, (X, Y.sort().values), **options)
    assert not task.evaluator.can_enlarge_blocks


class Jittered(torch.utils.data.Dataset):
    reads = 0

    def __len__(self):
        return len(X)

    def __getitem__(self, i):
        self.reads += 1
        return X[i] + torch.rand(()), Y[i]


@pytest.mark.parametrize(("lazy", "ahead", "loads"), [(False, 1, 3), (True, 2**20, 3), (True, 1, 9)])
def test_models_are_loaded_once_and_samples_read_once(lazy, ahead, loads, monkeypatch):
    sizes, loaded, data = [], [], Jittered()
    task, x = make_task(lambda: convolving(Apply(lambda x: sizes.append(len(x)) or x)), data if lazy else (X, Y))
    expected = plain_losses(task, x)
    task.evaluate(x)
    at_copy = Runner.at_copy
    monkeypatch.setattr(Runner, "at_copy", lambda *args: loaded.append(1) or at_copy(*args))
    monkeypatch.setattr(blocks, "READ_AHEAD", ahead if ahead > 1 else X[:9].nbytes)
    sizes.clear()
    data.reads = 0
    assert_close(task.evaluate(x)["loss"], expected)
    assert (len(loaded), max(sizes), data.reads) == (loads, LARGE, len(X) * lazy)


def test_block_that_does_not_fit_is_halved_once_and_for_all(caplog):
    room, failures = [100], []

    def allocate(x):
        if len(x) > room[0]:
            failures.append(len(x))
            raise torch.OutOfMemoryError("CUDA out of memory")
        return x

    task, x = make_task(lambda: convolving(Apply(allocate)))
    expected = task.evaluate(x)
    room[0] = 3
    for _ in range(2):
        assert_close(task.evaluate(x), expected)
    assert failures == [20, 10, 5]
    assert caplog.text.count("at most 2 samples at a time") == 1
    room[0] = 0
    with pytest.raises(torch.OutOfMemoryError):
        task.evaluate(x)
