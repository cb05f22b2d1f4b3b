"""`compile=true` on small convex tasks: a round against a NumPy script, and a sweep against the uncompiled one.

Nine workers form a ring. Logistic regression takes one sample per step, from a9a if it is on this machine, and otherwise from
the digits. The scripts get the toolkit's samples and noise as tables, and must reach its models in a short run. Only their QSGD
draws its own dither. With stragglers, worker 0 is ten times slower, and the scripts are those of `main_job`.

Times are processor times on one thread, and a round's ratio is the median of alternating turns after one
that compiles. A sweep counts whole, with its start-up, and with compiling into an empty cache.
"""

import os
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from statistics import median

import numpy as np
import torch

import gossip
import graphs
from experiments.data.tasks.beer import A9A
from tests.support.replay import Normalized, collect_warnings

from . import main_job
from . import plain_gossip as plain
from .harness import Row, at_most
from .main_job import KEPT, LR, NUMPY, Problem, make_logistic, make_quadratics

N, ROUNDS, CHECKED_ROUNDS, LEVELS = 9, 2000, 30, 16
GOALS = {"float32": 0.5, "float64": 0.7}
STRAGGLER_GOALS = {main_job.DPSGD: 0.5, main_job.ADPSGD: 1.0}
STRAGGLERS = gossip.Cost(gossip.work.Slow(gossip.work.Constant(main_job.STEP_SECONDS), main_job.SLOWDOWN, [0]))
SGD = partial(torch.optim.SGD, lr=LR)
ALGORITHMS = {
    "D-PSGD": gossip.DPSGD(SGD),
    "CHOCO, signs": gossip.Choco(SGD, gossip.Sign(), 0.5),
    "CHOCO, top-k": gossip.Choco(SGD, gossip.TopK(KEPT), 0.02),
    "CHOCO, QSGD": gossip.Choco(SGD, gossip.QSGD(LEVELS), 0.3),
    "tracking": gossip.GradientTracking(SGD),
    "Normalized": Normalized(SGD),
}
SWEEP = (
    "task=logistic task.data=a9a n=9 batch=1 rounds=20000 evaluate_every=500 "
    "algorithm=dpsgd,gradient_tracking optimizer.lr=0.01,0.03,0.1 seed=0,1 hydra/launcher=basic progress=false track=off"
)
GENERATOR = np.random.default_rng(0)


def quantize(rows: np.ndarray) -> np.ndarray:
    unit = np.sqrt((rows * rows).sum(1, keepdims=True)) / LEVELS
    return unit * np.floor(rows / unit + GENERATOR.random(rows.shape, rows.dtype))


COMPRESSORS = {"CHOCO, signs": plain.signs, "CHOCO, top-k": partial(plain.top_k, k=1), "CHOCO, QSGD": quantize}


def run_script(method: str, gradient: Callable, x: np.ndarray, rounds: int) -> np.ndarray:
    W = (sum(np.roll(np.eye(N), shift, 0) for shift in (-1, 0, 1)) / 3).astype(x.dtype)
    x, public, tracker, previous = x.copy(), x.copy(), 0 * x, 0 * x
    compress, gamma = COMPRESSORS.get(method), getattr(ALGORITHMS[method], "gamma", None)
    for step in range(rounds):
        g = gradient(x, plain.ALL, step)
        if method == "D-PSGD":
            x = W @ (x - LR * g)
        elif method == "Normalized":
            x = W @ (x - 5 * LR / np.sqrt((g * g).sum(1, keepdims=True)) * g)
        elif method == "tracking":
            tracker += g - previous
            x, tracker, previous = W @ (x - LR * tracker), W @ tracker, g
        else:
            x -= LR * g
            public += compress(x - public)
            x += gamma * (W @ public - public)
    return x


