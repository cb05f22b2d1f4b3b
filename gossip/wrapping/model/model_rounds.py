"""Runs the rounds of `wrap`, and keeps parameters unchanged that are frozen or unused, whatever the algorithm does with its row.

The optimizer skips a parameter without a gradient, but an algorithm sees only a flat vector. Three things would still move such
a parameter:

- The algorithm's own momentum or drift correction. Each worker clears it for the parameters that it has frozen.
- The error of a compressor, whose blocks mix frozen and trained elements. Where all workers have frozen a parameter and agree on
  it, the exchange is undone.
- A common direction that each worker gives to its optimizer, as in PowerSGD. All must skip the same parameters.

The last two need a decision of all workers. They vote at points that do not depend on what a worker has frozen, so that ranks
which freeze different parameters, or at different steps, never wait for a vote that another rank does not join.
"""

import contextlib
import itertools
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import cache
from typing import Any, Protocol, cast

import torch
from torch import Tensor

from gossip.algorithm import Algorithm, Gradient, State, has_method
from gossip.checkpoint.schema import hash_tensor
from gossip.clocks.rounds import Rounds
from gossip.clocks.unused_optimizer import OptimizerWatch
from gossip.devices import CPU
from gossip.network.network import Network
from gossip.network.transports.collectives import start_sum
from gossip.state import tree
from gossip.wrapping.model.model_row import ModelRow, averages_gradients_exactly
from gossip.wrapping.model.parameters import local_shard
from gossip.wrapping.model.writes import Write, apply_write

Indices = set[int]  # indices of parameters in the row


class HasTwoForms(Protocol):
    """An algorithm whose update rule with overlap differs from its update rule without."""

    def runs_overlapped_form(self, state: State) -> bool:
        """Return whether `state` follows the update rule with overlap."""
        ...


