"""One worker's parameters as a row: they are views of it where dtype and storage allow that, else refreshed copies."""

import contextlib
import dataclasses
import logging
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cached_property, partial
from typing import Any

import torch
from torch import Tensor, nn

from gossip.checkpoint.schema import seal
from gossip.devices import copy_all
from gossip.network.network import Network
from gossip.state import tree
from gossip.state.buffers import dense, written
from gossip.state.layout import Layout
from gossip.state.optimizer import RowOptimizer, refuse_momentum
from gossip.wrapping.aliases import Aliases
from gossip.wrapping.changes import Changes
from gossip.wrapping.part import Part
from gossip.wrapping.row_checks import (
    WRAPPED,
    local,
    names_of,
    refuse_second_wrap,
    refuse_unless_element_wise,
    refuse_what_is_no_row,
    sharded,
    with_own_storage,
)
from gossip.wrapping.writes import Write, Writes

DIGESTED = 1 << 16  # numbers of a frozen parameter, so that a large pretrained model costs no time
ALIGNMENT = 16  # bytes; torch.compile takes it for granted on a GPU, for a parameter at the start of its storage
log = logging.getLogger("gossip")


class ModelRow(RowOptimizer):
    """A user's optimizer, its parameters, and the flat row that represents them, on which the optimizer steps.

    float32 and float64 parameters become views of the row, so mixing needs no copies. Parameters of lower precision and
    sharded ones (DTensor) are copies: the row is the float32 master, from which they are refreshed. On an accelerator, so
    are parameters whose place in the row is not aligned. The optimizer always sees its own parameter objects, with their
    attributes: during a step, their memory is the algorithm's row. The exceptions are in `stand_ins`.

    Args:
        optimizer: the user's, over this worker's parameters; those that are frozen (`requires_grad=False`) begin outside the row.
        model: the module of these parameters, if it is known. Its buffers and the names of its parameters must be equal at all
            workers. An optimizer that was given `named_parameters()` knows the names itself.

    Attributes:
        every: the optimizer's parameters; `params`: those in the row.
        x: the row (1, d) with which an algorithm starts.
        own: (1, d) on the meta device, without numbers. It represents the parameters' own gradients, which are not copied.
        shown: the row (1, d) that the model's parameters show.
        masters: for each parameter, its view of the row that the optimizer steps.
        stand_ins: parameter → master, where the optimizer gets the master itself, with the parameter's attributes. Torch cannot
            point a DTensor at other memory, and DDP loses its hooks on a parameter whose dtype changes.
        writes: watches the weights, if the algorithm's state must follow a write to them.
        saved_beside: frozen parameters that a framework's checkpoint holds. Their digests are empty.
        averaged: whether the optimizer steps along an average of gradients.
        used_anywhere: while all workers step along one direction, it returns the indices of the parameters that any has used.

    >>> linear = torch.nn.Linear(3, 2)
    >>> row = ModelRow(torch.optim.SGD(linear.parameters(), lr=0.5))
    >>> row.show(row.x)
    >>> linear(torch.ones(3)).sum().backward()
    >>> before = row.x.clone()
    >>> row.step(row.x, row.gradient())
    >>> torch.allclose(row.x, before - 0.5), bool((linear.bias == row.x[0, 6:]).all())
    (True, True)
    """

    def __init__(self, optimizer: torch.optim.Optimizer, model: nn.Module | None = None) -> None:
        self.optimizer, self.model = optimizer, model
        refuse_second_wrap(optimizer)
        self.every: list[Tensor] = []
        self.names: list[str] = []
        self.note_groups()
        self.stand_ins: dict[Tensor, Tensor] = {}
        self._lay_out([p for p in self.every if p.requires_grad], {})
        self.aliases = Aliases(optimizer, self.params)
        self.averaged = self._remembers_model = self._stepping = self._in_step = False
        self.used_anywhere: Callable[[], set[int]] | None = None
        self.saved_beside: set[Tensor] = set()
        self._warned: set[str] = set()
        self._borrowed: set[int] = set()  # addresses of parameters that stay in other memory, see `borrowed`
        self._versions: list[int] = []

    def note_groups(self) -> None:
        """Take note of parameters that were added to the optimizer. They are not in the row yet."""
        every = [p for group in self.optimizer.param_groups for p in group["params"]]
        if set(map(id, every)) != set(map(id, self.every)):
            names = names_of(self.optimizer, self.model)
            refuse_what_is_no_row(every, names)
            self.every, self.names = every, names

    def holds(self, p: Tensor) -> bool:
        """Whether a parameter is in the row."""
        return p in self._master_of

    def thawed(self) -> list[Tensor]:
        """The trainable parameters of the optimizer that are not in the row."""
        self.note_groups()
        outside = self.every if len(self.every) > len(self.params) else ()
        return [p for p in outside if p.requires_grad and not self.holds(p)]

    @torch.no_grad()
    def lay_out(self, params: list[Tensor]) -> None:
        """Make a new row x of these parameters, with their present weights. `state_of` and `show` must follow."""
        for p in set(self.params) - set(params):
            if not sharded(p):
                p.data = p.data.clone()  # or it would keep the whole former row alive
        self._lay_out(params, dict(zip(self.params, self.layout.pieces(self.shown[0]))))
        for name in ("named_layout", "whole", "g", "views_g"):
            vars(self).pop(name, None)

    def _lay_out(self, params: list[Tensor], known: dict[Tensor, Tensor]) -> None:
        """`known` has weights that are more precise than their parameters."""
        self.params, self.changes = params, Changes(self.optimizer, params, self.model)
        dtype = torch.float32
        for p in params:
            dtype = torch.promote_types(dtype, p.dtype)
        self.layout = Layout.of([(f"parameter {i}", local(p).detach().to(dtype)) for i, p in enumerate(params)])
        self.x = self.shown = self.layout.flatten([("", known.get(p, local(p))) for p in params])[None]
        self.own = torch.empty_like(self.x, device="meta")
        if self.sharded:
            refuse_unless_element_wise(self.optimizer, self.x)
        self.masters = [torch.nn.Parameter(view) for view in self.layout.views(self.x[0]).values()]
        self._master_of = dict(zip(params, self.masters))
        self.stand_ins = {p: self._master_of[p] for p in params if sharded(p) or p in self.stand_ins}
        self.copies: list[tuple[Tensor, Tensor]] = []  # (parameter's storage, its view of the row)
        self._aligned: dict[Tensor, Tensor] = {}  # the same for exact copies, which are copied in one kernel
        self.writes: Writes | None = None

    def stand_in_for(self, params: Iterable[Tensor]) -> None:
        """From now on, the optimizer steps the masters of these parameters in their place."""
        self.stand_ins |= {p: self._master_of[p] for p in params}

    @cached_property
    def named_layout(self) -> Layout:
        """The layout with the parameters' own names, if all are known."""
        names = tuple(name for name, p in zip(self.names, self.every) if self.holds(p))
        known = all(names) and len(set(names)) == len(names)
        return dataclasses.replace(self.layout, names=names) if known else self.layout

    @cached_property
    def whole(self) -> Part:
        """All parameters."""
        return Part(self, slice(None), slice(None))

    @cached_property
    def g(self) -> Tensor:
        """A buffer for a gradient row (1, d), allocated when an algorithm needs it."""
        return torch.zeros_like(self.x)

    @cached_property
    def views_g(self) -> list[Tensor]:
        return list(self.layout.views(self.g[0]).values())

    def show(self, z: Tensor) -> None:
        """From now on, the model's parameters are those of the row z (1, d), and only the row may step the optimizer."""
        if self.optimizer not in WRAPPED:
            WRAPPED.add(self.optimizer)
            self.optimizer.register_step_pre_hook(partial(self._refuse_outside, "step()"))
            self.optimizer.register_load_state_dict_pre_hook(partial(self._refuse_outside, "load_state_dict()"))
        for p in self.params:
            if p in self.optimizer.state:  # it has stepped before
                self.optimizer.state[p] = {
                    k: local(v).to(self.x.dtype) if isinstance(v, Tensor) and v.shape == p.shape else v
                    for k, v in self.optimizer.state[p].items()
                }
        self.copies, self._aligned = [], {}
        for p, view in zip(self.params, self.layout.views(z[0]).values()):
            if p.dtype != view.dtype or sharded(p):
                self.copies.append((local(p).detach(), view))
            elif view.is_cpu or view.data_ptr() % ALIGNMENT == 0:
                p.data = with_own_storage(view)
            else:  # a storage that begins before the parameter would do for the compiler, but safetensors refuses it
                p.data = view.clone()
                self._aligned[p.data] = view
        self.shown = z
        self.changes.settle()
        watched = self.derived or self._remembers_model
        self.writes = Writes(z, self.layout.sizes, self.derived, self._remembers_model) if watched else None

    @property
    def derived(self) -> bool:
        """Whether the model shows another row than the one that the optimizer steps."""
        return self.shown.data_ptr() != self.x.data_ptr()

    def refresh(self) -> None:
        """Call it after each change of the shown row, to give the model its weights."""
        self._update_model()
        self._versions = [p._version for p in self.params]
        if self.writes is not None:
            self.writes.note(self._in_step)

    @torch.no_grad()
    def _update_model(self) -> None:
        moved = self.changes.moved()
        views = dict(zip(self.params, self.layout.pieces(self.shown[0]))) if moved else {}
        for p, home in moved:
            if p.data_ptr() in self._borrowed:
                p.data.copy_(views[p])
            else:
                p.data = home
        for p, view in self.copies:
            p.copy_(view)
        if self._aligned:
            copy_all(list(self._aligned), list(self._aligned.values()))

    @torch.no_grad()
    def _absorb(self, moved: bool = True) -> None:
        """Bring writes to parameters that are copies into the row. Numbers that were not changed keep their precision.

        Args:
            moved: first bring back the parameters that are in other memory, with the values that they have there.
        """
        for p, home in self.changes.moved() if moved else ():
            p.data = home.copy_(p)
        if self._aligned:
            copy_all(list(self._aligned.values()), list(self._aligned))
        for p, view in self.copies:
            rounded = view.to(p.dtype)
            if not (p.is_cpu and torch.equal(p, rounded)):  # on a device, the comparison would make the host wait
                torch.where(p == rounded, view, p, out=view)

    @torch.no_grad()
    def weights(self) -> Tensor:
        """The model's weights (1, d): the shown row, or a new one if parameters are in other memory.

        These stay there, as the loop may have swapped in other weights by `p.data = …`, and may still swap back.
        """
        self._absorb(moved=False)
        moved = dict(self.changes.moved())
        weights = self.shown.clone() if moved else self.shown
        for p, view in zip(self.params, self.layout.pieces(weights[0])) if moved else ():
            if p in moved:
                torch.where(p == view.to(p.dtype), view, p, out=view)
        return weights

    def pending_write(self) -> Write | None:
        """A write of the loop that the algorithm's state has yet to follow. The write is not accepted."""
        weights = self.weights()
        if self.writes is None:
            return None if weights is self.shown else Write(weights)
        write = self.writes.find(weights)
        return write if write and (self.derived or write.replaces or weights is not self.shown) else None

    def accept_writes(self) -> Write | None:
        """Take what the loop has written to the weights into the shown row. The algorithm's state must `follow` the result."""
        self._absorb()
        if self.writes is None or (write := self.writes.find(self.shown)) is None:
            return None
        self.writes.accept(write)
        return write

    def defer_writes(self) -> bool:
        """In place of `accept_writes` before a local step, so that the host need not wait for an accelerator.

        Returns:
            False if that is not possible, or if the host knows of a write. Then nothing was done.
        """
        if self.writes is None or self.shown.is_cpu or self.derived or self.writes.found_late:
            return False
        if self._changed_in_place() or self.changes.moved():
            return False
        self._absorb()
        self.writes.defer()
        return True

    def written(self) -> bool:
        """Whether the loop has written to the weights since `refresh`. The shown row then has them."""
        self._absorb()
        return self._changed_in_place() or (self.writes is not None and self.writes.find(self.shown) is not None)

    def _changed_in_place(self) -> bool:
        """Whether torch has counted a write since `refresh`. It does not count those through `p.data`."""
        return any(p._version != version for p, version in zip(self.params, self._versions))

    def warn_once(self, text: str) -> None:
        """Log a warning, unless it is empty or was given before."""
        if text and text not in self._warned:
            self._warned.add(text)
            log.warning(text)

    def refuse_changes(self) -> None:
        """Refuse a model whose parameters are no longer those of the row."""
        if (change := self.changes.first()) is not None:
            raise RuntimeError(
                f"{change}. wrap uses the former parameters. Change the model first, then build the optimizer and "
                "wrap again."
            )

    def begin_step(self) -> None:
        """Warn once if no parameter has a gradient."""
        if all(p.grad is None for p in self.params):
            self.warn_once(
                "No parameter has a gradient, so this step changes nothing. Call backward() first. If you did, the "
                "parameters were replaced after wrap: build the optimizer and wrap again."
            )
        self._in_step = True
        if self.writes is not None:
            self.writes.begin_step()

    def end_step(self) -> None:
        """Later changes of the row are no part of the step."""
        self._in_step = False

    @contextlib.contextmanager
    def keeping_writes(self) -> Iterator[None]:
        """Around a change of the row: weights that the state has yet to follow stay, and are found again."""
        self._absorb()
        with contextlib.nullcontext() if self.pending_write() is None else self.borrowed():
            yield

    @contextlib.contextmanager
    def borrowed(self) -> Iterator[None]:
        """Inside, the shown row may get any weights. Afterwards the model is as before, with its writes still to be found."""
        own, elsewhere = self.shown.clone(), [(p.data, p.data.clone()) for p, _ in self.changes.moved()]
        writes, self.writes = self.writes, None
        outside, self._borrowed = self._borrowed, {memory.data_ptr() for memory, _ in elsewhere}
        try:
            yield
        finally:
            self.shown.detach().copy_(own)
            self.refresh()
            self.writes, self._borrowed = writes, outside
            for memory, values in elsewhere:
                memory.copy_(values)

    @contextlib.contextmanager
    def at(self, x: Tensor) -> Iterator[None]:
        """Inside, the model has the weights x (1, d). Afterwards its weights and buffers are restored."""
        saved = [tensor.clone() for tensor in (self.shown, *self.buffers)]
        self.shown.copy_(x)
        self._update_model()
        try:
            yield
        finally:
            for tensor, old in zip((self.shown, *self.buffers), saved):
                tensor.copy_(old)
            self._update_model()

    def gradient(self, scale: Tensor | None = None, read: bool = False) -> Tensor:
        """The parameters' gradients (1, d), divided by the `scale` of a GradScaler if given.

        Without `read` it is `own`, without a copy. An algorithm that reads the numbers gets them in `g`, with zeros for
        parameters that have no gradient.
        """
        return self.whole.gradient(scale, read)

    def state_of(self, algorithm: Any, net: Network) -> Any:
        """The algorithm's initial state at this row, with the user's optimizer in place of the algorithm's `optimizer`."""
        factory = getattr(algorithm, "optimizer", None)
        if factory is None:
            raise TypeError(
                f"{type(algorithm).__name__} has no field `optimizer`. wrap replaces the optimizer that this field makes by the "
                "user's. Add the field, and make a gossip.LocalOptimizer of it in init."
            )
        marked = partial(factory)  # a new object, so not the factory of an outer optimizer
        state = dataclasses.replace(algorithm, optimizer=marked).init(self.x, net)
        replaced = {name: node for name, node in tree.optimizers(state).items() if node.factory is marked}
        if not replaced:
            raise TypeError(
                f"The state of {type(algorithm).__name__} holds no gossip.LocalOptimizer made from its field `optimizer`. wrap "
                "puts the user's optimizer in its place. Keep LocalOptimizer(self.optimizer, x) in the state."
            )
        if not all(getattr(node, "momentum", True) for node in replaced.values()):
            refuse_momentum(self.optimizer)
            # schedulers may add momentum later
            self.optimizer.register_step_pre_hook(lambda optimizer, *_: refuse_momentum(optimizer))
        self.averaged = algorithm.averages_gradients
        models = algorithm.params(state)
        others = (node for node in tree.nodes(state).values() if node is not models)
        self._remembers_model = not algorithm.accepts_writes and any(map(self._is_copy, others))
        return tree.replaced(state, dict.fromkeys(replaced, self))

    def _is_copy(self, node: Tensor | RowOptimizer) -> bool:
        """Whether a node of an initial state is a second copy of the model."""
        if not isinstance(node, Tensor) or node.shape != self.x.shape or node.data_ptr() == self.x.data_ptr():
            return False
        return torch.equal(node[:, :DIGESTED].cpu(), self.x[:, :DIGESTED].cpu())

    @property
    def lr(self) -> float:
        """The current learning rate, of the first parameter group."""
        return float(self.optimizer.param_groups[0]["lr"])

    @property
    def tensors(self) -> dict[str, Tensor]:
        """The buffers as rows (1, d), 0 for a parameter without gradients so far, and the step counts of the first parameter."""
        states = [self.optimizer.state.get(p, {}) for p in self.params]
        known = {k: v for state in reversed(states) for k, v in state.items() if isinstance(v, Tensor)}  # of the first
        rows = {}
        for name, value in sorted(known.items()):
            parts = [
                m.new_zeros(()).expand_as(m) if s.get(name) is None else s[name] for s, m in zip(states, self.masters)
            ]
            if not value.ndim:
                rows[name] = value
            elif all(p.shape == m.shape for p, m in zip(parts, self.masters)):
                rows[name] = self.layout.flatten([("", p) for p in parts])[None]
        return rows

    @property
    def plain(self) -> dict[str, Any]:
        """The class of the optimizer, and the options of its parameter groups."""
        groups = [{k: v for k, v in group.items() if k != "params"} for group in self.optimizer.param_groups]
        return {"kind": type(self.optimizer).__name__, "groups": groups}

    def load(self, tensors: dict[str, Tensor], plain: dict[str, Any]) -> None:
        """Load buffers and options. A parameter that has had no gradient, here or elsewhere, stays without buffers."""
        for group, saved in zip(self.optimizer.param_groups, plain["groups"]):
            group.update(saved)
        state, counts = self.optimizer.state, {name: value for name, value in tensors.items() if not value.ndim}
        rows = {name: list(self.layout.views(value[0]).values()) for name, value in tensors.items() if value.ndim}
        stepped = [p for p in self.params if state.get(p)]
        for i, p in enumerate(self.params):
            new = {name: pieces[i] for name, pieces in rows.items()} | counts
            if stepped and not state.get(p):
                if not any(piece.any() for piece in new.values() if piece.ndim):
                    continue
                new = {k: v for k, v in state[stepped[0]].items() if isinstance(v, Tensor) and not v.ndim} | new
            state[p].update({name: value.clone() for name, value in new.items()})

    def take(self, rows: Tensor) -> "ModelRow":
        """This object itself, as there is only one row."""
        return self

    def step(self, x: Tensor, g: Tensor) -> None:
        """The user's optimizer steps the row x along g, in place. It skips parameters that have no gradient."""
        self.whole.step(x, g)

    @contextlib.contextmanager
    def in_place(self, grads: Mapping[Tensor, Tensor | None] | None = None) -> Iterator[None]:
        """Inside, the optimizer's parameters are views of the algorithm's row.

        Args:
            grads: for a step, the parameters to step with their gradients. The others have no gradient inside.
        """
        restore: list[tuple[Tensor, Tensor | None, Tensor | None]] = []
        for p, master in self._master_of.items():
            grad = None if grads is None or not p.numel() else grads.get(p)
            if p in self.stand_ins:
                vars(master).update(vars(p))
                restore.append((master, None, None))
                master.grad = grad
            elif p.data_ptr() != master.data_ptr() and (grads is None or p in grads):
                restore.append((p, p.data, p.grad))
                p.grad = None
                p.data = master.data
                p.grad = grad
            elif grads is not None and p.grad is not grad:
                restore.append((p, None, p.grad))
                p.grad = grad
        outside, self._stepping = self._stepping, True
        self._replace(self.stand_ins)
        memory = [(held := self.stand_ins.get(p, p), held.data) for p in (self.params if grads is None else grads)]
        try:
            yield
        finally:
            for held, data in memory:
                if held.data_ptr() != data.data_ptr():  # the optimizer has assigned p.data = p.data - lr * p.grad
                    held.data = data.copy_(held.data)
            self._stepping = outside
            self._replace({master: p for p, master in self.stand_ins.items()})
            for p, data, grad in restore:
                if data is not None:
                    p.grad = None
                    p.data = data
                p.grad = grad

    def _replace(self, others: Mapping[Tensor, Tensor]) -> None:
        """Replace parameters in the optimizer's groups and state."""
        for group in self.optimizer.param_groups if others else ():
            group["params"] = [others.get(p, p) for p in group["params"]]
        state = self.optimizer.state
        for old, new in others.items():
            if old in state:
                state[new] = state.pop(old)

    def _refuse_outside(self, what: str, *_: Any) -> None:
        if not self._stepping:
            raise RuntimeError(
                f"The script has called {what} of the {type(self.optimizer).__name__} that was wrapped. This would exchange "
                f"nothing. Call {what} of what gossip.wrap returned, and give that one to GradScaler, too."
            )

    def not_finite(self, x: Tensor) -> str:
        """The name of the first parameter that is not finite in a row (1, d), as words for an error."""
        text = self.layout.not_finite(x)
        names = [name for p, name in zip(self.every, self.names) if self.holds(p)]
        return re.sub(r"parameter (\d+)", lambda match: f"{match[0]} {names[int(match[1])]}".rstrip(), text)

    @property
    def buffers(self) -> list[Tensor]:
        """The memory of the model's buffers."""
        return [] if self.model is None else [written(b) for b in dense(self.model).values()]

    @property
    def rest(self) -> list[Tensor]:
        """The parts of the model that are not in the row: parameters that the optimizer does not train, and buffers."""
        return [*self.untrained, *self.buffers]

    @property
    def untrained(self) -> list[Tensor]:
        """The memory of the parameters that the optimizer does not train."""
        known = [*self.every, *(() if self.model is None else self.model.parameters())]
        others = dict.fromkeys(p for p in known if p not in self._master_of)
        return [written(local(p).data) for p in others]

    @property
    def frozen(self) -> dict[str, str]:
        """A digest of the beginning of each frozen parameter that is not in the row, by name."""
        named = [(name or f"parameter {i}", p) for i, (name, p) in enumerate(zip(self.names, self.every))]
        named += [] if self.model is None else [(k, p) for k, p in self.model.named_parameters() if not p.requires_grad]
        digests = seal({name: local(p).data.reshape(-1)[:DIGESTED] for name, p in named if not self.holds(p)})
        return digests | {name: "" for name, p in named if name in digests and p in self.saved_beside}

    @property
    def shapes(self) -> list[tuple[int, ...]]:
        """The shapes of all parameters, in the order of the optimizer."""
        return [tuple(local(p).shape) for p in self.every]

    @property
    def sharded(self) -> bool:
        """Whether some parameter is a shard of a larger one (DTensor)."""
        return any(sharded(p) for p in self.params)
