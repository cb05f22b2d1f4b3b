"""Lets the worker processes of a DataLoader defer SIGTERM while their parent does.

A cluster sends SIGTERM to all processes of a job. If a loader's process died of it, torch would raise an error in the parent
before that can save. These processes catch the signal. They neither block nor ignore it, because their subprocesses would inherit
that.
"""

import contextlib
import enum
import functools
import importlib
import mmap
import multiprocessing.util
import os
import signal
import threading
import time
from typing import Any

# Seconds in which a loader's process waits for its parent to notice the signal too. The parent may be in a long call of C code.
WAIT_FOR_PARENT = 20.0
POLL_SECONDS = 0.05
# Torch has no public hook for all loaders. Each of their processes begins with this function.
_TORCH_MODULE = "torch.utils.data._utils.signal_handling"
_TORCH_FUNCTION = "_set_worker_signal_handlers"


class ParentState(enum.IntEnum):
    """What the parent of a loader's process does about SIGTERM."""

    NOT_DEFERRING = 0
    DEFERRING = 1
    SIGNALLED = 2


def tell_loaders(state: ParentState) -> None:
    """Publish the state of this process to the loaders that it has forked."""
    _shared_state(os.getpid())[0] = state


@functools.cache
def _shared_state(process: int) -> mmap.mmap:
    """Return the byte in which a process shares its `ParentState` with the children that it forks later."""
    # At exit, multiprocessing runs this callback, then terminates the loaders and waits for them.
    multiprocessing.util.Finalize(None, tell_loaders, (ParentState.NOT_DEFERRING,), exitpriority=0)
    return mmap.mmap(-1, 1)


def shield_loaders(undo: contextlib.ExitStack) -> None:
    """Make loaders that are forked before `undo` is closed defer SIGTERM. Without the hook in torch, do nothing."""
    _shared_state(os.getpid())  # created now, so that the loaders inherit it
    try:
        module = importlib.import_module(_TORCH_MODULE)
        original = getattr(module, _TORCH_FUNCTION)
    except ImportError, AttributeError:
        return
    if getattr(original, "func", None) is _start_loader or not hasattr(os, "fork"):
        return
    shielded = functools.partial(_start_loader, original)
    setattr(module, _TORCH_FUNCTION, shielded)

    @undo.callback
    def restore() -> None:
        if getattr(module, _TORCH_FUNCTION) is shielded:
            setattr(module, _TORCH_FUNCTION, original)


def _outlive_loaders() -> None:
    """Keep torch's handler of SIGCHLD from raising in the middle of a step or a save. Only forked loaders can be shielded."""
    handler = signal.getsignal(signal.SIGCHLD) if hasattr(signal, "SIGCHLD") else None
    if callable(handler) and getattr(handler, "__module__", None) == _TORCH_MODULE:

        def handle(*args: Any) -> None:
            with contextlib.suppress(RuntimeError):
                handler(*args)

        signal.signal(signal.SIGCHLD, handle)


def _start_loader(set_torch_handlers: Any, *args: Any) -> None:
    """Replace torch's handler of SIGTERM. This runs in a loader's process.

    A thread acts on the signal, because Python runs no handler while the data set is in C code.
    """
    set_torch_handlers(*args)
    parent = os.getppid()
    state = _shared_state(parent)
    reader, writer = os.pipe()
    os.set_blocking(writer, False)

    def handle(number: int, frame: object) -> None:
        os.write(writer, bytes([number]))  # in case the data set has taken the wakeup descriptor

    def end_after_sigterm() -> None:
        while os.read(reader, 1)[0] != signal.SIGTERM or signal.getsignal(signal.SIGTERM) is not handle:
            pass
        _wait_while_deferred(parent, state)
        os._exit(0)  # as under torch's handler, when the parent ends its loader

    def reset_in_child() -> None:
        if signal.getsignal(signal.SIGTERM) is handle:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        signal.set_wakeup_fd(-1)

    signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
    signal.signal(signal.SIGTERM, handle)
    signal.siginterrupt(signal.SIGTERM, False)
    os.register_at_fork(after_in_child=reset_in_child)
    threading.Thread(target=end_after_sigterm, name="gossip sigterm", daemon=True).start()


def _wait_while_deferred(parent: int, state: mmap.mmap) -> None:
    deadline = time.monotonic() + WAIT_FOR_PARENT
    while os.getppid() == parent and state[0] != ParentState.NOT_DEFERRING:
        if state[0] == ParentState.DEFERRING and time.monotonic() > deadline:
            return
        time.sleep(POLL_SECONDS)
