"""One worker's parameters as a row, and the user's optimizer as the `RowOptimizer` that steps it."""

import contextlib
import dataclasses
import logging
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cached_property, partial
from operator import attrgetter
from typing import Any

import torch
from torch import Tensor, nn

from gossip.algorithm import State
from gossip.checkpoint.schema import DIGESTED
from gossip.checkpoint.state import add_wrapped_mark
from gossip.devices import users_default
from gossip.method.other_steps import refuse_other_steps
from gossip.method_hooks import is_method, replace_options, steps_optimizer
from gossip.network.network import Network
from gossip.run.penalty import HasProx
from gossip.state import tree
from gossip.state.buffers import get_dense_buffers, get_writable_view
from gossip.state.layout import Layout
from gossip.state.optimizer import RowOptimizer, refuse_momentum
from gossip.utils.once import is_first_mention
from gossip.wrapping.model.changes import ChangeTracker
from gossip.wrapping.model.guards import (
    WRAPPED,
    ParameterGuard,
    StaleStorageGuard,
    refuse_second_wrap,
    refuse_unless_element_wise,
    refuse_unsupported_parameters,
)
from gossip.wrapping.model.parameters import (
    find_immovable,
    is_sharded,
    list_addresses,
    list_parameters,
    local_shard,
    parameter_names,
)
from gossip.wrapping.model.weights import ModelWeights

log = logging.getLogger("gossip")


