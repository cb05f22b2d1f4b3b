"""The fast evaluation of small CNNs changes no bit of the training, and gives the same numbers wherever it runs."""

import pytest
import torch
from torch import nn

import experiments
from experiments import train
from experiments.data.supervised.blocks import Footprint, Sizing
from gossip.oracle.prediction import pooling, stem
from tests.support import configs
from tests.support.short_runs import rows
from tests.support.small_cnns import Handmade, Small, sequential

TASK = """
import torch
from tests.support.small_cnns import {model} as model

x = torch.rand(200, 1, 28, 28, generator=torch.Generator().manual_seed(0))
train = test = torch.utils.data.TensorDataset(x, torch.arange(200) % 10)
"""


@pytest.fixture
def run(tmp_path):
    """Return a function that trains a model, and returns the workers' parameters and the last evaluation."""
    threads = torch.get_num_threads()

    def run(model, name, *options):
        path = tmp_path / f"{model.__name__}_task.py"
        path.write_text(TASK.format(model=model.__name__))
        common = "task=python", f"task.path={path}", "partition=iid", "n=4", "batch=8", "rounds=4", "evaluate_every=2"
        common += "optimizer.weight_decay=0.01", "scheduler=cosine", "launch.threads=1", "track=off", "progress=false"
        (models,) = train.run(configs.config(*common, *options), tmp_path / name, keep=1)
        return models, {key: value for key, value in rows(tmp_path / name)[-1].items() if key.startswith("eval/")}

    yield run
    torch.set_num_threads(threads)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("model", "method"),
    [
        (sequential, "algorithm=dpsgd"),
        (sequential, "recipe=choco_topk"),
        (sequential, "recipe=adpsgd"),
        (Small, "recipe=adpsgd"),
    ],
)
def test_the_training_has_the_bits_that_it_has_with_plain_evaluations(model, method, run, stacked_calls, monkeypatch):
    models, scores = run(model, "fast", method)
    assert bool(stacked_calls) is (model is sequential)
    stacked_calls.clear()
    monkeypatch.setattr(stem, "INPUTS", 0)
    monkeypatch.setattr(
        pooling.FastPooling, "__torch_function__", lambda _, f, __, args=(), kwargs=None: f(*args, **kwargs or {})
    )
    expected_models, expected_scores = run(model, "plain", method)
    assert not stacked_calls
    assert torch.equal(models, expected_models)
    assert scores == expected_scores


@pytest.mark.integration
@pytest.mark.parametrize("model", [sequential, Small])
def test_evaluations_are_the_same_after_a_resume_and_in_processes(model, run, stacked_calls, tmp_path):
    _, expected = run(model, "whole", "scheduler=constant")
    run(model, "first", "scheduler=constant", "rounds=2", "checkpoint_every=2")
    resume = "scheduler=constant", f"resume={tmp_path}/first"
    assert run(model, "resumed", *resume)[1] == expected
    models, scores = run(model, "processes", *resume, "launch=blocks", "launch.processes=2")
    # Processes round the mixing differently, so their own models are tested here again.
    assert scores["eval/mean/loss"] == make_task(model, 200).evaluate(models)["loss"].mean().item()
    assert bool(stacked_calls) is (model is sequential)


def make_task(model, size=1500):
    data = torch.rand(size, 1, 28, 28, generator=torch.Generator().manual_seed(0)), torch.arange(size) % 10
    return experiments.run(model, data, data, n=2, rounds=1, folder=None, progress=False)._task


@pytest.mark.integration
@pytest.mark.parametrize("model", [sequential, Handmade, Small])
def test_a_models_scores_depend_neither_on_the_threads_nor_on_the_other_models(model, stacked_calls):
    task = make_task(model)
    x = task.initial() + 0.05 * torch.randn(3, task.oracle.layout.d)
    expected = task.evaluate(x)
    assert task.evaluate(x[1:2])["loss"] == expected["loss"][1]
    threads = torch.get_num_threads()
    torch.set_num_threads(2 if threads == 1 else 1)
    try:
        torch.testing.assert_close(task.evaluate(x), expected, rtol=0, atol=0)
    finally:
        torch.set_num_threads(threads)
    assert bool(stacked_calls) is (model is sequential)


def test_only_a_small_narrow_cnn_gets_larger_blocks():
    def count_pairs(total, parameters, is_narrow):
        return Sizing(Footprint(total, 4096), parameters, torch.device("cpu"), is_narrow).pairs

    assert count_pairs(20_000, 60_000, True) == 1536
    assert count_pairs(20_000, 60_000, False) == count_pairs(40_000, 60_000, True) == 512
    assert count_pairs(20_000, 300_000, True) == 512


def test_only_a_plain_convolution_with_few_channels_is_narrow():
    layers = nn.Conv2d(3, 8, 3), nn.Conv2d(16, 8, 3), nn.Conv2d(3, 8, 3, 2), nn.Conv1d(3, 8, 3)
    assert list(map(stem.is_narrow, layers)) == [True, False, False, False]
