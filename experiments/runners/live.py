"""A worker of a live run: it trains at its own speed, and sends snapshots and checkpoints to the coordinator."""

import logging
import math
import tempfile
import threading
import time
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch

from experiments.record.settings import refuse_another_run
from experiments.run_config import RunConfig, get_resume_folder
from experiments.runners import preemption
from experiments.runners.checkpointing import capture_average_buffers, describe_run, restore_buffers
from experiments.runners.evaluation import describe_gradient_path
from experiments.runners.setup import Setup
from experiments.runners.snapshots import WorkerStats
from experiments.runners.starts import is_independent, make_initial_rows
from experiments.runners.supervisor import SupervisedWorker
from experiments.runners.uplink import Uplink
from gossip import checkpoint
from gossip.checkpoint.lazy import load_tensors
from gossip.checkpoint.live_files import count_saved_steps, list_live_files, name_live_file
from gossip.checkpoint.transfer import to_plain_types
from gossip.clocks.finite import is_finite
from gossip.clocks.gradient import StaleGradient
from gossip.clocks.live.checks import edges_of
from gossip.clocks.live.clock import Live
from gossip.clocks.live.pair import refuse_unless_pairwise
from gossip.faults import Faults
from gossip.oracle.buffers import buffers_of, portable
from gossip.state.metrics import average_metrics, read_metrics
from graphs import complete

log = logging.getLogger(__name__)
SEND_AFTER_STOP = 5.0  # seconds for which a worker still sends its waiting snapshots after SIGTERM or an error
SAVE_ALONE_AFTER = 10.0  # seconds for which a worker waits for the others after SIGTERM; torchrun allows 30


def check_config(config: RunConfig, setup: Setup) -> None:
    """Refuse an algorithm, a schedule or a pace that the live clock cannot run."""
    refuse_unless_pairwise(setup.algorithm)
    edges_of(setup.schedule)
    _read_paces(config)


def find_resume_round(config: RunConfig, setup: Setup) -> int:
    """The round to resume from, by the steps in the workers' checkpoints; refuses those of another algorithm or model."""
    tables = _read_checkpoints(config)
    with tempfile.TemporaryDirectory(prefix="gossip-") as folder:
        topology, x = complete(1), setup.task.initial()[None].clone()
        trial = Live(setup.algorithm, x, topology, 0, str(Path(folder, "store")), answers=False)
        for table in tables.values():
            trial.load_state_dict(load_tensors(table))
    done = sum(count_saved_steps(tables, config["n"])) // (config["n"] * config["local_steps"])
    planned = [table.get("run", {}).get("rounds") for table in tables.values()]
    if config["rounds"] in planned:  # workers pass the end of a run by some steps, before they learn of it
        return min(done, config["rounds"])
    return done


class SavedWorkers(NamedTuple):
    """What the workers of a resumed run start from.

    Attributes:
        steps: the local steps of each.
        sources: whose checkpoint each loads. One that was lost before it had saved gets a neighbour's, as if it had returned.
    """

    steps: list[int]
    sources: list[int]


def read_saved_workers(config: RunConfig, setup: Setup) -> SavedWorkers:
    """Those of the run that a config resumes."""
    tables, graph = _read_checkpoints(config), edges_of(setup.schedule)
    sources = []
    for worker in range(config["n"]):
        candidates = [worker, *graph.target[graph.source == worker].tolist(), *tables]
        sources.append(next(candidate for candidate in candidates if candidate in tables))
    return SavedWorkers(count_saved_steps(tables, config["n"]), sources)


def save_average_buffers(folder: Path, worker: int, setup: Setup) -> None:
    """Add the buffers of the last evaluation to the final checkpoint of a worker that took part in it."""
    file = name_live_file(folder, worker)
    if (evaluated := capture_average_buffers(setup.task)) and file.exists():
        checkpoint.write(file, checkpoint.read(file, lazy=True) | evaluated)


