"""The coordinator of a live run, with the test's threads in place of workers; and evaluations of one model at a time."""

import contextlib
import socket
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from experiments.record import metrics
from experiments.runners.building import build
from experiments.runners.evaluation import (
    EvaluationPoint,
    describe_contributors,
    evaluate_models,
    evaluate_models_in_turn,
)
from experiments.runners.live_clock import coordinator, live_worker, snapshots, uplink
from experiments.runners.live_clock.connection import Connection
from experiments.runners.live_clock.coordinator import Coordinator
from experiments.runners.live_clock.snapshots import WorkerStats
from experiments.runners.live_clock.uplink import HELLO, Uplink
from experiments.runners.processes.outcome import WorkerError
from experiments.runners.processes.preemption import Preempted
from gossip import checkpoint
from gossip.checkpoint.transfer import to_plain_types
from gossip.oracle.buffers import buffers_of
from tests.support import NEVER, PATIENCE, configs, until
from tests.support.short_runs import BATCH_NORM_TASK
from tests.support.timing import Clock

LIVE = ("algorithm=adpsgd", "launch=workers", "task=quadratic", "rounds=10", "evaluate_every=1")
COUNTS = ("exchanges", "answers", "busy", "skipped", "final rounds", "seconds waited", "seconds per exchange")
STALENESS = [f"staleness/{of}/{value}" for of in ("gradient", "exchange") for value in ("mean", "max")]
REPORT = dict.fromkeys([*COUNTS, *STALENESS], 0) | {"share": [1.0]}


class Run:
    """A coordinator in a thread. It records nothing while `recording` is cleared."""

    def __init__(self, stack, folder, n, timeout):
        config = configs.config(*LIVE, f"n={n}", f"launch.timeout={timeout}")
        self.stack, self.timeout, self.emitted, self.recording = stack, timeout, [], threading.Event()
        self.coordinator = Coordinator(config, build(config), folder, "127.0.0.1", children=())
        self.recording.set()
        self.evaluated = threading.Event()
        self.result = stack.enter_context(ThreadPoolExecutor(1)).submit(self.coordinator.run, self.emit)
        stack.callback(self.coordinator.close)
        stack.callback(self.coordinator.report_children_ended, RuntimeError("the test has ended"))
        stack.callback(self.recording.set)

    def emit(self, row):
        self.evaluated.set()
        assert self.recording.wait(PATIENCE)
        self.emitted.append(row)

    def join(self, worker):
        link = Uplink(self.coordinator.address, worker, 0, self.timeout)
        self.stack.callback(link.close)
        return link

    def rows(self):
        self.result.result(PATIENCE)
        return [row for row in self.emitted if "event" not in row]

    def events(self):
        return [row["event"] for row in self.emitted if "event" in row]


@pytest.fixture
def start(tmp_path):
    with contextlib.ExitStack() as stack:
        yield lambda n, timeout=PATIENCE: Run(stack, tmp_path, n, timeout)


def send(link, rounds, value=0.0):
    report = REPORT if rounds == [10] else None
    link.send_snapshot(rounds, torch.full((1, 10), float(value)), {}, WorkerStats(0.0, 0, 0, 0.0, report))


def finish(*links):
    for link in links:
        send(link, [10])
        link.leave()


def test_slow_evaluation_does_not_block_worker_checkpoints_or_exit(start, tmp_path):
    run = start(2)
    run.recording.clear()
    fast, slow = run.join(0), run.join(1)
    for round in range(10):
        send(fast, [round], round)
    send(slow, [0])
    send(slow, list(range(1, 10)), 1)  # all these passed during one of its steps
    assert run.evaluated.wait(PATIENCE)
    table = {"version": checkpoint.VERSION, "leaves": {"x": torch.arange(700_000.0)[None]}}  # of several blocks
    slow.send_checkpoint(to_plain_types(table))
    slow.await_confirmation()
    assert torch.equal(checkpoint.read(tmp_path / "live-1.pt")["leaves"]["x"], table["leaves"]["x"])
    finish(fast, slow)
    assert not run.emitted
    run.recording.set()
    assert [row["round"] for row in run.rows()] == list(range(11))
    distances = [10 * ((round - 1) / 2) ** 2 for round in range(1, 10)]
    assert [row["consensus/distance"] for row in run.rows()] == [0, *distances, 0]
    assert not list((tmp_path / coordinator.SPOOL).iterdir())


def test_coordinator_keeps_at_most_two_snapshots_in_memory(start, monkeypatch):
    models, counts, decode = [], [], snapshots.decode

    def watched(data):
        x, buffers = decode(data)
        models.append(weakref.ref(x))
        counts.append(sum(model() is not None for model in models))
        return x, buffers

    monkeypatch.setattr(snapshots, "decode", watched)
    run = start(8)
    finish(*map(run.join, range(8)))
    assert run.rows()[-1]["workers"] == 8
    assert max(counts) == 2


