"""Runs tests on several ranks, in processes or in threads. All waits have a time limit, and remaining processes are killed."""

import atexit
import contextlib
import ctypes
import fcntl
import gc
import importlib
import io
import multiprocessing
import os
import pickle
import random
import socket
import sys
import time
import traceback
import warnings
import weakref
from multiprocessing.connection import wait
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import psutil
import pytest
import torch

from gossip.clocks.live import clock
from gossip.network.transports import deadlines, waiter
from gossip.network.transports.transport import OPEN_TRANSPORTS
from gossip.testing.threads import in_threads as in_threads
from tests.support.assertions import compile_with_values, show_values
from tests.support.preloaded import PRELOADED

# Seconds after which a test gives up a wait. A healthy run never needs them. They are fewer than the default timeout of
# `gossip.connect`, so a run that has to wait for that timeout fails its test.
PATIENCE = 240.0
NEVER = 3600.0  # a timeout that must not expire: it is longer than a test may take
# Python warns of each fork beside threads, such as those of gloo or pytest. A test whose subject is such a fork allows it.
_FORK_WARNING = "This process .* is multi-threaded, use of fork"
forks = pytest.mark.filterwarnings(f"ignore:{_FORK_WARNING}:DeprecationWarning")

show_values()  # every process of the tests imports this package


def allow_forks() -> None:
    """Do what the mark `forks` does, in a process of `launch`."""
    warnings.filterwarnings("ignore", _FORK_WARNING, DeprecationWarning)


def slow_unless(soon: bool, *values):
    """Return a test's parameters, marked as slow unless `soon` is true. Only `make test-all` runs slow tests."""
    return pytest.param(*values, marks=() if soon else pytest.mark.slow)


def seed_generators():
    """Seed the global generators of Python, NumPy and torch."""
    random.seed(0)
    np.random.seed(0)  # noqa: NPY002
    torch.default_generator.manual_seed(0)


class Outcome(NamedTuple):
    """The result of one process: its value or its traceback. Both are None if it died without a message."""

    value: Any
    error: str | None
    exitcode: int | None


def import_for_good(*modules: str) -> None:
    """Import modules without garbage collection, and exempt them from later ones, also in forked processes."""
    gc.disable()
    for module in modules:
        importlib.import_module(module)
    gc.freeze()
    gc.enable()


def launch(function, size: int, folder: Path, *args, timeout: float = PATIENCE, imports=()) -> list[Outcome]:
    """Call `function(rank, size, store, *args)` in `size` processes and return their outcomes by rank.

    `store` is a `file://` rendezvous for `gossip.connect`. The test fails if a process has not ended after `timeout` seconds.
    `imports` are large modules that the fork server lacks. One process then imports them, and forks the others.
    """
    if imports:
        arguments = imports, function, size, folder, args, timeout
        return values(launch(_import_and_fork, 1, folder, *arguments, timeout=timeout + 120))[0]
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(PRELOADED)
    return _run_ranks(context, function, size, folder, args, timeout)


def _import_and_fork(_rank, _size, _store, imports, *arguments) -> list[Outcome]:
    with warnings.catch_warnings(action="ignore"):  # libraries warn of each other's deprecations
        import_for_good(*imports)
    allow_forks()  # Importing transformers can start a thread.
    multiprocessing.current_process().daemon = False  # a daemon may have no children
    return _run_ranks(multiprocessing.get_context("fork"), *arguments)


def _run_ranks(context, function, size, folder, args, timeout) -> list[Outcome]:
    store = f"file://{folder / f'store-{time.monotonic_ns()}'}"
    pipes = [context.Pipe(duplex=False) for _ in range(size)]
    processes = [
        context.Process(target=_child, args=(function, rank, size, store, args, pipes[rank][1]), daemon=True)
        for rank in range(size)
    ]
    outcomes: dict[int, Outcome] = {}
    try:
        for process, (_, writer) in zip(processes, pipes):
            process.start()
            writer.close()
        deadline = time.monotonic() + timeout
        while len(outcomes) < size and (remaining := deadline - time.monotonic()) > 0:
            readers = {pipes[rank][0]: rank for rank in range(size) if rank not in outcomes}
            for reader in wait(list(readers), remaining):
                rank = readers[reader]
                try:
                    value, error = pickle.loads(reader.recv_bytes())
                except EOFError:
                    value = None
                    error = None
                processes[rank].join(max(0.0, deadline - time.monotonic()))
                outcomes[rank] = Outcome(value, error, processes[rank].exitcode)
    finally:
        for process in processes:
            if process.is_alive():
                _kill_with_descendants(process)
            if process.pid is not None:
                process.join(10)
    assert len(outcomes) == size, f"ranks {sorted(set(range(size)) - set(outcomes))} did not end within {timeout:g} s"
    return [outcomes[rank] for rank in range(size)]


