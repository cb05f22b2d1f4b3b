"""Imported only by the fork server. Its children end with it, so it must outlive a signal to the whole job while they save.

It ends when the process that started it does.
"""

import atexit
import gc
import os
import signal

from experiments.runners.fork_server_start import IS_SERVER


def _restore_signals() -> None:
    if os.getppid() == _server:
        for number, handler in _handlers.items():
            signal.signal(number, handler)


def _end_at_once() -> None:
    if os.getpid() == _server:
        os._exit(0)


if IS_SERVER:
    _server = os.getpid()
    gc.freeze()  # a collection over all imports would take each child half a second
    gc.enable()
    if signal.getsignal(signal.SIGINT) == signal.SIG_DFL:
        signal.signal(signal.SIGINT, signal.default_int_handler)  # for the children; the server itself will ignore it
    _handlers = {number: signal.signal(number, signal.SIG_IGN) for number in (signal.SIGHUP, signal.SIGUSR1)}
    _handlers[signal.SIGTERM] = signal.SIG_DFL
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    os.register_at_fork(after_in_child=_restore_signals)
    atexit.register(_end_at_once)  # unloading torch would keep it alive for a while after the command
