"""A round and an evaluation of the command on one GPU, over the time of a plain loop with one model for each worker.

Both sides have the same model, precision and samples, which are made up. Without a GPU, the jobs shrink and have no goals.
`GOSSIP_BENCH_JOBS` is a pattern that chooses among them.
"""

import contextlib
import os
import re
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import numpy as np
import torch

from experiments import train
from experiments.runners.loop import TrainingLoop
from tests.support.configs import config

from .harness import Row, at_most, reported, side_by_side
from .plain_workers import PlainWorkers

HAS_GPU = torch.cuda.is_available()
ROUNDS = 4 if HAS_GPU else 1  # in one timed call
EVALUATION_GOAL = 0.7
IMAGES = "study=choco_cifar10 task.path={}/cifar epochs=null evaluate_every_epochs=null warmup_epochs=0"
TOKENS = "task=tokens task.path={}/tokens task.context=128 n=16 batch=16"
METHODS = {
    "D-PSGD": "recipe=dpsgd",
    "signs": "recipe=choco_sign",
    "top-k": "recipe=choco_topk compressor.ratio=0.01 algorithm.gamma=0.01",
    "QSGD": "recipe=choco_qsgd algorithm.gamma=0.01",
    "random-k": "recipe=choco_randk compressor.ratio=0.01 algorithm.gamma=0.01",
    "AD-PSGD": "recipe=adpsgd cost=stragglers",
}


class Job(NamedTuple):
    options: str
    goal: float
    evaluates: bool = False


def make_job(model: str, n: int, batch: int, method: str, goal: float, more: str = "") -> Job:
    options = f"{IMAGES} task/model={model} n={n} batch={batch} {METHODS[method]} {more}"
    return Job(options, goal, evaluates=method == "D-PSGD" and n != 64)


JOBS = {
    f"ResNet-20, {n} × {batch}, {method}": make_job("resnet20", n, batch, method, 0.25 if "AD" in method else 0.2)
    for n, batch in ((8, 128), (16, 32), (64, 32))
    for method in ("D-PSGD", "signs", "top-k", "AD-PSGD")
}
JOBS["ResNet-20, 8 × 128, bf16"] = make_job("resnet20", 8, 128, "D-PSGD", 0.2, "precision=bf16")
JOBS["LSTM, 16 × 16"] = Job(f"{TOKENS} recipe=dpsgd task/model=lstm", 0.25, evaluates=True)
JOBS["GPT, 16 × 16"] = Job(f"{TOKENS} recipe=dpsgd task.model.width=128", 0.25, evaluates=True)
JOBS["LeNet, 100 × 32"] = make_job("lenet", 100, 32, "D-PSGD", 0.25)
JOBS |= {
    f"ResNet-18, 16 × 32, {method}": make_job("resnet18", 16, 32, method, 0.5, "per_layer=false")
    for method in ("D-PSGD", "signs", "top-k", "QSGD", "random-k")
}


def write_data(folder: Path) -> None:
    """Random images in the files of CIFAR-10, with a test set of its size, and random tokens."""
    generator = np.random.default_rng(0)
    for name in ("cifar", "tokens"):
        (folder / name).mkdir()
    for name in [*(f"data_batch_{k}" for k in range(1, 6)), "test_batch"]:
        count = 20 if not HAS_GPU else 10_000 if name == "test_batch" else 2000
        images = generator.integers(0, 256, (count, 3073), dtype=np.uint8)
        images[:, 0] %= 10
        images.tofile(folder / "cifar" / f"{name}.bin")
    for name, size in ("train", 2_000_000), ("val", 100_000 if HAS_GPU else 300):
        np.save(folder / "tokens" / f"{name}.npy", generator.integers(0, 1000, size, dtype=np.uint16))


def awaited(function: Callable[[], object]) -> Callable[[], None]:
    def run() -> None:
        function()
        if HAS_GPU:
            torch.cuda.synchronize()

    return run


@torch.no_grad()
def compare(name: str, job: Job, loop: TrainingLoop) -> Iterator[Row]:
    run, settings = loop.run, loop.config
    task = run.setup.task
    sgd = {key: settings["optimizer"].get(key, 0) for key in ("lr", "momentum", "weight_decay", "nesterov")}
    plain = PlainWorkers(task, settings["recipe"], settings["precision"], **sgd)

    def measure(what: str, ours: Callable, theirs: Callable, goal: float, count: int, pairs: int) -> Row:
        ratio, plain_seconds, seconds = side_by_side(awaited(theirs), awaited(ours), pairs if HAS_GPU else 1, 0.1)
        detail = f"{1000 * seconds / count:.1f} against {1000 * plain_seconds / count:.1f} ms"
        detail += f", {task.oracle.gradient_path.name}" * (count == ROUNDS)
        if HAS_GPU:
            return at_most(f"{name}: {what}", "a plain loop", ratio, goal, detail)
        return reported(f"{name}: {what}, shrunk for a CPU", "a plain loop", ratio, detail)

    def run_plainly() -> None:
        for _ in range(ROUNDS):
            plain.run_round()

    yield measure("a round", run.advance, run_plainly, job.goal, ROUNDS, pairs=3)
    if job.evaluates:
        blocks = list(task.blocks(task.test, 128 if task.test.size <= 256 else 1000))
        task.oracle.buffers.update(range(task.n), [dict(model.named_buffers()) for model in plain.models])
        losses = task.evaluate(plain.x)["loss"].cpu().float()
        torch.testing.assert_close(losses, plain.evaluate(blocks)[:, 0], rtol=0.02, atol=0)
        ours = lambda: task.evaluate(plain.x)  # noqa: E731
        yield measure("an evaluation", ours, lambda: plain.evaluate(blocks), EVALUATION_GOAL, 1, pairs=1)


class Measured(BaseException):
    """Ends a run of the command."""


def measure_job(name: str, job: Job, folder: Path) -> list[Row]:
    found = []

    def in_place_of_training(loop: TrainingLoop, *args, **kwargs) -> None:
        found.extend(compare(name, job, loop))
        raise Measured

    words = job.options.format(folder).split()
    words += (
        f"optimizer.lr=0.01 rounds=1000000 evaluate_every={ROUNDS} checkpoint_every=0 track=off progress=false".split()
    )
    words += ["device=cuda"] if HAS_GPU else ["n=3", "batch=2"]
    with mock.patch.object(TrainingLoop, "train", in_place_of_training), contextlib.suppress(Measured):
        train.run(config(*words), Path(tempfile.mkdtemp(dir=folder)), 1)
    return found


def rows() -> Iterator[Row]:
    """The part of the table about one real GPU."""
    with tempfile.TemporaryDirectory() as folder:
        write_data(Path(folder))
        for name, job in JOBS.items():
            if re.search(os.environ.get("GOSSIP_BENCH_JOBS", "" if HAS_GPU else r"^(?!.*(18|64|16 × 32))"), name):
                with contextlib.redirect_stdout(None):
                    found = measure_job(name, job, Path(folder))
                yield from found
