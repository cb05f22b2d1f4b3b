"""Records what a round does to memory. It reads the schemas of torch's operators, which are private."""

import contextlib
import weakref
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple, TypeVar

import torch
from torch import Tensor

from gossip.replay.limits import DRAW_INSTEAD, Declined, name_line
from gossip.replay.quantizers import SUBSTITUTES
from gossip.utils.dispatch import intercept_operators
from gossip.utils.recording import TAPE
from graphs.signatures import read_signature

T = TypeVar("T")
Table = Callable[[int, int], Tensor]  # (first round, count) → one input for each of these rounds
_SEEN_BY_PYTHON = torch.Tag.dynamic_output_shape, torch.Tag.data_dependent_output


@dataclass(eq=False)
class Memory:
    """A storage that the round touches.

    Attributes:
        bytes: its contents, as a view.
        is_new: whether the round has allocated it.
        is_state: whether it holds a tensor of the state when the round begins.
        table: its contents in every round, if it is an input.
        writes: how many operators have written to it.
    """

    bytes: Tensor
    is_new: bool = False
    is_state: bool = False
    table: Table | None = None
    writes: int = 0


class Ref(NamedTuple):
    """A tensor as a place in a storage, so that views need no code."""

    memory: Memory
    offset: int
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    dtype: torch.dtype

    def read(self, data: Tensor | None = None) -> Tensor:
        """Return the tensor at this place of the memory, or of `data`, a copy of its bytes."""
        data = self.memory.bytes if data is None else data
        return data.view(self.dtype).as_strided(self.shape, self.strides, self.offset)


@dataclass
class Op:
    """An operator with its named arguments and its result. It `is_needed` if it has an effect besides its `writes`.

    Attributes:
        line: the result of `name_line`.
        call: torch's operator, the number of its positional arguments, and its keywords besides those for results.
    """

    name: str
    args: dict[str, Any]
    out: Any
    reads: list[Memory]
    writes: list[Memory]
    is_needed: bool
    line: str = ""
    call: Any = None