def _read_checkpoints(config: RunConfig) -> dict[int, dict[str, Any]]:
    """The lazy table of each worker that has saved one; at least one has."""
    folder = get_resume_folder(config)
    files = list_live_files(folder) or {0: name_live_file(folder, 0)}
    tables = {worker: checkpoint.read(file, lazy=True) for worker, file in files.items()}
    for table in tables.values():
        if table["n"] != config["n"]:
            raise ValueError(
                f"The checkpoint in {config['resume']} holds n={table['n']} workers, and this run has n={config['n']}. Each "
                "worker of a live run continues from its own. Resume with the same n."
            )
        refuse_another_run(table, config)
    return tables


def train_worker(
    config: RunConfig,
    setup: Setup,
    rank: int,
    uplink: Uplink,
    store: Any,
    supervised: SupervisedWorker | None = None,
) -> None:
    """Train one worker until the sum of all workers' steps reaches rounds · n · local_steps.

    Args:
        store: in which the neighbours find each other, see `Live`.
        supervised: injects the run's faults; None under torchrun.
    """
    torch.manual_seed(config["seed"])
    faults = setup.faults or Faults()
    restarts = 0 if supervised is None else supervised.restarts
    too_late = f"worker {rank} came back too late"
    if supervised is not None and restarts and supervised.await_invitation() is None:
        uplink.send_event(too_late)
        uplink.leave()
        return
    # The checkpoint arrives before this worker reports ready, so that a slow transfer gives nobody a head start.
    resumed = uplink.await_checkpoint()
    uplink.await_start()
    clock = Live(
        setup.algorithm,
        make_initial_rows(setup.task, config, [rank]),
        edges_of(setup.schedule),
        rank,
        store,
        seed=config["seed"],
        drop=faults.loss,
        cut=lambda: faults.cut(worker.round),
        restarts=restarts,
        returning=frozenset(kill.worker for kill in faults.kills if kill.back is not None),
        timeout=config["launch"]["timeout"],
        answers=bool(restarts),  # others first load their checkpoint, or report their model of round 0
        common_start=not is_independent(config),
        incidents=partial(uplink.incidents, config["n"]) if supervised is None else supervised.incidents,
        nonfinite=config["nonfinite"],
    )
    if restarts and not clock.received_model:
        uplink.send_event(too_late)
        uplink.leave()
        return
    worker = WorkerLoop(config, setup, uplink, supervised, clock)
    if resumed is not None:
        worker.restore(*resumed)
        del resumed  # a second copy of the state
    try:
        with torch.no_grad():
            worker.run()
    except Exception:
        uplink.flush(SEND_AFTER_STOP)  # the evaluations before an error belong in the record
        raise


