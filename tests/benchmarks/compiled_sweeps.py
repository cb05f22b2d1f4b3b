"""Whole compiled sweeps of a stochastic `gossip.Problem`, against NumPy loops that draw their own batches.

Sixteen workers on a ring fit a logistic regression, each on 200 samples in 20 dimensions, with batches of 4. A sweep has two
seeds of 2,000 rounds, and evaluates every 20th. The loops compute only the average model's suboptimality. Each turn starts with
an empty cache, and the compiler's time counts.
"""

import os
import tempfile
import time
from collections.abc import Callable, Iterator
from statistics import median
from unittest import mock

import numpy as np
import torch

import experiments
import gossip
import graphs

from .harness import Row, at_most

N, SAMPLES, D, BATCH = 16, 200, 20, 4
ROUNDS, EVERY, SEEDS, LR, L2 = 2000, 20, [0, 1], 0.1, 0.01
PERIOD, BETA = 50, 0.9  # of SVRG's snapshots, and STORM's momentum
GOAL = 8


class Storm(gossip.Method):
    def start(self, s, run):
        s.tracked = s.estimate = run.grad(s.x)

    def round(self, s, run):
        former, s.x = s.x, run.mix(s.x - run.lr * s.tracked)
        estimate = run.grad(s.x) + BETA * (s.estimate - run.grad(former))
        s.tracked, s.estimate = run.mix(s.tracked + estimate - s.estimate), estimate


class SVRG(gossip.Method):
    def start(self, s, run):
        s.snapshot = s.x
        s.tracked = s.estimate = s.exact = run.grad(s.x, full=True)

    def round(self, s, run):
        s.x = run.mix(s.x - run.lr * s.tracked)
        if (run.k + 1) % PERIOD == 0:
            s.snapshot, s.exact = s.x, run.grad(s.x, full=True)
        estimate = run.grad(s.x) + s.exact - run.grad(s.snapshot)
        s.tracked, s.estimate = run.mix(s.tracked + estimate - s.estimate), estimate


SWEEPS = {
    "D-PSGD and tracking": {"dpsgd": "dpsgd", "tracking": gossip.GradientTracking()},
    "STORM as a Method": {"storm": Storm()},
    "SVRG as a Method": {"svrg": SVRG()},
}


class Logistic:
    def __init__(self) -> None:
        random = np.random.default_rng(0)
        features = (random.normal(size=(N, SAMPLES, D)) + random.normal(size=(N, 1, D))) / np.sqrt(D)
        labels = np.where(features.sum(2) > random.normal(size=(N, SAMPLES)), 1, -1)
        self.margins = labels[..., None] * features
        self.W = graphs.metropolis(graphs.ring(N)).to_dense().numpy()
        self.optimum = np.zeros(D)
        for _ in range(1000):
            self.optimum -= 10 * self.differentiate(np.broadcast_to(self.optimum, (N, D)), self.margins).mean(0)
        self.least = self.evaluate(self.optimum)

    def evaluate(self, x: np.ndarray) -> float:
        return np.logaddexp(0, -self.margins @ x).mean() + L2 * (x @ x) / 2

    def differentiate(self, x: np.ndarray, batch: np.ndarray) -> np.ndarray:
        errors = 1 / (1 + np.exp(batch @ x[..., None]))
        return L2 * x - (errors * batch).mean(1)

    def run_loop(self, method: str, seed: int) -> float:
        random, workers = np.random.default_rng(seed), np.arange(N)[:, None]
        x = snapshot = np.zeros((N, D))
        tracked = estimate = exact = self.differentiate(x, self.margins)
        gaps = []
        for k in range(1, ROUNDS + 1):
            batch = self.margins[workers, random.integers(SAMPLES, size=(N, BATCH))]
            former, x = x, self.W @ (x - LR * (self.differentiate(x, batch) if method == "dpsgd" else tracked))
            if method != "dpsgd":
                new = self.differentiate(x, batch)
                if method == "storm":
                    new += BETA * (estimate - self.differentiate(former, batch))
                elif method == "svrg":
                    if k % PERIOD == 0:
                        snapshot, exact = x, self.differentiate(x, self.margins)
                    new += exact - self.differentiate(snapshot, batch)
                tracked, estimate = self.W @ (tracked + new - estimate), new
            if k % EVERY == 0:
                gaps.append(self.evaluate(x.mean(0)) - self.least)
        return gaps[-1]

    def run_sweep(self, algorithms: list, rounds: int = ROUNDS) -> list[float]:
        margins = torch.from_numpy(self.margins)

        def loss(x, i, j):
            return torch.nn.functional.softplus(-margins[i, j] @ x) + L2 * (x @ x) / 2

        problem = gossip.Problem(
            loss, N, np.zeros(D), samples=SAMPLES, batch=BATCH, optimum=self.optimum, vectorize=True
        )
        options = {
            "graph": "ring",
            "lr": LR,
            "rounds": rounds,
            "evaluate_every": EVERY,
            "compile": True,
            "progress": False,
        }
        with tempfile.TemporaryDirectory() as folder, mock.patch.dict(os.environ, XDG_CACHE_HOME=folder):
            runs = experiments.sweep(problem, over={"algorithm": algorithms, "seed": SEEDS}, folder=folder, **options)
            return [run["eval/average/suboptimality"] for run in runs]


def time_with_children(work: Callable[[], list[float]]) -> tuple[float, float]:
    """Return the processor seconds of a call, and the mean of its results."""

    def read_clock() -> float:
        return time.process_time() + os.times().children_user + os.times().children_system

    began = read_clock()
    gaps = work()
    return read_clock() - began, float(np.mean(gaps))


def measure(data: Logistic, name: str, turns: int = 3) -> Row:
    methods = SWEEPS[name]
    pairs = []
    for _ in range(turns):
        theirs, expected = time_with_children(lambda: [data.run_loop(each, seed) for each in methods for seed in SEEDS])
        ours, found = time_with_children(lambda: data.run_sweep(list(methods.values())))
        assert expected / 3 < found < 3 * expected  # The batches differ.
        pairs.append((ours, theirs))
    ours, theirs = map(median, zip(*pairs))
    ratio = median(toolkit / loops for toolkit, loops in pairs)
    return at_most(f"a compiled sweep of {name}", "NumPy loops", ratio, GOAL, f"{ours:.1f} s against {theirs:.2f} s")


def rows() -> Iterator[Row]:
    torch.set_num_threads(1)
    data = Logistic()
    data.run_sweep(["dpsgd"], rounds=2)  # for the imports
    for name in SWEEPS:
        yield measure(data, name)
