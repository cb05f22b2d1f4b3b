"""Loops over `until` whose live workers come to a meeting for different reasons. A step of rank r adds 1 to entry r of the mean.

No timeout can expire, so a run that waits for one fails its test.
"""

import os
import signal
import time
from unittest import mock

import pytest
import torch
from torch import nn

import gossip
import graphs
from gossip.wrapping.base import get_manager
from tests.support import NEVER, launch, until, values
from tests.support.epoch_loops import CHOCO, warnings_with

pytestmark = pytest.mark.integration

SIZE = 3


class Worker:
    def __init__(self, transport, algorithm=None, **options):
        self.transport, self.rank = transport, transport.rank
        self.model = nn.ParameterDict({"counts": torch.zeros(SIZE, dtype=torch.float64)})
        self.counts = self.model.counts
        sgd = torch.optim.SGD(self.model.parameters(), lr=1.0)
        options |= {"model": self.model, "transport": transport, "clock": "live"}
        self.optimizer = gossip.wrap(sgd, algorithm or gossip.DPSGD(), graphs.ring(SIZE), **options)

    def step(self, size=1):
        time.sleep(0.002)
        self.counts.grad = -size * SIZE * torch.eye(SIZE, dtype=torch.float64)[self.rank]
        self.optimizer.step()

    def train(self, steps, size=1):
        for _ in self.optimizer.until(self.optimizer.mean_steps + steps):
            self.step(size)

    def read_average(self):
        with self.optimizer.average_model():
            return self.counts.tolist()

    def assert_exact(self):
        assert self.read_average() == pytest.approx(self.transport.gather(self.optimizer.steps))


def _preempted_in_last_step(rank, size, store, path, epoch_of_signal, validates, knows):
    worker = Worker(gossip.connect(rank, size, store, timeout=NEVER))
    optimizer = worker.optimizer
    saved = gossip.load(path, optimizer, optional=True) or {"epoch": 0}
    worker.step()
    optimizer.preempted()
    try:
        for epoch in range(saved["epoch"] + 1, 4):
            end = optimizer.transport.gather(optimizer.mean_steps + 3)[0]
            for _ in optimizer.until(end):
                if (rank, epoch) == (1, epoch_of_signal):
                    path.with_name("entered").touch()
                    until(lambda: len(list(path.parent.glob("left-*"))) == 2)
                    os.kill(os.getpid(), signal.SIGTERM)
                    if not knows:  # as if the others' last steps had not reached it
                        get_manager(optimizer).budget += 10**6
                elif epoch == epoch_of_signal:
                    until(path.with_name("entered").exists)
                worker.step()
                if optimizer.preempted():
                    gossip.save(path, optimizer, epoch=epoch - 1)
            if epoch == epoch_of_signal and rank != 1:
                path.with_name(f"left-{rank}").touch()
            if epoch < 3:
                if validates:
                    worker.assert_exact()
                gossip.save(path, optimizer, epoch=epoch)
    except SystemExit as exit:
        return exit.code
    assert optimizer.finish()["averaged"]
    worker.assert_exact()
    gossip.disconnect()
    return "done"


@pytest.mark.parametrize("knows", [True, False])
@pytest.mark.parametrize(("epoch", "validates"), [(2, False), (2, True), (3, False)])
def test_signal_in_the_last_step_of_a_straggler_lets_all_save_or_all_finish(epoch, validates, knows, tmp_path):
    path = tmp_path / "run.pt"
    ends = values(launch(_preempted_in_last_step, SIZE, tmp_path, path, epoch, validates, knows))
    assert ends == [143 if epoch == 2 else "done"] * SIZE
    assert [worker["extra"]["epoch"] for worker in gossip.checkpoint.read(path)["workers"]] == [2] * SIZE
    if epoch == 2 and not validates:
        assert values(launch(_preempted_in_last_step, SIZE, tmp_path, path, None, validates, knows)) == ["done"] * SIZE


def _preempted_before_the_last_step_of_others(rank, size, store, path):
    worker = Worker(gossip.connect(rank, size, store, timeout=NEVER))
    optimizer = worker.optimizer
    worker.step()
    with mock.patch("gossip.wrapping.preemption.STORE_POLL_SECONDS", 1e12):
        assert not optimizer.preempted()
        for _ in optimizer.until(5):
            torch.distributed.barrier()  # A late rank would find the save requested, or the steps spent, before its loop.
            if rank == 1:
                os.kill(os.getpid(), signal.SIGTERM)
                worker.step()
            else:
                until(optimizer.live.progress.is_called)
                for _ in range(5 * SIZE):
                    worker.step()
            assert optimizer.preempted()
            gossip.save(path, optimizer)
    torch.distributed.all_reduce(torch.ones(1))
    with pytest.raises(SystemExit, match="143"):
        worker.step()


