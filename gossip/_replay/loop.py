"""Compiles the paths of a run's rounds, and runs them in one loop."""

import ctypes
import tempfile
from ctypes import c_double, c_long, c_void_p
from pathlib import Path
from typing import NamedTuple

from torch import Tensor

from gossip import native
from gossip._replay.emit import Program
from gossip._replay.tape import Refused

TABLE_BYTES = 1 << 18  # the size of a table that is made at once
TABLE_ROUNDS = 1024


class Progress(NamedTuple):
    """The number of rounds that have run on each path, and the index of the last round's path."""

    uses: list[int]
    last: int


class _Path(ctypes.Structure):
    _fields_ = ("round", c_void_p), ("memories", c_void_p), ("numbers", c_void_p), ("uses", c_long)


class Compiled:
    """A compiled program. It writes only to the state, and to its own copies of the round's other tensors."""

    def __init__(self, program: Program) -> None:
        self.program = program
        with tempfile.TemporaryDirectory() as folder:
            source = Path(folder, "round.cpp")
            source.write_text(program.source)
            options = *native.EXACT, "-fwrapv", "-fno-strict-aliasing"
            self.library = native.load_library(source, options, ["one_round", "run"])
        self.library.run.argtypes = c_long, c_long, c_void_p, c_long, c_void_p
        self._data = {m: m.bytes.clone() if m in program.temporary else m.bytes for m in program.memories}
        self.addresses = (c_void_p * len(self._data))(*(data.data_ptr() for data in self._data.values()))
        self.numbers = (c_double * len(program.numbers))(*program.numbers)

    @property
    def losses(self) -> Tensor:
        """The losses of the round that has ended a call of `Loop.run` on this path."""
        losses = self.program.losses
        return losses.read(self._data[losses.memory]).clone()


class Loop:
    """Runs each round on the first of its `paths` whose conditions hold. No table reaches beyond `rounds`."""

    def __init__(self, rounds: int) -> None:
        self.paths: list[Compiled] = []
        self._rounds = rounds
        self._tabulated = range(0)

    def add(self, program: Program) -> None:
        """Compile a further path."""
        self.paths.append(Compiled(program))
        self._tabulated = range(0)
        parts = ((path.library.one_round, path.addresses, path.numbers) for path in self.paths)
        self._structs = (_Path * len(self.paths))(*(tuple(ctypes.cast(x, c_void_p) for x in part) for part in parts))

    def run(self, round: int, stop: int) -> Progress | None:
        """Run rounds until `stop`, the end of the tables, or a round without a path. Return None if that is the first."""
        if not self.paths:
            return None
        if round not in self._tabulated:
            self._tabulate(round)
        first, last = self._tabulated.start, c_long(-1)
        stop = min(stop, self._tabulated.stop)
        self.paths[0].library.run(round - first, stop - first, self._structs, len(self.paths), ctypes.byref(last))
        return None if last.value < 0 else Progress([path.uses for path in self._structs], last.value)

    def _tabulate(self, first: int) -> None:
        fed = [
            (path, i, m.table, len(m.bytes))
            for path in self.paths
            for i, m in enumerate(path.program.memories)
            if m.table
        ]
        count = TABLE_BYTES // max((size for *_, size in fed), default=1)
        count = max(1, min(count, TABLE_ROUNDS, self._rounds - first))
        try:
            self._tables = {table: table(first, count).contiguous() for table in {entry[2] for entry in fed}}
        except (ArithmeticError, TypeError) as error:  # such as a division by zero that a branch would have avoided
            raise Refused(f"a function of the round cannot be tabulated ({error})") from error
        for path, i, table, _ in fed:
            path.addresses[i] = self._tables[table].data_ptr()
        self._tabulated = range(first, first + count)
