"""One loop with a straggler, for three methods. A step of rank r adds 1 to entry r of the mean model."""

import contextlib
import copy
import os
import time

import pytest
import torch
from torch import nn
from torch.testing import assert_close

import gossip
import graphs
from gossip.clocks.live import buffers
from gossip.integrations.training import at_average
from gossip.wrapping.base import get_manager
from tests.support import NEVER, launch, until, values
from tests.support.epoch_loops import CHOCO, warnings_with

pytestmark = pytest.mark.integration

SIZE = 3


class OwnAlgorithm(gossip.ADPSGD):
    pass


METHODS = {
    "dpsgd": (gossip.DPSGD(), {"reweight": True}),
    "choco": (CHOCO, {}),
    "adpsgd": (gossip.ADPSGD(), {}),
    "live choco": (CHOCO, {"clock": "live"}),
    "own, local steps": (OwnAlgorithm(), {"local_steps": 2}),
}


class Worker:
    def __init__(self, transport, method="adpsgd"):
        algorithm, options = METHODS[method]
        self.rank = transport.rank
        self.model = nn.BatchNorm1d(1, momentum=1.0, affine=False)
        self.model.counts = self.counts = nn.Parameter(torch.zeros(SIZE, dtype=torch.float64))
        sgd = torch.optim.SGD(self.model.parameters(), lr=1.0)
        self.optimizer = gossip.wrap(
            sgd, algorithm, graphs.path(SIZE), model=self.model, transport=transport, **options
        )
        self.extra = nn.Linear(1, 1)
        self.optimizer.register_state(extra=self.extra)

    def step(self):
        time.sleep(0.01 if self.rank == 0 else 0.002)
        self.model(torch.tensor([[-1.0], [1.0]]) + 3 * self.rank)
        self.extra.bias.data.fill_(self.rank)
        self.counts.grad = -SIZE * torch.eye(SIZE, dtype=torch.float64)[self.rank]
        self.optimizer.step()

    def plain_epoch(self, steps=8):
        """Under the live clock, rank 0 takes all but one of its steps after the others have ended theirs."""
        live = getattr(self.optimizer, "live", None)
        for step in range(steps):
            self.step()
            if live is not None and step == (0 if self.rank == 0 else steps - 1):
                self.optimizer.transport.barrier()
            if live is not None and self.rank == 0:
                until(lambda: all(edge.free for edge in live.edges.values()))

    def state(self):
        return copy.deepcopy(dict(self.model.state_dict()))

    def gather_steps(self):
        return self.optimizer.transport.gather(self.optimizer.steps)


def assert_average(state, steps):
    assert state["counts"].tolist() == pytest.approx(steps, abs=1e-4)
    assert [state["running_mean"].item(), state["running_var"].item()] == pytest.approx([3, 2 + 6])


def _validates_saves_and_resumes(transport, method, path):
    with warnings_with("until(") as warned:
        for epochs in ([1, 2], [3]):
            worker = Worker(transport, method)
            optimizer = worker.optimizer
            saved = gossip.load(path, optimizer, optional=True) or {"seen": []}
            seen = saved["seen"]
            if not optimizer.steps:
                worker.step()  # so that each worker has statistics, however late it starts
            loader = range(1000)
            for epoch in epochs:
                for batch in optimizer.until(10 * epoch, loader, restart=False):
                    seen.append(batch)
                    worker.step()
                own = worker.state()
                with optimizer.average_model(also=worker.extra):
                    if optimizer.clock == "live":  # with the exchanges since its last step
                        own["counts"] = optimizer.live.x[0].clone()
                    steps = worker.gather_steps()
                    assert_average(worker.state(), steps)
                    assert worker.extra.bias.item() == 1
                assert_close(worker.state(), own, rtol=0, atol=0)
                assert worker.extra.bias.item() == worker.rank
                assert optimizer.mean_steps == sum(steps) // SIZE >= 10 * epoch
                gossip.save(path, optimizer, seen=seen)
                assert_average(gossip.export(path), steps)
                assert gossip.export(path, module="extra")["bias"].item() == 1
            optimizer.finish()
    with optimizer.average_model():
        assert_average(worker.state(), steps)
    assert seen == list(range(len(seen)))
    assert not warned


def _plain_epochs_lose_no_step(transport, method, path):
    worker = Worker(transport, method)
    optimizer = worker.optimizer
    for epoch, sharded in ((1, False), (2, True)):
        worker.plain_epoch()
        gossip.save(path, optimizer, sharded=sharded)
        assert_average(gossip.export(path), [8 * epoch] * SIZE)
    for _ in range(2):
        worker.plain_epoch()
        with optimizer.average_model():
            assert_average(worker.state(), [24] * SIZE)
        gossip.load(path, optimizer)  # back in time
        assert optimizer.mean_steps == 16
    optimizer.finish()


