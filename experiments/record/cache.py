"""Caches the columns of a long record beside it, so that the next comparison need not parse a thousand lines of JSON again.

`.columns` holds a line of JSON (the result of `records.read` without its numbers, and the stamp of both files) and then the
columns, eight bytes per number. The stamp has the files' inode numbers and the times of their last change, which nobody can
choose. So a cache of a changed record, or one that came with somebody else's folder, is never used but written anew.
"""

import contextlib
import json
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from experiments.deprecated import load_from_graphs
from experiments.record import records
from experiments.record.columns import Columns
from experiments.record.files import FAST_DECODER, read_regular_file, write_atomically
from experiments.record.records import Run
from experiments.record.settings import decode, encode

CACHE = ".columns"
MIN_BYTES = 2**16  # bytes; shorter records are not cached
MIN_PARALLEL_BYTES = 2**27  # bytes of records from which several processes save time
_KINDS = {"i": "<i8", "f": "<f8"}


def read(folder: Path) -> Run:
    """Like `records.read`, but from the cache if it is valid; else the cache is written, if the folder allows it."""
    stamp = _read_stamp(folder)
    if stamp is not None:
        with contextlib.suppress(OSError, ValueError, LookupError, TypeError, AttributeError, RecursionError):
            return _unpack(folder, read_regular_file(folder / CACHE, 2**30), stamp)
    run = records.read(folder)
    if stamp is not None:
        with contextlib.suppress(OSError):
            write_atomically(folder / CACHE, lambda file: file.write(_pack(run, stamp)))
    return run


def write_caches(roots: Sequence[str | Path]) -> None:
    """Write the missing caches under some folders, on all cores, if that saves seconds.

    For commands only: the processes import the main module again, which not every script allows.
    """
    todo = [
        f for root in roots for f in records.find(Path(root)) if not (f / CACHE).exists() and _read_stamp(f) is not None
    ]
    cores = min(load_from_graphs("resources").cores(), 8)
    if (
        cores < 2
        or sum((f / records.METRICS).stat().st_size for f in todo) < MIN_PARALLEL_BYTES
        or not os.access(todo[0], os.W_OK)
    ):
        return
    from concurrent.futures import ProcessPoolExecutor
    from multiprocessing import get_context

    from tqdm import tqdm

    with ProcessPoolExecutor(cores, get_context("spawn")) as pool:
        for _ in tqdm(
            pool.map(_write_cache, todo, chunksize=8), "reading", len(todo), unit="run", leave=False, disable=None
        ):
            pass


def _write_cache(folder: Path) -> None:
    with contextlib.suppress(ValueError, OSError):  # errors are reported when the record is read
        read(folder)


def _read_stamp(folder: Path) -> list[list[int]] | None:
    """Identifies the present version of a record; None for a short or missing one."""
    try:
        stats = [os.lstat(folder / name) for name in (records.METRICS, records.RUN)]
    except OSError:
        return None
    if stats[0].st_size < MIN_BYTES:
        return None
    return [[s.st_mode, s.st_dev, s.st_ino, s.st_size, s.st_mtime_ns, s.st_ctime_ns] for s in stats]


def _pack(run: Run, stamp: list[list[int]]) -> bytes:
    columns = run.columns
    names = [[key, columns[key].dtype.kind, key in columns.gaps] for key in columns]
    description = {"stamp": stamp, "header": run.header, "status": run.status, "count": columns.count, "columns": names}
    line = json.dumps(encode(description), allow_nan=False).encode()
    line += b" " * (-len(line) - 1 & 7) + b"\n"  # aligns the numbers
    parts = [columns[key].astype(_KINDS[columns[key].dtype.kind]).tobytes() for key in columns]
    return b"".join([line, *parts, *(columns.gaps[key].tobytes() for key in columns if key in columns.gaps)])


def _unpack(folder: Path, data: bytes, stamp: list[list[int]]) -> Run:
    """The run in a cache; raises ValueError, or Python's error for a wrong type, if the data are no cache with this stamp."""
    line, _, _ = data.partition(b"\n")
    description: dict[str, Any] = FAST_DECODER.decode(line.decode())
    if description["stamp"] != stamp:
        raise ValueError("of another record")
    count, offset, values, gaps = description["count"], len(line) + 1, {}, {}
    for key, kind, _ in description["columns"]:
        values[key] = np.frombuffer(data, _KINDS[kind], count, offset)
        offset += 8 * count
    for key in [key for key, _, has_gaps in description["columns"] if has_gaps]:
        gaps[key] = np.frombuffer(data, np.bool_, count, offset)
        offset += count
    if offset != len(data):
        raise ValueError("it is cut, or too long")
    return Run(folder, decode(description["header"]), Columns(values, gaps), decode(description["status"]))
