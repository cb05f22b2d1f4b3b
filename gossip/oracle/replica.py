"""A copy of a model that takes on the parameters and buffers of one worker after another."""

import contextlib
import copy
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor, nn

from gossip import rng
from gossip.devices import fork_rng
from gossip.state.batchnorm import estimate_statistics
from gossip.state.buffers import get_dense_buffers

Buffers = dict[str, Any]  # what forward passes have written, by name; nobody changes these tensors in place

COMPARED = 1 << 14  # buffers of up to so many numbers are compared by value after every pass
SCALARS = bool, int, float, str, type(None)


def copied(model: nn.Module, shared: Iterable[Tensor] | None = None) -> nn.Module:
    """A deep copy in which the `shared` tensors, by default the frozen parameters, use the memory of the original.

    >>> model = nn.Linear(2, 2)
    >>> _ = model.weight.requires_grad_(False)
    >>> [p.data_ptr() == q.data_ptr() for p, q in zip(model.parameters(), copied(model).parameters())]
    [True, False]
    """
    if shared is None:
        renormed = {id(m.weight) for m in model.modules() if isinstance(m, nn.Embedding) and m.max_norm is not None}
        shared = [p for p in model.parameters() if not p.requires_grad and id(p) not in renormed]
    memo: dict[int, Any] = {}
    for tensor in shared:
        if type(tensor) is nn.Parameter:  # a new object, so that `.to` of one model leaves the other alone
            memo[id(tensor)] = nn.Parameter(tensor.data, tensor.requires_grad)
            vars(memo[id(tensor)]).update(vars(tensor))
        elif not tensor.requires_grad:
            memo[id(tensor)] = tensor
    for module in model.modules():  # `weight_norm` leaves a computed weight, which deepcopy refuses
        memo |= {id(t): t.detach() for t in vars(module).values() if isinstance(t, Tensor) and not t.is_leaf}
    with torch.enable_grad():
        model = copy.deepcopy(model, memo)
    for p in model.parameters():
        if not p.is_leaf:  # TorchScript copies by a differentiable clone
            p.detach_().requires_grad_()
    return model


def assign(model: nn.Module, buffers: Mapping[str, Any]) -> None:
    """Give a model copies of a worker's buffers."""
    Slots(model).fill(buffers)


def stamp(tensor: Tensor) -> tuple[int, int]:
    """A value that changes when a tensor is written in place or gets other memory, but not by writes to its `.data`."""
    return tensor._version, tensor.data_ptr()


class Slots:
    """The places in which a model remembers something between forward passes.

    They are its buffers, and the plain numbers and flags of modules with buffers, such as the length of a cached table.
    """

    def __init__(self, model: nn.Module) -> None:
        self.modules = dict(model.named_modules())
        self._custom = {path for path, m in self.modules.items() if not type(m).__module__.startswith("torch.nn.")}
        first = {id(b): name for name, b in model.named_buffers()}
        self.tied = {n: first[id(b)] for n, b in self.read().items() if first.get(id(b), n) != n}

    def read(self) -> dict[str, Any]:
        """What is in them now."""
        found = {}
        for path, module in self.modules.items():
            if module._buffers:  # `named_buffers` leaves out those that are None
                prefix = f"{path}." if path else ""
                found |= {prefix + key: b for key, b in module._buffers.items()}
                if path in self._custom:
                    found |= {prefix + key: v for key, v in vars(module).items() if isinstance(v, SCALARS)}
        return found

    def fill(self, buffers: Mapping[str, Any]) -> None:
        """Put copies of these values into their places."""
        copies = {name: b.clone() if isinstance(b, Tensor) else b for name, b in buffers.items()}
        for name, value in (copies | {n: copies[to] for n, to in self.tied.items() if to in copies}).items():
            self.put(name, value)

    def put(self, name: str, value: Any) -> None:
        """Put this very value into its place."""
        path, _, key = name.rpartition(".")
        module = self.modules[path]
        (module._buffers if isinstance(value, Tensor) or key in module._buffers else vars(module))[key] = value

    def remove(self, name: str) -> None:
        """Remove a place that a forward pass has made."""
        path, _, key = name.rpartition(".")
        delattr(self.modules[path], key)


class Replica:
    """A working copy of a model, without memory for parameters. After each pass its buffers are the model's again."""

    def __init__(self, model: nn.Module, training: bool = True) -> None:
        self.module = copied(model, model.parameters())
        if not training:
            self.module.eval()
        self.parameters = [p for p in self.module.parameters() if p.requires_grad]
        self._initial, self._slots = get_dense_buffers(model), Slots(self.module)
        self._note()

    def _note(self) -> None:
        self._resting = self._slots.read()
        self._stamps = {name: stamp(self._resting[name]) for name in self._initial}

    @contextlib.contextmanager
    def holding(self, buffers: Buffers, thorough: bool = False) -> Iterator[Buffers]:
        """Inside, the module has copies of a worker's buffers. Yields a dict that holds the worker's new ones afterwards.

        `thorough` compares buffers of any size by value, to find writes to their `.data`.
        """
        written: Buffers = {}
        self._slots.fill(buffers)
        try:
            yield written
        finally:
            spoilt = {n: b for n, b in self._initial.items() if n not in buffers and self._spoilt(n, thorough)}
            for name, value in self._slots.read().items():
                if name not in self._resting:
                    self._slots.remove(name)
                elif name in spoilt or not _same(value, self._resting[name]):
                    self._slots.put(name, self._resting[name])
                else:
                    continue
                if name not in self._slots.tied:
                    written[name] = value.detach() if isinstance(value, Tensor) and value.requires_grad else value
            if spoilt:
                self._slots.fill(spoilt)
                self._note()

    def _spoilt(self, name: str, thorough: bool) -> bool:
        """Whether a pass has written to the module's own copy of a buffer."""
        own = self._resting[name]
        if stamp(own) != self._stamps[name]:
            return True
        compared = thorough or (own.is_cpu and own.numel() <= COMPARED)
        return compared and not own.is_meta and not torch.equal(own, self._initial[name])

    @contextlib.contextmanager
    def at(self, views: list[Tensor]) -> Iterator[None]:
        """Inside, the parameters are these views of a row. What a pass writes to them (`max_norm`) is written to the row."""
        torch.clear_autocast_cache()  # it would hold the last worker's weights
        for p, view in zip(self.parameters, views):
            p.data, p.grad = view, None
        yield
        for p, view in zip(self.parameters, views):
            if p.data_ptr() != view.data_ptr():
                view.data.copy_(p.data)

    @contextlib.contextmanager
    def restoring(self) -> Generator[None]:
        """Afterwards, the parameters are in their present memory again, so that they keep no temporary row alive."""
        present = [p.data for p in self.parameters]
        try:
            yield
        finally:
            for p, data in zip(self.parameters, present):
                p.data = data

    def statistics(
        self, views: list[Tensor], buffers: Buffers, batches: Iterable[Any], forward: Callable[[Any], object]
    ) -> Buffers:
        """A worker's buffers after BatchNorm's statistics were estimated with these parameters. Dropout is seeded."""
        with fork_rng(views[0].device), self.holding(buffers) as written, self.at(views):
            rng.seed_torch(0, views[0].device)
            estimate_statistics(self.module, batches, forward)
        return written


def _same(a: Any, b: Any) -> bool:
    return a is b or (isinstance(a, SCALARS) and isinstance(b, SCALARS) and a == b)
