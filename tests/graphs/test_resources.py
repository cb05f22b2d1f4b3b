"""The cores and the memory are the least of what the machine has, and what control groups and Slurm grant."""

import math
import os

import pytest

from graphs import limits, resources


@pytest.fixture
def grant(monkeypatch, tmp_path):
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(64)), raising=False)
    monkeypatch.setattr(resources, "GROUPS", tmp_path)
    monkeypatch.setattr(resources, "OWN_GROUPS", tmp_path / "own")

    def write(files):
        for name, text in files.items():
            if name.startswith("SLURM"):
                monkeypatch.setenv(name, text)
            else:
                (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
                (tmp_path / name).write_text(text)

    for name in [name for name in os.environ if name.startswith("SLURM")]:
        monkeypatch.delenv(name)
    return write


@pytest.mark.parametrize(
    ("files", "count"),
    [
        ({}, 64),
        ({"SLURM_CPUS_PER_TASK": "4", "SLURM_CPUS_ON_NODE": "16", "SLURM_STEP_ID": "0"}, 4),
        ({"SLURM_CPUS_PER_TASK": "4", "SLURM_CPUS_ON_NODE": "16", "SLURM_STEP_ID": "4294967290"}, 16),
        ({"SLURM_CPUS_PER_TASK": "1", "SLURM_CPUS_ON_NODE": "16"}, 16),
        ({"SLURM_CPUS_ON_NODE": "16"}, 16),
        ({"own": "0::/\n", "cpu.max": "max 100000\n"}, 64),
        ({"own": "0::/a/b\n", "a/cpu.max": "250000 100000\n", "a/b/cpu.max": "max 100000\n"}, 3),
        ({"own": "2:cpu,acct:/x\n", "cpu,acct/cpu.cfs_quota_us": "50000", "cpu,acct/cpu.cfs_period_us": "100000"}, 1),
        ({"own": "2:cpu:/\n", "cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100000"}, 64),
    ],
)
def test_core_count_respects_affinity_cgroups_and_slurm(grant, files, count):
    grant(files)
    assert resources.cores() == count


def test_memory_limits_are_read_from_cgroups_and_slurm(grant):
    assert resources.find_granted_memory() == math.inf
    grant({"SLURM_CPUS_PER_TASK": "4", "SLURM_MEM_PER_CPU": "100"})
    assert resources.find_granted_memory() == 400 * 2**20
    stat = "anon 600\nactive_file 50\ninactive_file 150\n"
    grant({"own": "0::/a/b\n", "a/memory.max": "1000", "a/memory.current": "800", "a/memory.stat": stat})
    assert resources.find_free_memory() == 400
    grant({"a/b/memory.max": "max", "a/b/memory.high": "900", "a/b/memory.current": "800"})
    assert resources.find_free_memory() == 100
    assert resources.find_memory_limit() == 1000  # a process above memory.high is slow, but runs


@pytest.mark.parametrize("per_task", ["1", "16"])
def test_memory_per_cpu_counts_the_granted_cores_and_not_the_usable_ones(grant, monkeypatch, per_task):
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(4)))
    grant({"SLURM_MEM_PER_CPU": "2048", "SLURM_CPUS_ON_NODE": "16", "SLURM_CPUS_PER_TASK": per_task})
    assert (resources.cores(), resources.find_granted_memory()) == (4, 32 * 2**30)


@pytest.mark.parametrize(
    "files",
    [
        {"own": "0::/slurm/job_1/step_0\n", "slurm/job_1/memory.max": "100000000", "memory.max": "max"},
        {"own": "4:memory:/slurm/job_1/step_0\n", "memory/slurm/job_1/memory.limit_in_bytes": "100000000"},
        {"memory.max": "100000000"},
    ],
)
def test_check_memory_raises_above_the_cgroup_limit(grant, monkeypatch, files):
    monkeypatch.setattr(limits, "memory", limits.memory.__wrapped__)  # without its cache
    grant(files)
    limits.check_memory("x", 10**8, "y")
    with pytest.raises(ValueError, match=r"The limit is the memory of this job or container, 0\.1 GB"):
        limits.check_memory("x", 2 * 10**8, "y")
