"""Compiles the package's C++ files into shared libraries on first use, and caches them in ~/.cache/gossip-sgd/compiled.

Loading a damaged library kills the process. So a new one is first loaded by another process, and its name in the cache holds a
digest of its bytes: KEY.DIGEST.so, where the key is a hash of the source and the options.

If a build fails or takes 90 s, a fallback in torch runs instead with one warning, and that compiler is not tried again for an
hour. The kernels and the fallback decode a message to the same bits, and encode it equally up to rounding.

The kernels run on torch's threads, or on a single thread on macOS.
"""

import contextlib
import ctypes
import hashlib
import logging
import os
import platform
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Collection, Generator, Sequence
from functools import cached_property
from pathlib import Path

import torch
from torch import Tensor

from gossip.utils.cache_folder import cache_folder, keep
from gossip.utils.once import is_first_mention
from gossip.utils.recording import is_recording

log = logging.getLogger("gossip.native")  # users configure it by this name

OPTIONS = "-O3", "-std=c++17", "-shared", "-fPIC", "-Wno-psabi"
EXACT = (
    "-ffp-contract=off",
    "-fno-math-errno",
    "-fno-trapping-math",
)  # no fused operations, so that rounding follows the source
LOCK_SECONDS = 30.0  # the longest wait for another process that compiles the same library
BUILD_SECONDS = 90.0  # the time limit of a build, including that wait
RETRY_SECONDS = 3600.0  # a failed build is not repeated with the same compiler within this time
# This program only detects crashes. It ignores OSError, because the caller may have loaded a missing dependency such as OpenMP.
_TRIAL = "import ctypes, sys\ntry: ctypes.CDLL(sys.argv[1])\nexcept OSError: pass"


def compiler() -> str | None:
    """Return the path of the C++ compiler that torch would use, or None if there is none."""
    return next(filter(None, map(shutil.which, (os.environ.get("CXX", "g++"), "g++", "clang++"))), None)


def load_library(source: Path, options: Sequence[str] = (), functions: Collection[str] = ()) -> ctypes.CDLL:
    """Load the library of a C++ file from the cache, or compile it with `options`. It must export all `functions`.

    Raises:
        RuntimeError: there is no compiler, or it makes no usable library in time, now or at a recent attempt.
        OSError: the source or the temporary files cannot be reached.
    """
    vectors = ("-mavx2", "-mfma") if torch.backends.cpu.get_cpu_capability().startswith("AVX") else ()
    options = (*OPTIONS, *vectors, *options)
    key = _digest(repr((sys.platform, platform.machine(), options)).encode() + _read_with_headers(source))
    stem = cache_folder() / "compiled" / key
    if library := _load_cached(stem, functions):
        return library
    program = compiler()
    if program is None:
        raise RuntimeError("There is no C++ compiler. Install g++ or clang++")
    deadline = time.monotonic() + BUILD_SECONDS
    identity = _identify(program)
    failed = stem.with_name(f"{key}.{identity}.failed")
    hung = stem.with_name(f"{identity}.failed")
    # The workers of a host start together. The first compiles, and the others then find its library or its failure.
    with _wait_for_first_process(stem.with_suffix(".lock")):
        if library := _load_cached(stem, functions):
            return library
        for note in (failed, hung):
            _raise_recent_failure(note)
        try:
            return _build(program, source, options, functions, stem, deadline)
        except subprocess.TimeoutExpired:
            note = hung
            reason = f"{program} made no library within {BUILD_SECONDS:g} s"
        except (OSError, RuntimeError) as error:
            note = failed
            reason = str(error)
        keep(note, lambda part: part.write(reason.encode(errors="replace")))
        raise RuntimeError(reason)


