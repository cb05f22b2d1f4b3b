"""Whole jobs of a sweep in processor time: against a loop written for one experiment, and with Muon against SGD.

They need Fashion-MNIST (`make data`).
"""

import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from itertools import pairwise

import torch
from torch import Tensor
from torch.nn import functional

import graphs
from experiments.data.tasks import fashion

from .harness import Row, at_most

WORKERS, BATCH, STEPS, WIDTHS, VALIDATION = 8, 32, 600, (784, 64, 64, 10), 5400
GOSSIP = "algorithm=dpsgd topology=ring overlap=0 budget=simulated:33.2"  # 600 steps
ALL_REDUCE = "algorithm=allreduce accumulate=4"
SGD, MUON = "optimizer.lr=0.05", "optimizer=muon_batched optimizer.lr=1"


def time_job(options: str, more: int = 3) -> float:
    """What one more job adds to a sweep of the benchmark's images."""

    def time_sweep(jobs: int, *length: str) -> float:
        words = ["study=benchmark", *options.split(), *length, "progress=false", f"seed=range(0,{jobs})"]
        words.append("hydra/launcher=basic")  # the start of a pool is no part of a job
        with tempfile.TemporaryDirectory() as folder:
            before = resource.getrusage(resource.RUSAGE_CHILDREN)
            command = [sys.executable, "-m", "experiments.train", "-m", *words, f"hydra.sweep.dir={folder}"]
            subprocess.run(command, check=True, capture_output=True)
            after = resource.getrusage(resource.RUSAGE_CHILDREN)
        return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime

    time_sweep(1, "rounds=2")  # compiles the kernels and unpacks the images
    return (time_sweep(1 + more) - time_sweep(1)) / more


def predict(layers: list[tuple[Tensor, Tensor]], inputs: Tensor) -> Tensor:
    for weight, bias in layers[:-1]:
        inputs = torch.baddbmm(bias, inputs, weight).relu()
    return torch.baddbmm(layers[-1][1], inputs, layers[-1][0])


def time_loop(images: Tensor, labels: Tensor, tested: Tensor, truth: Tensor) -> float:
    """The training of `GOSSIP` on loaded data, for all workers in one batch, and its evaluations. It records nothing."""
    began, W = time.process_time(), graphs.metropolis(graphs.ring(WORKERS)).to_dense().float()
    first = [(torch.randn(a, b) / a**0.5, torch.zeros(1, b)) for a, b in pairwise(WIDTHS)]
    layers = [(w.repeat(WORKERS, 1, 1).requires_grad_(), b.repeat(WORKERS, 1, 1).requires_grad_()) for w, b in first]
    parameters = [p for layer in layers for p in layer]
    optimizer = torch.optim.SGD(parameters, lr=0.05, momentum=0.9, fused=True)

    def test(model: list[tuple[Tensor, Tensor]]) -> float:
        return float(predict(model, tested[None])[0].argmax(1).eq(truth).float().mean())

    accuracies = []
    for step, drawn in enumerate(torch.randint(len(images), (STEPS, WORKERS * BATCH)), 1):
        scores = predict(layers, images.index_select(0, drawn).view(WORKERS, BATCH, -1))
        optimizer.zero_grad()
        functional.cross_entropy(scores.flatten(0, 1), labels[drawn], reduction="sum").div(BATCH).backward()
        optimizer.step()
        with torch.no_grad():
            for p in parameters:
                p.copy_(torch.tensordot(W, p, 1))
            if step % (STEPS // 5) == 0:
                accuracies.append(test([(w.mean(0, keepdim=True), b.mean(0, keepdim=True)) for w, b in layers]))
    with torch.no_grad():
        accuracies += [test([(w[i, None], b[i, None]) for w, b in layers]) for i in range(WORKERS)]
    assert accuracies[-1] > 0.75, "the loop has not learnt"
    return time.process_time() - began


def rows() -> Iterator[Row]:
    """The part of the table about whole jobs; empty without the data set."""
    try:
        (images, labels), (tested, truth) = fashion.load(fashion.folder())
    except FileNotFoundError as error:
        print(error, file=sys.stderr)
        return
    images, tested = ((pixels / 255 - 0.286) / 0.353 for pixels in (images, tested))
    tested, truth = torch.cat([tested, images[:VALIDATION]]), torch.cat([truth, labels[:VALIDATION]])
    loop = min(time_loop(images, labels, tested, truth) for _ in range(2))
    job = time_job(f"{GOSSIP} {SGD}")
    yield at_most("one more job of a sweep", "a batched loop", job / loop, 1.6, f"{job:.2f} against {loop:.2f} s")
    for name, options, sgd in (("gossip", GOSSIP, job), ("an all-reduce", ALL_REDUCE, None)):
        sgd, muon = sgd or time_job(f"{options} {SGD}"), time_job(f"{options} {MUON}")
        yield at_most(f"a job of {name} with Muon", "with SGD", muon / sgd, 1.5, f"{muon:.2f} against {sgd:.2f} s")