def test_ranks_in_their_last_step_join_a_save_that_waits_inside_the_loop(tmp_path):
    values(launch(_preempted_before_the_last_step_of_others, SIZE, tmp_path, tmp_path / "run.pt"))
    assert [worker["steps"] for worker in gossip.checkpoint.read(tmp_path / "run.pt")["workers"]] == [16, 2, 16]


def _rolls_back(transport, folder):
    for algorithm, clamps in ((None, False), (None, True), (CHOCO, False)):
        worker = Worker(transport, algorithm)
        for _ in worker.optimizer.until(8):
            worker.step(1000)
            if clamps:
                worker.counts.data.clamp_(max=2000 - worker.optimizer.steps)
        worker.read_average()
        start = sum(transport.gather(worker.optimizer.steps)) // SIZE
        worker.model.load_state_dict({"counts": torch.full((SIZE,), 17.0)})
        if worker.rank == 1:  # The others take their steps first.
            worker.optimizer.live._post_notes()  # as a heartbeat would
            until(lambda optimizer=worker.optimizer, start=start: optimizer.mean_steps >= start + 8)
        worker.train(8, size=0)
        assert worker.read_average() == pytest.approx([17] * SIZE)
        worker.optimizer.finish()


def _loads_weights_without_a_meeting(transport, folder):
    for then in ("train", "average_", "finish"):
        worker = Worker(transport, CHOCO if then == "average_" else None)
        worker.step()
        for _ in worker.optimizer.until(8):
            time.sleep(0.02 * (worker.rank == 1))
            worker.step(1000)
            worker.counts.data.clamp_(max=2000 - worker.optimizer.steps)
        worker.model.load_state_dict({"counts": torch.full((SIZE,), 17.0)})
        with warnings_with("gossip.average_(optimizer)") as warned:
            if then == "average_":
                gossip.average_(worker.optimizer)
            if then != "finish":
                worker.step(0)
                worker.train(4, size=0)
                assert then == "train" or worker.counts.tolist() == pytest.approx([17] * SIZE)
            worker.optimizer.finish()
        assert len(warned) == (then == "train")
        assert then == "train" or worker.counts.tolist() == pytest.approx([17] * SIZE)


def _saves_in_the_background(transport, folder):
    worker = Worker(transport)
    worker.step()
    with warnings_with("background save") as warned:
        worker.train(5)
        worker.read_average()
        time.sleep(0.1 * (worker.rank == 1))
        pending = gossip.save(folder / "exact.pt", worker.optimizer, sharded=True, background=True)
        worker.step()
        worker.train(5)
        assert pending.result()
        assert not warned
        steps = [each["steps"] for each in gossip.checkpoint.read(folder / "exact.pt")["workers"]]
        assert gossip.export(folder / "exact.pt")["counts"].tolist() == pytest.approx(steps)
        assert gossip.save(folder / "rough.pt", worker.optimizer, sharded=True, background=True).result()
        assert len(warned) == 1
    worker.optimizer.finish()


def _accumulates(transport, folder):
    worker = Worker(transport)
    for epoch in range(1, 5):
        for i, _ in enumerate(worker.optimizer.until(3 * epoch)):
            if worker.rank < 2:  # Rank 2 never steps.
                (-SIZE / 4 * worker.counts[worker.rank]).backward()
            time.sleep(0.001 + 0.002 * worker.rank)
            if i % 4 == 3 and worker.rank < 2:
                worker.optimizer.step()
                worker.optimizer.zero_grad()
        assert worker.counts.grad is None
        worker.assert_exact()
    worker.optimizer.finish()


def _exchanges_rarely(transport, folder):
    worker = Worker(transport, local_steps=10**6)
    worker.optimizer.live._heartbeat.stop()
    worker.step()
    for _ in worker.optimizer.until(30):
        worker.step()
        if worker.optimizer.steps > 40:  # Without notes, a worker would step alone until the mean is 30.
            until(lambda: worker.optimizer.total > worker.optimizer.steps)
    with warnings_with("overshot") as warned:
        for _ in worker.optimizer.until(worker.optimizer.mean_steps + 1):
            for _ in range(9):
                worker.step()
        for _ in worker.optimizer.until(worker.optimizer.mean_steps):
            pass
    assert any(transport.gather(len(warned)))
    worker.optimizer.finish()


def _calls_alone(transport, folder):
    worker = Worker(transport)
    worker.step()
    if worker.rank == 0:
        for _ in range(2):
            with pytest.raises(RuntimeError, match=r"rank 0 is at average_model\(\), and ranks 1, 2 are at finish"):
                worker.read_average()
            worker.step()
    report = worker.optimizer.finish()
    assert (report["averaged"], report["final rounds"], report["final bits"]) == (True, 0, 0)
    assert worker.counts.tolist() == pytest.approx([3, 1, 1])


