"""One worker's parameters as a row: they are views of it where dtype and storage allow that, else refreshed copies."""

import contextlib
import dataclasses
import logging
import re
from collections.abc import Iterable, Iterator
from functools import cached_property, partial
from typing import Any

import torch
from torch import Tensor, nn

from gossip.checkpoint.schema import seal
from gossip.network.network import Network
from gossip.state import tree
from gossip.state.layout import Layout
from gossip.state.optimizer import RowOptimizer, refuse_momentum
from gossip.wrapping.buffers import dense, written
from gossip.wrapping.changes import Changes
from gossip.wrapping.part import Part
from gossip.wrapping.row_checks import (
    WRAPPED,
    local,
    names_of,
    refuse_unless_element_wise,
    refuse_what_is_no_row,
    sharded,
    with_own_storage,
)

DIGESTED = 1 << 16  # numbers of a frozen parameter, so that a large pretrained model costs no time
log = logging.getLogger("gossip")


class ModelRow(RowOptimizer):
    """A user's optimizer, its parameters, and the flat row that represents them, on which the optimizer steps.

    float32 and float64 parameters become views of the row, so mixing needs no copies. Parameters of lower precision and
    sharded ones (DTensor) are copies: the row is the float32 master, from which they are refreshed. During a step, the
    optimizer's groups and state hold `masters`, views of the algorithm's row. At all other times they hold the model's own
    parameters, so GradScaler, clipping, LR schedulers and code that reads moments work as usual.

    Args:
        optimizer: the user's, over this worker's parameters; frozen ones (`requires_grad=False`) are not in the row.
        model: the module of these parameters, if it is known. Its buffers and the names of its parameters must be equal at all
            workers. An optimizer that was given `named_parameters()` knows the names itself.

    Attributes:
        x: the row (1, d) with which an algorithm starts.
        own: (1, d) on the meta device, without numbers. It represents the parameters' own gradients, which are not copied.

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
        self.every = [p for group in optimizer.param_groups for p in group["params"]]
        self.names = names_of(optimizer, model)
        refuse_what_is_no_row(optimizer, self.every, self.names)
        self._stepping, self._warned, self._checks_left = False, False, 10
        self.changes = Changes(optimizer, self.every, model)
        self.params = [p for p in self.every if p.requires_grad]
        dtype = torch.float32
        for p in self.params:
            dtype = torch.promote_types(dtype, p.dtype)
        self.layout = Layout.of([(f"parameter {i}", local(p).detach().to(dtype)) for i, p in enumerate(self.params)])
        self.x = self.layout.flatten([("", local(p)) for p in self.params])[None]
        self.own = torch.empty_like(self.x, device="meta")
        if self.sharded:
            refuse_unless_element_wise(optimizer, self.x)
        self.masters = [torch.nn.Parameter(view) for view in self.layout.views(self.x[0]).values()]
        self._master_of = dict(zip(self.params, self.masters))
        self.copies: list[tuple[Tensor, Tensor]] = []  # (parameter's storage, its view of the row)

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
        WRAPPED.add(self.optimizer)
        self.optimizer.register_step_pre_hook(partial(self._refuse_outside, "step()"))
        self.optimizer.register_load_state_dict_pre_hook(partial(self._refuse_outside, "load_state_dict()"))
        for p in self.params:
            if p in self.optimizer.state:  # it has stepped before
                self.optimizer.state[p] = {
                    k: local(v).to(self.x.dtype) if isinstance(v, Tensor) and v.shape == p.shape else v
                    for k, v in self.optimizer.state[p].items()
                }
        self.copies = []
        for p, view in zip(self.params, self.layout.views(z[0]).values()):
            if p.dtype == view.dtype and not sharded(p):
                p.data = with_own_storage(view)
            else:
                self.copies.append((local(p).detach(), view))
        is_snapshot = z.data_ptr() != self.x.data_ptr()
        self.changes.settle(self.params if is_snapshot else [p for p, _ in self.copies])

    @torch.no_grad()
    def refresh(self) -> None:
        """Update the parameters that are copies."""
        for p, view in self.copies:
            p.copy_(view)
        self.changes.note()

    @torch.no_grad()
    def gradient(self, scale: Tensor | None = None, read: bool = False) -> Tensor:
        """The parameters' gradients (1, d), divided by the `scale` of a GradScaler if given.

        Without `read` it is `own`, without a copy. An algorithm that reads the numbers gets them in `g`, with zeros for
        parameters that have no gradient.
        """
        if not self._warned and all(p.grad is None for p in self.params):
            self._warned = True
            log.warning(
                "No parameter has a gradient, so this step changes nothing. Call backward() first. If you did, the "
                "parameters were replaced after wrap: build the optimizer and wrap again."
            )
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
        return tree.replaced(state, dict.fromkeys(replaced, self))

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

    def step_masters(self, stepped: set[int]) -> None:
        """Let the optimizer step the masters that have a gradient.

        In the first steps, check that it changes only the parameters whose ids are in `stepped`.
        """
        unstepped = (
            [local(p) for p in self.params if p.grad is not None and id(p) not in stepped] if self._checks_left else []
        )
        smallest = min(unstepped, key=Tensor.numel, default=None)
        before = None if smallest is None else (smallest._version, smallest.detach().clone())
        with self.in_place():
            self.optimizer.step()
        if smallest is None or before is None:
            return
        self._checks_left -= 1
        if smallest._version != before[0] or not _same(smallest, before[1]):
            raise RuntimeError(
                f"{type(self.optimizer).__name__} steps the parameters that it was built with. During a step, its "
                "param_groups contain others, of the algorithm's row. Let its step() read group['params'], or take DPSGD, "
                "float32 and no buckets."
            )

    @contextlib.contextmanager
    def in_place(self) -> Iterator[None]:
        """Inside, the optimizer's groups and state hold the masters in place of the parameters."""
        own = [group["params"] for group in self.optimizer.param_groups]
        self._stepping = True
        for group in self.optimizer.param_groups:
            group["params"] = [self._master_of.get(p, p) for p in group["params"]]
        self._rename(self._master_of.items())
        try:
            yield
        finally:
            self._stepping = False
            for group, params in zip(self.optimizer.param_groups, own):
                group["params"] = params
            self._rename((master, p) for p, master in self._master_of.items())

    def _rename(self, pairs: Iterable[tuple[Tensor, Tensor]]) -> None:
        state = self.optimizer.state
        for old, new in pairs:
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
        names = [name for p, name in zip(self.every, self.names) if p.requires_grad]
        return re.sub(r"parameter (\d+)", lambda match: f"{match[0]} {names[int(match[1])]}".rstrip(), text)

    @property
    def buffers(self) -> list[Tensor]:
        """The memory of the model's buffers."""
        return [] if self.model is None else [written(b) for b in dense(self.model).values()]

    @property
    def rest(self) -> list[Tensor]:
        """The parts of the model that are not in the row: parameters that the optimizer does not train, and buffers."""
        known = [*self.every, *(() if self.model is None else self.model.parameters())]
        others = dict.fromkeys(p for p in known if p not in self._master_of)
        return [*(written(local(p).data) for p in others), *self.buffers]

    @property
    def frozen(self) -> dict[str, str]:
        """A digest of the beginning of each frozen parameter, by name."""
        named = [(name or f"parameter {i}", p) for i, (name, p) in enumerate(zip(self.names, self.every))]
        named += [] if self.model is None else self.model.named_parameters()
        return seal({name: local(p).data.reshape(-1)[:DIGESTED] for name, p in named if not p.requires_grad})

    @property
    def shapes(self) -> list[tuple[int, ...]]:
        """The shapes of all parameters, in the order of the optimizer."""
        return [tuple(local(p).shape) for p in self.every]

    @property
    def sharded(self) -> bool:
        """Whether some parameter is a shard of a larger one (DTensor)."""
        return any(sharded(p) for p in self.params)


def _same(x: Tensor, y: Tensor) -> bool:
    """Whether two tensors are equal. NaN counts as equal to NaN, because a model that has diverged holds it."""
    return torch.allclose(x, y, rtol=0, atol=0, equal_nan=True)
