"""A process of the pool. It gets the arguments of one job after the other, and sends messages of a kind and an item:

| kind | item |
|---|---|
| stage | how far the job has come |
| text | complete lines for the standard error stream |
| result, error | the job's value; its exception |

The pool and its processes send their values of some environment variables with every message.
"""

import atexit
import contextlib
import ctypes
import gc
import io
import logging
import multiprocessing
import os
import pickle
import signal
import sys
import threading
import traceback
from collections.abc import Callable, Mapping, Sequence
from multiprocessing.connection import Connection
from typing import Any

from tqdm import tqdm

from experiments.runners import signals
from experiments.runners.admission import Stage

_report: Callable[[Stage], None] | None = None  # in a process of the pool


def report_stage(stage: Stage) -> None:
    """Tell the pool how far this process's job has come. In other processes this does nothing."""
    if _report is not None:
        _report(stage)


def read_variables(names: Sequence[str]) -> dict[str, str]:
    """Those of these environment variables that are set."""
    return {name: os.environ[name] for name in names if name in os.environ}


def set_environment(environment: Mapping[str, str]) -> None:
    """Give this process the variables of the one that started it; the fork server's are those of its own start."""
    os.environ.clear()
    os.environ.update(environment)


def serve(
    pipe: Connection,
    function: Callable[..., Any],
    prepare: Callable[[], object],
    environment: Mapping[str, str],
    shared: Sequence[str],
) -> None:
    """The main function of the process: call `prepare`, and then `function` for each job, until the pipe is closed."""
    global _report
    lock, reported = threading.Lock(), set[Stage]()

    def send(kind: str, item: Any) -> None:
        # Plain pickle copies tensors. `pipe.send` would share their memory, which ends with this process.
        message = pickle.dumps((kind, item, read_variables(shared)))
        with lock:
            pipe.send_bytes(message)

    def report(stage: Stage) -> None:
        if stage not in reported:
            reported.add(stage)
            send("stage", stage)

    try:
        _interrupt_once()
        set_environment(environment)
        end_with_parent()
        _prepare_libraries()
        multiprocessing.set_start_method(None, force=True)  # as in a new interpreter, and not the pool's own
        sys.stdin = _NoInput()
        _report, sys.stderr = report, _ForwardedStream(sys.stderr, lambda text: send("text", text))
        prepare()
        while True:
            try:
                arguments, variables = pickle.loads(pipe.recv_bytes())
            except EOFError:
                return
            os.environ.update(variables)
            reported.clear()
            result = function(*arguments)
            sys.stdout.flush()
            if _may_have_buffered_output():  # this process may be killed during a later job
                _flush_files()
            send("result", result)
    except BaseException as error:
        with contextlib.suppress(OSError, KeyboardInterrupt):  # the pool has ended, or is ending this process
            send("error", _make_portable(error))
    finally:
        with contextlib.suppress(KeyboardInterrupt):
            _end_like_interpreter()


def _end_like_interpreter() -> None:
    """Wait for threads, run the exit handlers and close files. A process of multiprocessing ends by `os._exit` without that."""
    for module, name in ((threading, "_shutdown"), (atexit, "_run_exitfuncs")):  # Python has no public way
        if step := getattr(module, name, None):
            step()
    _flush_files()
    # A compressed file is complete only once it is closed. The plain files below it stay open for that.
    for file in _list_written_files():
        if type(file).__module__ in ("gzip", "bz2", "lzma"):
            with contextlib.suppress(OSError, ValueError):
                file.close()
    _flush_files()


def _may_have_buffered_output() -> bool:
    """Whether a file other than the log is open for writing. This is much quicker than a search for the file objects."""
    import psutil

    logs = {getattr(handler, "baseFilename", None) for handler in logging.root.handlers}
    try:
        files = psutil.Process().open_files()
    except psutil.Error:
        return True
    return any(file.fd not in (1, 2) and getattr(file, "mode", "") != "r" and file.path not in logs for file in files)