class ModelRow(RowOptimizer):
    """Holds a user's optimizer and its parameters as one flat row, on which the optimizer steps.

    The optimizer always sees its own parameter objects, with their attributes: during a step, their memory is the algorithm's
    row. The exceptions are in `stand_ins`. Between steps, `weights` keeps the parameters up to date.

    Args:
        optimizer: the user's, over this worker's parameters; those that are frozen (`requires_grad=False`) begin outside the row.
        model: the module of these parameters, if it is known. Its buffers and the names of its parameters must be equal at all
            workers. An optimizer that was given `named_parameters()` knows the names itself.

    Attributes:
        all_params: all parameters of the optimizer. `names` holds their names.
        params: the parameters that are in the row.
        x: the row (1, d) with which an algorithm starts.
        own_gradient: a placeholder (1, d) on the meta device. It stands for the parameters' gradients, which are not copied.
        weights: keeps the model's parameters in sync with the row.
        masters: for each parameter, its view of the row that the optimizer steps.
        stand_ins: parameter → master, where the optimizer gets the master itself, with the parameter's attributes. Torch cannot
            point a DTensor at other memory, and DDP loses its hooks on a parameter whose dtype changes.
        changes: finds the model's other parameters that a checkpoint must hold.
        saved_elsewhere: parameters that the state of another optimizer in the same checkpoint holds.
        averages_gradients: whether the optimizer steps along an exact average of gradients.
        used_anywhere: while all workers step along one direction, a function that returns the indices of the parameters that
            any worker has used. Otherwise None.

    >>> linear = torch.nn.Linear(3, 2)
    >>> row = ModelRow(torch.optim.SGD(linear.parameters(), lr=0.5))
    >>> row.bind(row.x)
    >>> linear(torch.ones(3)).sum().backward()
    >>> before = row.x.clone()
    >>> row.step(row.x, row.whole.gradient())
    >>> torch.allclose(row.x, before - 0.5), bool((linear.bias == row.x[0, 6:]).all())
    (True, True)
    """

    def __init__(self, optimizer: torch.optim.Optimizer, model: nn.Module | None = None) -> None:
        refuse_second_wrap(optimizer)
        self.optimizer = optimizer
        self.model = model
        self.all_params: list[Tensor] = []
        self.names: list[str] = []
        self.stand_ins: dict[Tensor, Tensor] = {}
        self.saved_elsewhere: set[Tensor] = set()
        self.averages_gradients = False
        self.used_anywhere: Callable[[], set[int]] | None = None
        self._remembers_model = False  # whether the algorithm's state holds earlier weights
        self._stepping = False
        self.changes = ChangeTracker(model)
        self.update_parameters()
        trainable = [p for p in self.all_params if p.requires_grad]
        if self.all_params and not trainable:
            raise ValueError(
                f"The model has no parameters to train: all those of the {type(optimizer).__name__} are frozen. Call wrap while "
                "they are trainable (requires_grad=True), and freeze them afterwards."
            )
        self._build_row(trainable, {})
        if getattr(optimizer, "parameters_as_bucket_view", False):  # ZeRO would broadcast buckets that they have left
            vars(optimizer).update(parameters_as_bucket_view=False, _buckets=[])
            log.warning("wrap keeps the parameters in its own buffer, so it turns off parameters_as_bucket_view.")
        self.storage_guard = StaleStorageGuard(optimizer, self.params)

    # -- the parameters and their columns ----------------------------------------------------------------------------

    def update_parameters(self) -> None:
        """Update `all_params` and `names` from the optimizer. Newly added parameters do not enter the row yet."""
        params = list_parameters(self.optimizer)
        if set(map(id, params)) != set(map(id, self.all_params)):
            names = parameter_names(self.optimizer, self.model)
            refuse_unsupported_parameters(params, names)
            self.all_params = params
            self.names = names

    def holds(self, p: Tensor) -> bool:
        """Return whether the parameter `p` is in the row."""
        return p in self._master_of

    def shows(self, p: Tensor) -> bool:
        """Return whether the parameter `p` is in the row, and still uses the memory that this row assigned to it."""
        return self.holds(p) and not any(p is moved for moved, _ in self.weights.guard.find_moved())

    def find_thawed(self) -> list[Tensor]:
        """Return the optimizer's trainable parameters that are not in the row, because they were unfrozen or added later."""
        self.update_parameters()
        if len(self.all_params) <= len(self.params):
            return []
        return [p for p in self.all_params if p.requires_grad and not self.holds(p)]

    @torch.no_grad()
    def rebuild(self, params: list[Tensor]) -> None:
        """Build a new row x from the current weights of `params`. Call `init_state` and `bind` afterwards."""
        dropped = set(self.params) - set(params)
        for p in dropped - find_immovable(dropped):
            if not is_sharded(p):
                p.data = p.data.clone()  # A view would keep the whole previous row alive.
        self._build_row(params, dict(zip(self.params, self.layout.pieces(self.weights.shown[0]))))
        for cached in ("named_layout", "whole", "g", "views_g"):
            vars(self).pop(cached, None)

    def _build_row(self, params: list[Tensor], precise: dict[Tensor, Tensor]) -> None:
        """Flatten `params` into the row x. `precise` maps parameters to higher-precision values, which are used instead."""
        dtype = torch.float32
        for p in params:
            dtype = torch.promote_types(dtype, p.dtype)
        self.params = params
        self.layout = Layout.of([(f"parameter {i}", local_shard(p).detach().to(dtype)) for i, p in enumerate(params)])
        self.x = self.layout.flatten([("", precise.get(p, local_shard(p))) for p in params])[None]
        self.own_gradient = torch.empty_like(self.x, device="meta")
        self.weights = ModelWeights(params, self.layout, self.x, ParameterGuard(self.optimizer, params, self.model))
        if any(map(is_sharded, params)):
            refuse_unless_element_wise(self.optimizer, self.x)
        self.masters = [torch.nn.Parameter(view) for view in self.layout.views(self.x[0]).values()]
        self._master_of = dict(zip(params, self.masters))
        self.stand_ins = {p: self._master_of[p] for p in params if is_sharded(p) or p in self.stand_ins}

    def add_stand_ins(self, params: Iterable[Tensor]) -> None:
        """Make the optimizer step the master copies of `params` instead of the parameters themselves."""
        self.stand_ins |= {p: self._master_of[p] for p in params}

    @cached_property
    def named_layout(self) -> Layout:
        """The layout with the parameters' real names, or with numbered ones if a name is missing or repeated."""
        names = tuple(name for name, p in zip(self.names, self.all_params) if self.holds(p))
        if all(names) and len(set(names)) == len(names):
            return dataclasses.replace(self.layout, names=names)
        return self.layout

    @cached_property
    def whole(self) -> "RowSlice":
        """The `RowSlice` of all parameters."""
        return RowSlice(self, slice(None), slice(None))

    @cached_property
    def g(self) -> Tensor:
        """A buffer for a gradient row (1, d), allocated when an algorithm needs it."""
        return torch.zeros_like(self.x)

    @cached_property
    def views_g(self) -> list[Tensor]:
        return list(self.layout.views(self.g[0]).values())

    @property
    def buffers(self) -> list[Tensor]:
        """Writable views of the model's dense buffers."""
        if self.model is None:
            return []
        return [get_writable_view(buffer) for buffer in get_dense_buffers(self.model).values()]

    def describe_nonfinite(self, x: Tensor) -> str:
        """Return text for an error message that names the first non-finite parameter in the row x (1, d)."""
        text = self.layout.not_finite(x)
        names = [name for p, name in zip(self.all_params, self.names) if self.holds(p)]
        return re.sub(r"parameter (\d+)", lambda match: f"{match[0]} {names[int(match[1])]}".rstrip(), text)

    def warn_once(self, text: str) -> None:
        """Log the warning `text`, unless it is empty or was logged before."""
        if text and is_first_mention(text, self):
            log.warning(text)

    # -- the start of an algorithm -----------------------------------------------------------------------------------

    def init_state(self, algorithm: Any, net: Network) -> State:
        """Return the algorithm's initial state for this row, with the user's optimizer in place of `algorithm.optimizer`."""
        factory = algorithm.get_optimizer()
        if factory is None:
            raise TypeError(
                f"{type(algorithm).__name__} has no field `optimizer`, which wrap needs to insert your optimizer. Add the "
                "field, and build a gossip.LocalOptimizer from it in init."
            )
        if isinstance(algorithm, HasProx):
            algorithm._check_optimizer(self.optimizer)
        if is_method(algorithm) and not steps_optimizer(algorithm):
            refuse_other_steps(type(algorithm).__name__, self.optimizer)
        marked = partial(factory)  # A new object cannot be confused with the factory of an outer optimizer.
        state = replace_options(algorithm, optimizer=marked).init(self.x, net)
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
        self.averages_gradients = averages_gradients_exactly(algorithm)
        models = algorithm.params(state)
        others = (node for node in tree.nodes(state).values() if node is not models)
        self._remembers_model = not algorithm.accepts_writes and any(map(self._is_copy_of_model, others))
        return tree.replace_optimizers(state, dict.fromkeys(replaced, self))

    def _is_copy_of_model(self, node: Tensor | RowOptimizer) -> bool:
        """Return whether `node`, from an initial state, is a separate copy of the model."""
        if not isinstance(node, Tensor) or node.shape != self.x.shape or node.data_ptr() == self.x.data_ptr():
            return False
        return torch.equal(node[:, :DIGESTED].cpu(), self.x[:, :DIGESTED].cpu())

    def bind(self, z: Tensor) -> None:
        """Tie the model's parameters to the row z (1, d), and forbid direct calls to step or load the user's optimizer."""
        if self.optimizer not in WRAPPED:
            WRAPPED.add(self.optimizer)
            self.optimizer.register_step_pre_hook(partial(self._refuse_direct_call, "step()"))
            self.optimizer.register_load_state_dict_pre_hook(partial(self._refuse_direct_call, "load_state_dict()"))
            self.optimizer.register_state_dict_post_hook(self._mark_state_dict)
        for p in self.params:
            if p in self.optimizer.state:  # it has stepped before, so its moments need the row's dtype
                moments = dict(self.optimizer.state[p])
                for name, value in moments.items():
                    if isinstance(value, Tensor) and value.shape == p.shape:
                        moments[name] = local_shard(value).to(self.x.dtype)
                self.optimizer.state[p] = moments
        self.weights.bind(z, self._remembers_model)

    def _mark_state_dict(self, _: object, state_dict: dict[str, Any]) -> dict[str, Any]:
        """Mark a state dict that the script takes directly from the inner optimizer, so that a later `wrap` recognizes it."""
        return state_dict if self._stepping else add_wrapped_mark(state_dict)

    def _refuse_direct_call(self, what: str, *_: object) -> None:
        if not self._stepping:
            raise RuntimeError(
                f"The script has called {what} of the {type(self.optimizer).__name__} that was wrapped, which would bypass "
                f"gossip. Call {what} of what gossip.wrap returned, and pass that optimizer to GradScaler, too."
            )

    # -- the user's optimizer on the row -----------------------------------------------------------------------------

    @property
    def lr(self) -> float:
        """The current learning rate of the first parameter group in which it is not 0."""
        return next(filter(None, (float(group["lr"]) for group in self.optimizer.param_groups)), 0.0)

    @property
    def tensors(self) -> dict[str, Tensor]:
        """The optimizer's buffers (such as momenta) as rows (1, d), and its scalar state (such as the step count), by name.

        A parameter that has had no gradient so far contributes zeros. Each scalar is that of the first parameter that has it.
        """
        states = [self.optimizer.state.get(p, {}) for p in self.params]
        first_values: dict[str, Tensor] = {}
        for state in states:
            for name, value in state.items():
                if isinstance(value, Tensor):
                    first_values.setdefault(name, value)
        rows = {}
        for name, value in sorted(first_values.items()):
            if not value.ndim:
                rows[name] = value
                continue
            pieces = []
            for state, master in zip(states, self.masters):
                piece = state.get(name)
                pieces.append(master.new_zeros(()).expand_as(master) if piece is None else piece)
            if all(piece.shape == master.shape for piece, master in zip(pieces, self.masters)):
                rows[name] = self.layout.flatten([("", piece) for piece in pieces])[None]
        return rows

    @property
    def plain(self) -> dict[str, Any]:
        """The class of the optimizer, and the options of its parameter groups."""
        groups = [{k: v for k, v in group.items() if k != "params"} for group in self.optimizer.param_groups]
        return {"kind": type(self.optimizer).__name__, "groups": groups}

    def load(self, tensors: dict[str, Tensor], plain: dict[str, Any]) -> None:
        """Load the optimizer's buffers and options. A parameter without a gradient so far, at any worker, gets no buffers."""
        for group, saved in zip(self.optimizer.param_groups, plain["groups"]):
            group.update(saved)
        state = self.optimizer.state
        counts = {name: value for name, value in tensors.items() if not value.ndim}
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
        """Return this object unchanged, as it has only one row."""
        return self

    def step(self, x: Tensor, g: Tensor) -> None:
        """Step the row x along g in place with the user's optimizer, which skips parameters that have no gradient."""
        self.whole.step(x, g)

    @contextlib.contextmanager
    def in_place(self, grads: Sequence[Tensor | None] | None = None, indices: slice = slice(None)) -> Iterator[None]:
        """Within this context, make the optimizer's parameters views of the algorithm's row.

        Args:
            grads: for a step, the gradients of `params[indices]`. The other parameters have no gradient inside.
        """
        chosen = range(len(self.params))[indices][: None if grads is None else len(grads)]
        stand_ins = self.stand_ins
        restore: list[tuple[Tensor, Tensor | None, Tensor | None]] = []  # (parameter, its data, its gradient)
        for i, (p, master) in enumerate(zip(self.params, self.masters)):
            grad = None
            if grads is not None and i in chosen and p.numel():
                grad = grads[i - chosen.start]
            if stand_ins and p in stand_ins:
                vars(master).update(vars(p))
                restore.append((master, None, None))
                master.grad = grad
            elif p.data_ptr() != master.data_ptr() and i in chosen:
                restore.append((p, p.data, p.grad))
                _assign(p, master.data, grad)
            elif grads is not None and p.grad is not grad:
                restore.append((p, None, p.grad))
                p.grad = grad
        was_stepping = self._stepping
        self._stepping = True
        self._replace_parameters(stand_ins)
        stepped = self.params[chosen.start : chosen.stop]
        if stand_ins:
            stepped = [stand_ins.get(p, p) for p in stepped]
        memory = [p.data for p in stepped]
        addresses = list_addresses(stepped)
        try:
            yield
        finally:
            if list_addresses(stepped) != addresses:
                for p, data in zip(stepped, memory):
                    if p.data_ptr() != data.data_ptr():  # the optimizer has assigned p.data = p.data - lr * p.grad
                        p.data = data.copy_(p.data)
            self._stepping = was_stepping
            self._replace_parameters({master: p for p, master in self.stand_ins.items()})
            for p, data, grad in restore:
                if data is None:
                    p.grad = grad
                else:
                    _assign(p, data, grad)

    def _replace_parameters(self, replacements: Mapping[Tensor, Tensor]) -> None:
        """Replace parameters in the optimizer's groups and state."""
        if not replacements:
            return
        for group in self.optimizer.param_groups:
            group["params"] = [replacements.get(p, p) for p in group["params"]]
        state = self.optimizer.state
        for old, new in replacements.items():
            if old in state:
                state[new] = state.pop(old)