class OptionalLibrary:
    """A C++ file that has a fallback in torch.

    Args:
        options: the compiler's options, beside `EXACT`.
        quiet: whether the fallback runs without a warning.
        functions: for each function, the ctypes of its arguments.
    """

    def __init__(
        self, source: Path, options: Sequence[str] = (), quiet: bool = False, **functions: Sequence[type]
    ) -> None:
        self.source = source
        self._options = *EXACT, *options
        self._quiet = quiet
        self._functions = functions

    def load(self) -> ctypes.CDLL | None:
        """Return the library, or None if it cannot be compiled or the environment has GOSSIP_KERNELS=0."""
        if os.environ.get("GOSSIP_KERNELS") == "0" or is_recording():  # a recording would not see the kernel's work
            return None
        return self._library

    @cached_property
    def _library(self) -> ctypes.CDLL | None:
        try:
            library = load_library(self.source, self._options, self._functions)
        except (OSError, RuntimeError) as reason:
            if self._quiet:
                log.debug("%s is not compiled. %s.", self.source.name, reason)
                return None
            log.log(  # logged, because a warning filter could turn a warning into an error that ends the run
                logging.WARNING if is_first_mention("not compiled") else logging.INFO,
                "%s is not compiled, so slower torch code runs. %s. GOSSIP_KERNELS=0 chooses that code without this warning.",
                self.source.name,
                reason,
            )
            return None
        for name, arguments in self._functions.items():
            getattr(library, name).argtypes = arguments
        return library


class Rows(ctypes.Structure):
    """A matrix as the C++ kernels take it: the address of its first row, and its row stride in elements."""

    _fields_ = ("data", ctypes.c_void_p), ("stride", ctypes.c_int64)

    @classmethod
    def of(cls, rows: Tensor | None) -> "Rows":
        """Describe a tensor for which `is_addressable` is true. None gives a null pointer."""
        if rows is None:
            return cls()
        return cls(rows.data_ptr(), rows.stride()[0])


def is_addressable(rows: Tensor, dtype: torch.dtype = torch.float32) -> bool:
    """Return whether a kernel can use this tensor (m, d) by its address and stride: it is on the CPU, with contiguous rows."""
    if type(rows) is not Tensor or not rows.is_cpu or rows.dtype != dtype or rows.layout != torch.strided:
        return False
    if rows.ndim != 2 or rows.requires_grad or not rows.numel():
        return False
    m, d = rows.shape
    between, within = rows.stride()
    return (d == 1 or within == 1) and (m == 1 or between >= d)


def _read_with_headers(source: Path) -> bytes:
    """Return the text of a C++ file, followed by that of the package's headers which it includes."""
    text = source.read_bytes()
    headers = re.findall(rb'^#include "(.+)"', text, re.MULTILINE)
    return text + b"".join(_read_with_headers(source.parent / name.decode()) for name in headers)


def _digest(data: bytes) -> str:
    return hashlib.blake2b(data, digest_size=8).hexdigest()


def _identify(program: str) -> str:
    """Return a digest of the compiler's file, the host name and the search paths, which together decide if a build succeeds."""
    version = None
    with contextlib.suppress(OSError):
        version = os.stat(program).st_mtime_ns, os.stat(program).st_size
    paths = [os.environ.get(name) for name in ("PATH", "CPATH", "LIBRARY_PATH", "LD_LIBRARY_PATH", "TMPDIR")]
    return _digest(ascii((program, version, platform.node(), paths)).encode())


def _read_if_owned(file: Path) -> bytes | None:
    """Return the bytes of a regular file that belongs to the current user, and None for any other path."""
    with contextlib.suppress(OSError, AttributeError):  # Windows has no user ids
        if file.is_file() and file.stat().st_uid == os.getuid():
            return file.read_bytes()
    return None


def _is_intact(file: Path) -> bool:
    data = _read_if_owned(file)
    return data is not None and file.name.endswith(f".{_digest(data)}.so")


def _load(file: Path, functions: Collection[str]) -> ctypes.CDLL:
    library = ctypes.CDLL(str(file))
    for name in functions:
        if not hasattr(library, name):
            raise RuntimeError(f"The compiled library lacks the function {name}")
    return library


def _load_cached(stem: Path, functions: Collection[str]) -> ctypes.CDLL | None:
    """Load the first cached library of this key that is intact and works here. Hosts that share a home may each need one."""
    with contextlib.suppress(OSError):
        for file in filter(_is_intact, sorted(stem.parent.glob(f"{stem.name}.*.so"))):
            with contextlib.suppress(OSError, RuntimeError, UnicodeError):
                return _load(file, functions)
    return None


