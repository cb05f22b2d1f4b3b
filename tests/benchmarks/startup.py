"""What a run costs beside its rounds: a job of a sweep, importing, and the command's help."""

import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator

from .harness import Row, at_most

JOBS = 15


def taken(*words: str) -> float:
    """Seconds of a Python process."""
    began = time.perf_counter()
    subprocess.run([sys.executable, *words], check=True, capture_output=True)
    return time.perf_counter() - began


def job(track: str) -> float:
    """Seconds of a job of a sweep: what more jobs add to one."""

    def sweep(jobs: int) -> float:
        with tempfile.TemporaryDirectory() as folder:
            words = ("task=quadratic", "n=8", "rounds=50", f"track={track}", f"hydra.sweep.dir={folder}")
            return taken("-m", "experiments.train", "-m", *words, "hydra/launcher=basic", f"seed=range(0,{jobs})")

    return min((sweep(1 + JOBS) - sweep(1)) / JOBS for _ in range(2))


def rows() -> Iterator[Row]:
    """The part of the table about starting."""
    off = job("off")
    yield at_most("a job of a sweep, quadratic n=8, 50 rounds", "0.1 s", off / 0.1, 1.0, f"{off * 1e3:.0f} ms")
    more = job("offline") - off
    yield at_most("what W&B adds to it, offline", "0.15 s", more / 0.15, 1.0, f"{more * 1e3:.0f} ms")
    ours, torch = (min(taken("-c", f"import {name}") for _ in range(5)) for name in ("gossip", "torch"))
    yield at_most("import gossip", "import torch", ours / torch, 1.2, f"{ours:.2f} against {torch:.2f} s")
    with tempfile.TemporaryDirectory() as folder:
        words = ("-m", "experiments.train", "task=digits", "n=16", "rounds=50", "track=off")
        run = min(taken(*words, f"hydra.run.dir={folder}/{i}") for i in range(5))
    yield at_most("a run of digits in a new process, n=16, 50 rounds", "import torch", run / torch, 2.0, f"{run:.2f} s")
    help = min(taken("-m", "experiments.train", "--help") for _ in range(3))
    yield at_most("experiments.train --help", "1.5 s", help / 1.5, 1.0, f"{help:.2f} s")
