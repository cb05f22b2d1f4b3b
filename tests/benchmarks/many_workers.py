"""Every shipped recipe and schedule with 128 and 1,024 workers, relative to D-PSGD on a ring.

    python -m tests.benchmarks.many_workers recipe=sampled_dpsgd "algorithm=diloco cost=wan"    # only these cases

Each case is a run of `gossip-sgd train` on a quadratic, in a forked process that has imported the toolkit. Times are
processor seconds on one thread. A round includes its share of two evaluations, where simulated time is computed.
Memory is what the run adds at its peak.
"""

import contextlib
import io
import multiprocessing
import resource
import signal
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import torch

import experiments

from .harness import Row, at_most, line, reported
from .study_cost import measure_phases

FEW, MANY = 128, 1024  # some schedules need a power of two
ROUNDS = 10
LIMIT = 120  # seconds, after which a case counts as failed
CONF = Path(experiments.__file__).parent / "conf"
OTHERS = (
    "algorithm=allreduce cost=wan",
    "algorithm=allreduce cost=stragglers",
    "algorithm=allreduce cost=datacenter",
    "algorithm=diloco cost=wan",
    "algorithm=fedavg",
    "algorithm=push_pull topology=barabasi_albert weights=push",
    "algorithm=robust_gossip topology=hypercube",
    "cost=datacenter",
)


def list_cases() -> list[str]:
    shipped = [
        f"{group}={file.stem}" for group in ("recipe", "schedule") for file in sorted((CONF / group).glob("*.yaml"))
    ]
    shipped[shipped.index("schedule=redrawn")] += " topology=random_regular"
    return [*shipped, *OTHERS]


def measure(case: str, n: int) -> dict[str, float]:
    words = (
        f"task=quadratic task.d=100 n={n} rounds={ROUNDS} evaluate_every={ROUNDS} optimizer.lr=0.001 launch.threads=1"
    )
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder), contextlib.redirect_stdout(io.StringIO()):
        phases = measure_phases(f"{words} {case}".split())
    added = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before
    return {
        "start-up": sum(phase["seconds"] for phase in phases if phase["phase"] == "startup"),
        "round": sum(phase["seconds"] for phase in phases if phase["phase"] != "startup") / ROUNDS,
        "memory": added * (1 if sys.platform == "darwin" else 1024) / 1e6,
    }


def measure_apart(case: str, n: int) -> dict[str, float]:
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork"), signal.alarm, (LIMIT,)) as pool:
        return pool.submit(measure, case, n).result()


def rows(*cases: str) -> Iterator[Row]:
    torch.set_num_threads(1)
    measure("algorithm=dpsgd", 4)  # imports what a run needs
    reference = {n: measure_apart("algorithm=dpsgd", n) for n in (FEW, MANY)}
    for case in cases or list_cases():
        try:
            costs = {n: measure_apart(case, n) for n in (FEW, MANY)}
        except (Exception, SystemExit) as error:
            yield Row(case, "", float("nan"), "to end", False, repr(error))
            continue
        for name, unit in (("start-up", "s"), ("round", "s"), ("memory", "MB")):
            for n, cost in costs.items():
                yield reported(
                    f"{case}, n={n}: {name}", "D-PSGD", cost[name] / reference[n][name], f"{cost[name]:.3g} {unit}"
                )
            yield at_most(
                f"{case}, n={MANY}: {name}", f"n={FEW}", costs[MANY][name] / costs[FEW][name], 1.5 * MANY / FEW
            )
        yield at_most(f"{case}, n={MANY}: start-up", "a minute", costs[MANY]["start-up"] / 60, 1)


if __name__ == "__main__":
    for row in rows(*sys.argv[1:]):
        print(line(row), flush=True)