def _joins_uneven_loops(transport, method, path):
    worker = Worker(transport, method)
    with worker.optimizer.join():
        for _ in range(3 * worker.rank):
            worker.step()
    with worker.optimizer.average_model():
        assert worker.counts.tolist() == pytest.approx([0, 3, 6], abs=1e-4)
        with pytest.raises(RuntimeError, match="inside average_model"):
            worker.optimizer.step()
    worker.optimizer.finish()


def _averages_weights_that_are_swapped_in(transport, method, path):
    worker = Worker(transport, method)
    worker.plain_epoch()
    own = worker.counts.detach().clone()
    worker.counts.data.fill_(100 + worker.rank)
    with worker.optimizer.average_model():
        assert worker.counts.tolist() == [101] * SIZE
    worker.counts.data.copy_(own)
    worker.step()
    with worker.optimizer.average_model():
        assert_average(worker.state(), [9] * SIZE)
    worker.optimizer.finish()


def _saves_in_background_and_resumes_in_three_ways(transport, method, path):
    worker = Worker(transport, method)
    worker.plain_epoch()
    with worker.optimizer.average_model([torch.full((2, 1), 2.0 * worker.rank)]):
        assert worker.model.running_mean.item() == pytest.approx(2)
    own = worker.optimizer.state_dict()
    assert gossip.save(path, worker.optimizer, sharded=True, background=True).result()
    worker.optimizer.finish()
    for way in ("load", "average", "state_dict"):
        resumed = Worker(transport, method)
        if way == "state_dict":
            resumed.optimizer.load_state_dict(own)
        else:
            warns = way == "average" and worker.rank == 0
            with pytest.warns(UserWarning, match="their average model") if warns else contextlib.nullcontext():
                gossip.load(path, resumed.optimizer, average=way == "average")
        assert_close(resumed.state(), gossip.export(path, worker=None if way == "average" else worker.rank))
        assert resumed.extra.bias.item() == (1 if way == "average" else worker.rank)
        resumed.plain_epoch(4)
        with resumed.optimizer.average_model():
            assert_average(resumed.state(), [12] * SIZE)
        resumed.optimizer.finish()


def _run_checks(rank, size, store, checks, method, folder):
    transport = gossip.connect(rank, size, store, timeout=NEVER)
    for check in checks:
        check(transport, method, folder / f"{check.__name__}.pt")
    gossip.disconnect()


def run_checks(checks, method, folder):
    outcomes = launch(_run_checks, SIZE, folder, checks, method, folder)
    values(sorted(outcomes, key=lambda outcome: "PeerError" in (outcome.error or "")))  # the cause first


@pytest.mark.parametrize("method", METHODS)
def test_averages_checkpoints_and_exports_hold_every_step(method, tmp_path):
    checks = [
        _validates_saves_and_resumes,
        _plain_epochs_lose_no_step,
        _joins_uneven_loops,
        _saves_in_background_and_resumes_in_three_ways,
        _averages_weights_that_are_swapped_in,
    ]
    run_checks(checks, method, tmp_path)


def _steps_inside_average(transport, method, path):
    worker = Worker(transport)
    with at_average(worker.optimizer), pytest.raises(RuntimeError, match="inside average_model"):
        worker.step()
    worker.step()
    worker.optimizer.finish()
    assert worker.counts.tolist() == pytest.approx([1] * SIZE)


def test_live_step_inside_the_average_of_an_integration_is_refused(tmp_path):
    run_checks([_steps_inside_average], "adpsgd", tmp_path)


def _shares_buffers(transport, method, path):
    buffers.SMALL = 0  # in a worker's process


def test_meetings_hold_every_step_when_messages_share_their_buffers(tmp_path):
    run_checks([_shares_buffers, _validates_saves_and_resumes, _plain_epochs_lose_no_step], "adpsgd", tmp_path)


def _acts_alone(transport, method, path):
    worker = Worker(transport)
    optimizer = worker.optimizer
    worker.plain_epoch()
    with warnings_with("background save") as warned:
        for rank in range(SIZE):
            if rank == worker.rank:
                optimizer.state_dict()
                optimizer.report()
                pending = gossip.save(path, optimizer, sharded=True, background=True)
            transport.barrier()
    assert pending.result()
    assert len(warned) == 1
    optimizer.finish()
    if worker.rank == 0:
        optimizer.finish()
        with optimizer.average_model():
            assert_average(worker.state(), [8] * SIZE)
            optimizer.state_dict()
        with optimizer.average_model([torch.full((2, 1), 7.0)]):
            assert worker.model.running_mean.item() == 7
        assert worker.model.running_mean.item() == 0
        worker.model.running_mean.fill_(5)  # as if the best model was loaded
        with optimizer.average_model():
            assert worker.model.running_mean.item() == 5