def test_coordinator_drops_closed_silent_and_absent_workers_but_keeps_idle_ones(start, monkeypatch, caplog):
    clock, timeouts = Clock(), []

    def connect(sock, timeout, *handlers):
        """Only the third connection, that of the silent worker, has little patience."""
        timeouts.append(timeout)
        return Connection(sock, 0.01 if len(timeouts) == 3 else timeout, *handlers)

    monkeypatch.setattr(coordinator, "time", clock)
    monkeypatch.setattr(coordinator, "Connection", connect)
    run = start(4, timeout=NEVER)
    idle, closed, address = run.join(0), run.join(1), run.coordinator.address
    send(closed, [0, 1])
    closed.flush()
    until(lambda: idle._welcome and closed._welcome)
    closed.close()
    until(lambda: idle.incidents(4)[0] == [1])
    with socket.create_connection(address[:2]) as silent:
        silent.sendall(HELLO.pack(address.token, 2, 0))
        until(lambda: idle.incidents(4)[0] == [1, 2])
    clock.now += NEVER + 1
    idle.await_start()
    assert (idle.incidents(4)[0], timeouts) == ([1, 2, 3], [NEVER] * 3)
    assert "Worker 2 is lost: it did not answer within launch.timeout" in caplog.text
    assert "Worker 3 is lost: it did not connect within launch.timeout" in caplog.text
    finish(idle)
    assert run.rows()[-1]["workers"] == 1
    assert run.events()[0] == "worker 1 lost after round 1; 3 of 4 go on"
    assert {"event": run.events()[0], "at": 1, "lost": [1]} in run.emitted


def test_an_idle_connection_sends_heartbeats_well_within_its_timeout():
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as sock:
        waits, errors = [], []
        connection = Connection(sock, NEVER, print, errors.append)
        connection._changed.wait_for = lambda condition, seconds: waits.append(seconds)  # each pause ends at once
        with server.accept()[0] as peer, contextlib.closing(connection):
            peer.settimeout(PATIENCE)
            connection.start()
            until(lambda: peer.recv(1000, socket.MSG_PEEK).count(b"heartbeat") >= 2)
    assert (max(waits) <= NEVER / 4, errors) == (True, [])


def test_coordinator_rejects_worker_with_wrong_token(start):
    run = start(2)
    stranger = Uplink(run.coordinator.address._replace(token=bytes(16)), 1, 0, PATIENCE)
    with contextlib.closing(stranger), pytest.raises(WorkerError, match="connection to rank 0 is lost"):
        stranger.await_checkpoint()
    finish(run.join(0), run.join(1))
    assert (run.rows()[-1]["workers"], run.events()) == (2, [])


def test_a_worker_ends_when_the_coordinator_is_silent():
    with socket.create_server(("127.0.0.1", 0)) as server:
        link = Uplink(uplink.Address(*server.getsockname(), bytes(16)), 1, 0, 0.2)
        with contextlib.closing(link), pytest.raises(WorkerError, match="did not answer within launch.timeout"):
            link.await_start()


def test_the_failure_of_a_worker_ends_the_run_and_reaches_the_others(start):
    run = start(2)
    other, failing = run.join(0), run.join(1)
    run.recording.clear()
    for link in (other, failing):
        send(link, [0, 1, 2])
        link.flush()
    failing.send_failure("ZeroDivisionError")
    until(lambda: run.coordinator._failure)
    run.recording.set()
    with pytest.raises(WorkerError, match="rank 1 failed.*\nZeroDivisionError") as caught:
        run.rows()
    assert [row["round"] for row in run.emitted] == [0, 1, 2]
    run.coordinator.close(str(caught.value))
    with pytest.raises(WorkerError, match="ZeroDivisionError"):
        other.await_end()


def test_after_sigterm_a_worker_saves_even_if_its_neighbour_is_stuck_in_a_step(start, tmp_path, monkeypatch):
    monkeypatch.setattr(live_worker, "SAVE_ALONE_AFTER", 0.1)
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    config = configs.config(*LIVE, "n=2", "rounds=100000", "checkpoint_every=100000", "clock.pace=0.01")
    run, setups, stuck, released = start(2), [build(config), build(config)], threading.Event(), threading.Event()
    gradient = setups[1].task.gradient

    def stuck_gradient(*args):
        stuck.set()
        assert released.wait(PATIENCE)
        return gradient(*args)

    monkeypatch.setattr(setups[1].task, "gradient", stuck_gradient)
    links = [run.join(0), run.join(1)]
    with ThreadPoolExecutor(2) as pool:
        workers = [
            pool.submit(live_worker.train_worker, config, setups[i], i, links[i], str(tmp_path / "store"))
            for i in range(2)
        ]
        try:
            assert stuck.wait(PATIENCE)
            links[0].request_stop()
            until((tmp_path / "live-0.pt").exists)
        finally:
            released.set()
    assert all(isinstance(each.exception(PATIENCE), Preempted) for each in (*workers, run.result))
    assert checkpoint.read(tmp_path / "live-1.pt")["steps"] == 1


