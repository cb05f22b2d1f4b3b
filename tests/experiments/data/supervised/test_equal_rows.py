"""Equal models are evaluated once, unless their buffers or their random numbers may differ."""

import random

import numpy as np
import pytest
import torch
from torch import nn

import experiments
from experiments.data.partition import iid
from experiments.data.supervised import equal_models
from experiments.data.supervised.task import Supervised


class Noisy(nn.Linear):
    def forward(self, x):
        return super().forward(x) + torch.rand(len(x), 2)


def make_task(model, **options):
    x = torch.randn(24, 4, generator=torch.Generator().manual_seed(0))
    samples = x, (x[:, 0] > 0).long()
    return Supervised(model, samples, samples, iid, n=3, batch=4, **options)


def test_identical_models_are_evaluated_once_and_different_ones_separately():
    calls = []
    task = make_task(lambda: nn.Linear(4, 2), metrics={"calls": lambda outputs, targets: calls.append(1) or 0.0})
    x = task.initial().repeat(3, 1)
    losses = task.evaluate(x)["loss"]
    assert (len(calls), losses.tolist()) == (1, task.evaluate(x[:1])["loss"].tolist() * 3)
    x[2, -1] += 1
    assert len(task.evaluate(x)["loss"].unique()) == 2


def test_identical_models_use_per_worker_batch_norm_statistics():
    task = make_task(lambda: nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 2)))
    x = task.initial().repeat(3, 1)
    task.gradient(x, torch.arange(3), 0)
    assert len(task.evaluate(x)["loss"].unique()) == 3


def test_untrained_models_with_batch_norm_are_evaluated_once():
    calls = []
    model = nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 2))
    task = make_task(model, metrics={"calls": lambda outputs, targets: calls.append(1) or 0.0})
    assert (len(task.evaluate(task.initial().repeat(3, 1))["loss"]), len(calls)) == (3, 1)


def test_identical_stochastic_models_are_evaluated_separately():
    task = make_task(lambda: Noisy(4, 2))
    assert len(task.evaluate(task.initial().repeat(3, 1))["loss"].unique()) == 3


class Scaled(nn.Linear):
    def __init__(self, draw):
        super().__init__(4, 2)
        self.draw = draw

    def forward(self, x):
        return super().forward(x) * self.draw()


def mostly_idle(task):
    """Return twenty models, of which three differ from the rest. One has the same sum of parameters."""
    x = task.initial().mul(64).round().div(64).repeat(20, 1)
    x[1] *= 2
    x[9] = x[9].flip(0)
    x[19, -1] += 1
    return x


def forget_copies(monkeypatch):
    monkeypatch.setattr(equal_models, "_find_first_equal", lambda x, _: range(len(x)))


def test_only_distinct_models_and_one_copy_are_evaluated():
    calls = []
    task = make_task(lambda: nn.Linear(4, 2), metrics={"calls": lambda outputs, targets: calls.append(1) or np.nan})
    x = mostly_idle(task)
    losses = task.evaluate(x)["loss"]
    assert len(calls) == 5
    assert losses.tolist() == [task.evaluate(row[None])["loss"].item() for row in x]


def test_copy_with_other_buffers_is_evaluated_separately():
    task = make_task(lambda: nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 2)))
    x = task.initial().repeat(20, 1)
    task.gradient(x[:3], torch.arange(3), 0)
    with task.oracle.buffers.by_row(task.oracle.buffers.of([0] * 19 + [1])):
        assert len(task.evaluate(x)["loss"].unique()) == 2


@pytest.mark.parametrize(
    ("place", "source"),
    [*((place, source) for place in ("model", "metric") for source in ("torch", "numpy", "python")), ("metric", "own")],
)
def test_copies_draw_the_random_numbers_of_separate_evaluations(place, source, monkeypatch):
    def evaluate():
        torch.manual_seed(0)
        random.seed(0)
        np.random.seed(0)  # noqa: NPY002
        sources = {"numpy": np.random.rand, "python": random.random, "own": random.Random(0).random}  # noqa: NPY002
        draw = sources.get(source, lambda: torch.rand(()))
        if place == "model":
            task = make_task(Scaled(lambda: draw()))
        else:
            task = make_task(nn.Linear(4, 2), metrics={"drawn": lambda outputs, targets: draw()})
        task.evaluator.pairs = 16
        task.evaluate(task.initial().repeat(20, 1))  # round 0 finds out whether models can share a pass
        return {name: values.tolist() for name, values in task.evaluate(mostly_idle(task)).items()}, draw()

    found = evaluate()
    forget_copies(monkeypatch)
    assert found == evaluate()


@pytest.mark.integration
def test_fedavg_with_batch_norm_and_local_tests_records_the_same_with_fewer_evaluations(monkeypatch):
    x = torch.randn(240, 4, generator=torch.Generator().manual_seed(0))
    samples = x, (x[:, 0] > 0).long()
    model = nn.Sequential(nn.Linear(4, 5), nn.BatchNorm1d(5), nn.Linear(5, 2))
    options = {"algorithm": "fedavg", "algorithm.count": 2, "topology": "complete", "n": 12, "partition": "iid"}
    options |= {"worker_tests": 0.2, "validation": 0.1, "rounds": 2, "batch": 4, "folder": None, "progress": False}

    def run():
        sizes = []
        metrics = {"error": lambda outputs, targets: sizes.append(len(targets)) or outputs.std()}
        result = experiments.run(model, samples, samples, data={"metrics": metrics}, **options)
        names = [f"eval/{of}/{kind}loss" for of in ("mean", "average") for kind in ("", "val_", "local_")]
        return [result[name] for name in names], sizes.count(len(x))

    found, count = run()
    forget_copies(monkeypatch)
    expected, full_count = run()
    assert found == expected
    assert count < full_count / 2