class WorkerLoop:
    """The training loop of one worker.

    The clock's threads answer neighbours at any time, and change the model. So the loop reads and writes the model only inside
    `clock.hold()`, and computes gradients outside of it, on a copy.
    """

    def __init__(
        self, config: RunConfig, setup: Setup, uplink: Uplink, supervised: SupervisedWorker | None, clock: Live
    ) -> None:
        self.config, self.setup, self.uplink = config, setup, uplink
        self.supervised, self.worker, self.clock = supervised, clock.rank, clock
        self._paused: set[int] = set()  # the numbers of the pauses that have taken place
        self._invited: set[int] = set()  # restarted workers
        self.loss = math.nan
        self.start_time = time.perf_counter()
        self.buffers = buffers_of(setup.task)
        self.snapshots_sent = 0  # the number of evaluations for which a snapshot was sent
        self.saved_round = 0  # of the last checkpoint
        self._repairs = (
            0  # exchanges that replaced a model that was not finite, and after which the buffers were renewed
        )
        if "buffers" in clock.extra:
            self.buffers.load([self.worker], [clock.extra["buffers"]])
        clock.capture_extra = lambda: {"buffers": portable(self.buffers[self.worker])}
        # The learning rate follows the run's progress, as the end of the run does. By its own steps, a worker that is fast or
        # makes up for a lost one would pass the end of its schedule. The step that asks is not counted yet.
        for optimizer in clock.saved_parts()[1].values():
            optimizer.progress = lambda: (clock.total + 1) // config["n"]

    @property
    def round(self) -> float:
        """The sum of all workers' steps, as far as this one knows, in rounds of n · local_steps steps."""
        return self.clock.total / (self.config["n"] * self.config["local_steps"])

    def run(self) -> None:
        """Step and exchange until the end of the run."""
        clock, config, worker = self.clock, self.config, self.worker
        local_steps, workers = config["local_steps"], torch.tensor([worker])
        pace, reweight = _read_paces(config)[worker], bool(config["clock"].get("reweight"))
        if clock.restarts:
            self.snapshots_sent = int(self.round) // config["evaluate_every"] + 1
            self.uplink.send_return(
                int(self.round), min(self.snapshots_sent * config["evaluate_every"], config["rounds"])
            )
        with clock.hold() as x:
            model_copy = x.clone()
        interval = config.get("interval") or 0.0
        last_exchange = time.perf_counter()
        while self.round < config["rounds"]:
            self.uplink.raise_if_ended()
            self._send_due_snapshots()
            if preemption.requested() or self.uplink.stop_requested:
                self._save_and_stop()
            if self.supervised is not None:
                self._inject_faults(self.supervised)
            step_start = time.perf_counter()
            gradient, losses = self.setup.task.gradient(model_copy, workers, int(clock.step_counts[worker]))
            self.loss = float(losses[0])
            if pace is not None:
                time.sleep(max(0.0, pace - (time.perf_counter() - step_start)))
            with clock.hold() as x:
                clock.step(StaleGradient(gradient, x, clock.algorithm), model_copy, clock.scale() if reweight else 1.0)
            if (repairs := clock.left_out) > self._repairs and is_finite(model_copy):
                self._repairs = repairs
                self.buffers.renew(workers)
            ends_round = int(clock.step_counts[worker]) % local_steps == 0
            if ends_round and time.perf_counter() - last_exchange >= interval and clock.exchange():
                last_exchange = time.perf_counter()
            self._send_checkpoint()
        self._send_due_snapshots()  # of the rounds that have passed during the last step
        report = clock.finish(rounds=config["clock"].get("consensus"))
        if clock.left_out:
            self.buffers.renew(workers)
        self._send_checkpoint(last=True, final=True)
        self._send_snapshot([config["rounds"]], report)
        self.uplink.leave()

    def _save_and_stop(self) -> None:
        """Save and end, together with all other workers."""
        preemption.extend_deadline(self.config["launch"]["timeout"])
        self.uplink.request_stop()
        # Once all have finished, no exchange is in flight, and the checkpoints fit together. But a worker that is slow or
        # silent may keep the others waiting until they are killed.
        save_alone = threading.Timer(SAVE_ALONE_AFTER, self._send_checkpoint, kwargs={"last": True})
        save_alone.daemon = True
        save_alone.start()
        try:
            self.clock.finish(rounds=0)
        finally:
            save_alone.cancel()
        save_alone.join()  # it may be sending, and the later checkpoint must arrive last
        self._send_checkpoint(last=True)
        self.uplink.leave(SEND_AFTER_STOP)
        raise preemption.Preempted

    def _inject_faults(self, supervised: SupervisedWorker) -> None:
        """Die, pause or invite restarted workers, if that is due."""
        faults = self.setup.faults or Faults()
        deaths = [kill.round for kill in faults.kills if kill.worker == self.worker and kill.round is not None]
        if not supervised.restarts and any(death <= self.round for death in deaths):
            self.uplink.flush()
            supervised.die()
        supervised.pause_if_due(faults, self.round, self._paused)
        returning = {kill.worker for kill in faults.kills if kill.back is not None and kill.back <= self.round}
        if due := returning - self._invited:
            self._invited |= due
            supervised.membership.invite(due)

    def _send_due_snapshots(self) -> None:
        """Send the model for the evaluations that are due, other than the last one."""
        every, reached = self.config["evaluate_every"], min(int(self.round), self.config["rounds"] - 1)
        due = list(range(self.snapshots_sent * every, reached + 1, every))
        if not due:
            return
        if self.config["nonfinite"] == "skip" and not is_finite(self.clock.x):  # until an exchange repairs it
            return
        self._send_snapshot(due)
        self.snapshots_sent += len(due)

    def _send_snapshot(self, rounds: list[int], report: dict[str, Any] | None = None) -> None:
        with self.clock.hold() as x:
            model, bits, messages = x.to("cpu", copy=True), self.clock.bits, int(self.clock.meter.messages.sum())
            logged = average_metrics(read_metrics(self.clock.algorithm, self.clock.state))
        path = describe_gradient_path(self.setup.task)
        stats = WorkerStats(self.loss, bits, messages, time.perf_counter() - self.start_time, report, logged, path)
        self.uplink.send_snapshot(rounds, model, portable(self.buffers[self.worker]), stats)

    def _send_checkpoint(self, last: bool = False, final: bool = False) -> None:
        """Send this worker's checkpoint if it is due. The `last` one of this process is `final` if the run is complete."""
        every = self.config["checkpoint_every"]
        if not every or not (last or self.round >= self.saved_round + every):
            return
        self.saved_round = int(self.round) // every * every
        state_dict = {"version": checkpoint.VERSION, "n": self.config["n"]} | describe_run(self.config, self.setup)
        state_dict["seconds"] = time.perf_counter() - self.start_time
        if own := self.buffers[self.worker]:
            state_dict["buffers"] = [portable(own)]
        self.uplink.await_confirmation()  # of the former one, so that there is one copy of the state at most
        self.uplink.send_checkpoint(to_plain_types(state_dict | self._capture_clock() | {"final": final}))
        if last or not self.config.get("checkpoint_background"):
            self.uplink.await_confirmation()

    def _capture_clock(self) -> dict[str, Any]:
        """The clock's state, with what this worker knows of the others: their files may be older, or missing."""
        clock = self.clock
        with clock.hold() as x:
            return clock.state_dict() | {
                "worker": self.worker,
                "models": next((name for name, leaf in clock.saved_parts()[0].items() if leaf is x), None),
                "progress": min(self.round, self.config["rounds"]),
                "step_counts": clock.step_counts.tolist(),
                "lost": clock.progress.lost,
            }

    def restore(self, state_dict: dict[str, Any], steps: list[int]) -> None:
        """Load this worker's checkpoint or a neighbour's, and the step counts of all workers."""
        self.clock.load_state_dict(state_dict)
        restore_buffers(self.buffers, state_dict, torch.tensor([0]), torch.tensor([self.worker]))
        self.start_time -= state_dict.get("seconds", 0.0)
        with self.clock.lock:
            self.clock.step_counts.copy_(torch.tensor(steps))
        self.saved_round = int(self.round)
        self.snapshots_sent = self.saved_round // self.config["evaluate_every"] + 1
        log.info("worker %d resumed at round %d", self.worker, self.saved_round)


def _read_paces(config: RunConfig) -> list[float | None]:
    """The least seconds of a step, for each worker."""
    pace, n = config["clock"].get("pace"), config["n"]
    paces = list(pace) if isinstance(pace, list | tuple) else [pace] * n
    if len(paces) != n or any(p is not None and not p >= 0 for p in paces):
        raise ValueError(
            f"clock.pace={pace!r} is no time per step. Give one number of seconds for all workers, or one for each of the {n} "
            "workers."
        )
    return paces
