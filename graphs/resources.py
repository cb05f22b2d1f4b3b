"""The cores and the memory that this process may use: those of the machine, within what a container or Slurm grants.

Nothing else of `graphs` is imported here: `experiments` loads this file without importing torch.
"""

import contextlib
import math
import os
from pathlib import Path

GROUPS = Path("/sys/fs/cgroup")  # Linux's control groups, by which containers and Slurm set limits
OWN_GROUPS = Path("/proc/self/cgroup")
_NO_LIMIT = 2**60  # version 1 of control groups writes a larger number for "no limit"
_HARD_LIMITS = ("memory.max", "memory.limit_in_bytes")  # in versions 2 and 1
# Each entry: the file with the limit, the file with the usage, and the keys of memory.stat that count the page cache.
_MEMORY_FILES = (
    ("memory.max", "memory.current", ("active_file", "inactive_file")),
    ("memory.high", "memory.current", ("active_file", "inactive_file")),  # above it, the kernel throttles the group
    ("memory.limit_in_bytes", "memory.usage_in_bytes", ("total_active_file", "total_inactive_file")),
)
_FIRST_SPECIAL_STEP = 2**32 - 16  # Slurm's step ids from here on stand for a batch script or an interactive shell


def cores() -> int:
    """Return how many cores this process may use."""
    counts = [os.process_cpu_count() or 1]
    if granted := _count_granted_cores():
        counts.append(granted)
    for folder in _list_groups("cpu"):
        for names in (["cpu.max"], ["cpu.cfs_quota_us", "cpu.cfs_period_us"]):
            with contextlib.suppress(OSError, ValueError):  # no such group, or "max"
                quota, period = map(int, " ".join((folder / name).read_text() for name in names).split())
                if quota > 0:
                    counts.append(math.ceil(quota / period))
    return min(counts)


def find_memory_limit() -> float:
    """Return the hard memory limit of this container or Slurm job in bytes, or infinity. Above it, the kernel kills a process."""
    limits = (_read_limit(folder / name) for folder in _list_groups("memory") for name in _HARD_LIMITS)
    return min(limits, default=math.inf)


def find_free_memory() -> float:
    """Return the bytes that this process and its children may still allocate. The page cache counts as free."""
    import psutil

    amounts: list[float] = [psutil.virtual_memory().available]
    for folder in _list_groups("memory"):
        for limit, use, caches in _MEMORY_FILES:
            if (limit_bytes := _read_limit(folder / limit)) == math.inf:
                continue
            with contextlib.suppress(OSError, ValueError):
                free = limit_bytes - int((folder / use).read_text())
                amounts.append(free + _count_cached_bytes(folder, caches))
    return min(amounts)


def find_granted_memory() -> float:
    """Return the bytes that Slurm has granted, or infinity without a grant. Slurm may enforce it without a control group."""
    megabytes = _read_int_variable("SLURM_MEM_PER_NODE")
    if not megabytes:
        megabytes = _read_int_variable("SLURM_MEM_PER_CPU") * (_count_granted_cores() or cores())
    return megabytes * 2**20 or math.inf


def _count_granted_cores() -> int:
    """Return the cores that Slurm has granted, or 0: those of one task under srun, and all on the node in a batch script."""
    per_task = _read_int_variable("SLURM_CPUS_PER_TASK")
    on_node = _read_int_variable("SLURM_CPUS_ON_NODE")
    if "SLURM_STEP_ID" in os.environ and _read_int_variable("SLURM_STEP_ID") < _FIRST_SPECIAL_STEP:
        return per_task or on_node
    return on_node or per_task


def _read_limit(file: Path) -> float:
    """Read a limit in bytes from a control group's file. Return infinity if the file is missing or sets no limit."""
    try:
        limit = int(file.read_text())
    except OSError, ValueError:  # no such group, or "max"
        return math.inf
    return limit if limit < _NO_LIMIT else math.inf


def _count_cached_bytes(folder: Path, names: tuple[str, ...]) -> int:
    """Return the sum of these entries in a control group's memory.stat; 0 if it has no such file."""
    try:
        entries = dict(line.split() for line in (folder / "memory.stat").read_text().splitlines())
    except OSError:
        return 0
    return sum(int(entries.get(name, 0)) for name in names)


def _read_int_variable(name: str) -> int:
    """Return an environment variable as an int, or 0 if it is unset or not a non-negative integer."""
    text = os.environ.get(name, "")
    return int(text) if text.isdecimal() else 0


def _list_groups(controller: str) -> list[Path]:
    """Return the folders of this process's control group and its ancestors. In a container, only the root may exist."""
    folders = [GROUPS, GROUPS / controller]
    with contextlib.suppress(OSError, ValueError):
        for line in OWN_GROUPS.read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            if not controllers or controller in controllers.split(","):
                group = Path(path.lstrip("/"))
                folders += [GROUPS / controllers / folder for folder in (group, *group.parents)]
    return list(dict.fromkeys(folders))
