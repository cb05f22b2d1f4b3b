"""Checks, at `wrap` and in the training loop, for mistakes that would silently keep a model from training or gossiping."""

import contextlib
import itertools
import logging
import weakref
import zlib
from collections.abc import Iterator
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from gossip.checkpoint.schema import DIGESTED, compute_seal
from gossip.network.transports.transport import Transport, is_same_in
from gossip.state.optimizer import refuse_unless_row_wise
from gossip.wrapping.model.parameters import (
    find_instances,
    is_sharded,
    is_torch_optimizer,
    list_addresses,
    list_parameters,
    local_shard,
)
from gossip.wrapping.model.writes import distance, sketch
from graphs.signatures import read_signature

log = logging.getLogger("gossip")
WRAPPED: "weakref.WeakSet[torch.optim.Optimizer]" = weakref.WeakSet()
DDP_ERROR = (
    "DistributedDataParallel (DDP) averages the gradients of the same ranks that gossip, so their models would stay equal and "
    "gossip would do nothing. Train the plain model, and pass it to wrap as model=. In a framework, use "
    "gossip.integrations.lightning.GossipStrategy, gossip.integrations.transformers.GossipTrainer or "
    "gossip.integrations.accelerate.prepare."
)


# -- at wrap ---------------------------------------------------------------------------------------------------------


def refuse_second_wrap(optimizer: torch.optim.Optimizer) -> None:
    """Raise `ValueError` if the optimizer has been passed to `wrap` before."""
    if optimizer in WRAPPED:
        raise ValueError(
            f"This {type(optimizer).__name__} was wrapped before. Its state belongs to that run. Build a new optimizer "
            "over the parameters and wrap that one."
        )


def refuse_unsupported_parameters(params: list[Tensor], names: list[str]) -> None:
    """Raise `ValueError` for parameters that cannot be flattened: lazy, on the meta device, complex, or overlapping."""
    labels = [f"parameter {i}, {name}," if name else f"parameter {i}" for i, name in enumerate(names)]
    for p, label in zip(params, labels):
        if nn.parameter.is_lazy(p):
            raise ValueError(f"{label} is lazy and has no shape yet. Run one batch through the model, then wrap.")
        if p.is_meta:
            raise ValueError(
                f"{label} is on the meta device and holds no data. Initialise or load the model, then wrap."
            )
        if p.is_complex() and p.requires_grad:
            raise ValueError(
                f"{label} of shape {tuple(p.shape)} is {p.dtype}, but wrap needs real parameters. Keep its real view, "
                "nn.Parameter(torch.view_as_real(p)), and use torch.view_as_complex of it in forward."
            )
    _refuse_shared_memory(params, labels)


def _refuse_shared_memory(params: list[Tensor], labels: list[str]) -> None:
    """Raise `ValueError` if two trainable parameters overlap in memory, as each gets its own columns of the row."""
    spans = []
    for i, p in enumerate(params):
        if p.requires_grad and p.numel():
            shard = local_shard(p)
            last = sum((size - 1) * stride for size, stride in zip(shard.shape, shard.stride()))
            spans.append((shard.data_ptr(), shard.data_ptr() + (last + 1) * shard.element_size(), i))
    for (_, end, i), (start, _, j) in itertools.pairwise(sorted(spans)):
        if start < end:
            raise ValueError(
                f"{labels[max(i, j)]} shares memory with {labels[min(i, j)]}, and wrap would separate them. Tie "
                "them by using one nn.Parameter in both modules."
            )


def refuse_unless_element_wise(optimizer: torch.optim.Optimizer, like: Tensor) -> None:
    """Raise `ValueError` for optimizers such as Muon or Adafactor, which would treat each shard as a whole matrix."""
    kind = type(optimizer)
    options = {k: v for k, v in optimizer.defaults.items() if k in read_signature(kind).parameters}
    try:
        refuse_unless_row_wise(partial(kind, **options), like)
    except ValueError as error:
        raise ValueError(
            f"{kind.__name__} cannot step sharded parameters. Each process steps its own shard, so the optimizer must be "
            f"element-wise. Use SGD or Adam. {error}"
        ) from error


def find_ddp_modules(params: list[Tensor]) -> list[DistributedDataParallel]:
    """Return the DDP modules that hold any of `params`. DDP is fine within a node, but a mistake across gossip workers.

    Frameworks hide the DDP module from the user, and it leaves no mark on the parameters, so all objects are searched.
    """
    wanted = set(params)
    found = find_instances(DistributedDataParallel)
    return [module for module in found if hasattr(module, "reducer") and not wanted.isdisjoint(module.parameters())]


