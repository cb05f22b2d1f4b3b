"""An epoch of CHOCO-SGD with ResNet-20 and its evaluation, in processor time on one thread, against `plain_cifar10.py`.

By default both sides get 4 % of CIFAR-10's size, which makes two rounds. `python -m tests.benchmarks.whole_job 1` takes all.
Both pool the workers' BatchNorm statistics for the averaged model. Fixed costs weigh more at this size: our start-up, and
the trial pass before our first gradient.
"""

import json
import os
import resource
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from .harness import Row, at_most, line, reported
from .study_cost import write_cifar10


def time_script(*words: str) -> dict[str, float]:
    """Return the processor seconds of the last phase of each kind, and of the whole process."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    printed = subprocess.check_output([sys.executable, *words], text=True, env=os.environ | {"OMP_NUM_THREADS": "1"})
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    seconds = {phase["phase"]: phase["seconds"] for phase in map(json.loads, printed.splitlines())}
    seconds["epoch with evaluation"] = seconds["training"] + seconds["evaluation"]
    seconds["whole process"] = after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
    return seconds


def rows(fraction: float = 0.0409) -> Iterator[Row]:
    options = "recipe=choco_sign", "batchnorm=pool"
    ours = time_script("-m", "tests.benchmarks.study_cost", "choco_cifar10", str(fraction), *options)
    with tempfile.TemporaryDirectory() as folder:
        write_cifar10(Path(folder), fraction)
        for rival, words in (("a plain script", []), ("a script tuned for the CPU", ["tuned"])):
            theirs = time_script("-m", "tests.benchmarks.plain_cifar10", folder, *words)
            goals = {"training": None, "evaluation": 0.8, "epoch with evaluation": 0.7, "whole process": None}
            for phase, goal in goals.items():
                row = f"choco_cifar10, {fraction:.0%} of the data: {phase}", rival, ours[phase] / theirs[phase]
                detail = f"{ours[phase]:.1f} against {theirs[phase]:.1f} s"
                yield at_most(*row, goal, detail) if goal else reported(*row, detail)


if __name__ == "__main__":
    print(*map(line, rows(*map(float, sys.argv[1:]))), sep="\n")