def test_background_save_and_final_average_wait_for_no_other_rank(tmp_path):
    run_checks([_acts_alone], "adpsgd", tmp_path)


def _loses_last_rank(rank, size, store, path, elastic):
    options = {"elastic": True, "min_workers": size} if elastic else {}
    worker = Worker(gossip.connect(rank, size, store, timeout=300, **options))
    optimizer = worker.optimizer
    worker.plain_epoch()
    gossip.save(path, optimizer)
    path.with_name(f"saved-{rank}").touch()
    if rank == 2:
        until(lambda: len(list(path.parent.glob("saved-*"))) == size)
        os._exit(0)
    for epoch in (1, 2):
        if elastic:
            with optimizer.average_model():
                average = worker.state()
            gossip.save(path, optimizer)
            assert_close(gossip.export(path)["counts"], average["counts"])
            assert average["running_mean"].item() == 1.5
        else:
            with pytest.raises(gossip.PeerError, match="elastic=True"), optimizer.average_model():
                pass
            with pytest.raises(gossip.PeerError, match="elastic=True"):
                gossip.save(path, optimizer)
            assert_average(gossip.export(path), [8] * SIZE)
        for _ in optimizer.until(8 + 5 * epoch):
            worker.step()
    assert optimizer.finish()["averaged"] == elastic
    with optimizer.average_model():
        assert worker.model.running_mean.item() == (1.5 if elastic else 3 * rank)
    gossip.disconnect()
    return worker.counts.tolist()


@pytest.mark.parametrize("elastic", [False, True])
def test_survivors_average_and_save_if_elastic_and_otherwise_raise_and_train_on(elastic, tmp_path):
    first, second, _ = values(launch(_loses_last_rank, SIZE, tmp_path, tmp_path / "run.pt", elastic))
    assert first == pytest.approx(second)


def _joins_as_an_epoch_ends(rank, size, store, path, method):
    invitation = path.with_name("join")
    if rank == 2:
        until(invitation.exists)
    worker = Worker(gossip.connect(rank, size, store, timeout=300, elastic=True, min_workers=2, start_after=0), method)
    optimizer = worker.optimizer
    if not optimizer.joined:
        worker.step()  # so that it answers, however late it starts
    met = []
    for epoch, end in {1: 1, 2: 8, 3: 12}.items():  # The first epoch cannot overshoot the second.
        if optimizer.joined and not met and optimizer.mean_steps >= end:
            continue
        for _ in optimizer.until(end):
            if epoch == 2 and rank == 0 and not invitation.exists():
                path.with_name("late").touch()
                until(lambda: optimizer.mean_steps >= 8)  # Rank 1 has spent the budget.
                invitation.touch()
                until(get_manager(optimizer).member.changes.decided_change)
            elif epoch == 2:
                until(path.with_name("late").exists)
            worker.step()
        with optimizer.average_model():
            average = worker.state()
            met.append(optimizer.transport.gather(epoch))
        assert set(met[-1]) == {epoch}
        gossip.save(path, optimizer)
        assert_close(gossip.export(path)["counts"], average["counts"])
    gossip.disconnect()
    return met[-2:]


@pytest.mark.parametrize("method", ["adpsgd", "live choco"])
def test_worker_that_joins_as_an_epoch_ends_takes_part_in_its_validation(method, tmp_path):
    met = values(launch(_joins_as_an_epoch_ends, SIZE, tmp_path, tmp_path / "run.pt", method))
    assert met == [[[2] * SIZE, [3] * SIZE]] * SIZE


def _has_unusual_buffers(transport, method, path):
    worker = Worker(transport, method)
    worker.step()
    with torch.inference_mode():  # like a cache that a validation fills
        worker.model.register_buffer("cache", torch.full((1,), float(worker.rank)).expand(2))
    for _ in range(2):
        with worker.optimizer.average_model():
            assert worker.model.cache.tolist() == [1, 1]
        worker.optimizer.finish()
        assert worker.model.cache.tolist() == [worker.rank] * 2
    for buffer in (torch.ones(1, device="meta"), nn.UninitializedBuffer()):
        worker = Worker(transport, method)
        worker.model.register_buffer("unused", buffer)
        with warnings_with("not averaged") as warned:
            assert worker.optimizer.finish()["averaged"]
        assert len(warned) == 1


def test_finish_accepts_buffers_of_inference_mode_and_buffers_without_values(tmp_path):
    run_checks([_has_unusual_buffers], "adpsgd", tmp_path)
