"""connect(elastic=True): workers start late, die, leave and come back, in real processes."""

import gc
import os
import signal
import time

import pytest
import torch

import gossip
import graphs
from gossip.membership import store
from gossip.network.transports.reconnecting_store import silence_limit
from gossip.wrapping.base import get_manager
from tests import chaos_wrap
from tests.support import launch, slow_unless, values
from tests.support.elastic import METHODS, WITH_MEMORY, Cluster


@pytest.mark.integration
@pytest.mark.parametrize(
    "method", [slow_unless(name in ("one-peer", "choco", "diloco", "live"), name) for name in METHODS | WITH_MEMORY]
)
def test_workers_join_die_return_and_leave(method, tmp_path):
    with Cluster(tmp_path, 4, method=method) as cluster:
        cluster.found(0, 2)  # no neighbours on a ring
        cluster.start(1)
        cluster.settle()
        cluster.stop(0)
        cluster.start(0, 3)
        cluster.settle()
        own, donor = cluster.workers[0]["entered"], cluster.workers[0]["donor"]
        assert own["steps"] > 0
        assert own["momentum"] == donor["momentum"] != 0 or method.endswith(("diloco", "allreduce"))
        if method in ("ring", "one-peer", "choco", "noloco"):
            assert own["weight"] == donor["weight"]
        assert cluster.stop(2, signal.SIGTERM) == 0
        cluster.finish()
        for event in ("worker 0 lost at step", "worker 2 left at step", "joined at step"):
            assert event in cluster.workers[1].log


@pytest.mark.integration
def test_mismatched_duplicate_or_late_workers_cannot_join(tmp_path):
    with Cluster(tmp_path, 3, method="ring") as cluster:
        cluster.found(0, 1)
        strangers = {
            "parameter 0: weight (2, 5) torch.float64 here, weight (2, 3)": cluster.spawn(2, width=5),
            "differs in algorithm: AllReduce": cluster.spawn(2, method="allreduce"),
            "differs in run: other here": cluster.spawn(2, run="other"),
            "Worker 1 is in the run already": cluster.spawn(1),
        }
        for text, stranger in strangers.items():
            assert stranger.wait() == 1
            assert text in stranger["error"]
        cluster.finish()
        assert "at step" not in cluster.workers[0].log
        late, following = cluster.spawn(2), cluster.spawn(2, run="next", min_workers=2)
        assert late.wait() == 1
        assert "RunFinished" in late["error"]
        assert cluster.spawn(0, run="next", start_after=0, min_workers=2).wait() == following.wait() == 0


def _saves(rank, n, folder, note, **connect):
    """Large overlapped messages, and every collective of the library at the top of the loop."""
    gossip.connect(rank, n, elastic=True, **connect)
    model = torch.nn.Linear(1000, 1000, bias=False).bfloat16()
    adam = torch.optim.Adam(model.parameters())
    optimizer = gossip.wrap(adam, gossip.DPSGD(), graphs.ring(n), model=model, on_loss="continue", overlap=True)
    extra = gossip.load(folder / "run.pt", optimizer, optional=True, average=True)
    note(extra=extra, first=optimizer.steps, joined=optimizer.joined)
    while True:
        gossip.save(folder / "run.pt", optimizer, step=optimizer.steps)
        note(members=optimizer.members, steps=optimizer.steps)
        with optimizer.average_model():
            pass
        gossip.average_(optimizer)
        model.weight.grad = torch.ones_like(model.weight)
        optimizer.step()
        time.sleep(0.2)


@pytest.mark.parametrize("timeout", [1, 8, 300])
def test_store_silence_limit_is_below_half_the_timeout(timeout):
    assert silence_limit(timeout) < timeout / 2


@pytest.mark.integration
def test_checkpointing_continues_while_store_is_frozen(tmp_path):
    with Cluster(tmp_path, 2, _saves) as cluster:
        cluster.found(0, 1)
        cluster.server.signal(signal.SIGSTOP)
        step = cluster.workers[0]["steps"] + 3
        cluster.until(lambda: cluster.workers[0]["steps"] > step)
        assert gossip.checkpoint.read(tmp_path / "run.pt")["workers"][0]["extra"]["step"] > step
        assert "no answer" not in cluster.workers[1].log