def test_after_sigterm_all_rounds_up_to_the_checkpoint_are_evaluated(start, tmp_path, monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    config = configs.config(*LIVE, "n=2", "rounds=100000", "checkpoint_every=100000")
    run, setups, has_stepped = start(2), [build(config), build(config)], threading.Event()
    links = [run.join(0), run.join(1)]
    gradient = setups[0].task.gradient

    def last_gradient(x, workers, step):
        """Take one step each. That of worker 1 completes a round, of which worker 0 hears only when it has stopped."""
        if int(workers) == 0:
            assert has_stepped.wait(PATIENCE)
            links[0].request_stop()
            until(lambda: all(link.stop_requested for link in links))
        else:
            has_stepped.set()
            until(lambda: stopping)
        return gradient(x, workers, step)

    stopping, save_and_stop = [], live_worker.WorkerLoop._save_and_stop
    monkeypatch.setattr(
        live_worker.WorkerLoop, "_save_and_stop", lambda loop: stopping.append(1) or save_and_stop(loop)
    )
    for setup in setups:
        monkeypatch.setattr(setup.task, "gradient", last_gradient)
    with ThreadPoolExecutor(2) as pool:
        for i in range(2):
            pool.submit(live_worker.train_worker, config, setups[i], i, links[i], str(tmp_path / "store"))
    assert isinstance(run.result.exception(PATIENCE), Preempted)
    assert [checkpoint.read(tmp_path / f"live-{i}.pt")["steps"] for i in range(2)] == [1, 1]
    assert [row["round"] for row in run.emitted if "round" in row] == [0, 1]


def test_a_checkpoint_that_cannot_be_written_fails_the_run(start, tmp_path):
    (tmp_path / "live-0.pt").mkdir()
    run = start(2)
    run.join(0).send_checkpoint({"version": checkpoint.VERSION})
    with pytest.raises(OSError, match="live-0.pt could not be written"):
        run.rows()


def test_interrupted_checkpoint_upload_keeps_previous_checkpoint(start, tmp_path):
    (tmp_path / "live-1.pt").write_text("former")
    run = start(2)
    link = run.join(1)

    def half(stream):
        stream.write(b"half")
        raise RuntimeError("its host is gone")

    link._connection.send({"kind": "checkpoint"}, half)
    finish(run.join(0))
    assert run.rows()[-1]["workers"] == 1
    assert [(file.name, file.read_text()) for file in tmp_path.glob("live-*")] == [("live-1.pt", "former")]


@pytest.mark.parametrize("bottleneck", ["network", "disk"])
def test_evaluations_are_skipped_when_network_or_disk_is_saturated(start, monkeypatch, tmp_path, bottleneck):
    run = start(2)
    one, other = run.join(0), run.join(1)
    send(other, [0, 1, 2, 3])
    send(one, [0])
    until(lambda: run.emitted)
    with monkeypatch.context() as patch:
        if bottleneck == "network":
            patch.setattr(Connection, "queued_bytes", uplink.MAX_QUEUED_BYTES)
        else:
            patch.setattr(snapshots.Spool, "has_room", lambda self, size: False)
        send(one, [1, 2])
        finish(one)  # the last evaluation is never left out
    finish(other)
    assert [row["round"] for row in run.rows()] == [0, 10]
    (event,) = run.events()
    assert event.startswith(f"some evaluations from round 1 on are left out, as the {bottleneck}")
    assert not list((tmp_path / coordinator.SPOOL).iterdir())


@pytest.mark.parametrize("case", ["between", "average only", "final average", "pooled", "not finite"])
def test_sequential_evaluation_matches_batched_evaluation(tmp_path, case):
    (tmp_path / "problem.py").write_text(BATCH_NORM_TASK)
    options = ["task=python", f"task.path={tmp_path}/problem.py", "partition=iid", "n=4", "batch=4", "dtype=float64"]
    options += ["validation=0.1", "worker_tests=0.2", "final_average=true", "algorithm=choco"]
    options += {"average only": ["evaluate_workers=false"], "pooled": ["batchnorm=pool"]}.get(case, [])
    config = configs.config(*options)
    setup, workers = build(config), [0, 2, 3]
    x = setup.task.initial() + 0.3 * torch.randn(3, len(setup.task.initial()), dtype=torch.float64)
    _, losses = setup.task.gradient(x, torch.tensor(workers), 0)
    buffers = buffers_of(setup.task).of(workers)
    if case == "not finite":
        x[1, 0] = torch.nan
    contributors, sent = describe_contributors(setup, workers, 5), torch.full((4,), 100)
    now = EvaluationPoint(
        x, losses, contributors, 5, sent, 1.0, None, {"steps": 5}, (3, 300), last=case == "final average"
    )
    with torch.no_grad():
        together, _ = evaluate_models(config, setup, metrics.LocalNetwork(), now)
        buffers_of(setup.task).reset()
        in_turn = evaluate_models_in_turn(config, setup, lambda i: (x[i : i + 1], buffers[i]), now._replace(x=x[:1]))
    assert {"eval/average/local_loss", "eval/average/val_loss"} <= together.keys()
    assert list(in_turn) == list(together)
    assert in_turn == pytest.approx(together, abs=1e-12, nan_ok=True)
    for name, values in getattr(together, "each", {}).items():
        assert in_turn.each[name] == pytest.approx(values, abs=1e-12, nan_ok=True)
