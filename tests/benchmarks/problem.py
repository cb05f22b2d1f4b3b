"""A compiled round of D-PSGD on a `gossip.Problem`, against a NumPy script that has the gradients of all workers in closed form.

Nine workers form a ring, and each has a least-squares loss of 20 samples in 10 dimensions, in float64. The rounds are timed as
in `compiled_rounds`, after the script has reached the toolkit's models in a short run.
"""

from collections.abc import Iterator
from functools import partial

import numpy as np
import torch

import gossip
import graphs

from .compiled_rounds import ALGORITHMS, CHECKED_ROUNDS, N, run_script, time_turns
from .harness import Row

SAMPLES, D = 20, 10
GOALS = {False: 1.0, True: 0.25}  # by `vectorize`


def measure(vectorize: bool, turns: int = 3) -> Row:
    random = np.random.default_rng(0)
    features, targets = random.normal(size=(N, SAMPLES, D)), random.normal(size=(N, SAMPLES))
    A, b = torch.from_numpy(features), torch.from_numpy(targets)
    problem = gossip.Problem(lambda x, i: (A[i] @ x - b[i]).square().mean() / 2, N, np.zeros(D), vectorize=vectorize)

    def gradient(x: np.ndarray, workers: object, step: int) -> np.ndarray:
        residuals = features @ x[..., None] - targets[..., None]
        return (features.transpose(0, 2, 1) @ residuals)[..., 0] / SAMPLES

    def simulate(every: int) -> Iterator[gossip.Record]:
        rounds = (turns + 1) * every
        return gossip.simulate(problem, ALGORITHMS["D-PSGD"], graphs.ring(N), rounds, every=every, compile=True)

    script = partial(run_script, "D-PSGD", gradient, np.zeros((N, D)))
    torch.testing.assert_close(
        next(simulate(CHECKED_ROUNDS)).x, torch.from_numpy(script(CHECKED_ROUNDS)), rtol=1e-9, atol=0
    )
    return time_turns(f"least squares, n={N}, vectorize={vectorize}", simulate, script, GOALS[vectorize], turns)


def rows() -> Iterator[Row]:
    torch.set_num_threads(1)
    yield from map(measure, GOALS)
