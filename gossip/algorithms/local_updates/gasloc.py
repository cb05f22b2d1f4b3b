"""GASLoC: local steps, then gossip with an outer momentum that also accelerates it (Cagnasso et al. 2026, arXiv 2606.11081)."""

import math
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gossip.algorithm import Algorithm, Gradient
from gossip.compress.rounding import MessageDtype, dtype_of, rounded
from gossip.network.network import Network
from gossip.state.memory import maybe_offload, on_device_of
from gossip.state.optimizer import LocalOptimizer, OptimizerFactory, sgd
from gossip.step_size.pull import largest_pull
from graphs import Incompatible, Schedule
from graphs.numbers import within


class State(NamedTuple):
    """The state of `GASLoC`.

    Attributes:
        x: θ, the models.
        phi: φ, the models after the last exchange.
        ahead: φ − y⁻.
        sent: a scratch buffer for y.
        opt: the inner optimizer.
    """

    x: Tensor
    phi: Tensor
    ahead: Tensor
    sent: Tensor
    opt: Any


@dataclass(frozen=True)
class GASLoC(Algorithm):
    """Gossip with local steps and Nesterov's outer momentum.

    .. math::
        θ_i &← θ_i − η \\, \\mathrm{opt}(g_i(θ_i)) \\; (H \\text{ times}), \\quad y_i = φ_i + λ (θ_i − φ_i) \\\\
        φ_i &← y_i + c \\, Σ_j W_{ij} (y_j − y_i) + β (y_i − y_i^-), \\quad θ_i ← φ_i

    H is the run's `local_steps` (30 in the paper), and y⁻ is the y of the previous round, or at first the initial model. c (I −
    W) is the paper's α Λ, where Λ is the Laplacian of the round's graph; for pairs, α = c / 2. The paper draws random pairs in
    each round, `graphs.random_circle(n, 1)`, or a random ring, `graphs.random_circle(n, 2)`.

    This rule is the paper's equation (2), which the paper analyses. The defaults are this library's. The paper's experiments run
    its Algorithm 1 instead, an outer Nesterov step along φ − W θ, which gives different results. Algorithm 1 is `NoLoCo` with
    `pull=1` and such an outer optimizer. In the command it is `recipe=gasloc`, which therefore does not run this class.

    The paper gives slow workers fewer local steps. Nothing in the rule depends on H, so each worker's data is weighted by its
    number of steps. With `interval`, workers take as many steps as fit into a given time.

    The mean of the models takes DiLoCo's outer step, a Nesterov step with λ and β along the mean pseudo-gradient. With λ = 1, β =
    0 and c = 1 the method is periodic gossip. The momentum also holds past gossip steps, so the models converge to each other
    only if c < 2 (1 − β²) with random pairs, and c (1 − λ_n) < 2 (1 + β) with a fixed W. A larger `pull` is refused. The method
    does not support overlap. After the loss or arrival of a worker, the momentum restarts at zero.

    Args:
        optimizer: a factory of the inner optimizer.
        outer_lr: λ, the outer learning rate.
        beta: β in [0, 1), the outer momentum.
        pull: c, the step size of the gossip.
        message_dtype: "bfloat16" or "float16" to send rounded rows, as in `DPSGD`. It leaves the mean of the models as it is.
        offload: keep φ, the momentum and the message in host memory.

    >>> import gossip, graphs
    >>> b = torch.arange(8.0)[:, None]                                           # f_i(x) = (x − b_i)² / 2
    >>> pairs, gradient = graphs.matchings(graphs.complete(8)), lambda x, workers, step: x - b[workers]
    >>> *_, last = gossip.simulate(gradient, GASLoC(), pairs, 100, x0=torch.zeros(1), local_steps=5)
    >>> round(float(last.x.mean()), 3)
    3.5
    """

    optimizer: OptimizerFactory = sgd
    outer_lr: float = 1.0
    beta: float = 0.5
    pull: float = 1.0
    message_dtype: MessageDtype = field(default=None, kw_only=True)
    offload: bool = field(default=False, kw_only=True)

    lends = True
    reads_gradient = False
    conserves_without_rounds = False
    anchors = ("phi",)

    def __post_init__(self) -> None:
        dtype_of(self.message_dtype)
        within("beta", self.beta, 0, 1)
        for name, size in (("outer_lr", self.outer_lr), ("pull", self.pull)):
            within(name, size, 0, math.inf)
            if not size:
                raise ValueError(f"{name} must be positive, got {size}")

    def check(self, schedule: Schedule) -> None:
        """Check `requires`, and that `pull` is small enough for the models to converge to each other."""
        super().check(schedule)
        if schedule.n > 1 and self.pull >= (limit := largest_pull(schedule, self.pull, self.beta)):
            raise Incompatible(
                f"GASLoC needs a pull below {limit:.3g} on this schedule with beta={self.beta:g}, got pull={self.pull:g}. The "
                "models would drift apart. Lower pull or beta."
            )

    def rate(self, W: Tensor) -> None:
        """Return None, because momentum makes the disagreement oscillate, so there is no fixed consensus rate."""

    def invariant(self, state: State) -> tuple[Tensor, ...]:
        return (state.x,)

    def init(self, x: Tensor, net: Network) -> State:
        phi = maybe_offload(x, self.offload).clone()
        return State(x, phi, torch.zeros_like(phi), torch.zeros_like(phi), LocalOptimizer(self.optimizer, x))

    def compute(self, state: State, grad: Gradient) -> State:
        state.opt.step(state.x, grad(state.x))  # θ_i ← θ_i − η opt(g_i(θ_i))
        return state

    def send(self, state: State, net: Network) -> None:
        torch.lerp(state.phi, state.x.to(state.phi.device), self.outer_lr, out=state.sent)  # y_i = φ_i + λ (θ_i − φ_i)
        net.send(rounded(state.sent, self.message_dtype))

    def receive(self, state: State, net: Network) -> State:
        """Set φ and the models to the mixed y plus the outer momentum."""
        # This comes first, so that a failure leaves the models unchanged.
        mixed = state.sent
        net.receive(mixed, scale=self.pull)  # y_i + c Σ_j W_ij (y_j − y_i)
        with on_device_of(state.x, state.phi) as theta:
            # The mixing has overwritten y, so it is computed again, in the buffer of θ.
            y = torch.lerp(state.phi, theta, self.outer_lr, out=theta)  # y_i = φ_i + λ (θ_i − φ_i)
            change = state.ahead.add_(state.phi.sub_(y), alpha=-1)  # y_i − y_i⁻ = (φ_i − y_i⁻) − (φ_i − y_i)
            momentum = change.mul_(self.beta)
            torch.add(mixed, momentum, out=state.phi)  # φ_i ← y_i + c Σ_j W_ij (y_j − y_i) + β (y_i − y_i⁻)
            torch.sub(state.phi, y, out=state.ahead)  # φ_i − y_i⁻ for the next round
            theta.copy_(state.phi)  # θ_i ← φ_i
        return state
