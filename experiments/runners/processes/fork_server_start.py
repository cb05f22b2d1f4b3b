"""Disables garbage collection and the Ctrl-C handler while the fork server preloads modules.

Only the fork server imports this module, before any other. It imports `fork_server` last, which undoes these settings.
"""

import gc
import signal
import sys

IS_SERVER = "multiprocessing.forkserver" in " ".join(sys.orig_argv)
if IS_SERVER:
    gc.disable()  # nearly all objects that the imports create stay alive
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C ends it without a traceback