def _raise_recent_failure(note: Path) -> None:
    with contextlib.suppress(OSError):
        reason = _read_if_owned(note)
        if reason and abs(time.time() - note.stat().st_mtime) < RETRY_SECONDS:
            raise RuntimeError(f"{reason.decode(errors='replace'):.500}. To try again at once, delete {note}")


def _build(
    program: str, source: Path, options: Sequence[str], functions: Collection[str], stem: Path, deadline: float
) -> ctypes.CDLL:
    began = time.perf_counter()
    with tempfile.TemporaryDirectory(prefix="gossip-", ignore_cleanup_errors=True) as folder:
        made = Path(folder, f"{stem.name}.so")
        _compile(program, source, options, made, deadline)
        file = stem.with_name(f"{stem.name}.{_digest(made.read_bytes())}.so")
        try:
            library = _load_after_trial(made, functions, deadline)
        except OSError:  # clusters often mount the temporary directory without permission to execute
            stem.parent.mkdir(parents=True, exist_ok=True)
            with tempfile.TemporaryDirectory(dir=stem.parent, ignore_cleanup_errors=True) as beside:
                library = _load_after_trial(Path(shutil.copy(made, beside)), functions, deadline)
        if not _is_intact(
            file
        ):  # on a network file system, replacing an intact file would break the processes that use it
            keep(file, lambda part: part.write(made.read_bytes()))
    log.info("compiled %s in %.1f s", source.name, time.perf_counter() - began)
    return library


def _compile(program: str, source: Path, options: Sequence[str], library: Path, deadline: float) -> None:
    # Without OpenMP, which clang may lack, one thread is used. On macOS, a second libomp beside torch's would abort the process.
    attempts = ["-Wno-unknown-pragmas"] if sys.platform == "darwin" else ["-fopenmp", "-Wno-unknown-pragmas"]
    code = 0
    output = ""
    for threads in attempts:
        code, output = _run([program, threads, *options, str(source), "-o", str(library)], deadline)
        if code == 0:
            return
    first_error = next((line for line in output.splitlines() if "error" in line), output.strip())
    raise RuntimeError(f"{program} ended with exit code {code}: {first_error or 'it says nothing':.300}")


def _load_after_trial(file: Path, functions: Collection[str], deadline: float) -> ctypes.CDLL:
    if sys.executable and not getattr(sys, "frozen", False):
        code, output = _run([sys.executable, "-I", "-S", "-c", _TRIAL, str(file)], deadline)
        if code != 0:
            raise RuntimeError(f"Loading the compiled library ends a process with code {code}: {output.strip():.300}")
    try:
        return _load(file, functions)
    except UnicodeError as error:  # ctypes cannot decode the loader's message
        raise OSError(f"{file.name} cannot be loaded") from error


def _run(command: Sequence[str], deadline: float) -> tuple[int, str]:
    """Run a program, and return its exit code and output. At the deadline, kill it together with its child processes."""
    with tempfile.TemporaryFile() as output:  # a pipe would be kept open by the server that a compiler cache starts
        process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True
        )
        try:
            process.wait(max(0, deadline - time.monotonic()))
        finally:
            if process.returncode is None:
                with contextlib.suppress(OSError, AttributeError):  # Windows has no groups
                    os.killpg(process.pid, signal.SIGKILL)
                process.kill()
                process.wait()
        output.seek(0)
        return process.wait(), output.read(1 << 16).decode(errors="replace")


@contextlib.contextmanager
def _wait_for_first_process(lock: Path) -> Generator[None]:
    """Let the first process run the block alone. The others wait for it, at most `LOCK_SECONDS`, and then run it concurrently.

    The lock only avoids duplicate work, so the block also runs if locking fails.
    """
    import filelock  # here, as the import adds an exit handler to the process

    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError):  # a folder that cannot be made, or a file system without locks
            lock.parent.mkdir(parents=True, exist_ok=True)
            descriptor = os.open(lock, os.O_RDWR | os.O_CREAT, 0o666)
            stack.callback(os.close, descriptor)
            if not filelock.lock_descriptor(descriptor, blocking=False):
                deadline = time.monotonic() + LOCK_SECONDS
                while time.monotonic() < deadline and not filelock.lock_descriptor(descriptor, blocking=False):
                    time.sleep(0.05)
                filelock.unlock_descriptor(descriptor)
        yield
