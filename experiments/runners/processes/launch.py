"""Starts the processes of a run and collects their results; checks the options of `launch`.

The launcher has a pipe to each child, which sends pairs of a kind and an item:

| kind | item | the launcher |
|---|---|---|
| record | an evaluation or an event | passes it to `receive`, and only then lets the child continue |
| warning | a warning that the child has logged or raised, if it has a log | prints and records it, once for all children |
| started, pause | None; a `Pause` that is due | passes it to the `Supervisor`, in a run with faults |
| result, error | the target's value; a `Failure` | expects nothing more of this child |
"""

import contextlib
import logging
import math
import os
import pickle
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from multiprocessing.connection import Connection as Pipe
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any, NamedTuple, cast

import torch

import gossip
from experiments.record.diagnostics.warning_capture import listen, relay
from experiments.run_config import RunConfig
from experiments.runners.processes import preemption
from experiments.runners.processes.failures import Cause, Failure
from experiments.runners.processes.outcome import WorkerError, describe_exit, under_torchrun
from experiments.runners.processes.pool import cores, start_context, start_method
from experiments.runners.processes.pool_worker import end_with_parent, set_environment
from experiments.runners.processes.replies import GRACE, Replies
from experiments.runners.processes.supervisor import SupervisedWorker, Supervisor
from gossip.network.transports.connecting import refuse_few_files
from gossip.network.transports.transport import TIMEOUT

# Slow imports. The fork server preloads those that this process has imported, so that no child repeats them.
PRELOAD = ("torch._dynamo", "scipy.sparse.csgraph", "sklearn.datasets", "sklearn.model_selection")
KINDS = ("here", "workers", "blocks")


class ChildSettings(NamedTuple):
    """Settings of a new process, see `gossip.connect`."""

    rank: int
    size: int
    store: str
    timeout: float
    threads: int
    logs: str | Path | None
    log_level: int  # as in the parent
    environment: Mapping[str, str]
    device: str
    backend: str
    supervisor_folder: str | None  # None in a run without faults
    restarts: int
    preemption_file: Path | None  # see `preemption.follow_launcher`; None if the target does not save


def count_processes(config: RunConfig) -> int:
    """Validate the `launch` options and return the number of processes that the run needs."""
    launch = config["launch"]
    n = config["n"]
    _check_options(launch)
    kind = launch["kind"]
    if under_torchrun():
        size = int(os.environ["WORLD_SIZE"])
        if kind == "here":
            raise ValueError(
                f"launch=here under torchrun would repeat the same run in all {size} processes. Use launch=blocks or "
                "launch=workers, or start the run without torchrun."
            )
        if kind == "workers" and size != n:
            raise ValueError(
                f"launch=workers needs one process per worker, but n={n} and torchrun started {size} processes. Use "
                f"--nproc-per-node {n}, or launch=blocks."
            )
    elif kind == "blocks":
        size = launch["processes"]
    elif kind == "workers":
        size = n
    else:
        size = 1
    if size < 1 or size > n:
        raise ValueError(
            f"Cannot use {size} processes for n={n} workers, because each process needs at least one worker. Use 1 to {n} "
            "processes."
        )
    if kind != "here" and size > 64 and not under_torchrun():
        raise ValueError(
            f"launch={kind} would start {size} processes on this machine, but the limit is 64. Use launch=here, which computes "
            "the same trajectory in one process, or launch=blocks, which uses a few."
        )
    if kind != "here":
        refuse_few_files(size)
    return size


def _check_options(launch: Mapping[str, Any]) -> None:
    if launch["kind"] not in KINDS:
        raise ValueError(f"launch.kind must be one of {', '.join(KINDS)}, got {launch['kind']!r}.")
    for key, value in launch.items():
        if key == "kind" or (key == "threads" and value is None):
            continue
        if key in ("processes", "threads"):
            if not (isinstance(value, int) and value >= 1):
                raise ValueError(f"launch.{key} must be an integer >= 1, got {value!r}.")
        elif key == "timeout":
            if not (isinstance(value, int | float) and value > 0):
                raise ValueError(
                    f"launch.timeout must be a positive number of seconds, got {value!r}. It limits every wait for another "
                    "process."
                )
        else:
            raise ValueError(f"Unknown option launch.{key}. The options are kind, processes, threads and timeout.")


