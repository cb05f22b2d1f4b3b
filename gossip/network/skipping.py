"""Exchanges that skip workers with NaN or an infinity. The others continue, and a skipped worker gets its neighbours' average."""

import contextlib
import math
from collections.abc import Callable, Generator, Iterable
from functools import partial
from typing import Any, cast

import torch
from torch import Tensor

from gossip.network.block import Block
from gossip.network.exchange import StepHandler
from gossip.network.network import Network
from gossip.network.payload import NotFinite, Payload
from gossip.network.staging import Route, Step


class SkippingNetwork(Network):
    """A network that leaves out of each exchange the set S of workers whose rows contain NaN or an infinity.

    .. math::
        x_i ← Σ_{j ∉ S} W_{ij} x_j + x_i Σ_{j ∈ S} W_{ij} \\; (i ∉ S), \\quad
        x_i ← Σ_{j ∉ S} W_{ij} x_j / Σ_{j ∉ S} W_{ij} \\; (i ∈ S)

    With a symmetric W, the average of the other workers is conserved. Push-sum (`push`) needs no reweighting: x and w both lose
    the mass of S. `average` is over the other workers. A skipped row is sent as all NaN, so a receiver checks only one element.

    Args:
        push: whether the messages are parts of a sender's mass, as in push-sum.

    Attributes:
        left_out: (m,) int64, the number of rounds in which each local worker was left out.
        healed: whether a local worker got its neighbours' average in the last exchange.

    >>> import graphs
    >>> net, x = SkippingNetwork(graphs.as_schedule(graphs.complete(4))), torch.tensor([[0.0], [3.0], [torch.nan], [6.0]])
    >>> net.mix(x)
    >>> x.squeeze(-1).tolist(), net.left_out.tolist()
    ([2.25, 3.0, 3.0, 3.75], [0, 0, 1, 0])
    """

    def __init__(self, *args: Any, push: bool = False, **options: Any) -> None:
        super().__init__(*args, **options)
        self.push = push
        self.healed = False
        self.left_out = torch.zeros(len(self.workers), dtype=torch.int64)
        # Masks of the local rows. `_bad` marks the rows that are not finite. If there are none, it is the object `_none`, which
        # is fast to test with `is`. `_lost` marks the bad rows that have not received a finite row either.
        self._none = torch.zeros(len(self.workers), dtype=torch.bool)
        self._bad = self._none
        self._lost = self._none
        self._exchange_blocks: tuple[Block, dict[int, Block]] | None = None
        self._exchange.allows_nonfinite = True

    def begin(self, round: int) -> None:
        """Begin a round as `Network.begin` does, and reset the record of which workers were left out in this round."""
        super().begin(round)
        self._counted = torch.zeros(len(self.workers), dtype=torch.bool)

    def _send(self, parts: tuple[Tensor | Payload, ...], addressed: bool) -> None:
        self._mark_nonfinite_rows(parts)
        super()._send(parts, addressed)

    def _mix_single_row(self, rows: tuple[Tensor, ...], route: Route | None) -> None:
        self._mark_nonfinite_rows(rows)
        super()._mix_single_row(rows, route)
        self._mark_unrepaired_rows(rows)

    def _make_sum_handlers(self, into: tuple[Tensor, ...], scale: float) -> tuple[StepHandler, StepHandler]:
        on_own, on_received = super()._make_sum_handlers(into, scale)

        def on_own_finite(step: Step) -> None:
            self._zero_nonfinite_rows(piece.of(into) for piece, _ in step.own)
            on_own(step)

        return on_own_finite, on_received

    def receive(self, *into: Tensor, scale: float = 1.0) -> None:
        """Apply the received messages as `Network.receive` does, but leave out the rows that are not finite."""
        self._zero_nonfinite_rows(into)  # the background thread's sum may be added to these rows
        super().receive(*into, scale=scale)
        self._mark_unrepaired_rows(into)

    def average(self, x: Tensor, served: bool = False, *, by: str = "ring") -> None:
        """Replace every row by the average over the workers whose rows are finite. See `Network.average`.

        Raises:
            NotFinite: no worker has a finite row.
        """
        with self.leaving_out(x):
            super().average(x, served, by=by)

    @contextlib.contextmanager
    def leaving_out(self, x: Tensor) -> Generator[None]:
        """Return a context in which an in-place average of x covers only the workers whose rows are finite."""
        self._mark_nonfinite_rows((x,))
        self._zero_nonfinite_rows((x,))
        finite_fraction = self.mean((~self._bad).double()[:, None], checked=False)
        if not finite_fraction:
            raise NotFinite(0, len(x), len(x))
        healed = self._bad is not self._none
        yield
        x.div_(finite_fraction.to(x))
        self.healed = healed

    def _mark_nonfinite_rows(self, parts: tuple[Tensor | Payload, ...]) -> None:
        """Find the local rows that are not finite, and fill them with NaN."""
        self._exchange_blocks = None
        self.healed = False
        self._bad = self._none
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

    def _zero_nonfinite_rows(self, parts: Iterable[Tensor]) -> None:
        """Set the local rows that are not finite to 0."""
        if self._bad is self._none:
            return
        for part in parts:
            part[self._bad.to(part.device)] = 0

    def _mark_unrepaired_rows(self, into: tuple[Tensor, ...]) -> None:
        """Reset to NaN the skipped rows that received no finite row, so that a later exchange can repair them."""
        if self._bad is not self._none:
            bad = self._lost if self._exchange_blocks is not None else self._bad
            for buffer in into:
                buffer[bad.to(buffer.device)] = torch.nan
            self.healed = not bool(bad.all())

    def _weight_blocks(self) -> tuple[Block, dict[int, Block]]:
        if self._exchange_blocks is None:
            if self.plan.idle:
                self._lost = self._bad
                return super()._weight_blocks()
            received = cast("Route", self._exchange.route).steps[0].others
            first_values = [(peer, part.reshape(len(part), -1)[:, 0]) for peer, _, part in received]
            clean = self._bad is self._none and not any(math.isnan(first.sum().item()) for _, first in first_values)
            self._exchange_blocks = super()._weight_blocks() if clean else self._reweight_blocks(first_values)
        return self._exchange_blocks

    def _reweight_blocks(self, first_values: list[tuple[int, Tensor]]) -> tuple[Block, dict[int, Block]]:
        """Return the blocks of W − I without the skipped workers. `first_values` has the first element of each received row."""
        m = len(self.workers)
        local, remote = super()._weight_blocks()
        bad = {peer: torch.zeros(block.shape[1], dtype=torch.bool) for peer, block in remote.items()}
        for peer, first in first_values:
            bad[peer] |= first.isnan().cpu()
        inside = Block(local.dst[m:], local.src[m:], local.weight[m:], local.shape)  # the first m are the diagonal
        skipped, received = torch.zeros(2, m, dtype=torch.float64)
        for block, rows in [(inside, self._bad), *((remote[peer], bad[peer]) for peer in remote)]:
            weight = block.weight.double()
            out = rows[block.src]
            skipped.index_add_(0, block.dst, weight * out)
            received.index_add_(0, block.dst, weight * ~out)
        self._lost = self._bad & (received == 0)
        self_weights = local.weight[:m].double().clone()
        if self.push:
            factor = torch.ones(m, dtype=torch.float64)
        else:  # a worker adds the skipped weights to its own, and a skipped worker normalises the weights that it receives
            factor = torch.where(self._bad & ~self._lost, 1 / received, 1.0)
            self_weights += skipped
        self_weights[self._bad] = -1
        masked = _MaskedBlock(inside, self._bad, factor)
        diagonal = torch.arange(m)
        masked.dst = torch.cat((diagonal, masked.dst))
        masked.src = torch.cat((diagonal, masked.src))
        masked.weight = torch.cat((self_weights, masked.weight))
        return masked, {peer: _MaskedBlock(remote[peer], bad[peer], factor) for peer in remote}


def choose_network(nonfinite: str, algorithm: Any) -> Callable[..., Network]:
    """Return the network constructor for the option `nonfinite`: a `SkippingNetwork` for "skip", and otherwise `Network`."""
    if nonfinite == "skip":
        return partial(SkippingNetwork, push="column_stochastic" in algorithm.requires)
    return Network


class _MaskedBlock(Block):
    """A block that ignores and zeroes the source rows in the mask `out`. Each weight is multiplied by its receiver's `factor`."""

    def __init__(self, block: Block, out: Tensor, factor: Tensor) -> None:
        kept = ~out[block.src]
        dst = block.dst[kept]
        super().__init__(dst, block.src[kept], block.weight[kept].double() * factor[dst], block.shape)
        self.out = out

    def add(self, into: Tensor, source: Tensor, scale: float = 1.0) -> None:
        source[self.out.to(source.device)] = 0
        super().add(into, source, scale)
