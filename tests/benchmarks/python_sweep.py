"""What one more tiny `experiments.run` costs, against the release 0.14.0, what a second process gains, and what results keep.

The release is taken from the clone's history. The second row needs two idle cores.
"""

import io
import os
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Iterator
from pathlib import Path
from statistics import median

from .harness import Row, at_most

ROOT = Path(__file__).parents[2]
RELEASE = "a86e7f12"
PAIRS, RUNS, SECONDS = 3, 12, 5.0

PROBLEM = """
import time, torch, experiments

x = torch.randn(2000, 20, generator=torch.Generator().manual_seed(0))
data = x, (x[:, 0] * x[:, 1] > 0).long()
model = lambda: torch.nn.Sequential(torch.nn.Linear(20, 64), torch.nn.ReLU(), torch.nn.Linear(64, 2))
options = {"train": data, "test": data, "n": 8, "progress": False}


def time_run(**more):
    began = time.perf_counter()
    experiments.run(model, **options, **more)
    return time.perf_counter() - began
"""
ONE_MORE = """
from statistics import median

print(median([time_run(rounds=1, seed=seed) for seed in range({runs} + 1)][1:]))
"""
ROUNDS = """
time_run(rounds=1000)
rounds = 1000
for _ in range(3):
    rounds = max(1, round(rounds * {seconds} / time_run(rounds=rounds)))
print(rounds)
"""
SWEEP = """
sweep = experiments.sweep  # the import is no part of the time, but the start of the processes is
began = time.perf_counter()
runs = sweep(model, over={{"seed": range({runs})}}, rounds={rounds}, n_jobs={n_jobs}, **options)
assert not runs.failures, runs.failures
print(time.perf_counter() - began)
"""
RESUMED = """
from statistics import median

options |= dict(rounds=50, over={"algorithm": ["dpsgd", "adpsgd"], "lr": [0.03, 0.1], "seed": range(50)})
folder = experiments.sweep(model, **options).folder


def measure(function):
    began = time.process_time()
    function()
    return time.process_time() - began


calls = lambda: experiments.sweep(model, **options, resume=folder), lambda: experiments.load(folder)
times = [list(map(measure, calls)) for _ in range(6)][1:]  # the first pair imports
print(median(resumed / loaded for resumed, loaded in times))
"""
KEPT = """
import gc, psutil
from torch.utils.data import TensorDataset

x = torch.randn(50_000, 1000)
y = (x[:, 0] > 0).long()
options |= dict(train={train}, test=(x[:100].clone(), y[:100].clone()), rounds=2)
experiments.sweep("logreg", data, data, over=dict(seed=[0, 1]), rounds=1, n_jobs=2, progress=False)  # for the imports
before = psutil.Process().memory_info().rss
runs = experiments.sweep("logreg", over=dict(seed=range({runs})), n_jobs=2, **options)
assert len([run.model for run in runs]) == {runs}, runs.failures
gc.collect()
print((psutil.Process().memory_info().rss - before) / x.nbytes)
"""


def measure(code: str, tree: Path = ROOT) -> float:
    """The number that a script prints last, in a new process with the packages of `tree`."""
    check = f"assert experiments.__file__.startswith({str(tree)!r}), experiments.__file__"
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, "-c", "\n".join([PROBLEM, check, code])]
        environment = os.environ | {"PYTHONPATH": str(tree)}
        done = subprocess.run(command, cwd=folder, env=environment, stdout=subprocess.PIPE, text=True, check=True)
    return float(done.stdout.splitlines()[-1])


def compare_with_release() -> Iterator[Row]:
    archive = subprocess.run(
        ["git", "archive", RELEASE, "experiments", "gossip", "graphs"], cwd=ROOT, capture_output=True, check=False
    )
    if archive.returncode:
        print(f"The clone lacks the commit {RELEASE} of 0.14.0. Fetch its whole history.", file=sys.stderr)
        return
    with tempfile.TemporaryDirectory() as folder, tarfile.open(fileobj=io.BytesIO(archive.stdout)) as files:
        files.extractall(folder, filter="data")
        code = ONE_MORE.format(runs=RUNS)
        times = [(measure(code), measure(code, Path(folder))) for _ in range(PAIRS)]
    now, then = map(median, zip(*times))
    ratio = median(ours / theirs for ours, theirs in times)
    yield at_most("one more tiny experiments.run", "0.14.0", ratio, 0.3, f"{now * 1e3:.0f} against {then * 1e3:.0f} ms")


def compare_processes() -> Row:
    rounds = int(measure(ROUNDS.format(seconds=SECONDS)))
    one, two = (measure(SWEEP.format(runs=RUNS, rounds=rounds, n_jobs=n_jobs)) for n_jobs in (1, 2))
    figure = f"a sweep of {RUNS} runs of {SECONDS:g} s with n_jobs=2"
    return at_most(figure, "n_jobs=1", two / one, 0.7, f"{two:.1f} against {one:.1f} s")


def compare_resume_with_load() -> Row:
    return at_most("a resumed sweep of 200 finished runs", "load of its folder", measure(RESUMED), 2, "processor time")


def measure_kept_memory(tree: Path = ROOT) -> Iterator[Row]:
    for name, train in {"arrays": "(x.numpy(), y.numpy())", "a TensorDataset": "TensorDataset(x, y)"}.items():
        copies = measure(KEPT.format(train=train, runs=RUNS), tree)
        figure = f"memory of {RUNS} results with n_jobs=2, from {name}"
        yield at_most(figure, "the data, 200 MB", copies, 1, f"{200 * copies:.1f} MB")


def rows() -> Iterator[Row]:
    """The part of the table about runs and sweeps from Python."""
    yield from compare_with_release()
    yield compare_processes()
    yield compare_resume_with_load()
    yield from measure_kept_memory()
