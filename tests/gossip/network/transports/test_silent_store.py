"""A store whose process is stopped accepts requests and answers none. No wait for it is longer than the timeout."""

import contextlib
import datetime
import fcntl
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch.distributed as dist

import gossip
from gossip.network.transports import bounded_store, deadlines
from gossip.network.transports.bounded_store import BoundedStore, with_deadlines
from gossip.network.transports.reconnecting_store import ReconnectingStore, silence_limit
from tests.support import NEVER, PATIENCE, script, until
from tests.support.elastic import StoreProcess
from tests.support.timing import Clock


@pytest.fixture
def server():
    with StoreProcess() as process:
        yield process


@pytest.mark.integration
def test_requests_raise_while_store_is_frozen_and_work_afterwards(server):
    store = BoundedStore(dist.TCPStore("127.0.0.1", server.port), PATIENCE)
    store.set("before", "1")
    store.limit = 0.5
    with server.frozen():
        threads = threading.active_count()
        for _ in range(200):  # at once, or this would take longer than the test may
            for view in (store, store.view("other")):
                with pytest.raises(gossip.PeerError, match=rf"store at 127.0.0.1:{server.port} has not answered"):
                    view.add("count", 1)
        assert threading.active_count() <= threads + 1
    store.limit = PATIENCE
    assert store.add("count", 0) == 1  # only the first request was sent
    assert store.get("before") == b"1"


def test_locked_file_store_times_out(tmp_path):
    store = with_deadlines(dist.FileStore(str(tmp_path / "store"), -1), 0.2)
    with (tmp_path / "store").open("a") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        with pytest.raises(gossip.PeerError, match="The store in .* has not answered for 0.2 s"):
            store.set("key", "value")
    store.limit = PATIENCE
    assert store.get("key") == b"value"


def test_waiting_for_key_is_not_a_store_outage_and_blocks_no_other_thread(monkeypatch):
    plain, clock, pauses = dist.HashStore(), Clock(), []
    plain.set_timeout(datetime.timedelta(seconds=NEVER))
    store = BoundedStore(plain, PATIENCE)

    def pause(*_):
        """Each pause lasts as long as the store may be silent. In the third one, another thread sets the key."""
        clock.now += store.limit
        pauses.append(clock.now)
        if len(pauses) == 3:
            with ThreadPoolExecutor(1) as other:
                other.submit(store.view("a").set, "key", "late").result()

    monkeypatch.setattr(bounded_store, "pause", pause)
    monkeypatch.setattr(bounded_store, "time", clock)
    monkeypatch.setattr(deadlines, "time", clock)
    assert dist.PrefixStore("a", store).get("key") == b"late"
    assert len(pauses) == 3
    with pytest.raises(dist.DistStoreError, match="nobody has set other"):
        store.wait(["other"], datetime.timedelta(seconds=0.05))


@pytest.mark.integration
def test_bounded_store_supports_torch_store_api(server):
    store = BoundedStore(dist.TCPStore("127.0.0.1", server.port), PATIENCE).view("own")
    store.multi_set(["a", "b"], ["1", "2"])
    store.append("a", "3")
    assert (store.multi_get(["a", "b"]), store.compare_set("b", "2", "4")) == ([b"13", b"2"], b"4")
    assert (store.delete_key("b"), store.check(["b"])) == (True, False)
    store.queue_push("queue", "first")
    assert (store.queue_len("queue"), store.queue_pop("queue")) == (1, b"first")


@pytest.mark.integration
def test_elastic_client_reconnects_to_restarted_store(server):
    store = ReconnectingStore("127.0.0.1", server.port, timeout=NEVER)
    store.set("decision", "kept")
    assert (store._limit, store.client.limit) == (NEVER, silence_limit(NEVER))
    store._limit, store._silence_limit, store.client.limit = 2, 0.5, 0.5
    server.signal(signal.SIGSTOP)
    assert not store.is_reachable()
    with pytest.raises(gossip.PeerError, match="could not be reached for 2 s"):
        store.get("decision")
    store._limit, store._silence_limit = NEVER, PATIENCE
    server.restart()
    until(store.is_reachable)
    assert store.get("decision") == b"kept"


@pytest.mark.integration
def test_connect_times_out_on_frozen_store(server, monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    with server.frozen():
        with pytest.raises(RuntimeError, match="No store answered"):
            gossip.connect(1, 2, server.url, timeout=0.5, elastic=True)
        with pytest.raises(RuntimeError, match="rank 1 of 2 could not meet the others.*has not answered"):
            gossip.connect(1, 2, server.url, timeout=0.5)


FROZEN_HOST = """
import os, signal, socket, sys, threading, psutil, torch, gossip, graphs
from gossip.network.transports.deadlines import BackgroundCall
from tests.support import NEVER, until
from tests.support.timing import shorten_timeouts

expired, ends_within = {}, BackgroundCall.ends_within  # request → seconds for which the loop has waited in vain

def note_expiry(call, seconds):
    ended = ends_within(call, seconds)
    if not ended and threading.current_thread() is threading.main_thread():
        expired[call] = max(seconds, expired.get(call, 0))
    return ended

BackgroundCall.ends_within = note_expiry
with socket.create_server(("127.0.0.1", 0)) as free:
    store = f"tcp://127.0.0.1:{free.getsockname()[1]}"
host = os.fork()
rank = int(host != 0)
if rank == 0:
    os.closerange(3, 1024)  # the pipe at whose end the test sees that rank 1 has exited
else:
    with open(sys.argv[2], "w") as file:
        file.write(str(host))
try:
    gossip.connect(rank, 2, store, timeout=NEVER)
    x = torch.nn.Parameter(torch.zeros(3))
    optimizer = gossip.wrap(torch.optim.SGD([x], lr=0.1), gossip.DPSGD(), graphs.path(2), **eval(sys.argv[1]))
    for step in range(10):
        if (rank, step) == (0, 5):
            os.kill(os.getpid(), signal.SIGSTOP)
        if (rank, step) == (1, 5):
            until(lambda: psutil.Process(host).status() == psutil.STATUS_STOPPED)
            shorten_timeouts(2.0, ("timeout", "limit"))
        x.grad = torch.ones(3)
        optimizer.step()
finally:
    if rank == 0:
        os._exit(1)
    print("timeouts", 1 + sum(expired.values()) / 2.0, flush=True)  # the first is that of the exchange
    gossip.disconnect()
"""


@pytest.mark.integration
@pytest.mark.parametrize("options", [{}, {"on_loss": "continue"}])
def test_a_rank_raises_and_exits_when_the_host_of_the_store_freezes(options, tmp_path):
    try:
        status, output = script(FROZEN_HOST, tmp_path, repr(options), str(tmp_path / "pid"))
    finally:
        with contextlib.suppress(FileNotFoundError):
            os.kill(int((tmp_path / "pid").read_text()), signal.SIGKILL)
    assert status == 1, output
    assert "PeerError" in output.splitlines()[-1]
    assert float(output.partition("timeouts")[2].split()[0]) < 4
