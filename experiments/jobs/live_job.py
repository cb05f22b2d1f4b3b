"""Starts a live run: its coordinator, and a process for each worker.

The process that writes the record is the coordinator, and it trains no worker itself, so that evaluations delay none. On one host
it starts all workers as its children. Under torchrun, srun or mpirun it is rank 0, and starts only worker 0.
"""

import contextlib
import threading
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import gossip
from experiments.config.cli.command_line import format_error
from experiments.config.resume import restarts
from experiments.jobs.other_ranks import Outbox
from experiments.run_config import RunConfig
from experiments.runners.devices import devices_of
from experiments.runners.live_clock import live_worker
from experiments.runners.live_clock.coordinator import Coordinator
from experiments.runners.live_clock.uplink import Address, RunEnded, Uplink
from experiments.runners.loop import Emit
from experiments.runners.processes import launch, preemption
from experiments.runners.processes.determinism import deterministic_if_asked
from experiments.runners.processes.failures import find_divergence
from experiments.runners.processes.outcome import WorkerError, under_torchrun
from experiments.runners.processes.supervisor import SupervisedWorker
from experiments.runners.same_problem import probe_problem, refuse_other_problem
from experiments.runners.trainer import Setup, agree_on_run, build
from gossip.membership.store import serve
from gossip.network.transports.addresses import address, forget_interface, use_interface_to
from gossip.network.transports.connecting import report_ready
from gossip.network.transports.reconnecting_store import ReconnectingStore


class PreparedRecord(NamedTuple):
    """Everything that is needed to start writing a run's record.

    Attributes:
        config: the resolved config, in which `resume` is the folder of the run to resume, if any.
        former_evaluations: the evaluations of that run.
        write: runs a training function and records the evaluations that it emits.
    """

    config: RunConfig
    former_evaluations: list[dict[str, Any]]
    write: Callable[[Callable[[Emit], Any]], Any]


def run(
    config: RunConfig,
    setup: Setup,
    folder: Path,
    threads: int,
    prepare: Callable[[], PreparedRecord],
    *,
    outbox: Outbox | None = None,
) -> None:
    """Do this process's part of a live run. Only the coordinator calls `prepare`, as only it needs the run's files.

    `outbox` has the warnings of a rank of torchrun.
    """
    if not under_torchrun():
        record = prepare()
        restarts.remember_folder(folder.resolve())
        with _open_coordinator(record, setup, folder, "127.0.0.1", config["n"]) as coordinator:
            record.write(lambda emit: _run_coordinator(coordinator, record.config, setup, folder, threads, None, emit))
        return
    transport = _connect_ranks(config, setup)
    rank = transport.rank
    if rank != 0:
        failure, coordinator_address, store_port = _broadcast_and_disconnect(transport, None)
        if failure:
            raise WorkerError(failure)
        _run_torchrun_worker(config, setup, rank, Address(*coordinator_address), store_port, outbox or Outbox())
        return
    with contextlib.ExitStack() as stack:
        try:
            record = prepare()
            host = address()
            store = serve(f"[{host}]:0" if ":" in host else f"{host}:0")  # the rendezvous store of the workers
            coordinator = stack.enter_context(_open_coordinator(record, setup, folder, host, 1))
        except Exception as error:  # the other ranks wait for the broadcast, so they get the error in its place
            _broadcast_and_disconnect(transport, (f"rank 0 failed: {format_error(error)}", None, None))
            raise
        restarts.remember_folder(folder.resolve())
        _broadcast_and_disconnect(transport, ("", tuple(coordinator.address), store.port))
        record.write(
            lambda emit: _run_coordinator(coordinator, record.config, setup, folder, threads, store.port, emit)
        )


def _connect_ranks(config: RunConfig, setup: Setup) -> gossip.Transport:
    """Connect all ranks, and raise `WorkerError` if they differ in their options or data."""
    timeout = config["launch"]["timeout"]
    try:
        report_ready(timeout=min(60.0, timeout))
        transport = gossip.connect(timeout=timeout, device=config["device"])
        agree_on_run(transport, {**config, "resume": None}, setup)  # only the `resume` of rank 0 counts
    except (RuntimeError, ValueError) as error:
        raise WorkerError(str(error)) from error
    return transport


def _broadcast_and_disconnect(transport: gossip.Transport, value: Any) -> Any:
    """Return rank 0's `value` at every rank. Then destroy the process group, which could not survive the failure of a rank."""
    try:
        value = transport.gather(value, "share the address of the coordinator")[0]
    except gossip.PeerError as error:
        raise WorkerError(str(error)) from error
    with contextlib.suppress(gossip.PeerError):  # a rank 0 that has failed disconnects as soon as all have the value
        transport.barrier("wait until all know the coordinator")
        gossip.disconnect()
    return value