# -- in the loop -----------------------------------------------------------------------------------------------------


class _ModuleEntry(NamedTuple):
    """A submodule or a parameter, and where its parent module had it at `wrap`."""

    registry: dict[str, Any]  # the parent's `_modules` or `_parameters`
    name: str
    value: nn.Module | Tensor
    path: str


class ParameterGuard:
    """Finds parameters that were replaced or given other memory after `wrap`, so that the row no longer holds the model.

    Args:
        optimizer: the user's.
        params: its parameters that are in the row.
        model: the module that holds them, if it is known.

    >>> linear = nn.Linear(2, 1)
    >>> guard = ParameterGuard(torch.optim.SGD(linear.parameters()), list(linear.parameters()), linear)
    >>> guard.refuse_changes()
    >>> linear.weight = nn.Parameter(torch.zeros(1, 2))
    >>> guard.refuse_changes()  # doctest: +ELLIPSIS
    Traceback (most recent call last):
    RuntimeError: weight is another object than it was at wrap (load_state_dict with assign=True, a new module). ...
    """

    def __init__(self, optimizer: torch.optim.Optimizer, params: list[Tensor], model: nn.Module | None) -> None:
        self._optimizer = optimizer
        self._params = params
        self._model = model
        self._memory: list[tuple[Tensor, Tensor]] = []  # (parameter, its memory at `record_memory`)
        self._watched: list[Tensor] = []  # those parameters
        self._addresses: list[int] = []  # of that memory
        self._ids = set(map(id, params))
        self._entries = self._list_entries()

    def _list_entries(self) -> list[_ModuleEntry]:
        if self._model is None:
            return []
        known = {id(p) for p in self._params if not is_sharded(p)}  # FSDP swaps its parameter objects itself.
        entries = []
        for path, module in self._model.named_modules(remove_duplicate=False):
            parent, _, name = path.rpartition(".")
            if path and any(id(p) in known for p in module.parameters()):
                entries.append(_ModuleEntry(self._model.get_submodule(parent)._modules, name, module, path))
            for name, p in module._parameters.items():
                if p is not None and id(p) in known:
                    entries.append(_ModuleEntry(module._parameters, name, p, f"{path}.{name}" if path else name))
        return entries

    def record_memory(self) -> None:
        """Record which memory each parameter uses now."""
        self._watched = [p for p in self._params if not is_sharded(p)]
        self._memory = [(p, p.data) for p in self._watched]
        self._addresses = list_addresses(self._watched)

    def _find_elsewhere(self) -> list[tuple[Tensor, Tensor]]:
        """Return (parameter, previous memory) for each parameter that no longer uses its recorded memory."""
        if list_addresses(self._watched) == self._addresses:
            return []
        return [(p, previous) for p, previous in self._memory if p.data_ptr() != previous.data_ptr()]

    def find_moved(self) -> list[tuple[Tensor, Tensor]]:
        """Return (parameter, previous memory) for each parameter that has moved to new memory of the same kind.

        `flatten_parameters` and `p.data = …` move parameters. The kind is the dtype, device, shape and strides.
        """
        moved = self._find_elsewhere()
        if not moved:
            return moved
        taken = {previous.data_ptr() for _, previous in self._memory}
        return [
            (p, previous)
            for p, previous in moved
            if _memory_kind(p) == _memory_kind(previous) and p.data_ptr() not in taken
        ]

    def refuse_changes(self) -> None:
        """Raise `RuntimeError` if the model's parameters are no longer those of the row. Move moved parameters back first."""
        change = self._describe_change()
        if change is not None:
            raise RuntimeError(
                f"{change}. wrap still uses the previous parameters. Change the model first, then build the optimizer and "
                "wrap again."
            )

    def _describe_change(self) -> str | None:
        """Describe the first parameter or module that was removed, converted or replaced since `wrap`, or return None."""
        if not self._ids.issubset(map(id, list_parameters(self._optimizer))):
            return (
                "a parameter was removed from the optimizer after wrap (to stop training it, use requires_grad_(False))"
            )
        if elsewhere := self._find_elsewhere():
            _, previous = elsewhere[0]
            return (
                f"a parameter of shape {tuple(previous.shape)} was given another dtype, device, shape or memory format after "
                "wrap (model.to), or the memory of another parameter"
            )
        for registry, name, value, path in self._entries:
            if registry.get(name) is value:
                continue
            if not self._has_all_parameters():
                return f"{path} is another object than it was at wrap (load_state_dict with assign=True, a new module)"
            # The parameters were only renamed, by `torch.nn.utils.prune` or a parametrization.
            self._entries = self._list_entries()
            break
        return None

    def _has_all_parameters(self) -> bool:
        assert self._model is not None
        present = set(self._model.parameters())
        return all(entry.value in present for entry in self._entries if isinstance(entry.value, Tensor))


