"""ClippedGossip: Byzantine-robust gossip that clips the difference to each neighbour (He et al. 2022, arXiv 2202.01545)."""

from dataclasses import dataclass

from torch import Tensor

from gossip.algorithm import Algorithm, Gradient, ModelState
from gossip.byzantine.robust import bound_
from gossip.network.network import Network
from gossip.state.memory import split_for_cache
from gossip.state.optimizer import LocalOptimizer, OptimizerFactory, sgd


@dataclass(frozen=True)
class ClippedGossip(Algorithm):
    """Self-centred clipping.

    .. math::
        x_i ← x_i − η g_i(x_i), \\quad
        x_i ← x_i + Σ_j W_{ij} \\, \\mathrm{clip}_τ(x_j − x_i), \\quad \\mathrm{clip}_τ(v) = v \\min(1, τ / ‖v‖)

    With τ = ∞ it is D-PSGD. W is symmetric, so the changes of two neighbours cancel, and Σ x is conserved. Disagreement
    shrinks more slowly than under D-PSGD while neighbours are farther apart than τ. A message is one model. It does not
    support overlap.

    Args:
        optimizer: a factory of the local optimizer.
        tau: the clipping radius τ > 0 for ‖x_j − x_i‖. Choose about the distance between honest neighbours.

    >>> import gossip, graphs, torch
    >>> zero = lambda x, workers, step: torch.zeros_like(x)
    >>> x = torch.tensor([[0.0], [0.0], [0.0], [300.0]])                        # worker 3 sends nonsense
    >>> *_, last = gossip.simulate(zero, ClippedGossip(tau=0.3), graphs.complete(4), 2, x0=x)
    >>> [round(v, 3) for v in last.x.squeeze(1).tolist()]
    [0.15, 0.15, 0.15, 299.55]
    """

    optimizer: OptimizerFactory = sgd
    tau: float = 1.0

    lends = True
    requires = frozenset({"doubly_stochastic", "symmetric", "contractive"})
    reads_gradient = False

    def __post_init__(self) -> None:
        if isinstance(self.tau, str) or not self.tau > 0:
            raise ValueError(
                f"tau must be positive, got {self.tau!r}. It is the clipping radius; choose about the distance between the "
                "models of honest neighbours."
            )

    def rate(self, W: Tensor) -> float | None:
        return super().rate(W) if self.tau == float("inf") else None

    def invariant(self, state: ModelState) -> tuple[Tensor, ...]:
        return (state.x,)

    def init(self, x: Tensor, net: Network) -> ModelState:
        return ModelState(x, LocalOptimizer(self.optimizer, x))

    def compute(self, state: ModelState, grad: Gradient) -> ModelState:
        state.opt.step(state.x, grad(state.x))
        return state

    def send(self, state: ModelState, net: Network) -> None:
        net.send(state.x)

    def receive(self, state: ModelState, net: Network) -> ModelState:
        """Move each model towards its neighbours, by differences that are clipped to the norm τ."""
        (received,) = net.receive_each()  # x_j, (m, K, d)
        for x, v, W in split_for_cache(state.x, received, net.weights.to(received)):
            if self.tau < float("inf"):
                bound_(v)  # makes an attacker's NaN and infinities finite, so that they can be clipped
            v.sub_(x[:, None])  # v_ij = x_j − x_i; empty slots have weight 0
            clip = (self.tau / v.norm(dim=2).clamp(min=1e-30)).clamp(max=1)  # min(1, τ / ‖v_ij‖)
            x[:, None].baddbmm_((W * clip)[:, None], v)  # x_i ← x_i + Σ_j W_ij clip_τ(v_ij)
        return state
