"""Size limits, checked before memory is allocated."""

import math
import sys
from functools import cache

from graphs.resources import find_memory_limit

MAX_MESSAGES = 2**28  # directed edges of a graph: a complete graph of 16,384 workers
_BYTES_PER_MESSAGE = 80  # while a graph is built: endpoints, sort keys, their order and copies


@cache
def memory() -> int:
    """Return the host memory in bytes, or the limit of the container or Slurm job if that is lower."""
    import psutil

    return int(min(psutil.virtual_memory().total, find_memory_limit()))


def address_space() -> float:
    """Return the bytes that this process may still allocate under `ulimit -v` and `ulimit -d`, or infinity if unlimited."""
    if sys.platform != "linux":  # other systems do not enforce these limits
        return math.inf
    import resource

    limits = {"vms": resource.getrlimit(resource.RLIMIT_AS)[0], "data": resource.getrlimit(resource.RLIMIT_DATA)[0]}
    limits = {name: limit for name, limit in limits.items() if limit != resource.RLIM_INFINITY}
    if not limits:
        return math.inf
    import psutil

    used = psutil.Process().memory_info()
    return max(0, min(limit - getattr(used, name) for name, limit in limits.items()))


def check_memory(what: str, size: float, remedy: str) -> None:
    """Raise `ValueError` if `size` bytes exceed `memory()`, or what this process may still allocate."""
    limit = min(memory(), address_space())
    if size <= limit:
        return
    if limit < memory():
        name = "the memory that this process has left under ulimit"
    elif limit == find_memory_limit():
        name = "the memory of this job or container"
    else:
        name = "this machine's memory"
    raise ValueError(
        f"{what} would need at least {size / 1e9:,.1f} GB. The limit is {name}, {limit / 1e9:,.1f} GB. {remedy}."
    )


def check_messages(n: int, messages: float) -> None:
    """Raise `ValueError` if a graph with `n` workers and `messages` directed edges is too large to build.

    >>> check_messages(50_000, 50_000 * 49_999)  # doctest: +ELLIPSIS
    Traceback (most recent call last):
    ValueError: A graph of n=50000 workers with 2,499,950,000 directed edges is too large. The limit is 268,435,456 edges. ...
    """
    what = f"A graph of n={n} workers with {messages:,.0f} directed edges"
    remedy = "Use fewer workers or a sparser graph"
    if messages > MAX_MESSAGES:
        raise ValueError(f"{what} is too large. The limit is {MAX_MESSAGES:,} edges. {remedy}.")
    check_memory(what, messages * _BYTES_PER_MESSAGE, remedy)