def _memory_kind(tensor: Tensor) -> tuple[torch.dtype, torch.device, torch.Size, list[int]]:
    strides = [stride for size, stride in zip(tensor.shape, tensor.stride()) if size > 1]
    return tensor.dtype, tensor.device, tensor.shape, strides


class StaleStorageGuard:
    """Raises if the optimizer steps cached tensors that were the parameters' memory before `wrap` moved them into a row.

    It watches the old memory until it has seen the optimizer change the row instead.

    Args:
        optimizer: the user's. Those of torch are not watched.
        params: its trained parameters, while they still have their first memory. It is not kept alive.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, params: list[Tensor]) -> None:
        self._name = type(optimizer).__name__
        self._views: list[tuple[weakref.ref[torch.UntypedStorage], torch.dtype, int, torch.Size, tuple[int, ...]]] = []
        if not is_torch_optimizer(optimizer):
            for p in map(local_shard, params):
                storage = weakref.ref(p.untyped_storage())
                self._views.append((storage, p.dtype, int(p.storage_offset()), p.shape, p.stride()))

    @contextlib.contextmanager
    def watch_step(self, x: Tensor) -> Iterator[None]:
        """Within this context, the optimizer steps the row x. Raise `RuntimeError` if it changes the old memory."""
        stale = []
        for reference, dtype, offset, shape, stride in self._views:
            storage = reference()
            if storage is not None:
                stale.append(x.new_empty(0, dtype=dtype).set_(storage, offset, shape, stride))
        if not stale:
            self._views = []
            yield
            return
        before = [sketch(tensor) for tensor in (x, *stale)]
        yield
        row_moved, *stale_moved = [bool(distance(sketch(tensor), old)) for tensor, old in zip((x, *stale), before)]
        if any(stale_moved):
            raise RuntimeError(
                f"{self._name} steps tensors that it kept when it was built, such as p.data. wrap has moved the weights into one "
                "flat vector, so the model would not train. Let its step() read group['params']."
            )
        if row_moved:
            self._views = []


def _sample_gradients(params: list[Tensor]) -> list[Tensor]:
    return [local_shard(p.grad).to_dense().reshape(-1)[:DIGESTED] for p in params if p.grad is not None]


def have_same_gradient(params: list[Tensor], group: Any) -> bool:
    """Return whether all ranks of a process group hold the same gradient, as after an all-reduce. Each of them must call it."""
    digest = zlib.crc32(repr(compute_seal(_sample_gradients(params))).encode())
    return is_same_in(group, digest, params[0].device)


class SameGradientGuard:
    """Warns, once, if all workers had the same gradient in their first step.

    The step only keeps a digest. The workers compare it when they next wait for each other anyway.

    Attributes:
        compared: whether the workers have compared their digests.
    """

    def __init__(self) -> None:
        self.compared = False
        self._digest: dict[str, str] = {}

    def record_gradient(self, params: list[Tensor]) -> None:
        """Store a digest of the parameters' gradients, unless an earlier step has done so, or they have overflowed."""
        if self.compared or self._digest:
            return
        grads = _sample_gradients(params)
        if grads and all(bool(grad.isfinite().all()) for grad in grads):
            self._digest = compute_seal(grads)

    def compare_gradients(self, transport: Transport) -> None:
        """Warn at rank 0 if all workers recorded the same first gradient. Every rank must call it."""
        if self.compared or transport.size == 1:
            return
        digests = transport.gather(self._digest, "compare the first gradients")
        self.compared = any(digests)
        if transport.rank == 0 and self.compared and all(other == digests[0] for other in digests[1:]):
            log.warning(
                "All workers had the same gradient in their first step, so they have nothing to exchange. Either all got the "
                "same batch, or DistributedDataParallel, Accelerate or a Trainer averages the gradients of all ranks. Give each "
                "worker its own samples, and wrap the plain model."
            )
