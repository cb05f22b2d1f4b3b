"""Imported only by the fork server, before all else. `fork_server` follows its other imports, and undoes these settings."""

import gc
import signal
import sys

IS_SERVER = "multiprocessing.forkserver" in " ".join(sys.orig_argv)
if IS_SERVER:
    gc.disable()  # nearly all that the imports make stays alive
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C ends it without a traceback