class Tape:
    """The operators of one round, in their order, and the `objections` to repeating them."""

    def __init__(self, round: int, copies_own: bool = False) -> None:
        self.round = round
        self.copies_own = copies_own  # whether `x[step]` copies also from what the round may write, which saves paths
        self.copied: list[
            tuple[Memory, Memory, int]
        ] = []  # each source and its copy, with the number of operators then
        self.ops: list[Op] = []
        self.memories: dict[int, Memory] = {}  # by address; as they stay alive, no address is used twice
        self.objections: list[str] = []
        self.fed: list[torch.dtype] = []
        self.views: list[tuple[weakref.ref[Tensor], int]] = []  # with the address of their storage
        self.is_paused = False

    @contextlib.contextmanager
    def recording(self) -> Iterator[None]:
        """Record the operators in this context."""
        token = TAPE.set(self)
        try:
            with intercept_operators(self._run_operator):
                yield
        finally:
            TAPE.reset(token)

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Record nothing in this context."""
        was_paused = self.is_paused
        self.is_paused = True
        token = TAPE.set(None)
        try:
            yield
        finally:
            TAPE.reset(token)
            self.is_paused = was_paused

    def refer(self, x: Any, is_new: bool = False) -> Any:
        """Replace tensors by `Ref`s, also in lists. A sparse matrix stays as it is, and counts as a constant."""
        if isinstance(x, list | tuple):
            return [self.refer(item, is_new) for item in x]
        with self.paused():
            if not isinstance(x, Tensor) or x.layout != torch.strided:
                return x
            if not x.is_cpu or type(x) not in (Tensor, torch.nn.Parameter):
                self.objections.append("a round uses a tensor on another device, or a subclass of Tensor")
                return x
            storage = x.untyped_storage()
            address = storage.data_ptr()
            if address not in self.memories:
                self.memories[address] = Memory(torch.empty(0, dtype=torch.uint8).set_(storage), is_new)
            return Ref(self.memories[address], int(x.storage_offset()), tuple(x.shape), x.stride(), x.dtype)

    def feed(self, table: Table) -> Tensor:
        """Return this round's entry of a table, and make it an input of the program."""
        with self.paused():
            value = table(self.round, 1)[0].clone(memory_format=torch.contiguous_format)
        self.refer(value).memory.table = table
        self.fed.append(value.dtype)
        return value

    def call(self, function: Callable[..., T], *args: Any, **options: Any) -> T:
        """Call a `primitive`, and record it as one operator. Or record the operators of its substitute."""
        if function in SUBSTITUTES:
            return SUBSTITUTES[function](*args, **options)
        arguments = read_signature(function).bind(*args, **options).arguments
        with self.paused():
            result = function(*args, **options)
        self.append(function.__name__.strip("_"), arguments, result)
        return result

    def append(self, name: str, arguments: dict[str, Any], result: Any, is_seen: bool = False) -> None:
        """Append an operator that has written to the tensors in `result`. It `is_seen` if Python learns of their values."""
        args = {key: self.refer(value) for key, value in arguments.items()}
        args.pop("out", None)  # it is not read, but not new either
        out = self.refer(result, is_new=True)
        writes = _list_memories(out)
        for memory in writes:
            memory.writes += 1
        reads_only_shape = name.endswith("_like") or name.startswith("new_")
        reads = [] if reads_only_shape else _list_memories(list(args.values()))
        self.ops.append(Op(name, args, out, reads, writes, is_needed=is_seen or not writes, line=name_line()))

    def needs_views(self) -> bool:
        """Return whether the round has written to a copy that stands for a view, or has read it after its source changed."""
        for source, copy, start in self.copied:
            is_stale = False
            for op in self.ops[start:]:
                is_stale |= source in op.writes
                if copy in op.writes or (is_stale and copy in op.reads):
                    return True
        return False

    def find_objection(self) -> str | None:
        """Return the first reason why the finished recording cannot be repeated."""
        for address, memory in self.memories.items():
            if memory.table is not None and memory.writes:
                self.objections.append("a round overwrites its random keys, its samples or its round number")
            if address and memory.bytes.data_ptr() != address:
                self.objections.append("a round resizes a tensor")
        if self.needs_views():
            self.objections.append("a round writes through an index that changes with the round")
        return next(iter(self.objections), None)

    def _run_operator(self, func: Any, args: Any, kwargs: Any) -> Any:
        if self.is_paused:
            return func(*args, **kwargs)
        if func is torch.ops.aten.lift_fresh.default:  # torch.tensor(…): a constant, which the round may then overwrite
            func = torch.ops.aten.clone.default
        if func.namespace == "prims" and not func.is_view:  # decompositions call these other names of torch's operators
            with intercept_operators(self._run_operator):
                return func.impl_aten(*args, **kwargs)
        name = func.overloadpacket.__name__.strip("_")
        if func.namespace != "aten":
            name = f"{func.namespace}::{name}"
        result = func(*args, **kwargs)
        is_view = func.is_view or name == "unsafe_view" or (torch.Tag.inplace_view in func.tags and name != "set")
        if is_view and not self._has_copied(args[0], result):
            if isinstance(result, Tensor) and result.layout == torch.strided:
                self.views.append((weakref.ref(result), result.untyped_storage().data_ptr()))
            return result
        if torch.Tag.nondeterministic_seeded in func.tags:
            kind = "a global generator" if kwargs.get("generator") is None else "a generator"
            raise Declined(f"a round draws from {kind}. {DRAW_INSTEAD}")
        formal = func._schema.arguments
        arguments = {argument.name: argument.default_value for argument in formal}
        arguments |= {argument.name: value for argument, value in zip(formal, args)} | kwargs
        self.append(name, arguments, result, is_seen=any(tag in func.tags for tag in _SEEN_BY_PYTHON))
        self.ops[-1].call = func, len(args), [each.name for each in formal if each.name in kwargs and not each.is_out]
        return result

    def _has_copied(self, source: Tensor, result: Any) -> bool:
        """Return whether an operator that may return a view, such as `reshape` in inference mode, has made a copy."""
        if not isinstance(result, Tensor) or not source.layout == result.layout == torch.strided:
            return False
        return result.untyped_storage().data_ptr() != source.untyped_storage().data_ptr()


def _list_memories(value: Any) -> list[Memory]:
    if isinstance(value, list):
        return [memory for item in value for memory in _list_memories(item)]
    return [value.memory] if isinstance(value, Ref) else []