def measure_round(problem: Problem, method: str, goal: float, turns: int) -> Row:
    def simulate(every: int, compile: bool = True) -> Iterator[gossip.Record]:
        rounds = (turns + 1) * every
        return gossip.simulate(problem.task, ALGORITHMS[method], graphs.ring(N), rounds, every=every, compile=compile)

    script = partial(run_script, method, problem.gradients[NUMPY], problem.task.initial().repeat(N, 1).numpy())
    expected = next(simulate(CHECKED_ROUNDS, False)).x if "QSGD" in method else torch.from_numpy(script(CHECKED_ROUNDS))
    error = (next(simulate(CHECKED_ROUNDS)).x - expected).norm() / expected.norm()
    tolerance = 1e-2 if method in COMPRESSORS else 1e-5  # rounding may flip a sign
    assert error < tolerance, f"{problem.name}: the models of {method} differ by {error:.1e}"
    return time_turns(f"{problem.name}: {method}", simulate, script, goal, turns)


def measure_stragglers(problem: Problem, method: str, goal: float, turns: int) -> Row:
    algorithm = gossip.ADPSGD(SGD) if method == main_job.ADPSGD else gossip.DPSGD(SGD)

    def simulate(every: int) -> Iterator[gossip.Record]:
        rounds = (turns + 1) * every
        return gossip.simulate(
            problem.task, algorithm, graphs.ring(N), rounds, every=every, cost=STRAGGLERS, compile=True
        )

    script = main_job.make_script(problem, method, NUMPY)
    expected = torch.from_numpy(script(CHECKED_ROUNDS))
    error = (next(simulate(CHECKED_ROUNDS)).x - expected).norm() / expected.norm()
    assert error < 1e-9, f"{problem.name}: the models of {method} differ by {error:.1e}"
    return time_turns(f"{problem.name}: {method}, stragglers", simulate, script, goal, turns)


def time_turns(name: str, simulate: Callable, script: Callable, goal: float, turns: int) -> Row:
    sides = (10 * ROUNDS, partial(next, simulate(10 * ROUNDS))), (ROUNDS, partial(script, ROUNDS))
    ours, theirs = [], []
    with collect_warnings() as warnings:
        for _ in range(turns + 1):
            for micros, (rounds, run) in zip((ours, theirs), sides):
                start = time.process_time()
                run()
                micros.append(1e6 * (time.process_time() - start) / rounds)
    assert not warnings, warnings
    ratio = median(a / b for a, b in zip(ours[1:], theirs[1:]))
    detail = f"{median(ours[1:]):.1f} against {median(theirs[1:]):.1f} µs a round"
    return at_most(name, NUMPY, ratio, goal, detail)


def time_sweep(compile: bool) -> float:
    with tempfile.TemporaryDirectory() as folder:
        variables = {"XDG_CACHE_HOME": str(Path(folder, "cache")), "OMP_NUM_THREADS": "1"}
        variables["GOSSIP_DATA"] = str(A9A.find()[0].parents[1])
        overrides = *SWEEP.split(), f"compile={compile}", f"hydra.sweep.dir={Path(folder, 'sweep')}"
        before = resource.getrusage(resource.RUSAGE_CHILDREN)
        command = [sys.executable, "-m", "experiments.train", "-m", *overrides]
        subprocess.run(command, check=True, capture_output=True, env=os.environ | variables)
        after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def measure_rounds(turns: int = 3) -> Iterator[Row]:
    torch.set_num_threads(1)
    for dtype, goal in GOALS.items():
        logistic = make_logistic(N, dtype, ROUNDS, "a9a" if A9A.find() else "digits")
        for problem in (logistic, make_quadratics(N, dtype, ROUNDS)):
            for method in ALGORITHMS:
                yield measure_round(problem, method, goal, turns)


def measure_rounds_with_stragglers(turns: int = 3) -> Iterator[Row]:
    torch.set_num_threads(1)
    problem = make_logistic(N, "float64", ROUNDS, "a9a" if A9A.find() else "digits")
    for method, goal in STRAGGLER_GOALS.items():
        yield measure_stragglers(problem, method, goal, turns)


def measure_sweep() -> Row:
    compiled, ordinary = time_sweep(True), time_sweep(False)
    detail = f"{compiled:.0f} against {ordinary:.0f} s"
    return at_most("12 jobs of 20,000 rounds on a9a", "the uncompiled sweep", compiled / ordinary, 0.16, detail)


def rows() -> Iterator[Row]:
    yield from measure_rounds()
    yield from measure_rounds_with_stragglers()
    if A9A.find():
        yield measure_sweep()
    else:
        print("a9a is missing. A run with task=logistic task.data=a9a downloads it.", file=sys.stderr)
