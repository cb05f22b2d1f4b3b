"""SIGTERM to all workers, a restart of the store, and workers that wake up after they were given up."""

import os
import signal
import time

import pytest
import torch

import gossip
import graphs
from gossip import checkpoint
from gossip.checkpoint.writer import GivenUp, Writer, release_locks
from tests.support import launch, slow_unless, values
from tests.support.checkpoints import WAYS
from tests.support.elastic import Cluster

pytestmark = pytest.mark.integration


def _loop(rank, n, folder, note, way="line", clock="lockstep", elastic=True, every=10**9, **connect):
    os.setpgid(0, 0)
    torch.multiprocessing.current_process().daemon = False  # so that it may have a loader
    torch.multiprocessing.set_start_method("fork", force=True)
    gossip.connect(rank, n, **connect, **({"elastic": True} if elastic else {}))
    x, flag = torch.nn.Parameter(torch.zeros(3)), []
    if way == "handler":
        signal.signal(signal.SIGTERM, lambda *_: flag.append(1))
    options = {"on_loss": "continue"} if elastic else {}
    optimizer = gossip.wrap(torch.optim.SGD([x]), gossip.DPSGD(), graphs.ring(n), clock=clock, **options)
    if way == "line":
        signal.signal(signal.SIGTERM, lambda *_: note(handled=True))
    gossip.load(folder / "run.pt", optimizer, optional=True, average=True)
    for batch in torch.utils.data.DataLoader(range(10**6), num_workers=int(way == "line")):
        x.grad = torch.ones(3) * (batch % 2)
        time.sleep(0.05)
        optimizer.step()
        stop = way == "handler" and optimizer.transport.sum_(torch.tensor([len(flag)]))
        if stop or (way == "line" and optimizer.preempted()) or optimizer.steps % every == 0:
            gossip.save(folder / "run.pt", optimizer, step=optimizer.steps, **WAYS["background"])
        note(members=optimizer.members, steps=optimizer.steps)
        if stop:
            break
    gossip.disconnect()


def _saved(folder):
    return [worker["extra"]["step"] for worker in checkpoint.read(folder / "run.pt")["workers"]]


def _terminate(workers):
    """As a time limit does, with the loaders."""
    for worker in workers:
        os.killpg(worker.process.pid, signal.SIGTERM)
    return [worker.wait() for worker in workers]


@pytest.mark.parametrize(
    ("way", "clock"),
    [("line", "lockstep"), ("handler", "lockstep"), slow_unless(False, "line", "live"), ("nothing", "lockstep")],
)
def test_sigterm_to_all_workers_saves_last_step_or_warns(way, clock, tmp_path):
    with Cluster(tmp_path, 3, _loop, way=way, clock=clock) as cluster:
        cluster.found(0, 1, 2)
        cluster.settle()
        if way == "line":
            assert _terminate([cluster.workers.pop(0)]) == [0]
            cluster.settle()
        workers = list(cluster.workers.values())
        assert _terminate(workers) == [0] * len(workers), [worker.log for worker in workers]
        assert any("since the last gossip.save are lost" in worker.log for worker in workers) == (way == "nothing")
        assert all(worker["handled"] for worker in workers) == (way == "line")
        if way != "nothing" and clock == "lockstep":
            assert max(_saved(tmp_path)) == max(worker["steps"] for worker in workers)
            cluster.workers = {}
            cluster.found(1)
            assert cluster.workers[1]["steps"] > max(_saved(tmp_path))


@pytest.mark.parametrize("clock", ["lockstep", slow_unless(False, "live")])
def test_non_elastic_run_saves_and_exits_if_one_rank_gets_sigterm(clock, tmp_path):
    with Cluster(tmp_path, 2, _loop, clock=clock, elastic=False, store=str(tmp_path / "store")) as cluster:
        cluster.start(0, 1)
        cluster.settle()
        assert [*_terminate([cluster.workers[1]]), cluster.workers[0].wait()] == [143, 143]
        assert _saved(tmp_path) == [worker["steps"] for worker in cluster.workers.values()]


@pytest.mark.parametrize("clock", ["lockstep", slow_unless(False, "live")])
def test_joins_failures_and_saves_work_after_store_restart(clock, tmp_path):
    every = 5 if clock == "lockstep" else 10**9
    with Cluster(tmp_path, 3, _loop, way="nothing", clock=clock, every=every) as cluster:
        cluster.found(0, 1)
        cluster.server.kill()
        cluster.until(lambda: "The store cannot be reached" in cluster.workers[0].log)
        cluster.settle()
        cluster.start(2, start_after=0)
        cluster.server.restart()
        cluster.settle()
        cluster.stop(0)
        cluster.settle()
        if clock == "lockstep":
            lost_at = cluster.workers[1]["steps"]
            cluster.until(lambda: cluster.workers[1]["steps"] > lost_at + 2 * every)
            assert min(_saved(tmp_path)) > lost_at


@pytest.mark.slow
def test_evicted_workers_do_not_overwrite_checkpoint(tmp_path):
    with Cluster(tmp_path, 3, _loop, way="nothing", every=3, timeout=6) as cluster:
        cluster.found(0, 1)
        cluster.until((tmp_path / "run.pt").exists)
        silent = [cluster.workers.pop(rank) for rank in (0, 1)]
        for worker in silent:
            worker.signal(signal.SIGSTOP)
        cluster.found(2)
        cluster.until(lambda: cluster.workers[2]["steps"] > silent[0]["steps"] + 10)
        cluster.stop(2)
        saved = (tmp_path / "run.pt").read_bytes()
        for worker in silent:
            worker.signal(signal.SIGCONT)
        for worker in silent:
            assert worker.wait() == 1
            assert "GivenUp" in worker["error"]
        assert (tmp_path / "run.pt").read_bytes() == saved


def _takes(rank, size, store, path):
    try:
        Writer("another run", [0]).take(path)
    except OSError as error:
        return str(error)
    return "taken"


def test_a_checkpoint_has_one_writer(tmp_path):
    path, table = tmp_path / "run.pt", {"version": checkpoint.VERSION}
    older, newer = Writer("run", [1, 5]), Writer("run", [2, 1])
    older.take(path)
    newer.take(path)
    checkpoint.write(path, table | {"round": 80}, writer=newer)
    with pytest.raises(GivenUp):
        checkpoint.write(path, table | {"round": 40}, writer=older)
    with pytest.raises(GivenUp):
        older.take(path)
    assert checkpoint.read(path)["round"] == 80
    assert "another run, which is alive" in values(launch(_takes, 1, tmp_path, path))[0]
    release_locks()
    assert values(launch(_takes, 1, tmp_path, path)) == ["taken"]
