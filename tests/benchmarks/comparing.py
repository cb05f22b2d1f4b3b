"""The speed of comparing: 2,000 runs of 1,000 evaluations, as a large sweep leaves them, read for the first time and again.

`python -m tests.benchmarks.comparing FOLDER [RUNS]` only makes the runs.
"""

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from experiments.record import records, writing

from .harness import Row, at_most

RUNS, EVALUATIONS, SEEDS = 2000, 1000, 5


def config(number: int) -> dict:
    """A resolved config with the usual parts; `SEEDS` runs share each learning rate."""
    optimizer = {"_target_": "torch.optim.SGD", "_partial_": True, "lr": 10 ** (-3 * (number // SEEDS) / RUNS * SEEDS)}
    compressor = {"_target_": "gossip.TopK", "ratio": 0.01, "indices": "auto", "chunk": None}
    graph = {"_target_": ("graphs.ring", "graphs.torus")[number // SEEDS % 2], "n": 16}
    task = {"_target_": "experiments.data.tasks.digits.digits", "n": 16, "batch": 32, "seed": number % SEEDS}
    parts = {"cost": {}, "faults": {}, "attack": {}, "clock": {}, "launch": {"kind": "here", "threads": 1}}
    options = {"n": 16, "rounds": EVALUATIONS, "seed": number % SEEDS, "batch": 32, "clip": None, "local_steps": 1}
    method = {"_target_": "gossip.Choco", "optimizer": optimizer, "compressor": compressor, "gamma": None}
    shared = {"compressor": compressor, "optimizer": optimizer, "topology": graph, "task": task}
    return options | {"track": "off", "algorithm": method, "schedule": {"mixing": graph}} | shared | parts


def evaluations(kind: int) -> bytes:
    """The lines of a record, with all metrics that an ordinary run has."""
    lines = []
    for k in range(EVALUATIONS):
        reached = (0.9 + kind / 200) * (1 - 1 / (1 + k / 30))
        row = {
            f"eval/{which}/accuracy": reached * part for which, part in (("average", 1), ("mean", 0.97), ("worst", 0.9))
        }
        row |= {f"eval/{which}/loss": 2.3 - 2 * reached * part for which, part in (("average", 1), ("mean", 0.97))}
        row |= {"eval/best/accuracy": reached * 1.01, "eval/worst/loss": 2.4 - reached, "eval/best/loss": 2.2 - reached}
        row |= {"consensus/distance": 3 / (1 + k) ** 1.1, "train/loss": 2.1 - reached, "consensus/norm": 49 + reached}
        row |= {"round": k, "bits": 7792.0 * k, "megabytes": 7792.0 * k / 8e6, "seconds": 0.031 * k * (1 + kind / 10)}
        lines.append(json.dumps(row | {"samples": 32 * k, "epoch": k * 0.17816, "train/lr": 0.1}))
    return "\n".join([*lines, ""]).encode()


def make(root: Path, runs: int = RUNS) -> None:
    """The records of a sweep."""
    kinds = [evaluations(kind) for kind in range(2 * SEEDS)]
    common = writing.make_header({}, choices={"algorithm": "choco", "compressor": "topk", "optimizer": "sgd"})
    for number in range(runs):
        (root / str(number)).mkdir(parents=True)
        header = json.dumps(common | {"config": config(number)}).encode()
        (root / str(number) / records.METRICS).write_bytes(header + b"\n" + kinds[number % len(kinds)])
        writing.write_status(root / str(number), {"status": "done", "done": EVALUATIONS - 1, "planned": EVALUATIONS})


def seconds(root: Path, *options: str) -> tuple[float, float]:
    """Wall seconds and the most megabytes of memory of one command."""
    command = [sys.executable, "-m", "experiments.compare", str(root), *options]
    start = time.perf_counter()
    child = subprocess.Popen(command, stdout=subprocess.DEVNULL)
    _, status, usage = os.wait4(child.pid, 0)
    assert status == 0
    return time.perf_counter() - start, usage.ru_maxrss / 1024


def rows() -> Iterator[Row]:
    """The part of the table about comparing."""
    with tempfile.TemporaryDirectory() as root:
        make(Path(root))
        options = ("by=optimizer.lr,topology", "target=0.8", "x=megabytes")
        first, memory = seconds(Path(root), *options)
        again, more = seconds(Path(root), *options)
        yield at_most(f"s to compare {RUNS:,} runs, first time", "a second", first, 30, f"{memory:.0f} MB")
        yield at_most(f"s to compare {RUNS:,} runs, again", "a second", again, 3, f"{more:.0f} MB")


if __name__ == "__main__":
    make(Path(sys.argv[1]), int(sys.argv[2]) if len(sys.argv) > 2 else RUNS)
