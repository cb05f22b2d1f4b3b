"""Starts the processes of a run and collects their results; checks the options of `launch`."""

import contextlib
import ctypes
import gc
import logging
import math
import multiprocessing
import os
import pickle
import signal
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, cast

import torch

import gossip
from experiments.runners import preemption
from experiments.runners.outcome import WorkerError, under_torchrun
from experiments.runners.pool import cores, set_environment, start_context, start_method
from experiments.runners.replies import GRACE, Replies
from experiments.runners.supervisor import SupervisedWorker, Supervisor
from gossip.network.transports.connecting import refuse_few_files
from gossip.step_size import lag

# Slow imports, done once for all children if this process has done them.
PRELOAD = ("torch._dynamo", "scipy.sparse.csgraph", "sklearn.datasets", "sklearn.model_selection")
KINDS = ("here", "workers", "blocks")


class ChildSettings(NamedTuple):
    """Settings of a new process, see `gossip.connect`; `member` is (folder, restarts) in a run with faults."""

    rank: int
    size: int
    store: str
    timeout: float
    threads: int
    logs: str | Path | None
    level: int  # of the logs, as in the parent
    member: tuple[str, int] | None
    environment: Mapping[str, str]
    device: str = "cpu"
    backend: str = "gloo"
    request: Path | None = None  # see `preemption.follow_launcher`


def count_processes(config: Mapping[str, Any]) -> int:
    """How many processes a run needs; refuses wrong options before any process starts."""
    launch, n = config["launch"], config["n"]
    kind = launch["kind"]
    if kind not in KINDS:
        raise ValueError(
            f"launch.kind={kind!r} is not one of {', '.join(KINDS)}. It says where the workers run. Give one of these."
        )
    for key, value in launch.items():
        if key in ("processes", "threads"):
            if not (isinstance(value, int) and value >= 1 or value is None and key == "threads"):
                raise ValueError(f"launch.{key}={value!r} is no whole number of at least 1. Give one.")
        elif key == "timeout":
            if not (isinstance(value, int | float) and value > 0):
                raise ValueError(
                    f"launch.timeout={value!r} is no positive number of seconds. It bounds every wait for another process. Give "
                    "300, say."
                )
        elif key != "kind":
            raise ValueError(
                f"launch.{key} is no option of a launch. The options are kind, processes, threads and timeout."
            )
    if under_torchrun():
        size = int(os.environ["WORLD_SIZE"])
        if kind == "here":
            raise ValueError(
                f"launch=here under torchrun, which started {size} processes. They would all do the same. Use launch=blocks "
                "or launch=workers, or start the run without torchrun."
            )
        if kind == "workers" and size != n:
            raise ValueError(
                f"launch=workers with n={n}, and torchrun started {size} processes. It needs one per worker. Use "
                f"--nproc-per-node {n}, or launch=blocks."
            )
    else:
        size = {"here": 1, "workers": n, "blocks": launch.get("processes")}[kind]
    if size < 1 or size > n:
        raise ValueError(
            f"{size} processes for n={n} workers. Each process hosts at least one worker. Use 1 to {n} processes."
        )
    if kind != "here" and size > 64 and not under_torchrun():
        raise ValueError(
            f"launch={kind} would start {size} processes on this machine. At most 64 are started. Use launch=here, which "
            "computes the same trajectory in one process, or launch=blocks, which uses a few."
        )
    if kind != "here":
        refuse_few_files(size)
    return size


