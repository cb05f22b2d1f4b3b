"""Exchanges that leave out workers with NaN or an infinity: the others continue, and these get their neighbours' average."""

import math
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, cast

import torch
from torch import Tensor

from gossip.network.block import Block
from gossip.network.crossing import Use
from gossip.network.network import Network
from gossip.network.payload import NotFinite, Payload
from gossip.network.staging import Route, Step


class SkippingNetwork(Network):
    """A network that leaves the workers S out of an exchange whose rows hold NaN or an infinity.

    .. math::
        x_i ← Σ_{j ∉ S} W_{ij} x_j + x_i Σ_{j ∈ S} W_{ij} \\; (i ∉ S), \\quad
        x_i ← Σ_{j ∉ S} W_{ij} x_j / Σ_{j ∉ S} W_{ij} \\; (i ∈ S)

    With a symmetric W, the average of the others is conserved. Push-sum (`push`) needs no other weights: x and w both lose the
    mass of S. `average` is over the others. Such a row is all NaN when it is sent, so a receiver checks one number.

    Args:
        push: whether the messages are parts of a sender's mass, as in push-sum.

    Attributes:
        left_out: (m,) int64, the number of rounds without each hosted worker.
        healed: whether a hosted worker got its neighbours' average in the last exchange.

    >>> import graphs
    >>> net, x = SkippingNetwork(graphs.as_schedule(graphs.complete(4))), torch.tensor([[0.0], [3.0], [torch.nan], [6.0]])
    >>> net.mix(x)
    >>> x.squeeze(-1).tolist(), net.left_out.tolist()
    ([2.25, 3.0, 3.0, 3.75], [0, 0, 1, 0])
    """

    def __init__(self, *args: Any, push: bool = False, **options: Any) -> None:
        super().__init__(*args, **options)
        self.push, self.healed = push, False
        self.left_out = torch.zeros(len(self.workers), dtype=torch.int64)
        self._none = self._bad = self._lost = torch.zeros(len(self.workers), dtype=torch.bool)
        self._exchange_blocks: tuple[Block, dict[int, Block]] | None = None
        self._crossing.tolerant = True

    def begin(self, round: int) -> None:
        """As `Network.begin`."""
        super().begin(round)
        self._counted = torch.zeros(len(self.workers), dtype=torch.bool)

    def _send(self, parts: tuple[Tensor | Payload, ...], addressed: bool) -> None:
        self._mark(parts)
        super()._send(parts, addressed)

    def _mix_only_row(self, rows: tuple[Tensor, ...], route: Route | None) -> None:
        self._mark(rows)
        super()._mix_only_row(rows, route)
        self._end(rows)

    def _summing(self, into: tuple[Tensor, ...], scale: float) -> tuple[Use, Use]:
        own, others = super()._summing(into, scale)

        def without_bad(step: Step) -> None:
            self._clear(piece.of(into) for piece, _ in step.own)
            own(step)

        return without_bad, others

    def receive(self, *into: Tensor, scale: float = 1.0) -> None:
        """As `Network.receive`."""
        self._clear(into)  # a sum of a background thread is added to them
        super().receive(*into, scale=scale)
        self._end(into)

    def average(self, x: Tensor, served: bool = False, *, by: str = "ring") -> None:
        """As `Network.average`, over the workers whose rows are finite.

        Raises:
            NotFinite: no worker has a finite row.
        """
        self._mark((x,))
        self._clear((x,))
        finite = self.mean((~self._bad).double()[:, None], checked=False)
        if not finite:
            raise NotFinite(0, len(x), len(x))
        super().average(x, served, by=by)
        x.div_(finite.to(x))
        self.healed = self._bad is not self._none

    def _mark(self, parts: tuple[Tensor | Payload, ...]) -> None:
        """Find the hosted rows that are not finite, and fill them with NaN."""
        self._exchange_blocks, self.healed, self._bad = None, False, self._none
        rows = [part for part in parts if isinstance(part, Tensor)]
        for part in rows:
            if not math.isfinite(part.sum().item()):  # the sum may also overflow
                bad = self._bad | ~part.reshape(len(part), -1).isfinite().all(1).cpu()
                self._bad = bad if bad.any() else self._none
        if self._bad is not self._none:
            self.left_out += self._bad & ~self._counted  # a round may have several exchanges, as with mixed buffers
            self._counted = self._counted | self._bad
            for part in rows:
                part[self._bad.to(part.device)] = torch.nan

    def _clear(self, parts: Iterable[Tensor]) -> None:
        """Set the hosted rows that are not finite to 0."""
        for part in parts if self._bad is not self._none else ():
            part[self._bad.to(part.device)] = 0

    def _end(self, into: tuple[Tensor, ...]) -> None:
        """Set rows that have received no finite row to NaN, until a later exchange."""
        if self._bad is not self._none:
            bad = self._lost if self._exchange_blocks is not None else self._bad
            for buffer in into:
                buffer[bad.to(buffer.device)] = torch.nan
            self.healed = not bool(bad.all())

    def _blocks(self) -> tuple[Block, dict[int, Block]]:
        if self._exchange_blocks is None:
            if self.plan.idle:
                self._lost = self._bad
                return super()._blocks()
            first_values = [
                (q, part.reshape(len(part), -1)[:, 0])
                for q, _, part in cast("Any", self._crossing.route).steps[0].others
            ]
            clean = self._bad is self._none and not any(math.isnan(first.sum().item()) for _, first in first_values)
            self._exchange_blocks = super()._blocks() if clean else self._without(first_values)
        return self._exchange_blocks

    def _without(self, first_values: list[tuple[int, Tensor]]) -> tuple[Block, dict[int, Block]]:
        """The blocks of W − I for this exchange, from the first value of each row of the other processes."""
        m, (local, remote) = len(self.workers), super()._blocks()
        bad = {q: torch.zeros(block.shape[1], dtype=torch.bool) for q, block in remote.items()}
        for q, first in first_values:
            bad[q] |= first.isnan().cpu()
        inside = Block(local.dst[m:], local.src[m:], local.weight[m:], local.shape)  # the first m are the diagonal
        skipped, received = torch.zeros(2, m, dtype=torch.float64)
        for block, rows in [(inside, self._bad), *((remote[q], bad[q]) for q in remote)]:
            weight, out = block.weight.double(), rows[block.src]
            skipped.index_add_(0, block.dst, weight * out)
            received.index_add_(0, block.dst, weight * ~out)
        self._lost = self._bad & (received == 0)
        factor = (
            torch.ones(m, dtype=torch.float64) if self.push else torch.where(self._bad & ~self._lost, 1 / received, 1.0)
        )
        own = local.weight[:m].double() + (0 if self.push else skipped)
        own[self._bad] = -1
        here, diagonal = _Remaining(inside, self._bad, factor), torch.arange(m)
        here.dst, here.src = torch.cat((diagonal, here.dst)), torch.cat((diagonal, here.src))
        here.weight = torch.cat((own, here.weight))
        return here, {q: _Remaining(remote[q], bad[q], factor) for q in remote}


def network(nonfinite: str, algorithm: Any) -> Callable[..., Network]:
    """The class of network for the option `nonfinite` and an algorithm."""
    return partial(SkippingNetwork, push="column_stochastic" in algorithm.requires) if nonfinite == "skip" else Network


class _Remaining(Block):
    """A block without the rows `out`, which are set to 0. Its weights are multiplied by the receiver's `factor`."""

    def __init__(self, block: Block, out: Tensor, factor: Tensor) -> None:
        kept = ~out[block.src]
        dst = block.dst[kept]
        super().__init__(dst, block.src[kept], block.weight[kept].double() * factor[dst], block.shape)
        self.out = out

    def add(self, into: Tensor, source: Tensor, scale: float = 1.0) -> None:
        source[self.out.to(source.device)] = 0
        super().add(into, source, scale)
