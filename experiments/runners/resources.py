"""The cores and the memory that this process may use: those of the machine, within what a container or Slurm grants."""

import contextlib
import math
import os
from pathlib import Path

GROUPS = Path("/sys/fs/cgroup")  # Linux's control groups, by which containers and Slurm set limits
OWN_GROUPS = Path("/proc/self/cgroup")
# For versions 2 and 1 of control groups: the files with the limit and the use, and the entries of memory.stat for cached files.
_MEMORY_FILES = (
    ("memory.max", "memory.current", ("active_file", "inactive_file")),
    ("memory.limit_in_bytes", "memory.usage_in_bytes", ("total_active_file", "total_inactive_file")),
)


def cores() -> int:
    """How many cores this process may use."""
    counts = [len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1]
    if granted := _read_variable("SLURM_CPUS_PER_TASK") or _read_variable("SLURM_CPUS_ON_NODE"):
        counts.append(granted)
    for folder in _list_groups("cpu"):
        for names in (["cpu.max"], ["cpu.cfs_quota_us", "cpu.cfs_period_us"]):
            with contextlib.suppress(OSError, ValueError):  # no such group, or "max"
                quota, period = map(int, " ".join((folder / name).read_text() for name in names).split())
                if quota > 0:
                    counts.append(math.ceil(quota / period))
    return min(counts)


def find_free_memory() -> int:
    """The bytes that this process and its children may still take. Cached files count as free."""
    import psutil

    amounts = [psutil.virtual_memory().available]
    for folder in _list_groups("memory"):
        for limit, use, caches in _MEMORY_FILES:
            with contextlib.suppress(OSError, ValueError):  # no such group, or "max"
                if (most := int((folder / limit).read_text())) > 2**60:  # version 1 writes no limit like this
                    continue
                free = most - int((folder / use).read_text())
                entries = dict(line.split() for line in (folder / "memory.stat").read_text().splitlines())
                amounts.append(free + sum(int(entries.get(name, 0)) for name in caches))
    return min(amounts)


def find_granted_memory() -> float:
    """The bytes that Slurm has granted, which it may enforce without a control group; infinite without such a grant."""
    megabytes = _read_variable("SLURM_MEM_PER_NODE") or _read_variable("SLURM_MEM_PER_CPU") * cores()
    return megabytes * 2**20 or math.inf


def _read_variable(name: str) -> int:
    """The number in an environment variable; 0 if it has none."""
    text = os.environ.get(name, "")
    return int(text) if text.isdecimal() else 0


def _list_groups(controller: str) -> list[Path]:
    """The folders of this process's control group and of those above it. In a container, only the root may exist."""
    folders = []
    with contextlib.suppress(OSError, ValueError):
        for line in OWN_GROUPS.read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            if not controllers or controller in controllers.split(","):
                own = Path(path.lstrip("/"))
                folders += [GROUPS / controllers / folder for folder in (own, *own.parents)]
    return folders
