"""Whether torchrun started this process, and the error of a failed worker; without torch, for a quick command line."""

import os


class WorkerError(RuntimeError):
    """A worker's process failed; the message has its traceback."""


def under_torchrun() -> bool:
    """Whether torchrun (or another launcher that sets RANK and WORLD_SIZE) started this process and others.

    Containers often set RANK=0 and WORLD_SIZE=1. Then this process is alone, as without a launcher.
    """
    rank, size = (os.environ.get(name, "") for name in ("RANK", "WORLD_SIZE"))
    return rank.isdigit() and size.isdigit() and int(size) > 1


def describe_exit(code: int | None) -> str:
    """Why a process has ended without a result."""
    if code is not None and code < 0:
        reason = "A signal of this number killed it. The system sends 9 when memory is full."
    else:
        reason = "Its code ended the process, such as os._exit."
    return f"It ended without an error message, exit code {code}. {reason}"
