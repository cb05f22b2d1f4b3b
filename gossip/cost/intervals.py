"""Rounds of equal simulated time: how many local steps each worker takes in each round, and how long they last."""

import numpy as np
import torch
from torch import Tensor

from gossip.cost.compute import Work

TOLERANCE = 1e-9  # relative; ten steps of 0.1 s complete an interval of 1 s, although their sum is rounded down
MAX_STEPS = 100_000  # the most local steps of one worker in one round
DRAWN_AT_ONCE = 4096  # step times per call of `work`, over all workers; one call per round would dominate the cost


class Intervals:
    """Counts the local steps in rounds of `interval` seconds. A worker takes steps until their total time reaches the interval.

    .. math:: H_i^k = \\min \\{H ≥ 1 : Σ_{t = s}^{s + H − 1} T_i^t ≥ \\mathrm{interval}\\}, \\quad s = Σ_{l < k} H_i^l

    This is the rule of `gossip.wrap(…, interval=…)`. The interval begins when the worker's last exchange has ended, so the
    counts depend on `work` alone, and every process finds the same. An instance is itself a model of compute times, whose
    step k is all local steps of round k; a `Timeline` takes it in the place of `work`.

    Args:
        work: the seconds T of single steps.
        n: number of workers.
        interval: in seconds.

    >>> import gossip
    >>> from gossip.cost.intervals import Intervals
    >>> intervals = Intervals(gossip.work.Constant((1.0, 2.0, 8.0)), n=3, interval=5.0)
    >>> intervals.count_steps(rounds=2).tolist()
    [10, 6, 2]
    """

    def __init__(self, work: Work, n: int, interval: float) -> None:
        self.work = work
        self.n = n
        self.interval = interval
        self._steps = [np.zeros(n, dtype=np.int64)]  # each worker's step count before each round
        self._seconds: list[np.ndarray] = []  # each worker's compute time in each round
        self._lookahead = 8  # the number of steps that are searched for the end of a round
        self._first_drawn = self._steps[0]
        self._drawn = np.empty((0, n))

    def __call__(self, workers: Tensor, steps: Tensor) -> Tensor:
        rounds = steps.tolist()
        self.count_steps(max(rounds, default=-1) + 1)
        seconds = [self._seconds[round][worker] for worker, round in zip(workers.tolist(), rounds)]
        return torch.tensor(seconds, dtype=torch.float64)

    def count_steps(self, rounds: int) -> np.ndarray:
        """Return each worker's total number of local steps (n,) in the first `rounds` rounds."""
        while len(self._steps) <= rounds:
            self._add_round()
        return self._steps[rounds]

    def count_rounds(self, steps: float) -> int:
        """Return the smallest number of rounds after which the workers' mean step count is at least `steps`."""
        rounds = 1
        while self.count_steps(rounds).mean() < steps * (1 - TOLERANCE):
            rounds += 1
        return rounds

    def _add_round(self) -> None:
        first = self._steps[-1]
        while True:
            ends = self._draw_seconds(first).cumsum(0)
            is_over = ends >= self.interval * (1 - TOLERANCE)
            if is_over[-1].all():
                break
            if self._lookahead == MAX_STEPS:
                worker = int(is_over[-1].argmin())
                raise ValueError(
                    f"interval={self.interval:g}, but {MAX_STEPS:,} local steps of worker {worker} take only "
                    f"{ends[-1, worker]:g} s, and a round cannot have more steps. Use a shorter interval, or a cost model with "
                    "longer steps."
                )
            self._lookahead = min(2 * self._lookahead, MAX_STEPS)
        last = is_over.argmax(0)
        self._seconds.append(ends[last, np.arange(self.n)])
        self._steps.append(first + last + 1)

    def _draw_seconds(self, first: np.ndarray) -> np.ndarray:
        """Return the durations (lookahead, n) of each worker's next steps, starting at the step numbers `first` (n,)."""
        steps = first + np.arange(self._lookahead)[:, None]
        if (steps[-1] >= self._first_drawn + len(self._drawn)).any():
            count = max(self._lookahead, DRAWN_AT_ONCE // self.n)
            numbers = torch.from_numpy(first) + torch.arange(count)[:, None]
            seconds = self.work(torch.arange(self.n).repeat(count), numbers.flatten())
            self._drawn = seconds.view(count, self.n).numpy()
            self._first_drawn = first
        return self._drawn[steps - self._first_drawn, np.arange(self.n)]