def _kill_with_descendants(process) -> None:
    descendants = []
    with contextlib.suppress(psutil.NoSuchProcess):
        parent = psutil.Process(process.pid)
        parent.suspend()  # or it could fork another one
        descendants = parent.children(recursive=True)
    process.kill()
    for descendant in descendants:
        with contextlib.suppress(psutil.NoSuchProcess):
            descendant.kill()


def close_transports() -> None:
    """End the transports of a finished case, and keep the default group. Every rank must call it.

    They would last until `gossip.disconnect`, and each has threads that wake a hundred times a second.
    """
    if torch.distributed.is_initialized():
        torch.distributed.barrier()
    while OPEN_TRANSPORTS:
        OPEN_TRANSPORTS.pop().close(abort=False)


def made_once(factory: pytest.TempPathFactory, name: str, make) -> Any:
    """Return the result of `make()`. Only one worker of xdist computes it, and the others read its file."""
    folder = factory.getbasetemp()
    folder = folder.parent if "PYTEST_XDIST_WORKER" in os.environ else folder
    file = folder / f"{name}.pickle"
    with (folder / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not file.exists():
            file.write_bytes(pickle.dumps(make()))
    return pickle.loads(file.read_bytes())


def values(outcomes: list[Outcome]) -> list[Any]:
    """Return the values of all processes. The test fails if one of them has failed."""
    for rank, outcome in enumerate(outcomes):
        assert outcome.error is None, f"rank {rank}:\n{outcome.error}"
        assert outcome.exitcode == 0, f"rank {rank} exited with {outcome.exitcode}"
    return [outcome.value for outcome in outcomes]


def _child(function, rank, size, store, args, writer) -> None:
    gc.freeze()  # as in the processes of a run
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    torch.set_num_threads(1)
    seed_generators()
    warnings.simplefilter("error")
    warnings.filterwarnings("ignore", "Failing to pass a value to the 'type_params'")  # as in pyproject.toml
    failed = False
    try:
        result = function(rank, size, store, *args), None
    except BaseException:
        result = (None, traceback.format_exc())
        failed = True
    writer.send_bytes(pickle.dumps(result))
    writer.close()
    os._exit(int(failed))  # without destructors, which might wait for a dead peer


def under_torchrun(size: int, folder: Path, function, *args, timeout: float = PATIENCE, imports=()) -> list[str]:
    """Return what `function(*args)` prints in each of `size` processes with the environment variables of torchrun.

    It takes 1 s. Torchrun itself takes 14 s, because it starts interpreters that import everything again.
    """
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    return values(launch(_torchrun, size, folder, port, folder, function, args, timeout=timeout, imports=imports))


def _torchrun(rank, size, store, port, folder, function, args) -> str:
    variables = {
        "RANK": rank,
        "WORLD_SIZE": size,
        "LOCAL_WORLD_SIZE": size,
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": port,
    }
    os.environ.update({name: str(value) for name, value in variables.items()})
    os.chdir(folder)
    sys.path.insert(0, str(folder))
    with contextlib.redirect_stdout(io.StringIO()) as output:
        function(*args)
    return output.getvalue()


def script(code: str, folder: Path, *script_arguments: str) -> tuple[int | None, str]:
    """Run a Python script without importing torch again, and return its exit code and its output."""
    ((_, error, exitcode),) = launch(_script, 1, folder, code, folder / "output", script_arguments)
    assert error is None, error
    return exitcode, (folder / "output").read_text()


def _script(rank, size, store, code, path, script_arguments) -> None:
    output = os.open(path, os.O_CREAT | os.O_WRONLY | os.O_APPEND)
    os.dup2(output, 1)
    os.dup2(output, 2)
    # Under PYTHONUNBUFFERED, a thread could log between the words of a `print`.
    for stream in (sys.stdout, sys.stderr):
        stream.reconfigure(line_buffering=True, write_through=False)
    warnings.resetwarnings()
    # multiprocessing has dropped the exit handlers that the imports of a real script register.
    atexit.register(weakref.finalize._exitfunc)
    for handler in (deadlines._await_running_calls, waiter._cancel_waits, clock._leave_open_clocks):
        atexit.register(handler)
    sys.argv = ["-c", *script_arguments]
    status = 0
    try:
        exec(compile_with_values(code, "<script>"), {"__name__": "__main__"})
    except SystemExit as end:
        status = end.code if isinstance(end.code, int) else int(end.code is not None)
    except BaseException:
        traceback.print_exc()
        status = 1
    gc.unfreeze()  # or Triton reports its frozen objects as leaks
    ctypes.pythonapi.Py_Exit(status)


def until(condition, within: float = PATIENCE) -> None:
    """Wait until `condition()` is true, such as that another process has written a file. Otherwise, the test fails."""
    began = time.monotonic()
    while not condition():
        waited = time.monotonic() - began
        assert waited < within, f"nothing happened within {within:g} s"
        time.sleep(min(0.01, 0.0005 + waited / 5))
