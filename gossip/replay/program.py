"""Assembles the C++ function that repeats a recorded round."""

import hashlib
import logging
from collections.abc import Callable, Collection, Hashable, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

import torch

from gossip.replay import operators
from gossip.replay.expansion import expand
from gossip.replay.kernel import Kernel, store
from gossip.replay.limits import Declined, add_line
from gossip.replay.tape import Memory, Op, Ref, Tape

log = logging.getLogger("gossip")
# These limits keep the compiler's time to seconds. Local steps repeat their kernels, and add only calls.
MAX_CALLS = 10_000
MAX_KERNELS = 500
MAX_DEPTH = 5  # of expansions, as torch may expand an operator into itself
LARGE_BYTES = 1 << 19  # a larger constant, such as a data set, is neither copied nor compared
_RUNTIME = Path(__file__).with_name("runtime.cpp")


class Traces(NamedTuple):
    """How a round uses memory outside the state.

    Attributes:
        made: the memories that it has made, each with the user's line that has written it.
        read: the older memories that its results depend on, by address.
        written: the older memories that it writes, by address.
        views: weak references to its views of the tensors that it replaces, which a compiled round overwrites instead.
        has_branches: whether other rounds may take another path.
        integer_line: the user's line where Python reads an integer, which needs a path for each of its values.
    """

    made: dict[Memory, str]
    read: dict[int, Memory]
    written: dict[int, Memory]
    views: Sequence[Callable[[], object]]
    has_branches: bool
    integer_line: str


class Program:
    """The source of `bool one_round(char** memories, double* numbers, long t, bool with_losses)`, for row t of the tables.

    If Python would have taken another branch, or raised an error, the function restores the state and returns false. It leaves
    out the operators on constants, whose results the recording has computed, and those whose results nothing reads.

    Args:
        state: the tensors of the state before and after the round. They differ where the algorithm has replaced one.
        losses: the losses of the last local step, if the task returns a tensor of them.
        undoes: whether the function has to restore the state.

    Attributes:
        memories, numbers: the function's arguments.
        varying: the memories that are no constants.
        has_float32: whether an operator computes in float32, as torch does with 0.9 ** counter even in a float64 run.
        fingerprint: all that defines the function's results, to compare two recordings.
        leftovers: what the round has left in buffers outside the state. They hide a state if a second recording differs.
        branches: the values that Python has seen, and the types of the inputs. They determine the function.
        traces: how the round uses memory outside the state.
    """

    def __init__(self, tape: Tape, state: Sequence[tuple[Ref, Ref]], losses: Ref | None, undoes: bool = True) -> None:
        self.memories: dict[Memory, int] = {}
        self.numbers: list[float] = []
        self.losses = losses
        self.varying = _find_varying(tape)
        results = (op.out for op in tape.ops if isinstance(op.out, Ref) and op.out.memory in self.varying)
        self.has_float32 = any(out.dtype == torch.float32 for out in results)
        seen = [op for op in tape.ops if op.name == "local_scalar_dense" and op.reads[0] in self.varying]
        self.branches = [op.out for op in seen], tape.fed
        self.traces = _find_traces(tape, state, losses, seen)
        self._kernels: dict[str, int] = {}  # by their definition
        conditions, body = self._translate_ops(tape, state)
        body += self._translate_replacements(state)
        if len(body) > MAX_CALLS or len(self._kernels) > MAX_KERNELS:
            raise Declined("a round has too many operators")
        if losses is not None:
            self._locate(losses.memory)
        self.source = self._assemble(conditions, body, [m for m in tape.memories.values() if m.is_state and undoes])
        constants = [_identify(m) for m in self.memories if m not in self.varying]
        self.fingerprint = self.source, repr(self.numbers), constants
        self.leftovers = [_identify(m) for m in tape.memories.values() if m.writes and not m.is_new and not m.is_state]

    def _translate_ops(self, tape: Tape, state: Sequence[tuple[Ref, Ref]]) -> tuple[list[str], list[str]]:
        """Return the statements that can reject a round before any work, and those of the work."""
        ops = [op for op in tape.ops if self.varying.intersection(op.reads + op.writes)]
        for_state = _find_live(ops, {ref.memory for pair in state for ref in pair})
        for_losses = set() if self.losses is None else _find_live(ops, {self.losses.memory})
        conditions = []
        body = []
        for i in sorted(for_state | for_losses):
            op = ops[i]
            try:
                call = self._translate(op)
            except Declined as error:
                raise Declined(add_line(str(error), op.line)) from error
            if op.name == "local_scalar_dense" and op.reads[0].table is not None:
                conditions.append(f"if (!{call}) return false;")
            else:
                body.append(f"if ({'' if i in for_state else 'with_losses && '}!{call}) goto undo;")
        return conditions, body

    def _translate(self, op: Op, depth: int = 0) -> str:
        """Return the call of an operator's kernel, or else the calls for its expansion."""
        try:
            return self._call(partial(operators.translate, op=op))
        except Declined as declined:
            if op.is_needed or depth == MAX_DEPTH:
                raise
            try:
                tape = expand(op)
                self.varying |= _find_varying(tape, self.varying)
                ops = [each for each in tape.ops if self.varying.intersection(each.reads + each.writes)]
                calls = [self._translate(ops[i], depth + 1) for i in sorted(_find_live(ops, set(op.writes)))]
            except Exception:  # the expansions are private parts of torch
                log.debug("The operator %s cannot be expanded.", op.name, exc_info=True)
                raise declined from None
            return f"({' && '.join(calls)})"

    def _translate_replacements(self, state: Sequence[tuple[Ref, Ref]]) -> list[str]:
        """Return statements that copy the replaced tensors to their former places. They go by spares, as two may have swapped."""
        to_spares = []
        from_spares = []
        for before, after in state:
            if before != after:
                spare = store(torch.zeros(after.shape, dtype=after.dtype))
                to_spares.append(self._call(partial(operators.copy, out=spare, source=after)) + ";")
                from_spares.append(self._call(partial(operators.copy, out=before, source=spare)) + ";")
        return to_spares + from_spares

    def _assemble(self, conditions: list[str], body: list[str], state: list[Memory]) -> str:
        saves = []
        restores = []
        for memory in state:
            place = self._locate(memory)
            backup = self._locate(store(torch.zeros_like(memory.bytes)).memory)
            saves.append(f"__builtin_memcpy({backup}, {place}, {len(memory.bytes)});")
            restores.append(f"__builtin_memcpy({place}, {backup}, {len(memory.bytes)});")
        needs_library = any("std::" in definition for definition in self._kernels)  # it doubles the compiler's time
        lines = [
            "#include <algorithm>" if needs_library else "",
            _RUNTIME.read_text(encoding="utf-8"),
            *(f"__attribute__((noinline)) static bool k{i}{definition}" for definition, i in self._kernels.items()),
            'extern "C" bool one_round(char** p, const double* c, long t, bool with_losses) {',
            *conditions,
            *saves,
            *body,
            "return true;",
            "undo:",
            *restores,
            "return false;",
            "}",
        ]
        return "\n".join(lines) + "\n"

    def _call(self, translate: Callable[[Kernel], str]) -> str:
        """Return the call of a kernel with the body `translate(kernel)`, and define that kernel if it is new."""
        kernel = Kernel(self.varying)
        definition = kernel.define(translate(kernel))
        arguments = [self._locate(memory) for memory in kernel.memories]
        arguments += [f"c[{len(self.numbers) + i}]" for i in range(len(kernel.numbers))]
        self.numbers += kernel.numbers
        return f"k{self._kernels.setdefault(definition, len(self._kernels))}({', '.join(arguments)})"

    def _locate(self, memory: Memory) -> str:
        """Return the expression of a memory's address in round t, and make it an argument."""
        address = f"p[{self.memories.setdefault(memory, len(self.memories))}]"
        return address if memory.table is None else f"{address} + t * {len(memory.bytes)}"


