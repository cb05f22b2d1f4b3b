"""AD-PSGD: asynchronous D-PSGD, in which a worker averages with one random neighbour (Lian et al. 2018, arXiv 1710.06952).

This file has no update of its own. The gradient step is `DPSGD.compute` in dpsgd.py, and the average is D-PSGD's x ← W x on a
network of only the two workers, with the weight 1/2, which network/pair_weight.py defines. A clock calls both:

- In a simulation, `AsynchronousRun._run_events` in clocks/asynchronous/run.py. For the default options on a CPU, `_run_pairs`
  below it writes out both lines of the formula, with the same result.
- In real processes, `Live.step` and `Live._complete_exchange` in clocks/live/clock.py.
"""

from dataclasses import dataclass

from torch import Tensor

from gossip.algorithms.dpsgd import DPSGD
from gossip.network.pair_weight import PAIR_WEIGHT
from graphs import static
from graphs.analysis.moments import MAX_WORKERS
from graphs.analysis.pair_averaging import contraction_in_turns, sample_contraction_in_turns, union_graph


@dataclass(frozen=True)
class ADPSGD(DPSGD):
    """Asynchronous decentralized parallel SGD (Lian et al. 2018, arXiv 1710.06952).

    .. math:: x_i, x_j ← (x_i + x_j) / 2, \\quad x_i ← x_i − η g_i(\\hat x_i)

    There are no rounds. When worker i has a gradient, it averages its model x_i (d,) with that of one random neighbour j, and
    applies the gradient. That gradient was taken at x̂_i, the model that the worker had when it began to compute. The graph must
    be undirected and connected. A message is one model.

    `DPSGD` under an asynchronous clock is the same method, with the same results and checkpoints. `simulate` runs this class
    with `clock=gossip.Asynchronous()`, unless you pass such a clock with other options. `wrap` runs it with `clock="live"`, and
    returns a `LiveOptimizer`.

    Args:
        optimizer: a factory of the local optimizer, for example `functools.partial(torch.optim.SGD, lr=0.1)`.
        message_dtype: "bfloat16" or "float16" to send rounded models, as in `DPSGD`.

    >>> import torch, gossip, graphs
    >>> cost = gossip.Cost(gossip.work.Slow(gossip.work.Constant(1.0), factor=10.0, workers=[0]))   # worker 0 is slow
    >>> b = torch.ones(8, 1)                                                     # f_i(x) = (x − b_i)² / 2
    >>> gradient = lambda x, workers, step: x - b[workers]
    >>> for algorithm in (gossip.DPSGD(), ADPSGD()):
    ...     *_, last = gossip.simulate(gradient, algorithm, graphs.ring(8), 100, x0=torch.zeros(1), cost=cost)
    ...     print(round(float(last.model), 2), round(last.seconds))
    1.0 1000
    1.0 113
    """

    needs_asynchronous_clock = True

    def rate(self, W: Tensor) -> float | None:
        """Return the factor per round of n exchanges on the edges of W, for equally fast workers. See `gossip.consensus_rate`.

        It is exact up to 256 workers. Above that, it is estimated from seeded runs. For the factor of a synchronous round with
        the weights W, use `graphs.slem(W)`.
        """
        if self.get_message_dtype() is not None or PAIR_WEIGHT != 0.5:
            return None
        find_rate = contraction_in_turns if len(W) <= MAX_WORKERS else sample_contraction_in_turns
        return find_rate(union_graph(static(W)))

    def _name_in_checkpoints(self) -> str:
        """Return "DPSGD" for this class too, so that either class can load the checkpoints of a live run."""
        return "DPSGD" if type(self) is ADPSGD else super()._name_in_checkpoints()