def count_threads(config: Mapping[str, Any], processes: int) -> int:
    """torch threads per process: from the config or OMP_NUM_THREADS, else cores // processes."""
    wanted = config["launch"].get("threads") or os.environ.get("OMP_NUM_THREADS", "").partition(",")[0]
    if wanted and not (str(wanted).isdecimal() and int(wanted) >= 1):
        raise ValueError(
            f"OMP_NUM_THREADS={wanted!r} is no whole number of at least 1. Unset it, or set launch.threads, which goes "
            "first."
        )
    return int(wanted) if wanted else max(1, cores() // processes)


def run_processes(
    target: Callable[..., Any],
    args: tuple,
    processes: int,
    receive: Callable[[Any], None] = lambda item: None,
    *,
    timeout: float = gossip.network.transports.transport.TIMEOUT,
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
    after each death. A killed process is no failure then: `on_loss` is called with its rank, and its result is None.

    If the target `saves`, SIGTERM to this process asks all to do so, and takes effect when they have. Another thread
    can end the processes by setting `cancelled`.
    """
    loaded = [name for name in PRELOAD if name in sys.modules]
    context = start_context(["torch", "torch.distributed", "gossip", __name__, target.__module__, *loaded])
    results: list[Any] = [None] * processes
    with preemption.deferred(saves), tempfile.TemporaryDirectory(prefix="gossip-") as folder:
        request = Path(folder, "preempted") if saves else None
        store = Path(folder, "store").as_uri()
        children = {}

        def start(rank: int, restarts: int = 0) -> None:
            ours, theirs = context.Pipe()
            member = None if faults is None else (folder, restarts)
            level = logging.getLogger().level
            settings = ChildSettings(
                rank,
                processes,
                store,
                timeout,
                threads,
                logs,
                level,
                member,
                dict(os.environ),
                str(devices[rank]) if devices else "cpu",
                backend,
                request,
            )
            child = context.Process(
                target=_run_child,
                args=(settings, theirs, target, args),
                name=f"rank-{rank}",
                daemon=True,
            )
            try:
                with start_method(context.get_start_method()):
                    child.start()
            except (AttributeError, TypeError, pickle.PicklingError) as error:
                _terminate_children([child for _, child in children.values()], 0.0)
                raise ValueError(
                    f"The run's parts cannot be sent to its processes ({error}). Functions and classes are found there by their "
                    "module. Give such, and no lambdas or local functions."
                ) from error
            theirs.close()
            children[ours] = (rank, child)
            if supervisor is not None:
                supervisor.processes[rank] = child

        supervisor = None if faults is None else Supervisor(faults, Path(folder), start, on_loss, timeout)
        for rank in range(processes):
            start(rank)
        grace = 0.0
        try:
            _collect_results(children, results, receive, supervisor, request, timeout, cancelled)
            grace = 0.0 if cancelled is not None and cancelled.is_set() else GRACE
        finally:
            _terminate_children([child for _, child in children.values()], grace)
    return results


def _collect_results(
    children: dict,
    results: list[Any],
    receive: Callable[[Any], None],
    supervisor: Supervisor | None = None,
    request: Path | None = None,
    timeout: float = 0.0,
    cancelled: threading.Event | None = None,
) -> None:
    """Handle messages until all children have returned; raises the first failure."""
    replies, failure, deadline = Replies(children), None, math.inf
    while (running := replies.running) and time.monotonic() < deadline:
        if cancelled is not None and cancelled.is_set():
            break
        wait = max(0.0, min(1.0 if request is None and cancelled is None else 0.1, deadline - time.monotonic()))
        if request is not None and preemption.requested() and not request.exists():
            request.touch()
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
            reason = (
                "A signal of this number killed it. The system sends 9 when memory is full."
                if item and item < 0
                else "Its code ended the process, such as os._exit."
            )
            kind, item = "error", f"It ended without an error message, exit code {item}. {reason}"
        if kind == "result":
            results[rank] = item
        elif kind == "error":
            # A peer's loss is a consequence: prefer the failure that caused it.
            if failure is None or "PeerError" in failure[1]:
                failure = (rank, item)
            deadline = min(deadline, time.monotonic() + (GRACE if "PeerError" in failure[1] else 1.0))
        elif supervisor is None or not supervisor.handle_message(rank, kind, item):
            receive(item)
    if failure is not None:
        rank, text = failure
        raise WorkerError(f"rank {rank} failed, and the run was ended:\n{text}")


def _terminate_children(children: Iterable[multiprocessing.process.BaseProcess], grace: float) -> None:
    """Wait `grace` seconds for all children, then end those that still run or are stopped."""
    deadline = time.monotonic() + grace
    for child in children:
        child.join(max(0.0, deadline - time.monotonic()))
        if child.is_alive():
            child.terminate()
            with contextlib.suppress(ProcessLookupError, AttributeError):  # it has ended; Windows has no SIGCONT
                os.kill(cast("int", child.pid), signal.SIGCONT)
    deadline = time.monotonic() + 2.0
    for child in children:
        child.join(max(0.0, deadline - time.monotonic()))
        if child.is_alive():
            child.kill()
            child.join()


def _run_child(settings: ChildSettings, pipe: Any, target: Callable[..., Any], args: tuple) -> None:
    rank, size, store, timeout, threads, logs, level, membership, environment, device, backend, request = settings
    if request is not None:
        preemption.follow_launcher(request)
    set_environment(environment)
    gc.freeze()  # garbage collection over everything that the fork server has imported takes half a second
    _end_with_parent()
    threading.Thread(target=_end_with_launcher, daemon=True).start()
    lock = threading.Lock()

    def send(kind: str, item: Any) -> None:
        with lock:
            pipe.send_bytes(
                pickle.dumps((kind, item))
            )  # a copy: memory that multiprocessing shares ends with its sender
            if kind == "record":
                pipe.recv_bytes()

    try:
        if logs is not None:
            logging.basicConfig(
                filename=Path(logs, f"rank-{rank}.log"),
                encoding="utf-8",
                level=level,
                format=f"[%(asctime)s][rank {rank}][%(name)s][%(levelname)s] %(message)s",
            )
            terminal = logging.StreamHandler()  # as in conf/hydra/job_logging/quiet.yaml
            terminal.setFormatter(logging.Formatter("warning: %(message)s"))
            lag.log.addHandler(terminal)
        torch.set_num_threads(threads)
        gossip.local_device(device)
        if membership is None:
            transport = gossip.connect(rank, size, store, backend, timeout, device=device)
            result = target(rank, transport, partial(send, "record"), *args)
            gossip.disconnect()
        else:
            folder, restarts = membership
            member = SupervisedWorker(folder, rank, restarts, timeout, partial(send, "item"))
            if not restarts:
                member.membership.await_start(range(size))
                send("begun", None)
            result = target(rank, None, partial(send, "record"), *args, supervised=member)
        send("result", result)
    except preemption.Preempted:
        send("result", None)
        os._exit(0)
    except BaseException:
        text = traceback.format_exc()
        logging.getLogger(__name__).error("%s", text)
        send("error", text)
        os._exit(1)  # gloo's threads may wait for peers that have ended


def _end_with_parent() -> None:
    """Let Linux kill this process when its parent has ended, even if this one is stopped.

    The parent is the fork server, which runs as long as any process holds an end of its pipe. All children inherit one, so it is
    closed here.
    """
    if sys.platform != "linux":
        return
    from multiprocessing import forkserver

    with contextlib.suppress(AttributeError):  # without these internals, `_end_with_launcher` ends all but stopped ones
        server: Any = forkserver._forkserver
        if server._forkserver_pid is None and server._forkserver_alive_fd is not None:
            os.close(server._forkserver_alive_fd)
            server._forkserver_alive_fd = None
    ctypes.CDLL(None).prctl(1, signal.SIGKILL)  # PR_SET_PDEATHSIG


def _end_with_launcher() -> None:
    """End this process when the launcher has ended."""
    if (parent := multiprocessing.parent_process()) is not None:
        parent.join()
        os._exit(1)
