"""Keeps a model's parameters and the row that they show equal, whichever of the two has changed."""

import contextlib
from collections.abc import Iterator

import torch
from torch import Tensor

from gossip.devices import copy_all
from gossip.state.layout import Layout
from gossip.wrapping.guards import ParameterGuard
from gossip.wrapping.parameters import is_sharded, local_shard, with_own_storage
from gossip.wrapping.writes import Write, WriteWatcher

ALIGNMENT = 16  # bytes; torch.compile takes it for granted on a GPU, for a parameter at the start of its storage


class ModelWeights:
    """The weights that the training loop sees. The algorithm changes them in the row, and the loop in the parameters.

    float32 and float64 parameters become views of the row, so mixing needs no copies. Parameters of lower precision and
    sharded ones (DTensor) are copies: the row is the float32 master, from which they are refreshed. On an accelerator, so
    are parameters whose place in the row is not aligned.

    Args:
        params: the parameters of the row.
        layout: their columns.
        x: the row (1, d) that the optimizer steps.
        guard: of these parameters.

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
        self._aligned: dict[Tensor, Tensor] = {}  # the same for exact copies, which are copied in one kernel
        self._borrowed: set[int] = set()  # addresses of parameters that stay in other memory, see `borrow_row`
        self._versions: list[int] = []  # of the parameters, at the last `refresh`
        self._in_step = False

    @property
    def is_derived(self) -> bool:
        """Whether the model shows another row than the one that the optimizer steps."""
        return self.shown.data_ptr() != self._x.data_ptr()

    def bind(self, z: Tensor, remembers_model: bool) -> None:
        """From now on, the parameters show the row z (1, d). `remembers_model`: whether the state holds earlier weights."""
        self._copies, self._aligned = [], {}
        for p, view in zip(self._params, self._layout.views(z[0]).values()):
            if p.dtype != view.dtype or is_sharded(p):
                self._copies.append((local_shard(p).detach(), view))
            elif view.is_cpu or view.data_ptr() % ALIGNMENT == 0:
                p.data = with_own_storage(view)
            else:  # a storage that begins before the parameter would do for the compiler, but safetensors refuses it
                p.data = view.clone()
                self._aligned[p.data] = view
        self.shown = z
        self.guard.record_memory()
        self.watcher = None
        if self.is_derived or remembers_model:
            self.watcher = WriteWatcher(z, self._layout.sizes, self.is_derived, remembers_model)

    # -- from the row to the parameters ------------------------------------------------------------------------------

    def begin_step(self) -> None:
        """Changes of the row until `end_step` add up to the length of a step, with which writes are compared."""
        self._in_step = True
        if self.watcher is not None:
            self.watcher.begin_step()

    def end_step(self) -> None:
        self._in_step = False

    def refresh(self) -> None:
        """Call it after each change of the shown row, to give the model its weights."""
        self._copy_to_parameters()
        self._versions = [p._version for p in self._params]
        if self.watcher is not None:
            self.watcher.record_values(self._in_step)

    @torch.no_grad()
    def _copy_to_parameters(self) -> None:
        moved = self.guard.find_moved()
        if moved:
            views = dict(zip(self._params, self._layout.pieces(self.shown[0])))
            for p, former in moved:
                if p.data_ptr() in self._borrowed:
                    p.data.copy_(views[p])
                else:
                    p.data = former
        for p, view in self._copies:
            p.copy_(view)
        if self._aligned:
            copy_all(list(self._aligned), list(self._aligned.values()))

    @contextlib.contextmanager
    def borrow_row(self) -> Iterator[None]:
        """Inside, the shown row may get any weights. Afterwards the model is as before, with its writes still to be found."""
        own = self.shown.clone()
        moved = [(p.data, p.data.clone()) for p, _ in self.guard.find_moved()]
        watcher, borrowed = self.watcher, self._borrowed
        self.watcher = None
        self._borrowed = {memory.data_ptr() for memory, _ in moved}
        try:
            yield
        finally:
            self.shown.detach().copy_(own)
            self.refresh()
            self.watcher, self._borrowed = watcher, borrowed
            for memory, values in moved:
                memory.copy_(values)

    def overwrite(self, x: Tensor) -> None:
        """Give the model the weights x (1, d) for a moment, unseen by the watcher. The caller puts the former ones back."""
        self.shown.copy_(x)
        self._copy_to_parameters()

    # -- from the parameters to the row ------------------------------------------------------------------------------

    @torch.no_grad()
    def _copy_from_parameters(self, return_moved: bool = True) -> None:
        """Bring writes to parameters that are copies into the row. Numbers that were not changed keep their precision.

        Args:
            return_moved: first bring back the parameters that are in other memory, with the values that they have there.
        """
        if return_moved:
            for p, former in self.guard.find_moved():
                p.data = former.copy_(p)
        if self._aligned:
            copy_all(list(self._aligned.values()), list(self._aligned))
        for p, view in self._copies:
            rounded = view.to(p.dtype)
            if not (p.is_cpu and torch.equal(p, rounded)):  # on a device, the comparison would make the host wait
                torch.where(p == rounded, view, p, out=view)

    @torch.no_grad()
    def read_weights(self) -> Tensor:
        """The model's weights (1, d): the shown row, or a new one if parameters are in other memory.

        These stay there, as the loop may have swapped in other weights by `p.data = …`, and may still swap back.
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
        """A write of the loop that the algorithm's state has yet to follow. The write is not accepted."""
        weights = self.read_weights()
        has_moved = weights is not self.shown
        if self.watcher is None:
            return Write(weights) if has_moved else None
        write = self.watcher.find_write(weights)
        if write is not None and (self.is_derived or write.replaces or has_moved):
            return write
        return None

    def accept_writes(self) -> Write | None:
        """Take what the loop has written to the weights into the shown row. Pass the result to `apply_write`."""
        self._copy_from_parameters()
        if self.watcher is None:
            return None
        write = self.watcher.find_write(self.shown)
        if write is not None:
            self.watcher.accept_write(write)
        return write

    def defer_writes(self) -> bool:
        """In place of `accept_writes` before a local step, so that the host need not wait for an accelerator.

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
        """Whether the loop has written to the weights since `refresh`. The shown row then has them."""
        self._copy_from_parameters()
        if self._was_changed_in_place():
            return True
        return self.watcher is not None and self.watcher.find_write(self.shown) is not None

    def _was_changed_in_place(self) -> bool:
        """Whether torch has counted a write since `refresh`. It does not count those through `p.data`."""
        return any(p._version != version for p, version in zip(self._params, self._versions))

    @contextlib.contextmanager
    def preserve_writes(self) -> Iterator[None]:
        """Around a change of the row: weights that the state has yet to follow stay, and are found again."""
        self._copy_from_parameters()
        if self.find_pending_write() is None:
            yield
        else:
            with self.borrow_row():
                yield