def _list_written_files() -> list[io.IOBase]:
    """The file objects that are open for writing. The fork server has frozen its objects, so few are looked at."""
    objects = gc.get_objects()
    kinds = {kind for kind in set(map(type, objects)) if issubclass(kind, io.IOBase)}
    files = []
    for file in (each for each in objects if type(each) in kinds):
        with contextlib.suppress(Exception):  # it is closed, or a user's class
            if not file.closed and file.writable():
                files.append(file)
    return files


def _flush_files() -> None:
    sys.stdout.flush()
    for file in _list_written_files():
        try:
            file.flush()
        except (OSError, ValueError) as error:
            print(f"warning: cannot flush {getattr(file, 'name', file)}: {error}", file=sys.stderr)


def _prepare_libraries() -> None:
    import numpy as np
    import torch  # here, as the process that starts the pool may not need it

    tqdm.set_lock(threading.RLock())  # its own is a named semaphore, which a killed process would leave behind
    torch.set_num_threads(1)
    torch.seed()  # forked processes would all draw the same numbers where a user's code sets no seed
    np.random.seed()  # noqa: NPY002


def _make_portable(error: BaseException) -> BaseException:
    """The error with its traceback as a note, or a RuntimeError with that text if pickle cannot restore it."""
    text = "".join(traceback.format_exception(error))
    if isinstance(error, Exception):
        error.add_note(f"In a process of the pool:\n{text}")
    try:
        return pickle.loads(pickle.dumps(error))
    except Exception:
        return RuntimeError(text)


def _interrupt_once() -> None:
    """End the job by KeyboardInterrupt at the first signal. One to the whole group comes again, as the pool passes it on."""
    is_interrupted = False

    def interrupt(number: int, frame: object) -> None:
        nonlocal is_interrupted
        if not is_interrupted:
            is_interrupted = True
            raise signals.make_interrupt(number)

    signals.install_handler(interrupt, (signal.SIGINT, *signals.ENDING))


class _NoInput(io.TextIOBase):
    """Stands in for `sys.stdin`, so that a debugger fails with a reason."""

    def read(self, size: int | None = -1, /) -> str:
        raise OSError(
            "A job in the pool of processes cannot read from the terminal. A debugger or input() needs "
            "hydra/launcher=basic, or jobs=1 for tune."
        )

    def readline(self, size: int | None = -1, /) -> str:  # pyrefly: ignore
        return self.read(size)


class _ForwardedStream:
    """Stands in for `sys.stderr`, so that only the pool draws on the terminal."""

    def __init__(self, stream: Any, send: Callable[[str], None]) -> None:
        self._stream, self._send, self._line, self._pid = stream, send, "", os.getpid()

    def write(self, text: str) -> int:
        if os.getpid() != self._pid:  # a child of the job, such as a DataLoader's
            return self._stream.write(text)
        lines, newline, rest = (self._line + text).rpartition("\n")
        self._line = rest.rpartition("\r")[2]  # of a progress bar, only the last state is kept
        if newline:
            try:
                self._send(lines)
            except OSError:  # the pool has closed the pipe, and an exit handler prints
                self._stream.write(lines + newline)
        return len(text)

    def isatty(self) -> bool:
        return False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


def end_with_parent() -> None:
    """End this process when the one that asked for it has ended, even if that was killed.

    Linux kills even a stopped process when the fork server has ended, which runs as long as any process holds an end of its
    pipe. All children inherit one, so it is closed here.
    """
    threading.Thread(target=_wait_for_parent, daemon=True).start()
    if sys.platform != "linux":
        return
    from multiprocessing import forkserver

    with contextlib.suppress(AttributeError):  # without these internals, the thread ends all but stopped ones
        server: Any = forkserver._forkserver
        if server._forkserver_pid is None and server._forkserver_alive_fd is not None:
            os.close(server._forkserver_alive_fd)
            server._forkserver_alive_fd = None
    ctypes.CDLL(None).prctl(1, signal.SIGKILL)  # PR_SET_PDEATHSIG


def _wait_for_parent() -> None:
    if (parent := multiprocessing.parent_process()) is not None:
        parent.join()
        os._exit(1)
