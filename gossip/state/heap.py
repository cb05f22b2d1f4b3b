"""Lets glibc reuse the temporary tensors of a simulation.

glibc maps every block above 32 MB anew, and the system then clears each page at its first use. With hundreds of workers,
every tensor of the size of all rows is such a block, also those in a user's gradient function or algorithm. That takes up to
half of a round. So while such a run exists, glibc takes all blocks from its heap and keeps those that are freed.
"""

import ctypes
import os
import platform
import weakref
from functools import cache

import torch
from torch import Tensor

LARGEST_ADAPTED = 1 << 25  # bytes up to which glibc raises its threshold for mapping a block by itself
SMALLEST_ROWS = 1 << 24  # bytes of all rows; `keep_freed_memory` is enough for fewer
LARGEST_MODEL = 1 << 22  # bytes; the many sizes of a larger model's tensors would fragment the heap
M_TRIM_THRESHOLD, M_MMAP_THRESHOLD, M_MMAP_MAX = -1, -3, -4  # options of mallopt(3)
_KEEPING = {M_MMAP_MAX: 0, M_TRIM_THRESHOLD: -1}
_USUAL = {M_MMAP_MAX: 65536, M_MMAP_THRESHOLD: LARGEST_ADAPTED, M_TRIM_THRESHOLD: 2 * LARGEST_ADAPTED}

_runs: set[int] = set()  # the ids of the runs for which memory is kept


def keep_freed_memory() -> None:
    """Make glibc keep freed blocks of up to 32 MB; other allocators do not change.

    By default glibc returns such blocks to the system at once. Every round would need new pages, which takes a tenth to a third
    of the time for the gradients of 256 small models. glibc adapts its threshold when one such block is freed. No page of this
    block is touched.
    """
    torch.UntypedStorage(LARGEST_ADAPTED - 2**16)


def reuse_large_blocks(run: object, rows: Tensor) -> None:
    """Keep freed memory for as long as `run` exists, if its rows (m, d) are many small models in main memory.

    Nothing changes with another C library, or if the user has tuned glibc's allocator by environment variables.
    """
    if not rows.is_cpu or rows.nbytes < SMALLEST_ROWS or rows[0].nbytes > LARGEST_MODEL:
        return
    if _is_tuned() or (glibc := _load_glibc()) is None:
        return
    _runs.add(id(run))
    _set_options(glibc, _KEEPING)
    weakref.finalize(run, _release, glibc, id(run))


def _release(glibc: ctypes.CDLL, run: int) -> None:
    _runs.discard(run)
    if not _runs:
        _set_options(glibc, _USUAL)
        glibc.malloc_trim(ctypes.c_size_t(0))


def _set_options(glibc: ctypes.CDLL, options: dict[int, int]) -> None:
    for option, value in options.items():
        glibc.mallopt(option, value)


def _is_tuned() -> bool:
    variables = ("MALLOC_MMAP_MAX_", "MALLOC_MMAP_THRESHOLD_", "MALLOC_TRIM_THRESHOLD_")
    return any(name in os.environ for name in variables) or "glibc.malloc" in os.environ.get("GLIBC_TUNABLES", "")


@cache
def _load_glibc() -> ctypes.CDLL | None:
    return ctypes.CDLL(None) if platform.libc_ver()[0] == "glibc" else None
