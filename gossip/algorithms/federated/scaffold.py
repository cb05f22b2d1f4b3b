"""SCAFFOLD: FedAvg with control variates against the drift of local steps (Karimireddy et al. 2020, arXiv 1910.06378)."""

from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gossip.algorithm import Gradient
from gossip.algorithms.federated.fedavg import FedAvg
from gossip.network.network import Network


class State(NamedTuple):
    """The state of `SCAFFOLD`: that of `FedAvg`, and four more fields.

    Attributes:
        c: the server's control variate, as each worker last received it.
        c_local: c_i, each worker's control variate.
        change: the sum of g_i − c_i over the steps of this round.
        steps: the number of these steps, (m, 1).
    """

    x: Tensor
    sampled: Tensor
    fetched: Tensor
    drawn: Tensor
    opt: Any
    c: Tensor
    c_local: Tensor
    change: Tensor
    steps: Tensor


@dataclass(frozen=True)
class SCAFFOLD(FedAvg):
    """`FedAvg` with corrected gradients: option II of the paper, with a global step size of 1.

    .. math::
        x_i &← x_i − η (g_i(x_i) − c_i + c) \\; (K \\text{ times}), \\quad c_i^+ = \\text{the mean of these } g_i \\\\
        c &← c + Σ_{i ∈ S} n_i (c_i^+ − c_i) / Σ_j n_j

    For plain SGD, c_i⁺ equals the paper's c_i − c + (x − x_i) / (K η). The mean of the gradients remains valid with momentum or a
    changing η. The paper has equal n_i. All control variates start at 0, also after a failure. A small constant η reaches the
    exact optimum on heterogeneous data, also with sampled workers. A message is two models. It does not support overlap. `KGT` is
    the form for a graph.

    Args:
        optimizer, count, samples: as in `FedAvg`.

    >>> import gossip, graphs
    >>> h, b = torch.tensor([[1.0], [3.0]]), torch.tensor([[1.0], [-1.0]])       # f_i(x) = h_i (x − b_i)² / 2
    >>> gradient = lambda x, workers, step: h[workers] * (x - b[workers])
    >>> *_, last = gossip.simulate(gradient, SCAFFOLD(count=1), graphs.complete(2), 99, x0=torch.zeros(1), local_steps=2)
    >>> round(float(last.model), 3)                                              # (1·1 + 3·(−1)) / (1 + 3)
    -0.5
    """

    exact = True
    momenta = ("c", "c_local", "change")
    optimizer_input = "the corrected gradient"

    def init(self, x: Tensor, net: Network) -> Any:
        c, c_local, change = (torch.zeros_like(x) for _ in range(3))
        return State(*super().init(x, net), c, c_local, change, x.new_zeros(len(x), 1, dtype=torch.int64))

    def compute(self, state: Any, grad: Gradient) -> Any:
        difference = grad(state.x) - state.c_local
        state.change.add_(difference)
        state.steps.add_(1)
        state.opt.step(state.x, difference.add_(state.c))  # x_i ← x_i − η (g_i − c_i + c)
        return state

    def send(self, state: Any, net: Network) -> None:
        """Update c_i. Then send the model, and a vector whose weighted mean over the sampled workers is the new c."""
        sample, _ = self._weigh_sample(state, net)
        sizes = [1.0 if self.samples is None else self.samples[worker] for worker in net.meter.ids]
        fraction = sum(sizes[row] for row in sample) / (sum(sizes) or 1)  # Σ_{i ∈ S} n_i / Σ_j n_j
        state.c_local.add_(state.change.div_(state.steps.clamp(min=1)))  # c_i ← c_i⁺; idle workers add 0
        state.c.add_(state.change, alpha=fraction)
        state.change.zero_()
        state.steps.zero_()
        super().send(state, net)

    def _get_message(self, state: Any) -> tuple[Tensor, ...]:
        return state.x, state.c