@contextlib.contextmanager
def _open_coordinator(
    record: PreparedRecord, setup: Setup, folder: Path, host: str, children: int
) -> Iterator[Coordinator]:
    """Yield a coordinator, and on exit close it with the reason for any failure.

    Close the record inside this context, because launchers kill rank 0 soon after another rank has exited with an error.
    """
    recorded = int(record.former_evaluations[-1]["round"]) if record.former_evaluations else -1
    coordinator = Coordinator(record.config, setup, folder, host, range(children), recorded)
    failure = ""
    try:
        yield coordinator
    except BaseException as error:
        if isinstance(error, WorkerError):
            failure = str(error)
        elif isinstance(error, KeyboardInterrupt):
            failure = "rank 0 was interrupted, and the run was ended"
        else:
            failure = f"rank 0 failed, and the run was ended: {format_error(error)}"
        raise
    finally:
        coordinator.close(failure)


def _run_coordinator(
    coordinator: Coordinator,
    config: RunConfig,
    setup: Setup,
    folder: Path,
    threads: int,
    store_port: int | None,
    emit: Emit,
) -> None:
    """Run the coordinator, while a thread starts and supervises its children. `store_port` is None on one host."""
    children = config["n"] if store_port is None else 1
    saves = bool(config["checkpoint_every"])
    probe = probe_problem(setup.task)
    cancelled = threading.Event()
    devices = devices_of(config["device"], children)  # here, as each thread has its own current device

    def supervise() -> None:
        try:
            launch.run_processes(
                _run_child_worker,
                (config, coordinator.address, store_port, probe),
                children,
                timeout=config["launch"]["timeout"],
                threads=threads,
                logs=folder,
                faults=setup.faults or gossip.Faults(),
                on_loss=coordinator.drop_worker,
                devices=devices,
                saves=saves,
                cancelled=cancelled,
            )
        except BaseException as error:
            coordinator.report_children_ended(error)
        else:
            coordinator.report_children_ended(None)

    supervisor = threading.Thread(target=supervise, name="gossip supervisor", daemon=True)
    # Only the main thread can install a signal handler, so SIGTERM is deferred here, before the thread starts any child.
    with preemption.deferred(saves):
        supervisor.start()
        try:
            coordinator.run(emit)
        finally:
            # If the coordinator has failed or the run has diverged, the children still train.
            cancelled.set()
            supervisor.join()


def _run_child_worker(
    rank: int,
    transport: None,
    send: Callable[[Any], None],
    config: RunConfig,
    coordinator: Address,
    store_port: int | None,
    probe: list[float],
    supervised: SupervisedWorker,
) -> None:
    """Train one worker in a child process of the coordinator. The launcher reports its errors and its death."""
    setup = build(config)
    refuse_other_problem(probe, probe_problem(setup.task))
    with (
        contextlib.closing(Uplink(coordinator, rank, supervised.restarts, timeout=None)) as uplink,
        deterministic_if_asked(config),
    ):
        if store_port is None:
            live_worker.train_worker(config, setup, rank, uplink, str(Path(supervised.folder, "live")), supervised)
        else:
            _train_between_hosts(config, setup, rank, uplink, coordinator.host, store_port)


def _train_between_hosts(config: RunConfig, setup: Setup, rank: int, uplink: Uplink, host: str, port: int) -> None:
    """Train one worker that finds its neighbours through the store at `host` and `port`."""
    # `disconnect` has undone the choice of `connect`, and the supervisor's store has chosen loopback for worker 0.
    forget_interface()
    use_interface_to(host)
    try:
        store = ReconnectingStore(host, port, config["launch"]["timeout"])
        live_worker.train_worker(config, setup, rank, uplink, store)
    finally:
        forget_interface()


def _run_torchrun_worker(
    config: RunConfig, setup: Setup, rank: int, coordinator: Address, store_port: int, outbox: Outbox
) -> None:
    """Train one worker in a process of torchrun. Return only once the record is closed, see `_open_coordinator`."""
    with (
        preemption.deferred(bool(config["checkpoint_every"])),
        contextlib.closing(Uplink(coordinator, rank, 0, config["launch"]["timeout"])) as uplink,
        deterministic_if_asked(config),
    ):
        outbox.send_with(uplink._send_warning)
        try:
            _train_between_hosts(config, setup, rank, uplink, coordinator.host, store_port)
        except RunEnded:
            return
        except preemption.Preempted:
            with contextlib.suppress(WorkerError):  # it would only report that rank 0 was interrupted
                uplink.await_end()
            raise
        except Exception as error:
            uplink.send_failure(traceback.format_exc(), find_divergence(error))
        uplink.await_end()