class ModelRounds(Rounds):
    """Runs rounds on a model's row, and keeps frozen and unused parameters unchanged.

    Args:
        row: the model's parameters and their optimizer.

    Attributes:
        moved_anchors: set this flag if this worker's anchors may now differ from those of the other workers.
        anchors_may_differ: whether any worker had set `moved_anchors` before the last exchange; the same at all workers.
    """

    def __init__(self, algorithm: Algorithm, net: Network, state: State, *, row: ModelRow, **options: Any) -> None:
        super().__init__(algorithm, net, state, **options)
        self.row = row
        self._optimizer_watch = OptimizerWatch(algorithm, is_loop=True, holds_all=net.n == 1)
        self._computed = 0  # the calls of `compute` with a gradient in this process
        self.moved_anchors = False
        self.anchors_may_differ = False
        self.forget_agreement()

    def forget_agreement(self) -> None:
        """Make the next exchange compare the frozen parameters again. Call it at every worker after replacing the state."""
        self._agreed: Indices | None = None  # frozen and equal at all workers; the same set at each of them
        self._active: Indices = set()  # used or trainable since the last exchange
        self._carried: Indices | None = None  # used in the steps that the message in flight carries, if that is known
        self._cleared: Indices = set()  # their momenta are zero

    def restart(self, net: Network, x: Tensor, rows: Tensor) -> None:
        super().restart(net, x, rows)
        self.forget_agreement()

    def compute(self, grad: Gradient | None, counts: bool = True) -> None:
        if grad is not None:
            self._computed += counts
        if not (self._shares_anchors or (self._shares_direction and self.overlap)):  # these wait for a vote
            self._clear_momenta(self._find_frozen())
        super().compute(grad, counts)
        params = enumerate(self.row.params)
        if self._agreed:
            self._active.update(i for i, p in params if p.requires_grad or p.grad is not None)
        elif self._shares_direction and grad is not None:
            self._active.update(i for i, p in params if _has_gradient(p))

    def exchange(self) -> bool:
        has_exchanged = super().exchange()
        self._watch_optimizer(is_end=False)
        return has_exchanged

    def flush(self) -> None:
        super().flush()
        self._watch_optimizer(is_end=True)

    def _watch_optimizer(self, is_end: bool) -> None:
        self._optimizer_watch.algorithm = self.algorithm  # a row that grows gets a new one
        self._optimizer_watch.is_resumed = self.steps > self._computed
        self._optimizer_watch.look(self.state, self._computed / self.local_steps, is_end)

    def send(self) -> None:
        if self._shares_direction:
            self._carried = self._active if self.unmixed else None
            self._active = set()
        super().send()

    def receive(self) -> None:
        with self._step_late() if self._shares_direction else self._protect_parameters():
            super().receive()

    def _communicate_in_round(self, round: int) -> None:
        with self._protect_parameters():
            super()._communicate_in_round(round)

    @contextlib.contextmanager
    def _protect_parameters(self) -> Iterator[None]:
        """Within this context, keep an exchange from moving frozen or unused parameters."""
        if self._shares_direction:
            wait_for_votes = self._start_union(self._active)
            with self._step_only(lambda: wait_for_votes()[0]):
                yield
        elif self._shares_anchors:
            with self._hold_at_anchors():
                yield
        else:
            self._clear_momenta(self._find_frozen())
            if self.algorithm.has_lossy_compressor():
                with self._hold_agreed():
                    yield
            else:
                yield
        self._active = set()
        self._cleared = set()

    @property
    def _shares_direction(self) -> bool:
        """Whether all workers step along one direction, and so must vote on which parameters were used.

        An exact average of gradients needs no vote, as it shows by itself what was used.
        """
        algorithm = self.algorithm
        return algorithm.averages_all and not algorithm.steps_locally and not averages_gradients_exactly(algorithm)

    @property
    def _shares_anchors(self) -> bool:
        """Whether all workers have the same anchors, and wait for each other in every exchange anyway."""
        algorithm = self.algorithm
        if not (algorithm.averages_all and algorithm.anchors) or algorithm.follows_rounds:
            return False
        rounds_messages = algorithm.get_message_dtype() is not None
        return not self.overlap or rounds_messages or algorithm.has_lossy_compressor()

    @contextlib.contextmanager
    def _step_only(self, wait_for_used: Callable[[], Indices]) -> Iterator[None]:
        """Within this context, make the optimizer step only the parameters that any worker has a gradient for, as under DDP."""
        self.row.used_anywhere = wait_for_used
        try:
            yield
        finally:
            self.row.used_anywhere = None
        wait_for_used()  # also if the optimizer has not asked for the votes

    @contextlib.contextmanager
    def _step_late(self) -> Iterator[None]:
        """Apply `_step_only` to a direction from the previous round, and skip parameters that all workers have since frozen.

        For the first message, or one restored from a checkpoint, the parameters used in the previous round are unknown. Those
        used in this round stand in for them.
        """
        everything = self._all_indices()
        frozen = self._find_frozen()
        used = self._carried
        if used is None:
            used = self._active if self.unmixed else everything
        wait_for_votes = self._start_union(used, everything - frozen)
        if frozen:
            self._clear_momenta(everything - wait_for_votes()[1])
        with self._step_only(lambda: set.intersection(*wait_for_votes())):
            yield
        self._cleared = set()

    @contextlib.contextmanager
    def _hold_at_anchors(self) -> Iterator[None]:
        """Undo the exchange for frozen parameters that no worker has moved away from the common anchors."""
        algorithm = self.algorithm
        everything = self._all_indices()
        frozen = self._find_frozen()
        own_moved = everything - self._find_at_anchors(frozen)
        own_anchors_moved = everything if self.moved_anchors else set()
        wait_for_votes = self._start_union(everything - frozen, own_moved, own_anchors_moved)
        # A worker without frozen parameters knows the result for them, and lets the votes travel beside its messages.
        frozen_everywhere: Indices = set()
        held: Indices = set()
        if frozen:
            trainable, moved, _ = wait_for_votes()
            frozen_everywhere = everything - trainable
            held = everything - moved
        self._clear_momenta(frozen_everywhere)
        saved = self._save_parameters(("x", *algorithm.anchors), held)
        yield
        _, _, anchors_moved = wait_for_votes()
        self.moved_anchors = False
        self.anchors_may_differ = bool(anchors_moved)
        self._restore_parameters(saved, held)
        self._cleared = set()
        self._clear_momenta(frozen_everywhere)
        if held and (unsent := algorithm.unsent(self.state)) is not None:
            for columns in self._column_spans(held):
                unsent[:, columns].zero_()

    @contextlib.contextmanager
    def _hold_agreed(self) -> Iterator[None]:
        """Undo a gossip step for parameters that were frozen and equal at the first exchange, until any worker unfreezes them.

        Without such parameters, only the first exchange has a collective.
        """
        algorithm = self.algorithm
        if self._agreed == set():
            yield
            return
        # A recursion that can overlap takes any change of x for local progress, and its message may have left already.
        # Others may compute x from their public copies, which must then stay as well.
        can_overlap = algorithm.overlaps
        if has_method(algorithm, "runs_overlapped_form"):
            can_overlap = cast("HasTwoForms", algorithm).runs_overlapped_form(self.state)
        leaves = ("x", *algorithm.anchors) if can_overlap else self._row_leaves()
        if self._agreed is None:
            frozen = self._find_frozen()
            pieces = self._split_row(self.models)
            digests = {i: hash_tensor(pieces[i]) for i in frozen}
            saved = self._save_parameters(leaves, frozen)
            yield  # first, so that a row that is not finite is named without a wait for all workers
            self._agreed = self._compare_digests(digests)
        else:
            wait_for_votes = self._start_union(self._active | (self._all_indices() - self._find_frozen()))
            saved = self._save_parameters(leaves, self._agreed)
            yield
            self._agreed -= wait_for_votes()[0]
        self._restore_parameters(saved, self._agreed)

    def _start_union(self, *sets: Indices) -> Callable[[], list[Indices]]:
        """Start computing the union of each set over all workers, and return a function that waits for the unions.

        The sum travels beside the algorithm's messages, and is not metered.
        """
        transport = self.net.transport
        collective = self.algorithm.get_collective()
        if transport is None or self.net.n == 1:
            return lambda: list(sets)
        flags = [[i in indices for i in range(len(self.row.params))] for indices in sets]
        counts = torch.tensor(flags, dtype=torch.int32, device=CPU)
        if collective not in ("doubling", "direct") or self.in_flight:
            wait = transport.sum_later(counts, "compare the frozen and unused parameters", self.net.round)
        else:  # These collectives, chosen for taking fewer steps than the ring, cannot run beside other messages.
            start_sum(transport, counts, collective, self.net.round)()
            wait = counts.clone
        return cache(lambda: [{i for i, count in enumerate(each) if count} for each in wait().tolist()])

    def _compare_digests(self, digests: dict[int, str]) -> Indices:
        """Return the indices of the parameters for which all workers have the same digest."""
        transport = self.net.transport
        if transport is None or self.net.n == 1:
            return set(digests)
        others = transport.gather(digests, "compare the frozen parameters")
        return {i for i in digests if all(other.get(i) == digests[i] for other in others)}

    def _find_at_anchors(self, indices: Indices) -> Indices:
        """Return the subset of `indices` whose parameters equal their values in every anchor."""
        if not indices:
            return set()
        order = sorted(indices)
        models = self._split_row(self.models)
        anchors = [self._split_row(getattr(self.state, name)) for name in self.algorithm.anchors]
        differences = [[(anchor[i] != models[i].to(anchor[i].device)).any() for anchor in anchors] for i in order]
        moved = torch.stack([torch.stack(each).any() for each in differences]).tolist()  # one wait for a device
        return {i for i, differs in zip(order, moved) if not differs}

    def _save_parameters(self, names: Iterable[str], indices: Indices) -> dict[str, dict[int, Tensor]]:
        """Copy the parameters `indices` out of the state's tensors `names`. A derived model is copied too, under the key ""."""
        if not indices:
            return {}
        leaves = self._row_leaves()
        rows = {name: leaves[name] for name in names if name in leaves}
        if self.row.weights.is_derived:
            rows[""] = self.models
        pieces = {name: self._split_row(leaf) for name, leaf in rows.items()}
        return {name: {i: each[i].clone() for i in indices} for name, each in pieces.items()}

    def _restore_parameters(self, saved: dict[str, dict[int, Tensor]], indices: Indices) -> None:
        """Write the copies from `_save_parameters` back into the state, for the parameters `indices`."""
        if not indices:
            return
        leaves = self._row_leaves()
        for name, copies in saved.items():
            target = leaves[name] if name else self.models.clone()
            pieces = self._split_row(target)
            for i in indices:
                pieces[i].copy_(copies[i])
            if not name:  # push-sum divides x by a weight, which has changed
                apply_write(self.algorithm, self.state, Write(target))

    @torch.no_grad()
    def _clear_momenta(self, indices: Indices) -> None:
        """Zero the algorithm's momenta and the buffers of its outer optimizers for the parameters `indices`."""
        indices = indices - self._cleared
        if not indices:
            return
        self._cleared |= indices
        rows = [(leaf, 0) for leaf in self._list_momenta()]
        for optimizer in tree.optimizers(self.state).values():
            if optimizer is not self.row:
                part = optimizer.optimizer.param_groups[0]["params"][0]  # a view of some columns of an anchor
                rows += [(b, part.storage_offset()) for b in optimizer.tensors.values() if b.shape == part.shape]
        for columns in self._column_spans(indices):
            for leaf, first in rows:
                leaf[:, max(0, columns.start - first) : max(0, columns.stop - first)].zero_()

    def _list_momenta(self) -> list[Tensor]:
        algorithm = self.algorithm
        leaves = self._row_leaves()
        momenta = _find_momenta(algorithm, leaves)
        if momenta is not None:
            return [leaves[name] for name in momenta]
        if not algorithm.anchors or self.row.weights.is_derived:
            return []
        return [leaf for name, leaf in leaves.items() if name not in ("x", *algorithm.anchors, *algorithm.memory)]

    def _row_leaves(self) -> dict[str, Tensor]:
        """Return the tensors of the algorithm's state that have the shape of the model's row, by name."""
        nodes = tree.nodes(self.state).items()
        return {name: node for name, node in nodes if isinstance(node, Tensor) and node.shape == self.row.x.shape}

    def _all_indices(self) -> Indices:
        return set(range(len(self.row.params)))

    def _find_frozen(self) -> Indices:
        return {i for i, p in enumerate(self.row.params) if not p.requires_grad}

    def _split_row(self, rows: Tensor) -> tuple[Tensor, ...]:
        return rows.split(self.row.layout.sizes, 1)

    def _column_spans(self, indices: Indices) -> list[slice]:
        """Return the column ranges of the parameters `indices`, with adjacent ranges merged."""
        starts = [0, *itertools.accumulate(self.row.layout.sizes)]
        firsts = sorted(i for i in indices if i - 1 not in indices)
        lasts = sorted(i for i in indices if i + 1 not in indices)
        return [slice(starts[first], starts[last + 1]) for first, last in zip(firsts, lasts)]


def _has_gradient(p: Tensor) -> bool:
    """Return whether `p` has a gradient. The zeros that `zero_grad(set_to_none=False)` leaves at a frozen one do not count."""
    return p.grad is not None and (p.requires_grad or bool(local_shard(p.grad).any()))


def _find_momenta(algorithm: Algorithm, fields: Collection[str]) -> Collection[str] | None:
    """Return the names of the state's momentum fields that `algorithm.momenta` declares, or None if it declares none."""
    if algorithm.momenta is not None and not all(name in fields for name in algorithm.momenta):
        raise ValueError(
            f"{type(algorithm).__name__}.momenta must name fields of the state that have the model's shape "
            f"({', '.join(fields)}), got {algorithm.momenta!r}."
        )
    return algorithm.momenta