def _finishes_after_an_exception(transport, folder):
    for failing in ({1}, {0, 1, 2}):
        worker = Worker(transport)
        worker.step()
        try:
            if worker.rank in failing:
                raise ValueError("planted")
            with pytest.raises(gossip.PeerError, match=r"rank 1 is at finish\(\) after ValueError: planted"):
                worker.read_average()
            assert worker.optimizer.finish(2)["final rounds"] == 2
        except ValueError:
            assert worker.optimizer.finish(2)["averaged"]


def _makes_different_calls(transport, folder):
    worker = Worker(transport)
    with pytest.raises(RuntimeError, match=r"ranks 0, 2 are at average_model\(\), and rank 1 is at gossip\.save"):
        gossip.save(folder / "run.pt", worker.optimizer) if worker.rank == 1 else worker.read_average()
    worker.optimizer.finish()


def _loses_living_neighbours(transport, folder):
    for is_torn in (False, True):
        worker = Worker(transport, CHOCO)
        worker.step()
        worker.train(3)
        worker.assert_exact()
        live = worker.optimizer.live
        if worker.rank == 0:
            with live.lock:
                live.edges[1].number += is_torn
                for edge in live.edges.values():
                    live.lose(edge, "as after a pause")
        worker.step()
        if is_torn:
            with pytest.raises(gossip.PeerError, match="Ranks 0 and 1 lost each other in the middle of an exchange"):
                worker.read_average()
        worker.assert_exact()
        worker.step()
        worker.train(3)
        report = worker.optimizer.finish()
        assert (report["averaged"], report["lost"]) == (True, {})
        worker.assert_exact()


def _overflows_in_the_first_step(transport, folder):
    worker = Worker(transport)
    with warnings_with("same gradient") as warned:
        worker.counts.grad = torch.full_like(worker.counts, torch.inf)
        with mock.patch.multiple(worker.optimizer, create=True, found_inf=torch.ones(1), grad_scale=None):
            worker.optimizer.step()
        worker.step()
        worker.read_average()
    assert not warned
    worker.optimizer.finish()


def _keeps_a_buffer_of_its_own(transport, folder):
    worker = Worker(transport)
    worker.model.register_buffer("prior", torch.tensor(float(worker.rank)))
    worker.model["norm"] = nn.BatchNorm1d(1, affine=False)
    worker.model["norm"].running_mean.fill_(worker.rank)
    worker.optimizer.finish()
    with warnings_with("replaces the buffers prior by") as warned:
        worker.read_average()
        worker.read_average()
    assert len(warned) == (worker.rank != 1)


def _gives_up_a_hung_worker_after_the_given_time(transport, folder):
    worker = Worker(transport)
    worker.step()
    if worker.rank == 2:
        until(lambda: len(worker.optimizer.live.lost) == 2)
    report = worker.optimizer.finish(timeout=0.3)
    assert not report["averaged"]


CHECKS = {
    "weights": [_rolls_back, _loads_weights_without_a_meeting, _saves_in_the_background],
    "until": [_accumulates, _exchanges_rarely, _overflows_in_the_first_step, _keeps_a_buffer_of_its_own],
    "calls": [_calls_alone, _finishes_after_an_exception, _makes_different_calls],
    "losses": [_loses_living_neighbours, _gives_up_a_hung_worker_after_the_given_time],
}


def _run_checks(rank, size, store, name, folder):
    transport = gossip.connect(rank, size, store, timeout=NEVER)
    for check in CHECKS[name]:
        check(transport, folder)
    gossip.disconnect()


@pytest.mark.parametrize("name", CHECKS)
def test_meetings_reconcile(name, tmp_path):
    outcomes = launch(_run_checks, SIZE, tmp_path, name, tmp_path)
    values(sorted(outcomes, key=lambda outcome: "PeerError" in (outcome.error or "")))  # the cause first


def _fails_in_validation(rank, size, store):
    worker = Worker(gossip.connect(rank, size, store, timeout=NEVER))
    worker.step()
    worker.optimizer.live.timeout = 3.0
    try:
        with worker.optimizer.average_model():
            if rank == 1:
                raise ValueError("planted")
            worker.transport.barrier()
    finally:
        if rank == 1:
            with mock.patch("gossip.clocks.live.liveness.STALL_TIMEOUTS", NEVER):
                worker.optimizer.finish()
        gossip.disconnect()


def test_finish_after_an_exception_in_validation_does_not_outwait_its_collective(tmp_path):
    errors = [outcome.error for outcome in launch(_fails_in_validation, SIZE, tmp_path)]
    assert ["ValueError: planted" in error for error in errors] == [False, True, False]
    assert "PeerError" in errors[0]
