"""Records what a round does to memory."""

import contextlib
import inspect
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode

from gossip._recording import TAPE

Table = Callable[[int, int], Tensor]  # (first round, count) → one input for each of these rounds
_EXPORTS = {"numpy", "__array__", "__dlpack__"}
_SEEN_BY_PYTHON = torch.Tag.dynamic_output_shape, torch.Tag.data_dependent_output


class Refused(Exception):
    """The rounds cannot be compiled. The message completes the sentence "The rounds are not compiled, because"."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        if (tape := TAPE.get()) is not None:  # in case the algorithm catches this
            tape.objections.append(reason)


@dataclass(eq=False)
class Memory:
    """A storage that the round touches. It `is_new` if the round has allocated it."""

    bytes: Tensor
    is_new: bool = False
    table: Table | None = None
    writes: int = 0


class Ref(NamedTuple):
    """A tensor as a place in a storage. So views need no code."""

    memory: Memory
    offset: int
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    dtype: torch.dtype

    def read(self, data: Tensor) -> Tensor:
        """Return the tensor at this place in `data`, the bytes of the memory or of a copy."""
        return data.view(self.dtype).as_strided(self.shape, self.strides, self.offset)


@dataclass
class Op:
    """An operator with its named arguments. It `is_needed` if Python has seen its result."""

    name: str
    args: dict[str, Any]
    out: Any
    reads: list[Memory]
    writes: list[Memory]
    is_needed: bool = False


class Tape(TorchDispatchMode):
    """The operators of one round, in their order, and the `objections` to repeating them."""

    def __init__(self, round: int) -> None:
        super().__init__()
        self.round = round
        self.ops: list[Op] = []
        self.memories: dict[int, Memory] = {}  # by address; as they stay alive, no address is used twice
        self.objections: list[str] = []
        self.is_paused = False

    @contextlib.contextmanager
    def recording(self) -> Iterator[None]:
        """Record the operators in this context."""
        token = TAPE.set(self)
        try:
            with _Functions(self), self:
                yield
        finally:
            TAPE.reset(token)

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Record nothing in this context."""
        was_paused, self.is_paused, token = self.is_paused, True, TAPE.set(None)
        try:
            yield
        finally:
            TAPE.reset(token)
            self.is_paused = was_paused

    def refer(self, x: Any, is_new: bool = False) -> Any:
        """Replace tensors by `Ref`s, also in lists. A sparse matrix counts as a constant."""
        if isinstance(x, list | tuple):
            return [self.refer(item, is_new) for item in x]
        if not isinstance(x, Tensor) or x.layout != torch.strided:
            return x
        with self.paused():
            storage = x.untyped_storage()
            if storage.data_ptr() not in self.memories:
                self.memories[storage.data_ptr()] = Memory(torch.empty(0, dtype=torch.uint8).set_(storage), is_new)
            return Ref(self.memories[storage.data_ptr()], int(x.storage_offset()), tuple(x.shape), x.stride(), x.dtype)

    def feed(self, table: Table) -> Tensor:
        """Return this round's entry of a table, and make it an input of the program."""
        with self.paused():
            value = table(self.round, 1)[0].clone(memory_format=torch.contiguous_format)
        self.refer(value).memory.table = table
        return value

    def call(self, function: Callable[..., Any], *args: Any, **options: Any) -> Any:
        """Call a `primitive`, and record it as one operator."""
        named = inspect.signature(function).bind(*args, **options).arguments
        with self.paused():
            result = function(*args, **options)
        self.note(function.__name__.strip("_"), named, result)
        return result

    def note(self, name: str, arguments: dict[str, Any], result: Any, is_seen: bool = False) -> None:
        """Append an operator that has written to the tensors in `result`."""
        named = {key: self.refer(value) for key, value in arguments.items() if key != "out"}
        out = self.refer(result, is_new=True)
        writes = _memories([out])
        for memory in writes:
            memory.writes += 1
        reads_only_shape = name.endswith("_like") or name.startswith("new_")
        reads = [] if reads_only_shape else _memories(list(named.values()))
        self.ops.append(Op(name, named, out, reads, writes, is_seen or not writes))

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if self.is_paused:
            return func(*args, **kwargs)
        if func is torch.ops.aten.lift_fresh.default:  # torch.tensor(…): a constant, which the round may then overwrite
            func = torch.ops.aten.clone.default
        name = func.overloadpacket.__name__.strip("_")
        result = func(*args, **kwargs)
        if func.is_view or name == "unsafe_view" or (torch.Tag.inplace_view in func.tags and name != "set"):
            return result
        if torch.is_grad_enabled() and any(getattr(x, "requires_grad", False) for x in args):
            self.objections.append(f"it uses autograd in {name}")
        if torch.Tag.nondeterministic_seeded in func.tags:
            self.objections.append(f"it calls torch.{name}, and not net.uniform, net.keys or net.coin")
        formal = func._schema.arguments
        given = {a.name: a.default_value for a in formal} | dict(zip((a.name for a in formal), args)) | kwargs
        self.note(name, given, result, any(tag in func.tags for tag in _SEEN_BY_PYTHON))
        return result


class _Functions(TorchFunctionMode):
    """Handles what never reaches an operator: values that leave torch, and arguments that come from tables."""

    def __init__(self, tape: Tape) -> None:
        self.tape = tape

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        tape, name, kwargs = self.tape, getattr(func, "__name__", ""), dict(kwargs or {})
        if tape.is_paused:
            return func(*args, **kwargs)
        if name == "__bool__" and args[0].dtype != torch.bool:  # a counter's value changes, but its truth does not
            args = (args[0] != 0,)
        elif name == "tolist":  # harmless for a constant
            tape.note(name, {"self": args[0]}, None)
        elif name in _EXPORTS:
            tape.objections.append(f"a tensor leaves torch by .{name}()")
        args = [x.feed() if isinstance(x, Fed) else x for x in args]
        for key, value in list(kwargs.items()):
            if isinstance(value, Fed) and key in ("alpha", "value") and name.startswith(("add", "sub")):
                factor = kwargs.pop(key).feed()  # torch wants a number there, and multiplies this operand by it
                args[1] = args[1] * factor
            elif isinstance(value, Fed):
                kwargs[key] = value.feed()
        return func(*args, **kwargs)


class Fed:
    """A number that torch's functions accept during a recording. They get the tensor `feed()` in its place."""

    def feed(self) -> Tensor:
        """Return the number as an input of the program."""
        raise NotImplementedError

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        raise Refused(f"{func.__name__} gets a list with a number that changes with the round")


def _memories(values: list[Any]) -> list[Memory]:
    nested = ([v.memory] if isinstance(v, Ref) else _memories(v) if isinstance(v, list) else [] for v in values)
    return [memory for part in nested for memory in part]