def _find_varying(tape: Tape, known: Collection[Memory] = ()) -> set[Memory]:
    """Return the memories that are no constants. A constant is never written, or only when it is made, and from constants."""
    varying = {m for m in tape.memories.values() if m in known or m.is_state or m.table or m.writes > int(m.is_new)}
    for op in tape.ops:
        if varying.intersection(op.reads):
            varying.update(op.writes)
    return varying


def _find_live(ops: list[Op], wanted: set[Memory]) -> set[int]:
    """Return the indices of the operators that are needed, or on which the `wanted` memories depend."""
    live = set()
    wanted = set(wanted)
    for i, op in reversed(list(enumerate(ops))):
        if op.is_needed or wanted.intersection(op.writes):
            live.add(i)
            wanted.update(op.reads)
    return live


def _find_traces(tape: Tape, state: Sequence[tuple[Ref, Ref]], losses: Ref | None, seen: list[Op]) -> Traces:
    replaced = {before.memory for before, after in state if before.memory is not after.memory}
    views = [view for view, address in tape.views if tape.memories.get(address) in replaced]
    wanted = {after.memory for _, after in state} | ({losses.memory} if losses else set())
    wanted |= {m for i in _find_live(tape.ops, wanted) for m in tape.ops[i].reads}
    lines = {m: op.line for op in tape.ops for m in op.writes}
    memories = {address: m for address, m in tape.memories.items() if address and not m.is_state}
    made = {m: lines.get(m, "") for m in memories.values() if m.is_new or m.table}
    older = {address: m for address, m in memories.items() if m not in made}
    read = {address: m for address, m in older.items() if m in wanted}
    written = {address: m for address, m in older.items() if m.writes}
    integer_line = next((op.line for op in seen if op.line and type(op.out) is int), "")
    return Traces(made, read, written, views, bool(seen), integer_line)


def _identify(memory: Memory) -> Hashable:
    if len(memory.bytes) > LARGE_BYTES and not memory.is_new:
        return memory.bytes.data_ptr()
    return hashlib.blake2b(memory.bytes.numpy().data).digest()