def count_threads(config: RunConfig, processes: int) -> int:
    """Return the number of torch threads per process: `launch.threads`, else OMP_NUM_THREADS, else cores // processes."""
    wanted = config["launch"].get("threads") or os.environ.get("OMP_NUM_THREADS", "").partition(",")[0]
    if wanted and not (str(wanted).isdecimal() and int(wanted) >= 1):
        raise ValueError(
            f"OMP_NUM_THREADS must be an integer >= 1, got {wanted!r}. Unset it, or set launch.threads, which takes precedence."
        )
    return int(wanted) if wanted else max(1, cores() // processes)


def run_processes(
    target: Callable[..., Any],
    args: tuple,
    processes: int,
    receive: Callable[[Any], None] = lambda item: None,
    *,
    timeout: float = TIMEOUT,
    threads: int = 1,
    logs: str | Path | None = None,
    faults: gossip.Faults | None = None,
    on_loss: Callable[[int], None] = lambda worker: None,
    devices: Sequence[torch.device] = (),
    backend: str = "gloo",
    saves: bool = False,
    cancelled: threading.Event | None = None,
) -> list[Any]:
    """Run `target(rank, transport, send, *args)` in new processes on this machine and return their results, by rank.

    `send` passes an item to `receive` in this process, and returns when that has returned. The first failure ends all processes
    within seconds and is raised here as `WorkerError` with the worker's traceback. The processes end when this one does, even if
    it is killed. `devices` has the device of each process, and `backend` is that of `gossip.connect`.

    With `faults`, the transport is None and targets get `supervised=SupervisedWorker(…)`, which connects the processes again
    after each death. A killed process then does not fail the run: `on_loss` is called with its rank, and its result is None.

    With `saves=True`, SIGTERM to this process asks all children to save a checkpoint, and takes effect once they have. Another
    thread can end the processes by setting `cancelled`.
    """
    loaded = [name for name in PRELOAD if name in sys.modules]
    context = start_context(["torch", "torch.distributed", "gossip", __name__, target.__module__, *loaded])
    results: list[Any] = [None] * processes
    # SIGTERM is deferred outermost: it takes effect only when the children have ended and the folder is removed.
    with preemption.deferred(saves), tempfile.TemporaryDirectory(prefix="gossip-") as folder:
        preemption_file = Path(folder, "preempted") if saves else None
        children: dict[Pipe, tuple[int, BaseProcess]] = {}  # a restarted worker gets a second entry

        def start_child(rank: int, restarts: int = 0) -> None:
            launcher_end, child_end = context.Pipe()
            settings = ChildSettings(
                rank=rank,
                size=processes,
                store=Path(folder, "store").as_uri(),
                timeout=timeout,
                threads=threads,
                logs=logs,
                log_level=logging.getLogger().level,
                environment=dict(os.environ),
                device=str(devices[rank]) if devices else "cpu",
                backend=backend,
                supervisor_folder=None if faults is None else folder,
                restarts=restarts,
                preemption_file=preemption_file,
            )
            child = context.Process(
                target=_run_child,
                args=(settings, child_end, target, args),
                name=f"rank-{rank}",
                daemon=True,
            )
            try:
                with start_method(context.get_start_method()):
                    child.start()
            except (AttributeError, TypeError, pickle.PicklingError) as error:
                _terminate_children([child for _, child in children.values()], 0.0)
                raise ValueError(
                    f"Cannot pickle the run's components for its worker processes ({error}). Use module-level functions and "
                    "classes, not lambdas or local functions."
                ) from error
            child_end.close()  # while our copy is open, the child's death would not end the pipe
            children[launcher_end] = (rank, child)
            if supervisor is not None:
                supervisor.processes[rank] = child

        supervisor = None if faults is None else Supervisor(faults, Path(folder), start_child, on_loss, timeout)
        for rank in range(processes):
            start_child(rank)
        # Children that have returned get time to exit by themselves. After a failure or a cancellation the others may wait for
        # a peer that is gone, so they are ended at once.
        grace = 0.0
        try:
            _collect_results(children, results, receive, supervisor, preemption_file, timeout, cancelled)
            if cancelled is None or not cancelled.is_set():
                grace = GRACE
        finally:
            _terminate_children([child for _, child in children.values()], grace)
    return results


def _collect_results(
    children: dict[Pipe, tuple[int, BaseProcess]],
    results: list[Any],
    receive: Callable[[Any], None],
    supervisor: Supervisor | None = None,
    preemption_file: Path | None = None,
    timeout: float = 0.0,
    cancelled: threading.Event | None = None,
) -> None:
    """Handle messages until all children have returned. If some fail, raise `WorkerError` with the likely root cause.

    When one child fails, its peers fail with a `PeerError`, and their messages may arrive first. So the first failure only sets
    a deadline, until which a likelier root cause can replace it. Among equally likely causes, the earliest is raised.
    """
    replies = Replies(children)
    failed_rank = -1
    failure = None
    deadline = math.inf
    # SIGTERM and a cancellation send no message that would wake this loop, so it looks for them often.
    poll_seconds = 1.0 if preemption_file is None and cancelled is None else 0.1
    while (running := replies.running) and time.monotonic() < deadline:
        if cancelled is not None and cancelled.is_set():
            break
        wait = max(0.0, min(poll_seconds, deadline - time.monotonic()))
        if preemption_file is not None and preemption.requested() and not preemption_file.exists():
            preemption_file.touch()
            preemption.extend_deadline(timeout)
        if supervisor is not None:
            wait = min(wait, supervisor.send_due_signals(running))
        reply = replies.next(wait)
        if reply is None:
            continue
        rank, kind, item = reply
        if kind == "exit":
            if supervisor is not None and supervisor.handle_exit(rank, item):
                continue
            kind = "error"
            item = Failure(describe_exit(item))
        if kind == "result":
            results[rank] = item
        elif kind == "warning":
            relay(item)
        elif kind == "error":
            if failure is None or item.cause > failure.cause:
                failed_rank = rank
                failure = item
            wait_for_cause = 1.0 if failure.cause is Cause.LOCAL else GRACE
            deadline = min(deadline, time.monotonic() + wait_for_cause)
        elif supervisor is None or not supervisor.handle_message(rank, kind, item):
            receive(item)
    if failure is not None:
        raise WorkerError(
            f"rank {failed_rank} failed, and the run was ended:\n{failure.text}", divergence=failure.divergence
        )


def _terminate_children(children: Sequence[BaseProcess], grace: float) -> None:
    """Wait `grace` seconds for all children, then send SIGTERM to those that are left, and two seconds later SIGKILL."""
    deadline = time.monotonic() + grace
    for child in children:
        child.join(max(0.0, deadline - time.monotonic()))
        if child.is_alive():
            child.terminate()
            # A stopped process handles SIGTERM only once it continues.
            with contextlib.suppress(ProcessLookupError, AttributeError):  # it has ended; Windows has no SIGCONT
                os.kill(cast("int", child.pid), signal.SIGCONT)
    deadline = time.monotonic() + 2.0
    for child in children:
        child.join(max(0.0, deadline - time.monotonic()))
        if child.is_alive():
            child.kill()
            child.join()


def _run_child(settings: ChildSettings, pipe: Pipe, target: Callable[..., Any], args: tuple) -> None:
    """Set up a child process, run `target` in it, and send the result or the traceback to the launcher."""
    if settings.preemption_file is not None:  # first, as SIGTERM would otherwise kill this process while it starts
        preemption.follow_launcher(settings.preemption_file)
    set_environment(settings.environment)
    end_with_parent()
    # Held until the answer has come, so that no other thread can take it. A signal handler may warn in the meantime.
    pipe_lock = threading.RLock()

    def send(kind: str, item: Any) -> None:
        # Plain pickle copies tensors. `pipe.send` would share their memory, which ends with this process.
        message = pickle.dumps((kind, item))
        with pipe_lock:
            pipe.send_bytes(message)
            if kind == "record":
                pipe.recv_bytes()

    try:
        with contextlib.ExitStack() as stack:
            if settings.logs is not None:
                _configure_logging(settings.logs, settings.rank, settings.log_level)
                stack.enter_context(listen(partial(send, "warning"), prints=False, owns_logging=True))
            torch.set_num_threads(settings.threads)
            gossip.local_device(settings.device)
            result = _connect_and_call(settings, send, target, args)
        send("result", result)
    except preemption.Preempted:
        send("result", None)
        os._exit(0)
    except BaseException as error:
        failure = Failure.from_error(error)
        logging.getLogger(__name__).error("%s", failure.text)
        send("error", failure)
        os._exit(1)  # gloo's threads may wait for peers that have ended


def _connect_and_call(
    settings: ChildSettings, send: Callable[[str, Any], None], target: Callable[..., Any], args: tuple
) -> Any:
    rank = settings.rank
    emit = partial(send, "record")
    if settings.supervisor_folder is None:
        transport = gossip.connect(
            rank, settings.size, settings.store, settings.backend, settings.timeout, device=settings.device
        )
        result = target(rank, transport, emit, *args)
        gossip.disconnect()
        return result
    supervised = SupervisedWorker(
        settings.supervisor_folder, rank, settings.restarts, settings.timeout, partial(send, "pause")
    )
    if not settings.restarts:
        # Faults that are given in seconds count from here, when all processes are up.
        supervised.membership.await_start(range(settings.size))
        send("started", None)
    return target(rank, None, emit, *args, supervised=supervised)


def _configure_logging(folder: str | Path, rank: int, level: int) -> None:
    logging.basicConfig(
        filename=Path(folder, f"rank-{rank}.log"),
        encoding="utf-8",
        level=level,
        format=f"[%(asctime)s][rank {rank}][%(name)s][%(levelname)s] %(message)s",
    )
