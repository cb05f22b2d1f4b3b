"""Every task, model, clock, attack and fault of the command gives on an accelerator the models and metrics of the CPU."""

import os
import warnings
from functools import cache, partial

import numpy as np
import pytest
import torch
from PIL import Image

from experiments import train
from experiments.record import records
from tests.support import made_once, outside, slow_unless, values
from tests.support.accelerator import REAL, assert_equal, failure, launch_on_accelerator, selected
from tests.support.configs import config

pytestmark = pytest.mark.timeout(1800)  # one launch of processes runs many cases
OWN_TASK = """
import torch
from torch import nn

x = torch.randn(48, 5, generator=torch.Generator().manual_seed(0))
train = test = x, (x[:, 0] > 0).long()

def model():
    return nn.Sequential(nn.Linear(5, 4), nn.Tanh(), nn.BatchNorm1d(4), nn.Linear(4, 2))
"""
LOADED_TASK = """
import torch
from torch import nn

class Sequences(torch.utils.data.Dataset):
    def __len__(self):
        return 32

    def __getitem__(self, i):
        return torch.arange(1 + i % 5), i % 2

def collate_fn(samples):
    tokens, classes = zip(*samples)
    return nn.utils.rnn.pad_sequence(tokens, batch_first=True), torch.tensor(classes)

train = test = Sequences()

def model():
    return nn.Sequential(nn.EmbeddingBag(5, 4), nn.Linear(4, 2))
"""
TEXT = "task.path=text.txt task.context=8 task.test_samples=8"
TOKENS = "task.path=tokens task.context=8 task.test_samples=8"
# Options that a choice needs, or that make it small. Paths are relative to the folder of `write_inputs`.
NEEDS = {
    "faults=pause": "cost=lan",
    "task=arrays": "task.path=data.npz",
    "task=cifar10": "task.path=. task/model=cnn",
    "task=csv": "task.path=data.csv task.target=y",
    "task=images": "task.path=images task.size=8",
    "task=libsvm": "task.path=data.svm",
    "task=movielens": "task.path=u.data",
    "task=python": "task.path=own.py",
    "task=text": TEXT,
    "task=tokens": TOKENS,
    # With a small learning rate, all perplexities stay near 256, and float32 cannot resolve their spread.
    "task=hf": "task.path=hf task.target=null task.context=8 task/model=lstm task.model.width=4 task.model.dropout=0 "
    "optimizer.lr=3",
    "task/model=lstm": f"task=text {TEXT} task.model.width=4 task.model.dropout=0",
    "task/model=llama": f"task=tokens {TOKENS} task.model.layers=1 task.model.width=8 task.model.heads=2",
    "task/model=resnet": "task.model.depth=8 task.model.width=4 task.model.norm=batch",
    "task/model=gat": "task=karate",
    "task/model=sage": "task=karate",
    "task/model=neural": "task=movielens task.path=u.data",
}
LEFT_OUT = {
    "clock=live",  # needs processes, see test_choice.py
    *(f"task={name}" for name in outside.FINDERS.keys() - {"cifar10"}),  # other data for the same kinds of task
    "task=nodes",  # task=karate with another graph
    *(f"task/model={name}" for name in ("gcn", "gpt", "factorisation")),  # run as the defaults of their tasks
    *(f"task/model={name}" for name in ("resnet18", "resnet20")),  # larger forms of resnet
    *(f"task/model={name}" for name in ("wrn", "vgg11")),  # large, and of the same layers
    *(f"task/model={name}" for name in ("timm", "torchvision", "transformers")),  # models of other libraries
}
SMALL = "task=arrays task.path=data.npz"


def write_inputs(folder):
    random = np.random.default_rng(0)
    x = random.random((40, 1, 8, 8))
    y = np.arange(40) % 2
    np.savez(folder / "data.npz", x=x, y=y)
    np.savetxt(folder / "data.csv", x[:, 0, 0, :3], delimiter=",", header="a,b,y", comments="")
    (folder / "data.svm").write_text("".join(f"{i % 2} {1 + i % 5}:{v:.3f} 9:1\n" for i, v in enumerate(x.flat[:40])))
    (folder / "u.data").write_text("".join(f"{i % 7}\t{i % 9}\t{1 + i % 5}\t{i}\n" for i in range(60)))
    (folder / "text.txt").write_text("the quick brown fox jumps over the lazy dog\n" * 30)
    (folder / "tokens").mkdir(exist_ok=True)
    for name in ("train", "val"):
        np.save(folder / "tokens" / f"{name}.npy", np.arange(1200, dtype=np.uint16) % 7)
    (folder / "own.py").write_text(OWN_TASK)
    (folder / "loaded.py").write_text(LOADED_TASK)
    for i in range(40):
        (folder / "images" / str(y[i])).mkdir(parents=True, exist_ok=True)
        Image.fromarray((255 * x[i, 0]).astype(np.uint8)).save(folder / "images" / str(y[i]) / f"{i}.png")
    for name in [f"data_batch_{i}" for i in range(1, 6)] + ["test_batch"]:
        random.integers(0, 10, (8, 3073), np.uint8).tofile(folder / f"{name}.bin")


