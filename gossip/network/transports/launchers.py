"""Reads who started this process: torchrun, mpirun or srun."""

import os
import zlib

# The variables with the rank, the size, the number of processes on this host, and something that only this job has.
LAUNCHERS = (
    ("OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_LOCAL_SIZE", "PMIX_NAMESPACE"),  # Open MPI
    ("PMI_RANK", "PMI_SIZE", "MPI_LOCALNRANKS", "PMI_PORT"),  # MPICH, Intel MPI
    ("SLURM_PROCID", "SLURM_STEP_NUM_TASKS", "SLURM_STEP_TASKS_PER_NODE", "SLURM_STEP_LAUNCHER_PORT"),  # srun
)


def launcher_variables() -> dict[str, str]:
    """torchrun's variables, if mpirun or srun started this process with others; else an empty dict.

    On several hosts there is no MASTER_ADDR, as only the user knows which address the others can reach. Under MPICH there is no
    MASTER_PORT, because its processes have nothing that distinguishes two jobs.
    """
    if "RANK" in os.environ:
        return {}
    for rank, size, local, job in LAUNCHERS:
        if rank not in os.environ or os.environ.get(size, "1") == "1":
            continue
        if rank == "PMI_RANK" and local not in os.environ and _is_slurm_task(os.environ[rank], os.environ[size]):
            continue  # srun --mpi=pmi2 sets MPICH's rank and size, too
        found = {"RANK": os.environ[rank], "WORLD_SIZE": os.environ[size]}
        if os.environ.get(local) == os.environ[size]:
            found |= {"LOCAL_WORLD_SIZE": os.environ[size], "MASTER_ADDR": "127.0.0.1"}
        if job in os.environ:
            found["MASTER_PORT"] = str(20_000 + zlib.crc32(os.environ[job].encode()) % 10_000)
        return {name: os.environ.get(name, value) for name, value in found.items()}  # the user's own go first
    return {}


def _is_slurm_task(rank: str, size: str) -> bool:
    return (os.environ.get("SLURM_PROCID"), os.environ.get("SLURM_STEP_NUM_TASKS")) == (rank, size)


def set_variables() -> None:
    """Set torchrun's variables, if another launcher started this process.

    Raises:
        RuntimeError: no launcher started this process.
    """
    os.environ.update(launcher_variables())
    if "RANK" not in os.environ:
        raise RuntimeError(
            "There is no process group, as RANK is not set and no store was given. Start the script with `torchrun "
            "--nproc-per-node N script.py`, or pass rank, size and store='file:///path'."
        )


def argument_or_variable(number: int | None, name: str) -> int | None:
    """A number that was passed, or else that of the launcher's environment variable."""
    text = os.environ.get(name, "")
    return int(text) if number is None and text.isdecimal() else number
