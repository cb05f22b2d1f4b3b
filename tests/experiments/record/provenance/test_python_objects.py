"""An object's description is the same in every process, and still matches that of a stored run."""

import os
import subprocess
import sys
from functools import partial

import numpy as np
import pytest
import torch

import experiments
import gossip
from experiments.data.partition import by_label
from experiments.record.provenance import python_objects
from experiments.record.provenance.python_objects import describe_object
from experiments.record.provenance.settings import find_differences
from tests.support import PATIENCE

SCRIPT = """
import dataclasses, sys, torch, experiments, gossip

@dataclasses.dataclass(frozen=True)
class Mine(gossip.DPSGD):
    norm: str = "l2"

    def is_euclidean(self):
        return self.norm in {"l2", "L2", "two", "euclidean", None}

class Net(torch.nn.Linear):
    def extra_repr(self):
        return f"activation={torch.nn.functional.relu}"

loss = lambda outputs, y, kind="a": outputs.square().mean() * (kind in {"a", "b", "c", "d", "e"})
torch.manual_seed(0)
data = torch.randn(16, 2), torch.arange(16) % 2
experiments.run(Net(2, 2), data, data, algorithm=Mine(), loss=loss, n=2, rounds=1, seed=int(sys.argv[1]), folder=sys.argv[2])
"""


@pytest.mark.parametrize("number", [np.int64(3), np.uint8(3), np.float32(0.1), np.bool_(True)], ids=repr)
def test_a_numpy_scalar_is_described_as_a_python_number(number):
    described, expected = (describe_object(partial(max, [each], key=each)) for each in (number, number.item()))
    assert repr(described) == repr(expected)


def test_other_numpy_scalars_are_a_difference():
    configs = [{"part": describe_object({"size": size})} for size in np.arange(2)]
    assert find_differences(*configs) == {"part.size": (0, 1)}


@pytest.mark.integration
def test_the_seeds_of_two_processes_share_a_row(tmp_path):
    for seed in "12":
        command = [sys.executable, "-c", SCRIPT, seed, str(tmp_path)]
        subprocess.run(command, env=os.environ | {"PYTHONHASHSEED": seed}, check=True, timeout=PATIENCE)
    [(first, second)] = experiments.compare(tmp_path, figure=False).members.values()
    assert first.header["hidden_values"] == second.header["hidden_values"]


def make_net(width: int):
    return torch.nn.Sequential(torch.nn.Linear(2, width), torch.nn.Linear(width, 2))


def power_loss(outputs, targets, power):
    return torch.nn.functional.cross_entropy(outputs, targets) ** power


@pytest.mark.integration
@pytest.mark.parametrize(
    ("argument", "function", "key"),
    [("model", make_net, "width"), ("loss", power_loss, "power"), ("partition", by_label, "classes_per_worker")],
)
def test_a_numpy_argument_of_a_tasks_part_keeps_its_short_key(argument, function, key):
    data = torch.linspace(-1, 1, 32).view(16, 2), torch.arange(16) % 2
    over = {"model": ["logreg"], argument: [partial(function, **{key: each}) for each in np.arange(1, 3)]}
    runs = experiments.sweep(train=data, test=data, over=over, n=4, rounds=2, folder=None, progress=False)
    assert set(experiments.load(runs)[key]) == {1, 2}


def make_factory(rate, kind="a"):
    return lambda parameters: torch.optim.SGD(parameters, lr=float(rate), momentum=0.5 * (kind in {"a", "b", "c"}))


@pytest.mark.integration
@pytest.mark.parametrize(
    "optimizer",
    [
        make_factory(0.1),
        lambda parameters, rate=np.float32(0.1): torch.optim.SGD(parameters, lr=float(rate)),  # noqa: B008
        gossip.scheduled(gossip.sgd, partial(torch.optim.lr_scheduler.MultiStepLR, milestones=[np.int64(3)])),
    ],
    ids=["set", "captured scalar", "listed scalar"],
)
def test_a_run_with_the_descriptions_of_format_14_resumes(optimizer, tmp_path, monkeypatch, caplog):
    train = partial(experiments.run, task="quadratic", optimizer=optimizer, n=2, folder=tmp_path, progress=False)
    with monkeypatch.context() as patch:
        patch.setattr(python_objects, "_has_unordered_set", lambda constant: False)
        patch.setattr(python_objects, "_fit_to_record", lambda node: node)
        stored = train(rounds=2, checkpoint_every=2)
    assert torch.equal(train(rounds=4, resume=str(stored.folder)).models, train(rounds=4).models)
    assert "other settings" not in caplog.text
