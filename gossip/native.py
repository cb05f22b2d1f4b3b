"""The package's C++ files as shared libraries: compiled at their first use, and kept in ~/.cache/gossip-sgd/compiled."""

import contextlib
import ctypes
import hashlib
import logging
import os
import platform
import re
import shutil
import subprocess
import tempfile
import time
from collections.abc import Generator, Sequence
from functools import cached_property
from pathlib import Path

import torch
from torch import Tensor

from gossip.cache_folder import cache_folder, keep

log = logging.getLogger(__name__)

OPTIONS = "-O3", "-std=c++17", "-shared", "-fPIC", "-Wno-psabi"
EXACT = "-ffp-contract=off", "-fno-math-errno", "-fno-trapping-math"  # each operation is rounded as it is written
LOCK_SECONDS = 30.0  # the longest wait for another process that compiles the same library


def compiler() -> str | None:
    """The C++ compiler that torch would use."""
    return next(filter(None, map(shutil.which, (os.environ.get("CXX", "g++"), "g++", "clang++"))), None)


def load_library(source: Path, options: Sequence[str] = ()) -> ctypes.CDLL:
    """The library of a C++ file with these compiler options, from the cache or from the compiler.

    Raises:
        OSError: there is no compiler, or its library cannot be loaded.
        RuntimeError: the compiler refuses the file.
    """
    vectors = ("-mavx2", "-mfma") if torch.backends.cpu.get_cpu_capability().startswith("AVX") else ()
    options = (*OPTIONS, *vectors, *options)
    digest = hashlib.blake2b(repr((platform.machine(), options)).encode() + _read_with_headers(source), digest_size=8)
    file = cache_folder() / "compiled" / f"{digest.hexdigest()}.so"
    if library := _load_cached(file):
        return library
    # The workers of a host start together. The first to get the lock compiles, and the others then find its library.
    with _locked(file.parent):
        return _load_cached(file) or _build(source, options, file)


class OptionalLibrary:
    """A C++ file whose work torch code can do too, with the ctypes of the arguments of each of its functions."""

    def __init__(self, source: Path, **functions: Sequence[type]) -> None:
        self.source, self._functions = source, functions

    def load(self) -> ctypes.CDLL | None:
        """The library. None if it cannot be compiled, or with GOSSIP_KERNELS=0 in the environment."""
        return None if os.environ.get("GOSSIP_KERNELS") == "0" else self._library

    @cached_property
    def _library(self) -> ctypes.CDLL | None:
        try:
            library = load_library(self.source, EXACT)
        except (OSError, RuntimeError, subprocess.SubprocessError) as reason:
            log.info(
                "%s is not compiled, so slower torch code runs. It needs g++ or clang++: %s", self.source.name, reason
            )
            return None
        for name, arguments in self._functions.items():
            getattr(library, name).argtypes = arguments
        return library


class Rows(ctypes.Structure):
    """Rows as the C++ files take them: the address of the first, and the numbers from one to the next."""

    _fields_ = ("data", ctypes.c_void_p), ("stride", ctypes.c_int64)

    @classmethod
    def of(cls, rows: Tensor | None) -> "Rows":
        """The place of rows for which `is_addressable` holds; a null pointer for None."""
        return cls() if rows is None else cls(rows.data_ptr(), rows.stride(0))


def is_addressable(rows: Tensor, dtype: torch.dtype = torch.float32) -> bool:
    """Whether C++ can use these rows (m, d) by an address and a stride: in main memory, without gaps within a row."""
    if type(rows) is not Tensor or not rows.is_cpu or rows.dtype != dtype or rows.layout != torch.strided:
        return False
    if rows.ndim != 2 or rows.requires_grad or not rows.numel():
        return False
    m, d = rows.shape
    return (d == 1 or rows.stride(1) == 1) and (m == 1 or rows.stride(0) >= d)


def _read_with_headers(source: Path) -> bytes:
    """The text of a C++ file, followed by that of the package's headers which it includes."""
    text = source.read_bytes()
    headers = re.findall(rb'^#include "(.+)"', text, re.MULTILINE)
    return text + b"".join(_read_with_headers(source.parent / name.decode()) for name in headers)


def _load_cached(file: Path) -> ctypes.CDLL | None:
    try:
        if file.stat().st_uid == os.getuid():  # nobody else's code
            return ctypes.CDLL(str(file))
    except (OSError, AttributeError):  # there is none, or a damaged one
        pass
    return None


def _build(source: Path, options: Sequence[str], file: Path) -> ctypes.CDLL:
    began = time.perf_counter()
    with tempfile.TemporaryDirectory(prefix="gossip-") as folder:
        made = Path(folder, file.name)
        _compile(source, options, made)
        keep(file, lambda part: shutil.copyfile(made, part))
        try:
            library = ctypes.CDLL(str(made))
        except OSError:  # clusters often forbid programs among the temporary files
            if (library := _load_cached(file)) is None:
                raise
    log.info("compiled %s in %.1f s", source.name, time.perf_counter() - began)
    return library


def _compile(source: Path, options: Sequence[str], library: Path) -> None:
    for threads in ("-fopenmp", "-Wno-unknown-pragmas"):  # clang may lack OpenMP; one thread is used then
        command = [compiler() or "g++", threads, *options, str(source), "-o", str(library)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=300)
        if done.returncode == 0:
            return
    said = next((line for line in done.stderr.splitlines() if "error" in line), done.stderr.strip())
    raise RuntimeError(f"{command[0]} ended with exit code {done.returncode}: {said or 'it says nothing'}")


@contextlib.contextmanager
def _locked(folder: Path) -> Generator[None]:
    """Lock the folder if that is possible within `LOCK_SECONDS`. The lock only saves work, so the block runs in any case."""
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError, ImportError):  # a folder that cannot be made, or a system without locks
            import fcntl

            folder.mkdir(parents=True, exist_ok=True)
            descriptor = os.open(folder, os.O_RDONLY)
            stack.callback(os.close, descriptor)
            deadline = time.monotonic() + LOCK_SECONDS
            while time.monotonic() < deadline:
                try:
                    fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    break
                except BlockingIOError:
                    time.sleep(0.05)
        yield