def write_hf(folder):
    os.environ |= {"HF_HUB_OFFLINE": "1", "HF_HOME": str(folder / "cache")}
    import datasets  # here, as it reads these variables

    texts = datasets.Dataset.from_dict({"text": ["no", "yes yes"] * 12, "label": [0, 1] * 12})
    datasets.DatasetDict(train=texts, test=texts).save_to_disk(folder / "hf")


def choices(group):
    names = [f"{group}={path.stem}" for path in sorted((train.CONF / group).glob("*.yaml"))]
    return {name: f"{name} {NEEDS.get(name, '')}" for name in names if name not in LEFT_OUT}


OTHERS = [
    "task=logistic task.data=data.svm",
    "task=quadratic task.sigma=0.1",
    "task=digits task.augment=true task.standardise=true",
    "recipe=choco_topk",
    "recipe=parameter_server",
    "recipe=dp_sgd",
    "clock=asynchronous optimizer=adam cost=stragglers",
    "attack=dissensus algorithm=robust_gossip topology=complete",
    "clip=0.1 objective=samples cost=wan",
    "nonfinite=skip",
    "evaluate_objective=true task=python task.path=own.py objective=samples optimizer.weight_decay=0.1",
    "evaluate_objective=true task=logistic task.data=data.svm",
    "task=python task.path=loaded.py",
    "task=python task.path=own.py buffers=mix final_average=true validation=0.2 worker_tests=0.2",
    "task=python task.path=own.py faults=rejoin",
    "precision=bf16",
    "algorithm=allreduce optimizer=muon_batched",
    "optimizer=muon_batched +optimizer.matrices.precision=bf16",
    "recipe=choco_sign per_layer=true warmup_epochs=1 decay_biases=false optimizer.weight_decay=0.1",
    "batch=null",
    "checkpoint_every=2 algorithm=diloco optimizer=adam",
    "checkpoint_every=2 clock=asynchronous optimizer=momentum",
    "checkpoint_every=2 task=python task.path=own.py",
]
GROUPS = ("task", "task/model", "optimizer", "clock", "attack", "faults")
CASES = selected(
    {name: overrides for group in GROUPS for name, overrides in choices(group).items()} | dict(zip(OTHERS, OTHERS))
)


def outcome(overrides, device, folder):
    """Return the last models and metrics of a run; if it saves checkpoints, of one that resumes it."""
    task = "" if "task=" in overrides else SMALL
    options = f"n=4 rounds=4 batch=4 partition=iid track=off progress=false {task} {overrides} device={device}".split()
    models = train.run(config(*options), folder, 1)
    if "checkpoint_every" in overrides:
        models = train.run(config(*options, "rounds=6", f"resume={folder}"), folder := folder / "resumed", 1)
    last = records.read(folder).rows[-1]
    return models, {key: value for key, value in last.items() if key.startswith(("eval", "train", "consensus"))}


def compare(overrides, kind, folder):
    on_device, on_cpu = (outcome(overrides, device, folder / device) for device in (kind, "cpu"))
    assert on_device[0].isfinite().any()  # a lost worker's model is NaN
    if "bf16" in overrides or (REAL and "muon" in overrides):  # each device has its own list of operations in bfloat16
        torch.testing.assert_close(on_device[0].cpu(), on_cpu[0], rtol=0, atol=0.02)
    elif not (REAL and "karate" in overrides):  # a GPU draws other dropout masks
        assert_equal(on_device, on_cpu)


def run_cases(rank, size, store, kind, folder, names):
    warnings.simplefilter("ignore")  # advice about these tiny runs
    write_inputs(folder)
    if "task=hf" in names:
        write_hf(folder)
    os.chdir(folder)
    return {name: failure(compare, CASES[name], kind, folder / str(i)) for i, name in enumerate(names)}


SETTINGS = ["device"] + ["no float64"] * (not REAL)


def is_quick(setting, name):
    """Return whether the quick suite has a case: on the device that lacks more, and with the default models and optimizer."""
    return setting == SETTINGS[-1] and not name.startswith(("task/model=", "optimizer=", "task=hf"))


@pytest.fixture(scope="module")
def failures_with(tmp_path_factory):
    @cache
    def failures(setting, quick):
        folder = tmp_path_factory.mktemp("device")
        names = [name for name in CASES if is_quick(setting, name) == quick]
        run = partial(launch_on_accelerator, run_cases, 1, folder, folder, names, float64=setting == "device")
        return values(made_once(tmp_path_factory, f"command on {setting}, {quick=}", run))[0]

    return failures


@pytest.mark.integration
@pytest.mark.parametrize(
    ("setting", "name"), [slow_unless(is_quick(s, name), s, name) for s in SETTINGS for name in CASES]
)
def test_cli_results_on_device_match_cpu(failures_with, setting, name):
    text = failures_with(setting, is_quick(setting, name))[name]
    assert not text, text
