"""Four algorithms in one loop under torchrun: killed and started again they end as an unbroken run does, bit by bit."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from tests.support import PATIENCE, four_loops, until

ROOT, SIZE = Path(four_loops.__file__).parents[2], 4


def start(folder: Path) -> subprocess.Popen:
    folder.mkdir(exist_ok=True)
    torchrun = ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node", str(SIZE)]
    env = {**os.environ, "OMP_NUM_THREADS": "1", "PYTHONPATH": str(ROOT)}
    with (folder / "said.txt").open("a") as said:
        command = [sys.executable, *torchrun, "-m", "tests.support.four_loops", str(folder)]
        return subprocess.Popen(command, env=env, stdout=said, stderr=said)


def kill(process: subprocess.Popen) -> None:
    """torchrun and its workers, which have process groups of their own."""
    if process.poll() is not None:
        return
    workers = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
    for pid in (process.pid, *map(int, workers)):
        os.kill(pid, signal.SIGKILL)
    process.wait()


def ends(folder: Path) -> list[dict[str, list[torch.Tensor]]]:
    """The parameters of each worker's four models."""
    process = start(folder)
    try:
        assert process.wait(timeout=PATIENCE) == 0, (folder / "said.txt").read_text()
    finally:
        kill(process)
    return [torch.load(folder / f"end-{rank}.pt") for rank in range(SIZE)]


@pytest.mark.slow
def test_four_algorithms_resume_bitwise_after_kill(tmp_path):
    killed, steps = tmp_path / "killed", tmp_path / "killed" / "steps"
    process = start(killed)
    try:
        until(lambda: process.poll() is not None or (steps.exists() and int(steps.read_text() or 0) > 9))
        assert process.poll() is None, (killed / "said.txt").read_text()
    finally:
        kill(process)
    assert not list(killed.glob("end-*"))
    resumed, unbroken = ends(killed), ends(tmp_path / "unbroken")
    assert (killed / "said.txt").read_text().count("'choco': 0") == SIZE  # only the first time from the start
    for worker, (found, wanted) in enumerate(zip(resumed, unbroken, strict=True)):
        for name in four_loops.METHODS:
            same = [torch.equal(a, b) for a, b in zip(found[name], wanted[name], strict=True)]
            assert all(same), f"{name} at worker {worker}"