def _assign(p: Tensor, data: Tensor, grad: Tensor | None) -> None:
    """Give a parameter other memory and a gradient, which may have another dtype than it has now."""
    if p.grad is grad and p.dtype is data.dtype:
        p.data = data
        return
    p.grad = None
    p.data = data
    p.grad = grad


class RowSlice:
    """A range of a row's parameters (all of them, or one bucket) whose gradients can be read and stepped.

    Args:
        row: the whole row.
        indices: the range of its parameters.
        columns: the columns of these parameters in the row.

    Attributes:
        params, masters, own_gradient: this slice of the row's.
        steps: the number of calls of `step`.
    """

    def __init__(self, row: ModelRow, indices: slice, columns: slice) -> None:
        self.row = row
        self.columns = columns
        self.params = row.params[indices]
        self.masters = row.masters[indices]
        self.own_gradient = row.own_gradient[:, columns]
        self.steps = 0
        self._indices = indices
        layout = row.layout
        self._layout = dataclasses.replace(
            layout, names=layout.names[indices], shapes=layout.shapes[indices], strides=layout.strides[indices]
        )
        self._grads: list[Tensor | None] = []  # of the parameters, for the next step

    @cached_property
    def g(self) -> Tensor:
        """A buffer for a gradient (1, columns), allocated when an algorithm needs it."""
        return self.row.g[:, self.columns]

    @cached_property
    def views_g(self) -> list[Tensor]:
        return self.row.views_g[self._indices]

    @torch.no_grad()
    def gradient(self, scale: Tensor | None = None, read: bool = False) -> Tensor:
        """Return the parameters' gradients (1, columns), divided by the `scale` of a GradScaler if given.

        Without `read`, the result is the placeholder `own_gradient`, and nothing is copied. With `read`, for an algorithm that
        needs the values, they are copied into `g`, with zeros for parameters that have no gradient.
        """
        dtype = self.row.x.dtype
        self._grads = [
            grad if grad is None or (type(grad) is Tensor and grad.dtype is dtype) else local_shard(grad).to(dtype)
            for grad in map(attrgetter("grad"), self.params)
        ]
        if scale is not None:
            for grad in self._grads:
                if grad is not None:
                    grad.div_(scale)  # in the parameter's own gradient too, as `GradScaler.unscale_` does
        if not read:
            return self.own_gradient
        self._gather_gradients()
        self._grads = [None if grad is None else view for grad, view in zip(self._grads, self.views_g)]
        if self.row.averages_gradients:
            self._mark_used()
        return self.g

    def _gather_gradients(self) -> None:
        """Copy the gradients into `g`, with zeros for missing ones. On an accelerator, the usual case takes one call."""
        strided = [grad for grad in self._grads if grad is not None and grad.layout == torch.strided]
        in_order = len(strided) == len(self._grads) and all(view.is_contiguous() for view in self.views_g)
        if in_order and not self.g.is_cpu:
            torch.cat([grad.reshape(-1) for grad in strided], out=self.g[0])
            return
        for grad, view in zip(self._grads, self.views_g):
            if grad is None:
                view.zero_()
            else:
                view.copy_(grad.to_dense())  # Embeddings may have sparse gradients.

    def step(self, x: Tensor, g: Tensor) -> None:
        """Step x (1, columns) along g in place with the user's optimizer. See `ModelRow.step`."""
        grads = self._grads
        self._grads = []
        is_loop_gradient = g is self.own_gradient or (g is self.g and len(grads) > 0)
        if not is_loop_gradient:
            grads = self._split_direction(g, skipped=not grads)
            grads = [_keep_graph(p.grad, piece) for p, piece in zip(self.params, grads)]
        if x.data_ptr() != self.masters[0].data_ptr():
            for master, view in zip(self.masters, self._layout.pieces(x[0])):
                master.data = view
        with self.row.storage_guard.watch_step(x), self.row.in_place(grads, self._indices), users_default():
            self.row.optimizer.step()
        self.row._stepped_by_algorithm = True
        self.steps += 1

    def _split_direction(self, g: Tensor, skipped: bool) -> list[Tensor | None]:
        """Split a direction g that the algorithm has computed into one gradient per parameter.

        A parameter gets None if its part of g is zero and this worker did not use it. So a parameter that no worker uses, or a
        frozen one, gets no weight decay and no momentum, as under DDP. If the workers have voted on which parameters were used,
        the vote alone decides.
        """
        self.g.copy_(g)  # some optimizers write into gradients (foreach Nesterov), and g is the algorithm's
        if self.row.used_anywhere is not None:
            voted = self.row.used_anywhere()
            return [view if i in voted else None for i, view in enumerate(self.views_g)]
        pieces: list[Tensor | None] = []
        for p, used_here, view in zip(self.params, self._find_used_here(skipped), self.views_g):
            may_be_used_elsewhere = p.requires_grad or self.row.averages_gradients
            is_used = used_here or (may_be_used_elsewhere and view.any())
            pieces.append(view if is_used else None)
        if self.row.averages_gradients:
            first = self.g[0, self._first_columns]
            self.g[0, self._first_columns] = first.masked_fill(first.abs() <= 2 * self._used_mark, 0)
        return pieces

    def _find_used_here(self, skipped: bool) -> list[bool]:
        """Return, for each parameter, whether this worker has used it.

        A worker that has `skipped` its gradient reports none if gradients are averaged, as the average shows what was used.
        """
        if skipped and self.row.averages_gradients:
            return [False] * len(self.params)
        if skipped and all(p.grad is None for p in self.params):  # its loop has ended
            return [p.requires_grad for p in self.params]
        return [p.grad is not None for p in self.params]

    def _mark_used(self) -> None:
        """Make the first element of each gradient non-zero, by an amount that is negligible beside any real gradient.

        The average then tells every worker whether any has used the parameter, even if its gradient was zero. Without that,
        replicas would disagree on whether to step it. DDP spends a second all-reduce on this.
        """
        first = self.g[0, self._first_columns]
        self.g[0, self._first_columns] = first.masked_fill(first == 0, self._used_mark)
        for grad, view in zip(self._grads, self.views_g):
            if grad is None:
                view.zero_()

    @property
    def _used_mark(self) -> float:
        return torch.finfo(self.g.dtype).tiny * 2**20  # still a normal number when divided by the number of workers

    @cached_property
    def _first_columns(self) -> Tensor:
        """The first column of each parameter that is not empty."""
        starts = [view.storage_offset() - self.g.storage_offset() for view in self.views_g if view.numel()]
        return torch.tensor(starts, dtype=torch.int64, device=self.g.device)


def _keep_graph(grad: Tensor | None, piece: Tensor | None) -> Tensor | None:
    """Return the loop's `grad` if it has a graph, which second-order optimizers need, and equals `piece`. Else return `piece`."""
    if piece is None or type(grad) is not Tensor or not grad.requires_grad or grad.is_sparse:
        return piece
    return grad if grad.dtype == piece.dtype and torch.equal(grad, piece) else piece


def averages_gradients_exactly(algorithm: Any) -> bool:
    """Return whether the algorithm averages gradients without rounding, so that the marks of `_mark_used` survive."""
    return algorithm.averages_gradients and algorithm.get_message_dtype() is None
