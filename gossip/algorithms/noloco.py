"""NoLoCo: DiLoCo with gossip in place of the all-reduce (Kolehmainen et al. 2025, arXiv 2506.10911)."""

import math
from dataclasses import dataclass, field
from functools import partial
from math import gcd

import torch
from torch import Tensor

from gossip.algorithm import Algorithm, Gradient
from gossip.algorithms.diloco import State
from gossip.compress.rounding import MessageDtype, dtype_of, rounded
from gossip.network.network import Network
from gossip.state.optimizer import OptimizerFactory, sgd
from gossip.step_size.pull import largest_pull
from graphs import Incompatible, Schedule
from graphs.numbers import whole, within


@dataclass(frozen=True)
class NoLoCo(Algorithm):
    """Low-communication training without an all-reduce: DiLoCo over any graph.

    .. math::
        θ_i &← θ_i − η \\, \\mathrm{opt}(g_i(θ_i)) \\; (H \\text{ times}), \\quad Δ_i = φ_i − θ_i \\\\
        G_i &= Σ_j W_{ij} Δ_j + c \\, (φ_i − Σ_j W_{ij} φ_j), \\quad φ_i ← \\mathrm{outer}(φ_i, G_i), \\quad θ_i ← φ_i

    H is the run's `local_steps`. The paper averages over a random pair in each round, `graphs.matchings(graphs.complete(n))`;
    its outer optimizer is SGD with momentum, m ← α m − β G, φ ← φ + m, and its γ is c β. The paper sends φ and Δ, but one row
    is enough: j sends θ_j + (c − 1) φ_j, and G_i = c φ_i − Σ_j W_ij sent_j. At W = 11ᵀ/n it is DiLoCo; with β = 1, α = 0 and
    c = 1 periodic gossip. Outer optimizers that are linear in G conserve the mean of the models. Under the asynchronous
    clock, each worker applies its outer momentum at other times, so the mean then fluctuates.

    Models converge to each other if the pull is weak enough: c β < 2 (1 − α²) over random pairs, where DiLoCo's 0.7 and 0.9
    are unstable with c = 1; c β (1 − λ_n) < 2 (1 + α) with a fixed W. A larger pull is refused. It does not support overlap.

    Args:
        optimizer: a factory of the inner optimizer (the paper: AdamW).
        outer: a factory of the outer optimizer; any element-wise torch optimizer.
        pull: c, the weight of the consensus term.
        fragments: cut the row into so many parts and exchange one of them in turn, see `DiLoCo`.
        message_dtype: "bfloat16" or "float16" to send rounded rows, as in `DPSGD`. It leaves the mean of G as it is.
        offload: keep φ, the message and the outer optimizer in host memory.

    >>> import gossip, graphs
    >>> b = torch.arange(8.0)[:, None]                                           # f_i(x) = (x − b_i)² / 2
    >>> pairs, gradient = graphs.matchings(graphs.complete(8)), lambda x, workers, step: x - b
    >>> *_, last = gossip.simulate(gradient, NoLoCo(), pairs, 100, x0=torch.zeros(1), local_steps=5)
    >>> round(float(last.x.mean()), 3)
    3.5
    """

    optimizer: OptimizerFactory = sgd
    outer: OptimizerFactory = partial(torch.optim.SGD, lr=0.7, momentum=0.5)
    pull: float = 1.0
    fragments: int = 1
    message_dtype: MessageDtype = field(default=None, kw_only=True)
    offload: bool = field(default=False, kw_only=True)

    lends = True
    reads_gradient = False
    conserves_without_rounds = False
    anchors = ("phi",)

    def __post_init__(self) -> None:
        dtype_of(self.message_dtype)
        within("pull", self.pull, 0, math.inf)
        whole("fragments", self.fragments, 1)
        if not self.pull:
            raise ValueError(
                f"pull={self.pull} lets the models drift apart. It draws the models of neighbours together. Start at 1."
            )

    def check(self, schedule: Schedule) -> None:
        """Besides `requires`: each fragment meets all rounds of the schedule."""
        super().check(schedule)
        if schedule.period is not None and gcd(schedule.period, self.fragments) > 1:
            raise Incompatible(
                f"NoLoCo with fragments={self.fragments} on a schedule of period {schedule.period}. The two have a common "
                "divisor, so each fragment would see only some of the rounds. Take another number of fragments."
            )
        limit = self._limit(schedule)
        if self.pull >= limit:
            raise Incompatible(
                f"NoLoCo with pull={self.pull:g} on this schedule. The models meet with a pull below {limit:.3g} only, and drift "
                "apart with more. Lower pull, or the learning rate or the momentum of outer."
            )

    def _limit(self, schedule: Schedule) -> float:
        """The largest stable c if it is known for the outer optimizer and the schedule, otherwise ∞."""
        outer = self.outer([torch.nn.Parameter(torch.zeros(1, 1))])
        outer = outer[0] if isinstance(outer, tuple) else outer
        if schedule.n == 1 or not isinstance(outer, torch.optim.SGD):
            return math.inf
        (group,) = outer.param_groups
        beta = float(group.get("initial_lr", group["lr"]))  # a schedule may begin at 0
        alpha = float(group["momentum"])
        if not beta:
            return math.inf
        return largest_pull(schedule, self.pull * beta, alpha, bool(group["nesterov"]), self.fragments) / beta

    @property
    def follows_rounds(self) -> bool:
        return self.fragments > 1

    def rate(self, W: Tensor) -> None:
        """None: it depends on the outer optimizer."""

    def invariant(self, state: State) -> tuple[Tensor, ...]:
        return (state.x,)

    def init(self, x: Tensor, net: Network) -> State:
        return State.begin(x, self.optimizer, self.outer, self.fragments, self.offload)

    def compute(self, state: State, grad: Gradient) -> State:
        state.opt.step(state.x, grad(state.x))
        return state

    def send(self, state: State, net: Network) -> None:
        x, phi, sent, _ = state.fragment(net.round)
        net.send(rounded(torch.add(x.to(phi.device), phi, alpha=self.pull - 1, out=sent), self.message_dtype))

    def receive(self, state: State, net: Network) -> State:
        x, phi, sent, outer = state.fragment(net.round)
        net.receive(sent)  # Σ_j W_ij sent_j, of which G is made in place
        outer.step(phi, sent.sub_(phi, alpha=self.pull).neg_())
        x.copy_(phi)
        return state
