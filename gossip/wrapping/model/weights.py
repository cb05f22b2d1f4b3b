"""Keeps a model's parameters and its flat row equal, whichever of the two has changed."""

import contextlib
from collections.abc import Iterator

import torch
from torch import Tensor

from gossip.devices import copy_all
from gossip.state.layout import Layout
from gossip.wrapping.model.guards import ParameterGuard
from gossip.wrapping.model.parameters import find_immovable, is_sharded, local_shard, with_own_storage
from gossip.wrapping.model.writes import Write, WriteWatcher

ALIGNMENT = 16  # in bytes. On a GPU, torch.compile assumes it for a parameter at the start of its storage.


class ModelWeights:
    """The weights that the training loop sees. The algorithm changes them in the row, and the loop in the parameters.

    float32 and float64 parameters become views of the row, so mixing needs no copies. Parameters of lower precision and
    sharded ones (DTensor) are copies: the row is the float32 master, from which they are refreshed. On an accelerator, so
    are parameters whose place in the row is not aligned, and those that must keep their memory (see `find_immovable`).

    Args:
        params: the parameters of the row.
        layout: their columns.
        x: the row (1, d) that the optimizer steps.
        guard: detects whether these parameters were moved or replaced.

    Attributes:
        shown: the row (1, d) that the parameters show. It is x, unless the algorithm computes its model from x.
        watcher: finds writes to the weights; None if the algorithm's state need not follow them.
    """

    def __init__(self, params: list[Tensor], layout: Layout, x: Tensor, guard: ParameterGuard) -> None:
        self.shown = x
        self.guard = guard
        self.watcher: WriteWatcher | None = None
        self._params = params
        self._layout = layout
        self._x = x
        self._copies: list[tuple[Tensor, Tensor]] = []  # (parameter's storage, its view of the row)
        self._exact_copies: dict[Tensor, Tensor] = {}  # the same for equal dtypes, which are copied in one kernel
        self._borrowed: set[int] = set()  # addresses of parameters that stay in other memory, see `borrow_row`
        self._versions: list[int] = []  # of the parameters, at the last `refresh`
        self._in_step = False

    @property
    def is_derived(self) -> bool:
        """Whether the model shows a different row from the one that the optimizer steps."""
        return self.shown.data_ptr() != self._x.data_ptr()

    def bind(self, z: Tensor, remembers_model: bool) -> None:
        """Tie the parameters to the row z (1, d). `remembers_model` says whether the algorithm's state holds earlier weights."""
        self._copies = []
        self._exact_copies = {}
        immovable = find_immovable(self._params)
        for p, view in zip(self._params, self._layout.views(z[0]).values()):
            if p.dtype != view.dtype or is_sharded(p):
                self._copies.append((local_shard(p).detach(), view))
            elif p in immovable:
                self._exact_copies[p.data.copy_(view)] = view
            elif view.is_cpu or view.data_ptr() % ALIGNMENT == 0:
                p.data = with_own_storage(view)
            else:  # a storage that begins before the parameter would do for the compiler, but safetensors refuses it
                p.data = view.clone()
                self._exact_copies[p.data] = view
        self.shown = z
        self.guard.record_memory()
        self.watcher = None
        if self.is_derived or remembers_model:
            self.watcher = WriteWatcher(z, self._layout.sizes, self.is_derived, remembers_model)

    # -- from the row to the parameters ------------------------------------------------------------------------------

    def begin_step(self) -> None:
        """Start measuring a step: changes of the row until `end_step` add up to its length, with which writes are compared."""
        self._in_step = True
        if self.watcher is not None:
            self.watcher.begin_step()

    def end_step(self) -> None:
        self._in_step = False

    def refresh(self) -> None:
        """Update the model's parameters from the shown row. Call it after each change of that row."""
        self._copy_to_parameters()
        self._versions = [p._version for p in self._params]
        if self.watcher is not None:
            self.watcher.record_values(self._in_step)

    @torch.no_grad()
    def _copy_to_parameters(self) -> None:
        torch.clear_autocast_cache()  # an enclosing autocast would keep its casts of the former weights
        moved = self.guard.find_moved()
        if moved:
            views = dict(zip(self._params, self._layout.pieces(self.shown[0])))
            for p, previous in moved:
                if p.data_ptr() in self._borrowed:
                    p.data.copy_(views[p])
                else:
                    p.data = previous
        for p, view in self._copies:
            p.copy_(view)
        if self._exact_copies:
            copy_all(list(self._exact_copies), list(self._exact_copies.values()))

    @contextlib.contextmanager
    def borrow_row(self) -> Iterator[Tensor]:
        """Yield a copy of the shown row, and allow any change to that. Then restore the model, including its pending writes."""
        original = self.shown.clone()
        moved = [(p.data, p.data.clone()) for p, _ in self.guard.find_moved()]
        watcher = self.watcher
        borrowed = self._borrowed
        self.watcher = None
        self._borrowed = {memory.data_ptr() for memory, _ in moved}
        try:
            yield original
        finally:
            self.shown.detach().copy_(original)
            self.refresh()
            self.watcher = watcher
            self._borrowed = borrowed
            for memory, values in moved:
                memory.copy_(values)

    def overwrite(self, x: Tensor) -> None:
        """Temporarily set the model's weights to x (1, d), unseen by the watcher. The caller must restore the previous ones."""
        self.shown.copy_(x)
        self._copy_to_parameters()

    # -- from the parameters to the row ------------------------------------------------------------------------------

    @torch.no_grad()
    def _copy_from_parameters(self, return_moved: bool = True) -> None:
        """Update the row from the parameters that are copies of it. Unchanged elements keep the row's higher precision.

        Args:
            return_moved: first bring back the parameters that are in other memory, with the values that they have there.
        """
        if return_moved:
            for p, previous in self.guard.find_moved():
                p.data = previous.copy_(p)
        if self._exact_copies:
            copy_all(list(self._exact_copies.values()), list(self._exact_copies))
        for p, view in self._copies:
            rounded = view.to(p.dtype)
            if not (p.is_cpu and torch.equal(p, rounded)):  # on a device, the comparison would make the host wait
                torch.where(p == rounded, view, p, out=view)

    @torch.no_grad()
    def read_weights(self) -> Tensor:
        """Return the model's weights (1, d): the shown row, or a new tensor if some parameters have moved to other memory.

        Moved parameters stay where they are, as the loop may have swapped in other weights by `p.data = …`, and may swap back.
        """
        self._copy_from_parameters(return_moved=False)
        moved = dict(self.guard.find_moved())
        if not moved:
            return self.shown
        weights = self.shown.clone()
        for p, view in zip(self._params, self._layout.pieces(weights[0])):
            if p in moved:
                torch.where(p == view.to(p.dtype), view, p, out=view)
        return weights

    def find_pending_write(self) -> Write | None:
        """Return a write of the loop that is not yet applied to the algorithm's state, or None. The write stays pending."""
        weights = self.read_weights()
        has_moved = weights is not self.shown
        if self.watcher is None:
            return Write(weights) if has_moved else None
        write = self.watcher.find_write(weights)
        if write is not None and (self.is_derived or write.replaces or has_moved):
            return write
        return None

    def accept_writes(self) -> Write | None:
        """Copy the loop's writes into the shown row. Return a `Write` for `apply_write` if the watcher finds one, or None."""
        self._copy_from_parameters()
        if self.watcher is None:
            return None
        write = self.watcher.find_write(self.shown)
        if write is not None:
            self.watcher.accept_write(write)
        return write

    def defer_writes(self) -> bool:
        """Postpone the check for writes before a local step, so that the host need not wait for an accelerator.

        Call it instead of `accept_writes`.

        Returns:
            False if that is not possible, or if the host knows of a write. Then nothing was done.
        """
        if self.watcher is None or self.shown.is_cpu or self.is_derived or self.watcher.found_late:
            return False
        if self._was_changed_in_place() or self.guard.find_moved():
            return False
        self._copy_from_parameters()
        self.watcher.defer_check()
        return True

    def was_written(self) -> bool:
        """Copy the loop's writes into the shown row, and return whether there were any since `refresh`."""
        self._copy_from_parameters()
        if self._was_changed_in_place():
            return True
        return self.watcher is not None and self.watcher.find_write(self.shown) is not None

    def _was_changed_in_place(self) -> bool:
        """Return whether a parameter's version counter has changed since `refresh`. Writes through `p.data` are not counted."""
        return any(p._version != version for p, version in zip(self._params, self._versions))

    @contextlib.contextmanager
    def preserve_writes(self) -> Iterator[None]:
        """Within this context, keep changes of the row from overwriting a pending write, so that it is found again later."""
        self._copy_from_parameters()
        if self.find_pending_write() is None:
            yield
        else:
            with self.borrow_row():
                yield
