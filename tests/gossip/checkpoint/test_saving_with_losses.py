"""Every way of saving in every kind of run that can lose a worker: before a loss, during it and after it."""

import contextlib
import os
import signal
import threading

import pytest
import torch

import gossip
import graphs
from experiments import train as command
from experiments.record import records
from gossip import checkpoint
from gossip.checkpoint import storage
from tests.support import launch, slow_unless, values
from tests.support.checkpoints import WAYS
from tests.support.configs import config

pytestmark = pytest.mark.integration

# Options of connect and of wrap. The timeout is longer than a test may take, so a run that waits for it fails.
KINDS = {
    "continue": ({}, {"on_loss": "continue"}),
    "elastic": ({"elastic": True, "min_workers": 3}, {"on_loss": "continue", "overlap": True}),
    "elastic, live": ({"elastic": True, "min_workers": 3}, {"on_loss": "continue", "clock": "live"}),
}


def _start(rank, size, store, connect, options):
    transport = gossip.connect(rank, size, store, timeout=300, **connect)
    x = torch.nn.Parameter(torch.zeros(3))
    optimizer = gossip.wrap(torch.optim.SGD([x]), gossip.DPSGD(), graphs.ring(size), transport=transport, **options)

    def step():
        x.grad = torch.full((3,), float(rank))
        optimizer.step()

    return optimizer, step


def _die(*args):
    os.kill(os.getpid(), signal.SIGKILL)


def _saves_around_a_loss(rank, size, store, folder, kind):
    optimizer, step = _start(rank, size, store, *KINDS[kind])

    def save_in_every_way(workers):
        for way, options in [*WAYS.items()] * 2:
            step()
            pending = gossip.save(folder / f"{way}.pt", optimizer, keep=0, worker=rank, at=optimizer.steps, **options)
            assert pending is None or pending.result()
            extras = [worker["extra"] for worker in checkpoint.read(folder / f"{way}.pt")["workers"]]
            assert [extra["worker"] for extra in extras] == workers
            assert extras[workers.index(rank)]["at"] == optimizer.steps

    save_in_every_way([0, 1, 2])
    if rank == 0:
        storage.write = lambda *_: threading.Event().wait()
    pending = gossip.save(folder / "background.pt", optimizer, **WAYS["background"])
    optimizer.transport.barrier()
    if rank == 0:
        _die()
    step()
    optimizer.transport.barrier()
    assert not pending.result()
    assert checkpoint.read(folder / "background.pt")["n"] == 3
    save_in_every_way([1, 2])
    gossip.save(folder / "last.pt", optimizer, **WAYS["background"])
    gossip.disconnect()


@pytest.mark.parametrize("kind", KINDS)
def test_all_save_modes_work_around_worker_death_in_background_save(kind, tmp_path):
    dead, *survivors = launch(_saves_around_a_loss, 3, tmp_path, tmp_path, kind)
    assert dead.exitcode == -signal.SIGKILL, dead.error
    values(survivors)
    assert checkpoint.read(tmp_path / "last.pt")["n"] == 2
    assert len(list((tmp_path / "background.pt.shards").iterdir())) == 2


def _loses_a_rank(rank, size, store, folder):
    optimizer, step = _start(rank, size, store, {}, {})
    step()
    if rank == 1:
        storage.write = lambda *_: threading.Event().wait()
    pending = gossip.save(folder / "run.pt", optimizer, **WAYS["background"])
    with contextlib.suppress(gossip.PeerError):  # the first to pass dies
        optimizer.transport.barrier()
    if rank == 1:
        _die()
    with pytest.raises(gossip.PeerError, match="has lost another rank"):
        pending.result()


def test_worker_death_in_background_save_is_detected_before_timeout(tmp_path):
    first, dead, last = launch(_loses_a_rank, 3, tmp_path, tmp_path)
    assert dead.exitcode == -signal.SIGKILL
    values([first, last])


@pytest.mark.parametrize("way", [slow_unless(way == "background", way) for way in ("background", "sharded")])
def test_cli_saves_checkpoint_after_worker_failure(way, tmp_path):
    words = ["task=quadratic", "n=4", "rounds=12", "launch=workers", "checkpoint_every=2", f"checkpoint_{way}=true"]
    command.run(config(*words, "faults=kill", "faults.worker=3", "faults.round=3", "track=off"), tmp_path)
    table = checkpoint.read(tmp_path / "checkpoint.pt")
    assert (records.read(tmp_path).status["status"], table["round"], table["n"]) == ("done", 12, 3)
