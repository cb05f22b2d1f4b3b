"""A recorded round of D-PSGD on a `gossip.Problem` with its evaluation, against a NumPy script that computes the same numbers.

The workers form a ring, and each has a least-squares loss of 20 samples in 10 dimensions, in float64. The script loops over the
workers. A turn is the median processor time from one evaluation to the next, so it includes writing the record, and leaves out
the start-up, compiling and the occasional checks of compiled rounds.
"""

import time
from collections.abc import Iterator
from statistics import median
from unittest import mock

import numpy as np
import torch

import experiments
import gossip
import graphs
from experiments.api.result import Result
from experiments.record.writing import Writer

from .harness import Row, at_most

SAMPLES, D, LR = 20, 10, 0.1
GOALS = {(16, False): 20, (100, False): 20, (16, True): 5}  # by n, and by whether `vectorize` and `compile` are set
STATISTICS = {"mean": "mean", "worst": "max", "best": "min", "std": "std"}  # the methods of an array


class LeastSquares:
    def __init__(self, n: int) -> None:
        random = np.random.default_rng(0)
        self.n = n
        self.features = random.normal(size=(n, SAMPLES, D))
        self.targets = random.normal(size=(n, SAMPLES))
        self.optimum = np.linalg.lstsq(self.features.reshape(-1, D), self.targets.ravel(), rcond=None)[0]
        self.least_loss = np.mean((self.features @ self.optimum - self.targets) ** 2) / 2

    def evaluate(self, x: np.ndarray) -> dict[str, float]:
        average = x.mean(0)
        models = np.vstack([x, average])
        losses, gradients = np.zeros(len(models)), np.zeros_like(models)
        for features, targets in zip(self.features, self.targets):
            residuals = models @ features.T - targets
            losses += (residuals**2).sum(1)
            gradients += residuals @ features
        losses /= 2 * SAMPLES * self.n
        metrics = {
            "suboptimality": losses - self.least_loss,
            "distance": np.linalg.norm(models - self.optimum, axis=1),
            "loss": losses,
            "gradient_norm": np.linalg.norm(gradients, axis=1) / (SAMPLES * self.n),
        }
        point = {"consensus/distance": ((x - average) ** 2).sum() / self.n, "consensus/norm": average @ average}
        for name, values in metrics.items():
            point[f"eval/average/{name}"] = values[-1]
            for kind, method in STATISTICS.items():
                point[f"eval/{kind}/{name}"] = getattr(values[:-1], method)()
        return point

    def run_script(self, rounds: int) -> tuple[list[float], dict[str, float]]:
        """Return the processor time at each evaluation, and the last one's numbers."""
        W = graphs.metropolis(graphs.ring(self.n)).to_dense().numpy()
        x, g, losses = np.zeros((self.n, D)), np.empty((self.n, D)), np.empty(self.n)
        times, point = [], {}
        for _ in range(rounds):
            for i in range(self.n):
                residuals = self.features[i] @ x[i] - self.targets[i]
                g[i] = residuals @ self.features[i] / SAMPLES
                losses[i] = residuals @ residuals / (2 * SAMPLES)
            x = W @ (x - LR * g)
            point = self.evaluate(x) | {"train/loss": losses.mean()}
            times.append(time.process_time())
        return times, point

    def run_toolkit(self, rounds: int, is_fast: bool) -> tuple[list[float], Result]:
        A, b = torch.from_numpy(self.features), torch.from_numpy(self.targets)
        problem = gossip.Problem(
            lambda x, i: (A[i] @ x - b[i]).square().mean() / 2,
            self.n,
            np.zeros(D),
            optimum=self.optimum,
            vectorize=is_fast,
        )
        times = []

        def log(writer, evaluation, original=Writer.log):
            times.append(time.process_time())
            original(writer, evaluation)

        options = {"rounds": rounds, "evaluate_every": 1, "compile": is_fast, "folder": None, "progress": False}
        with mock.patch.object(Writer, "log", log):
            return times, experiments.run(problem, algorithm="dpsgd", graph=graphs.ring(self.n), lr=LR, **options)


def measure(n: int, is_fast: bool, turns: int = 5) -> Row:
    data = LeastSquares(n)
    rounds = (1600 if is_fast else 800) // n
    pairs = []
    for _ in range(turns):
        script_times, point = data.run_script(rounds)
        toolkit_times, result = data.run_toolkit(rounds, is_fast)
        np.testing.assert_allclose([result[key] for key in point], list(point.values()), rtol=1e-8, atol=1e-12)
        pairs.append((np.median(np.diff(toolkit_times)), np.median(np.diff(script_times))))
    ours, theirs = (1e3 * median(seconds) for seconds in zip(*pairs))
    figure = f"a round with its evaluation, n={n}" + (", vectorize and compile" if is_fast else "")
    ratio = float(median(toolkit / script for toolkit, script in pairs))
    return at_most(figure, "a NumPy script", ratio, GOALS[n, is_fast], f"{ours:.2f} ms against {theirs:.2f} ms")


def rows() -> Iterator[Row]:
    torch.set_num_threads(1)
    for n, is_fast in GOALS:
        yield measure(n, is_fast)
