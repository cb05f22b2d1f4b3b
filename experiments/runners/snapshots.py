"""The models that live workers send for evaluation. They wait on disk, and are evaluated one at a time."""

import shutil
import threading
from collections.abc import Iterable
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor

from experiments.record import metrics
from experiments.record.workers import Evaluation
from experiments.run_config import RunConfig
from experiments.runners.data_progress import add_surplus
from experiments.runners.evaluation import EvaluationPoint, evaluate_models_in_turn
from experiments.runners.setup import Setup
from gossip.network.serialization import decode
from gossip.state.metrics import average_metrics


class WorkerStats(NamedTuple):
    """What a worker has measured until a snapshot. `report` is that of its clock, in the last snapshot only."""

    loss: float
    bits: int
    messages: int
    seconds: float
    report: dict[str, Any] | None
    state_metrics: dict[str, float] | None = None
    gradient_path: dict[str, str] | None = None


class Snapshot(NamedTuple):
    """A worker's model when it learnt that the run had reached `rounds`; several, if they all passed during one of its steps."""

    worker: int
    rounds: list[int]
    stats: WorkerStats
    file: Path


class Spool:
    """A folder for snapshots, which takes at most half of the space on its disk. Any thread may use it."""

    def __init__(self, folder: Path) -> None:
        self._folder, self._lock = folder, threading.Lock()
        self._sizes: dict[Path, int] = {}
        self._bytes = self._count = 0
        self.clear()  # a run that was killed has left its folder
        folder.mkdir(parents=True)

    def has_room(self, size: int) -> bool:
        """Whether a snapshot of so many bytes may be added."""
        return self._bytes + 2 * size <= shutil.disk_usage(self._folder).free

    def add(self, blocks: Iterable[bytearray]) -> Path:
        """Write a new file."""
        with self._lock:
            self._count += 1
            path = self._folder / str(self._count)
        with path.open("wb") as file:
            file.writelines(blocks)
            size = file.tell()
        with self._lock:
            self._sizes[path] = size
            self._bytes += size
        return path

    def remove(self, path: Path) -> None:
        """Delete a file of `add`."""
        path.unlink()
        with self._lock:
            self._bytes -= self._sizes.pop(path)

    def clear(self) -> None:
        """Delete the folder."""
        shutil.rmtree(self._folder, ignore_errors=True)


class PendingEvaluations:
    """Collects the snapshots of each round, until all workers that are in the run have sent theirs.

    Args:
        done: the last round that is in the record already, or -1.

    Attributes:
        first_rounds: each worker that is in the run → the first round for which its snapshot is awaited.
    """

    def __init__(self, spool: Spool, n: int, done: int) -> None:
        self.done, self.first_rounds = done, dict.fromkeys(range(n), 0)
        self._spool = spool
        self._rounds: dict[int, dict[int, Snapshot]] = {}  # round → worker → its snapshot
        self._skipped: set[int] = set()

    def add(self, snapshot: Snapshot) -> None:
        """Keep a snapshot for those of its rounds that are still to be evaluated."""
        for round in snapshot.rounds:
            if round > self.done and round not in self._skipped:
                self._rounds.setdefault(round, {})[snapshot.worker] = snapshot
        self._delete_if_unused(snapshot)

    def skip(self, round: int) -> None:
        """Give up the evaluation of a round."""
        self._skipped.add(round)
        self._forget_round(round)

    def next_complete(self) -> tuple[int, list[Snapshot]] | None:
        """The first round that can be evaluated, and its snapshots in the order of the workers."""
        for round in sorted(self._rounds):
            arrived = self._rounds[round]
            if all(worker in arrived for worker, first in self.first_rounds.items() if first <= round):
                return round, [arrived[worker] for worker in sorted(arrived)]
        return None

    def mark_done(self, round: int) -> None:
        """A round has been evaluated, and no earlier one will be."""
        self.done = round
        for earlier in [each for each in self._rounds if each <= round]:
            self._forget_round(earlier)

    def _forget_round(self, round: int) -> None:
        for snapshot in self._rounds.pop(round, {}).values():
            self._delete_if_unused(snapshot)

    def _delete_if_unused(self, snapshot: Snapshot) -> None:
        """Delete the file of a snapshot, unless a round still needs it."""
        if not any(self._rounds.get(round, {}).get(snapshot.worker) is snapshot for round in snapshot.rounds):
            self._spool.remove(snapshot.file)


@torch.no_grad()
def evaluate_snapshots(config: RunConfig, setup: Setup, round: int, snapshots: list[Snapshot]) -> Evaluation:
    """The metrics and axes of a round."""

    def load(position: int) -> tuple[Tensor, Any]:
        x, buffers = decode(memoryview(_read_bytes(snapshots[position].file)))
        return x.to(config["device"]), buffers

    count, steps = len(snapshots), round * config["local_steps"]
    stats = [snapshot.stats for snapshot in snapshots]
    bits = sum(each.bits for each in stats)
    point = EvaluationPoint(
        x=setup.task.initial()[None],
        losses=torch.tensor([each.loss for each in stats]),
        workers=[snapshot.worker for snapshot in snapshots],
        round=round,
        bits=bits / count,
        seconds=sum(each.seconds for each in stats) / count,
        simulated=None,
        work={"steps": steps} | add_surplus(setup.task, metrics.count_work(setup.task, steps, config["n"])),
        traffic=(sum(each.messages for each in stats), bits),
        last=round >= config["rounds"],
    )
    evaluation = evaluate_models_in_turn(config, setup, load, point)
    evaluation.gradient_path = next((each.gradient_path for each in stats if each.gradient_path), None)
    evaluation["workers"] = count
    evaluation |= average_metrics(each.state_metrics or {} for each in stats)
    if reports := [each.report for each in stats if each.report is not None]:
        evaluation |= _summarise_reports(reports, config["nonfinite"] == "skip")
    return evaluation


def _read_bytes(path: Path) -> bytearray:
    """The bytes of a file in writable memory, which torch asks for."""
    data = bytearray(path.stat().st_size)
    with path.open("rb") as file:
        file.readinto(data)
    return data


def _summarise_reports(reports: list[dict[str, Any]], skips_nonfinite: bool) -> dict[str, float]:
    names = ("exchanges", "answers", "busy", "seconds waited", "seconds per exchange")
    names += tuple(f"staleness/{of}/{value}" for of in ("gradient", "exchange") for value in ("mean", "max"))
    evaluation = {f"live/{name.replace(' ', '_')}": sum(r[name] for r in reports) / len(reports) for name in names}
    if skips_nonfinite:
        evaluation["nonfinite/left_out"] = sum(report["left out, not finite"] for report in reports)
    share = reports[0]["share"]
    return evaluation | {"live/share/smallest": min(share), "live/share/largest": max(share)}
