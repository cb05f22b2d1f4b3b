"""Private SGD: differentially private D-PSGD, with clipping and Gaussian noise (Cyffers et al. 2022, arXiv 2206.05091)."""

from dataclasses import dataclass, field
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor

from gossip import rng
from gossip.algorithm import Algorithm, Gradient
from gossip.network.network import Network
from gossip.privacy import noisy, refuse_noise
from gossip.state.optimizer import LocalOptimizer, OptimizerFactory, sgd
from graphs import slem
from graphs.numbers import whole


class State(NamedTuple):
    """The state of `PrivateSGD`.

    Attributes:
        x: the models.
        g: a scratch buffer for the noisy gradients.
        key: the random key of each worker's noise, (m,).
        t: how often noise has been drawn, (m,).
        opt: the local optimizer.
    """

    x: Tensor
    g: Tensor
    key: Tensor
    t: Tensor
    opt: Any


@dataclass(frozen=True)
class PrivateSGD(Algorithm):
    """D-PSGD with local differential privacy (DP-D-SGD), and Muffliato-SGD.

    .. math::
        g_i ← g_i \\min(1, C / ‖g_i‖) + \\mathcal N(0, (σ C / B)^2), \\quad x_i ← x_i − η g_i, \\quad
        x_i ← Σ_j W_{ij} x_j \\; (T \\text{ times})

    With B = 1 the gradient of a whole batch is clipped. With B > 1 it must be the sum of the clipped gradients of at most B
    distinct examples, divided by B; the command and `simulate` arrange that for the toolkit's tasks. In both cases, replacing
    one example moves g by at most 2 C / B. An example that was in s batches so has (ε, δ)-privacy with ε =
    `gossip.privacy.epsilon(σ, s, δ)`, whatever is done with the gradients later. For T > 1 (Muffliato) see
    `gossip.privacy.pairwise_loss`. A message is one model, and there are T a round. Without noise and C = ∞ it is D-PSGD. It
    does not support overlap.

    Under `wrap`, the noise is secret by default. In `simulate` and the command it follows from the run's seed: a run can be
    repeated, and whoever knows the seed can subtract the noise. To protect real data there, set `secret=True`.

    Args:
        optimizer: a factory of the local optimizer.
        clip: C > 0, the norm to which gradients are clipped. It has no default.
        sigma: σ ≥ 0, the noise multiplier; it has no default.
        batch: B, the number of examples that are clipped separately.
        exchanges: T, the number of gossip steps per round.
        secret: draw all noise from the operating system. It is then fresh however a run is continued, and no checkpoint or
            record can reveal it. None means True under `wrap`, and else False. Any number but 0 counts as True, and is not kept.
        clipped_examples: state that your own loop or gradient function clips each example. Without it, they refuse B > 1.

    >>> import gossip, graphs
    >>> b = torch.arange(8.0)[:, None]                                           # f_i(x) = (x − b_i)² / 2
    >>> algorithm = PrivateSGD(clip=4.0, sigma=1.0, exchanges=3)
    >>> gradient = lambda x, workers, step: x - b[workers]
    >>> *_, last = gossip.simulate(gradient, algorithm, graphs.ring(8), 50, x0=torch.zeros(1))
    >>> bool((last.x.mean() - 3.5).abs() < 1), round(gossip.privacy.epsilon(1.0, 50))
    (True, 159)
    """

    optimizer: OptimizerFactory = sgd
    clip: float | None = None
    sigma: float | None = None
    batch: int = 1
    exchanges: int = 1
    secret: bool | int | None = field(default=None, repr=False)
    clipped_examples: bool = field(default=False, kw_only=True, repr=False)

    lends = True
    adds_noise = True

    def __post_init__(self) -> None:
        refuse_noise(self.clip, self.sigma)
        whole("batch", self.batch, 1)
        whole("exchanges", self.exchanges, 1)
        if self.secret is not None:
            object.__setattr__(self, "secret", True if self.secret else 0)

    def rate(self, W: Tensor) -> float | None:
        return None if self.sigma else slem(W) ** self.exchanges

    def invariant(self, state: State) -> tuple[Tensor, ...]:
        return () if self.sigma else (state.x,)

    def init(self, x: Tensor, net: Network) -> State:
        key = rng.key(net.seed, "noise 0", net.workers).to(x.device)
        return State(x, torch.zeros_like(x), key, torch.zeros_like(key), LocalOptimizer(self.optimizer, x))

    def restart(self, state: State, x: Tensor, rows: Tensor, net: Network) -> State:
        """Restart all workers from the largest count of random draws, because noise that is used twice could be subtracted."""
        new = super().restart(state, x, rows, net)
        new.t.fill_(net.gather(state.t[rows]).max())
        return new

    def compute(self, state: State, grad: Gradient) -> State:
        """Step along the clipped gradient plus Gaussian noise."""
        sigma = cast("float", self.sigma) / self.batch  # σ / B
        key = None if self.secret else rng.key(0, "step", state.key, state.t)
        # g_i ← g_i min(1, C / ‖g_i‖) + N(0, (σ C / B)²)
        noisy(grad(state.x), cast("float", self.clip), sigma, key, out=state.g)
        state.t.add_(1)
        state.opt.step(state.x, state.g)  # x_i ← x_i − η g_i
        return state

    def send(self, state: State, net: Network) -> None:
        net.send(state.x)

    def receive(self, state: State, net: Network) -> State:
        # x_i ← Σ_j W_ij x_j, T times
        net.receive(state.x)
        for _ in range(self.exchanges - 1):
            net.mix(state.x)
        return state
