"""Keeps W&B's client on this machine, in the tests and in every process that they start."""

import atexit
import os
import socket

_RESERVED = socket.socket()  # bound and not listening: connections are refused, and nobody else gets the port
_RESERVED.bind(("127.0.0.1", 0))
atexit.register(_RESERVED.close)
NOWHERE = f"http://127.0.0.1:{_RESERVED.getsockname()[1]}"

CONFINED = {
    "WANDB_BASE_URL": NOWHERE,
    "WANDB_ERROR_REPORTING": "false",
    # The system monitor and the probes of the machine would ask a cloud's metadata server.
    "WANDB_X_DISABLE_STATS": "true",
    "WANDB_X_DISABLE_META": "true",
    "WANDB_X_DISABLE_MACHINE_INFO": "true",
    "WANDB_X_STATS_COREWEAVE_METADATA_BASE_URL": NOWHERE,
    "NETRC": os.devnull,  # holds the developer's API key
}


def confine() -> None:
    """Replace the developer's variables of W&B."""
    for name in [name for name in os.environ if "WANDB_" in name]:
        del os.environ[name]
    os.environ.update(CONFINED)
