"""Private heads: personalized D-PSGD, in which chosen parameters are trained but never sent."""

import dataclasses
import fnmatch
import itertools
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cached_property

import torch
from torch import Tensor

from gossip.algorithm import Algorithm, Gradient, ModelState
from gossip.network.network import Network
from gossip.state.layout import Layout
from gossip.state.optimizer import LocalOptimizer, OptimizerFactory, sgd


@dataclass(frozen=True)
class PrivateHeads(Algorithm):
    """Personalized models: a shared body u, and a head v that each worker keeps to itself.

    .. math:: u_i ← Σ_j W_{ij} (u_j − η ∇_u f_j(u_j, v_j)), \\quad v_i ← v_i − η ∇_v f_i(u_i, v_i)

    Evaluate it on each worker's own test set (`worker_tests=`). A message holds only the body. Operations on whole models still
    include the heads: the broadcast at the start, checkpoints, the averaged model and the state transfer to a joining worker. The
    method does not support overlap.

    Args:
        optimizer: a factory of the local optimizer.
        private: names of parameters or modules, or patterns such as "*.bias". None is the last layer, or nothing in a task
            without layers. `wrap` knows the names from `model=`, or from an optimizer of `named_parameters()`.
        layout: the model's layout, which the trainer and `wrap` fill in.

    >>> import gossip, graphs
    >>> heads = PrivateHeads(private="bias", layout=Layout.of(torch.nn.Linear(2, 1)))
    >>> x0 = torch.tensor([[0.0, 0.0, 0.0], [2.0, 2.0, 2.0]])
    >>> next(gossip.simulate(lambda x, *_: 0 * x, heads, graphs.complete(2), 1, x0=x0)).x.tolist()
    [[1.0, 1.0, 0.0], [1.0, 1.0, 2.0]]
    """

    optimizer: OptimizerFactory = sgd
    private: str | Sequence[str] | None = None
    layout: Layout | None = field(default=None, repr=False)

    lends = True
    personalizes = True
    unites = False
    reads_gradient = False

    def __post_init__(self) -> None:
        if self.private is not None:
            names = [self.private] if isinstance(self.private, str | int) else self.private
            object.__setattr__(self, "private", tuple(map(str, names)))

    def bind(self, layout: Layout) -> "PrivateHeads":
        """Return the algorithm for a model's layout. Raise `ValueError` if `private` matches no parameter, or all of them."""
        bound = dataclasses.replace(self, layout=layout)
        if not bound._shared:
            raise ValueError(
                f"private={self.private!r} covers the whole model, so nothing would be sent. Name only some of "
                f"{_format_names(layout)}."
            )
        return bound

    @cached_property
    def _shared(self) -> list[slice]:
        """The slices of the flat parameter vector that are shared with the neighbours."""
        if self.layout is None and self.private:
            raise ValueError(
                f"private={self.private!r} names parameters, but the task has no model. Pass layout=gossip.Layout.of(model)."
            )
        if self.layout is None or self.private == ():
            return [slice(None)]
        private = _select_parameters(self.layout, self.private)
        ranges = []
        start = 0
        for is_private, group in itertools.groupby(
            zip(self.layout.names, self.layout.sizes), lambda p: p[0] in private
        ):
            stop = start + sum(size for _, size in group)
            if not is_private:
                ranges.append(slice(start, stop))
            start = stop
        return ranges

    def rate(self, W: Tensor) -> None:
        """Return None, because the private heads never reach consensus."""

    def invariant(self, state: ModelState) -> tuple[Tensor, ...]:
        return (state.x,)

    def init(self, x: Tensor, net: Network) -> ModelState:
        return ModelState(x, LocalOptimizer(self.optimizer, x))

    def compute(self, state: ModelState, grad: Gradient) -> ModelState:
        state.opt.step(state.x, grad(state.x))  # u_i ← u_i − η ∇_u f_i, v_i ← v_i − η ∇_v f_i
        return state

    def send(self, state: ModelState, net: Network) -> None:
        net.send(torch.cat([state.x[:, columns] for columns in self._shared], 1))  # u_i

    def receive(self, state: ModelState, net: Network) -> ModelState:
        """Mix the bodies, and write them back into the models."""
        parts = [state.x[:, columns] for columns in self._shared]
        body = torch.cat(parts, 1)
        net.receive(body)  # u_i ← Σ_j W_ij u_j
        for part, mixed in zip(parts, body.split([part.shape[1] for part in parts], 1)):
            part.copy_(mixed)
        return state


def _select_parameters(layout: Layout, patterns: Sequence[str] | None) -> set[str]:
    """Return the names of the parameters that match a pattern. Without patterns, return those of the last layer."""
    last = layout.names[-1]
    if last.startswith("parameter "):
        raise ValueError(
            "PrivateHeads selects parameters by name, but this optimizer's parameters have no names. Pass model= to gossip.wrap."
        )
    selected: set[str] = set()
    for pattern in patterns or [last.rpartition(".")[0] or last]:
        found = {name for name in layout.names if fnmatch.fnmatchcase(f"{name}.", f"{pattern}.*")}
        if not found:
            raise ValueError(f"private={pattern!r} matches no trained parameter. Choose from {_format_names(layout)}.")
        selected |= found
    return selected


def _format_names(layout: Layout) -> str:
    names = layout.names
    return ", ".join(names if len(names) <= 12 else (*names[:4], "…", *names[-8:]))
