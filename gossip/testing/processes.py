"""Runs a case under `wrap`, with a real process for each worker. This module is also the program of these processes."""

import contextlib
import os
import subprocess
import sys
import tempfile
import time
from functools import partial
from pathlib import Path
from typing import Any

import cloudpickle
import torch
from torch import Tensor

import graphs
from gossip.network.transports.connecting import connect, disconnect
from gossip.privacy import with_default_secret
from gossip.testing.cases import Case
from gossip.testing.laws import Broken
from gossip.wrapping.build import wrap

TIMEOUT = 300.0  # seconds, most of them for importing torch on a busy machine


def wrapped(case: Case, seed: int) -> list[tuple[Tensor, int]]:
    """Run a case under `wrap`, a process per worker. Return each worker's models after each round (rounds, d) and bits sent."""
    with tempfile.TemporaryDirectory() as name, contextlib.ExitStack() as stack:
        folder = Path(name)
        workers = []
        matrices = [case.schedule(k) for k in range(case.schedule.period or case.rounds)]
        # cloudpickle also sends classes that are defined in a notebook or in the main script
        (folder / "case").write_bytes(cloudpickle.dumps((vars(case) | {"schedule": matrices}, seed)))
        environment = os.environ | {
            "PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path)),
            "OMP_NUM_THREADS": "1",
        }
        for rank in range(case.n):
            log = stack.enter_context((folder / f"{rank}.log").open("wb"))
            command = [sys.executable, "-c", f"from {__name__} import work; work()", name, str(rank)]
            workers.append(stack.enter_context(subprocess.Popen(command, env=environment, stdout=log, stderr=log)))
            stack.callback(workers[-1].kill)
        _wait(workers, folder)
        return [torch.load(folder / f"{rank}.pt", weights_only=True) for rank in range(case.n)]


def _wait(workers: list[subprocess.Popen], folder: Path) -> None:
    deadline = time.monotonic() + TIMEOUT
    while (codes := [worker.poll() for worker in workers]) != [0] * len(workers):
        if any(codes):
            logs = [(folder / f"{rank}.log").read_text("utf-8", "replace")[-2000:] for rank in range(len(workers))]
            raise Broken("\n".join([f"the exit codes are {codes}", *dict.fromkeys(filter(None, logs))]))
        if time.monotonic() > deadline:
            raise Broken(f"the processes have not ended within {TIMEOUT:g} s")
        time.sleep(0.05)


def work() -> None:
    """Run the training loop of one worker process, and save its results. The folder and the rank come from `sys.argv`."""
    folder = Path(sys.argv[1])
    rank = int(sys.argv[2])
    options, seed = cloudpickle.loads((folder / "case").read_bytes())
    case: Any = Case(**options | {"schedule": graphs.cycle(options["schedule"])})
    layout = case.layout
    problem = case.problem()
    named = [(name, torch.nn.Parameter(view.clone())) for name, view in layout.views(case.together()[0]).items()]
    transport = connect(rank, case.n, (folder / "store").as_uri(), backend="gloo", timeout=TIMEOUT)
    algorithm = with_default_secret(case.algorithm, False)  # as in the simulation
    optimizer = wrap(algorithm.optimizer(named), algorithm, case.schedule, transport=transport, seed=seed)

    def row() -> Tensor:
        return layout.flatten(named, torch.empty(case.d, dtype=case.dtype))

    def closure(step: int) -> Tensor:
        g, losses = problem.evaluate(row()[None], torch.tensor([rank]), step)
        for (_, p), piece in zip(named, layout.pieces(g[0])):
            p.grad = piece
        return losses[0]

    rows = []
    for step in range(case.rounds):  # `optimizer.steps` has advanced when a `Method` calls the closure again
        optimizer.step(partial(closure, step))
        rows.append(row())
    torch.save((torch.stack(rows), int(optimizer.net.meter.bits.sum())), folder / f"{rank}.pt")
    disconnect()
