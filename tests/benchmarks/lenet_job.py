"""A job of D-PSGD with LeNet on Fashion-MNIST (`make data`), against a plain loop with the same samples and evaluations.

The job has 25 rounds, the default distance between two evaluations. So it tests every worker and their average once on all
test images, and a longer job repeats that work. The times leave out the start-up, and include the evaluation of round 0.
The sides take three turns. The rows of wall time need two idle cores.
"""

import copy
import math
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from statistics import median
from types import SimpleNamespace
from typing import Any
from unittest import mock

import torch
from torch.nn.functional import cross_entropy
from torch.nn.utils import vector_to_parameters

import graphs
from experiments import train
from experiments.config.options import make_config
from experiments.record import records
from experiments.record.reporting import phases
from experiments.runners.building import build

from .harness import Row, at_most, reported

RATE = 0.03  # at 0.1, the training amplifies the sides' differences in rounding to 0.3 % of the loss
JOB = f"task=fashion task/model=lenet optimizer.lr={RATE} rounds=25 track=off progress=false"
PLAIN = "a plain loop"
Clock = Callable[[], float]


def run_job(options: str, clock: Clock, threads: int) -> tuple[float, float]:
    """Return the seconds of the job's rounds, evaluations and records, and the averaged model's last loss."""
    with (
        tempfile.TemporaryDirectory() as folder,
        mock.patch.object(phases, "time", SimpleNamespace(perf_counter=clock)),
    ):
        train.run(make_config([*options.split(), f"launch.threads={threads}"]), Path(folder))
        record = records.read(Path(folder))
    seconds = record.status["time"]
    return seconds["total"] - seconds["startup"], record.rows[-1]["eval/average/loss"]


def make_plain_loop(options: str) -> Callable[[Clock, int], tuple[float, float]]:
    """Return the counterpart of `run_job`, which gets the job's data, first model and samples as tensors."""
    config = make_config(options.split())
    task: Any = build(config).task
    samples = torch.stack([task.batches(torch.arange(task.n), t).clone() for t in range(config["rounds"])])
    inputs, targets = task.inputs.float() * task.scale, task.targets
    tests, labels = (tensor.clone() for tensor in task.tested(0, task.test.size))
    W = graphs.as_schedule(graphs.ring(task.n))(0).to_dense().float()
    model = copy.deepcopy(task.oracle.model)
    parameters = list(model.parameters())

    @torch.no_grad()
    def evaluate(row):
        vector_to_parameters(row, parameters)
        outputs = torch.cat([model(block) for block in tests.split(500)])
        return float(cross_entropy(outputs, labels)), float((outputs.argmax(1) == labels).float().mean())

    def run(clock, threads):
        torch.set_num_threads(threads)
        x = task.initial().repeat(task.n, 1)
        began = clock()
        evaluate(x[0])  # the models are still equal
        for batches in samples:
            for row, batch in zip(x, batches):
                vector_to_parameters(row, parameters)
                gradients = torch.autograd.grad(cross_entropy(model(inputs[batch]), targets[batch]), parameters)
                row.sub_(torch.cat([g.flatten() for g in gradients]), alpha=RATE)
            x = W @ x
        *_, (loss, _) = map(evaluate, [*x, x.mean(0)])
        return clock() - began, loss

    return run


def take_turns(sides: list[Callable[[], tuple[float, float]]], turns: int) -> list[list[float]]:
    """Return each side's seconds in each turn. All sides must reach the same loss."""
    results = [[side() for side in sides] for _ in range(turns)]
    losses = [loss for turn in results for _, loss in turn]
    assert math.isclose(min(losses), max(losses), rel_tol=1e-5), f"the sides reach different losses: {losses}"
    return [[seconds for seconds, _ in side] for side in zip(*results)]


def divide(ours: list[float], theirs: list[float]) -> tuple[float, str]:
    ratios = [a / b for a, b in zip(ours, theirs)]
    return median(ratios), f"{min(ratios):.2f} to {max(ratios):.2f}; {median(ours):.1f} against {median(theirs):.1f} s"


def rows(job: str = JOB, turns: int = 3) -> Iterator[Row]:
    options = f"{job} n=16"
    sides = partial(run_job, options), make_plain_loop(options)
    ratio, detail = divide(*take_turns([partial(side, time.process_time, 1) for side in sides], turns))
    yield at_most("LeNet, 16 workers, one thread: processor time", PLAIN, ratio, 0.45, detail)

    options = f"{job} n=8"
    ours, plain = partial(run_job, options, time.perf_counter), partial(make_plain_loop(options), time.perf_counter)
    on_one, on_two, plain_on_two = take_turns([partial(ours, 1), partial(ours, 2), partial(plain, 2)], turns)
    ratio, detail = divide(on_two, plain_on_two)
    yield at_most("LeNet, 8 workers, two threads: wall time", f"{PLAIN} on two threads", ratio, 1.0, detail)
    yield reported("LeNet, 8 workers, two threads: wall time", "the default of one thread", *divide(on_two, on_one))
