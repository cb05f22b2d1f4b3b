"""An epoch of CHOCO-SGD with ResNet-20 and its evaluation, in processor time on one thread, against `plain_cifar10.py`.

By default all sides get a quarter of CIFAR-10's size, and run three times in turn. `python -m tests.benchmarks.whole_job 1 5`
takes all data, five times. They pool the workers' BatchNorm statistics for the averaged model. Fixed costs weigh more with
less data: the start-up, and loading the compiled model. bfloat16 is used only on a processor that has it.

Two short runs of each compiled side come first, with an empty cache and a full one. Their difference is the time to compile.
"""

import json
import os
import resource
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from statistics import median

import torch

from .harness import Row, at_most, line, reported
from .study_cost import write_cifar10

DEFAULT, COMPILED = "default", "compiled"
PLAIN, TUNED = "a plain script", "a tuned script with the same two settings"
WHOLE = "whole process"


def time_script(words: list[str], cache: str) -> dict[str, float]:
    """Return the processor seconds of the last phase of each kind, and of the whole process with its children."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    variables = os.environ | {"OMP_NUM_THREADS": "1", "TORCHINDUCTOR_CACHE_DIR": cache}
    printed = subprocess.check_output([sys.executable, "-m", *words], text=True, env=variables)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    seconds = {phase["phase"]: phase["seconds"] for phase in map(json.loads, printed.splitlines())}
    seconds[WHOLE] = after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
    return seconds


def list_sides(folder: str, fraction: float, precision: str) -> dict[str, list[str]]:
    write_cifar10(Path(folder), fraction)
    ours = f"tests.benchmarks.study_cost choco_cifar10 {fraction} recipe=choco_sign batchnorm=pool".split()
    plain = ["tests.benchmarks.plain_cifar10", folder]
    return {
        DEFAULT: ours,
        PLAIN: plain,
        COMPILED: [*ours, "compile=true", f"precision={precision}"],
        TUNED: [*plain, "tuned", "compile", precision],
    }


def rows(fraction: float = 0.2457, repeats: float = 3) -> Iterator[Row]:
    has_bf16 = torch.cpu._is_avx512_bf16_supported() or torch.cpu._is_amx_tile_supported()
    precision = "bf16" if has_bf16 else "full"
    with tempfile.TemporaryDirectory() as folder:
        caches = {side: f"{folder}/cache{k}" for k, side in enumerate((DEFAULT, PLAIN, COMPILED, TUNED))}
        sides = list_sides(folder, 0.0204, precision)
        ours, theirs = (
            time_script(sides[side], caches[side])[WHOLE] - time_script(sides[side], caches[side])[WHOLE]
            for side in (COMPILED, TUNED)
        )
        yield reported(f"compiling, precision={precision}", TUNED, ours / theirs, f"{ours:.0f} against {theirs:.0f} s")
        sides = list_sides(folder, fraction, precision)
        turns = [{side: time_script(words, caches[side]) for side, words in sides.items()} for _ in range(int(repeats))]
    for side, rival, goal in ((DEFAULT, PLAIN, None), (COMPILED, PLAIN, has_bf16 and 0.4), (COMPILED, TUNED, 1.0)):
        for phase in ("training", "evaluation", WHOLE):
            ratios = [turn[side][phase] / turn[rival][phase] for turn in turns]
            ours, theirs = (median(turn[each][phase] for turn in turns) for each in (side, rival))
            row = f"choco_cifar10, {fraction:.0%} of the data, {side}: {phase}", rival, median(ratios)
            detail = f"{min(ratios):.2f} to {max(ratios):.2f}; {ours:.1f} against {theirs:.1f} s"
            yield at_most(*row, goal, detail) if goal and phase == WHOLE else reported(*row, detail)


if __name__ == "__main__":
    for row in rows(*map(float, sys.argv[1:])):
        print(line(row), flush=True)
