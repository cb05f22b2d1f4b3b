"""Makes the fork server ignore termination signals. Only the fork server imports this module.

The server's children die with it, so it must survive a signal to the whole job while they save. It exits when the process that
started it does.
"""

import atexit
import gc
import os
import signal

from experiments.runners.processes.fork_server_start import IS_SERVER


def _restore_signals() -> None:
    if os.getppid() == _server_pid:
        for number, handler in _handlers.items():
            signal.signal(number, handler)


def _exit_without_cleanup() -> None:
    if os.getpid() == _server_pid:
        os._exit(0)


if IS_SERVER:
    _server_pid = os.getpid()
    gc.freeze()  # a collection over all imports would take each child half a second
    gc.enable()
    if signal.getsignal(signal.SIGINT) == signal.SIG_DFL:
        signal.signal(signal.SIGINT, signal.default_int_handler)  # for the children; the server itself will ignore it
    _handlers = {
        number: signal.signal(number, signal.SIG_IGN) for number in (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
    }
    _handlers[signal.SIGTERM] = signal.SIG_DFL
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    os.register_at_fork(after_in_child=_restore_signals)
    atexit.register(_exit_without_cleanup)  # unloading torch would keep it alive for a while after the command