@pytest.mark.integration
def test_a_checkpoint_is_loaded_only_when_all_workers_were_lost(tmp_path):
    with Cluster(tmp_path, 3, _saves, store=str(tmp_path / "store")) as cluster:
        cluster.found(0, 1)
        cluster.stop(0)
        cluster.start(0)
        cluster.settle()
        assert (cluster.workers[0]["joined"], cluster.workers[0]["extra"]) == (True, None)
        cluster.settle()
        for rank in (0, 1):
            cluster.stop(rank)
        cluster.found(2)
        last = cluster.workers[2]
        assert last["extra"]["step"] == last["first"] > 0
        assert "No worker with a state is left" in last.log


@pytest.mark.slow
@pytest.mark.parametrize("method", ["ring", "live"])
def test_unresponsive_worker_is_replaced_and_cannot_rejoin(method, tmp_path):
    with Cluster(tmp_path, 3, method=method, timeout=8) as cluster:
        cluster.found(0, 1, 2)
        silent = cluster.workers[0]
        silent.signal(signal.SIGSTOP)
        cluster.start(0)
        cluster.settle()
        silent.signal(signal.SIGCONT)
        assert silent.wait() == 1
        assert "Worker 0 was left out" in silent["error"]
        cluster.finish()


@pytest.mark.integration
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
@pytest.mark.parametrize("method", ["ring", "live"])
def test_training_continues_after_store_failure(method, number, tmp_path):
    with Cluster(tmp_path, 2, method=method) as cluster:
        cluster.found(0, 1)
        cluster.server.signal(number)
        cluster.until(lambda: "The store cannot be reached" in cluster.workers[0].log)
        cluster.finish()


@pytest.mark.integration
@pytest.mark.parametrize(
    "event",
    [slow_unless(event is chaos_wrap.donor_dies, event) for event in (*chaos_wrap.EVENTS, *chaos_wrap.LONG_EVENTS)],
)
def test_training_survives_chaos_event(event):
    assert chaos_wrap.tried(chaos_wrap.Schedule("0 0", "overlap", 4, [0, 1, 3], [event])) == []


def _regroups(rank, size, store, clock):
    gossip.connect(rank, size, store, elastic=True, min_workers=size)
    gc.disable()
    x, files = torch.nn.Parameter(torch.zeros(2)), {}
    optimizer = gossip.wrap(torch.optim.SGD([x]), gossip.DPSGD(), graphs.path(2), on_loss="continue", clock=clock)
    while (generation := get_manager(optimizer).member.view.generation) < 10:
        files[generation] = len(os.listdir("/dev/fd"))
        get_manager(optimizer).member.changes.request()
        x.grad = torch.ones(2)
        optimizer.step()
        time.sleep(0.02)
    gossip.disconnect()
    return files[9] - files[3]


@pytest.mark.integration
@pytest.mark.parametrize("clock", ["lockstep", "live"])
def test_membership_changes_do_not_leak_connections(clock, tmp_path):
    assert max(values(launch(_regroups, 2, tmp_path, clock))) < 6


def test_elastic_api_misuse_raises_clear_errors(tmp_path, monkeypatch):
    gossip.disconnect()  # an earlier test may have wrapped an optimizer in this process
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")

    def wrap(**options):
        return gossip.wrap(
            torch.optim.SGD(torch.nn.Linear(2, 1).parameters()), gossip.DPSGD(), graphs.ring(3), **options
        )

    path, handler = str(tmp_path / "store"), signal.getsignal(signal.SIGTERM)
    with pytest.raises(ValueError, match="min_workers=4 is more than size=3"):
        gossip.connect(0, 3, path, elastic=True, min_workers=4)
    with pytest.raises(ValueError, match="no effect without elastic=True"):
        gossip.connect(0, 3, path, min_workers=2)
    try:
        transport = gossip.connect(0, 3, path, elastic=True, start_after=0)
        with pytest.raises(RuntimeError, match="barrier was used before wrap"):
            transport.barrier()
        with pytest.raises(ValueError, match='Set on_loss="continue"'):
            wrap()
        optimizer = wrap(on_loss="continue")
        with pytest.raises(TypeError, match="got a dict for counts"):
            optimizer.register_state(counts=torch.optim.SGD([torch.ones(1)]).state_dict())
        with pytest.raises(ValueError, match="has an optimizer already"):
            wrap(on_loss="continue")
    finally:
        gossip.disconnect()
    assert signal.getsignal(signal.SIGTERM) == handler


def test_store_cli_rejects_busy_or_malformed_address():
    server = store.serve("127.0.0.1:0")
    with pytest.raises(SystemExit, match="Cannot listen on 127.0.0.1"):
        store.main([f"127.0.0.1:{server.port}"])
    for address in ("29400", ":29400", "127.0.0.1:http"):
        with pytest.raises(SystemExit, match="must be a host and a port"):
            store.main([address])
