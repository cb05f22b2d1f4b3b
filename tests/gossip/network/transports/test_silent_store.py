"""A store whose process is stopped accepts requests and answers none. No wait for it is longer than the timeout."""

import contextlib
import datetime
import fcntl
import os
import signal
import threading

import pytest
import torch.distributed as dist

import gossip
from gossip.network.transports.bounded_store import BoundedStore, with_deadlines
from gossip.network.transports.reconnecting_store import ReconnectingStore
from tests.support import script, until
from tests.support.elastic import StoreProcess


@pytest.fixture
def server():
    with StoreProcess() as process:
        yield process


def test_requests_fail_while_the_store_is_silent_and_work_afterwards(server):
    store = BoundedStore(dist.TCPStore("127.0.0.1", server.port), 0.5)
    store.set("before", "1")
    with server.frozen():
        threads = threading.active_count()
        for _ in range(200):  # at once, or this would take longer than the test may
            for view in (store, store.view("other")):
                with pytest.raises(gossip.PeerError, match=rf"store at 127.0.0.1:{server.port} has not answered"):
                    view.add("count", 1)
        assert threading.active_count() <= threads + 1
    store.limit = 60
    assert store.add("count", 0) == 1  # only the first request was sent
    assert store.get("before") == b"1"


def test_a_file_store_whose_lock_is_held_is_silent_too(tmp_path):
    store = with_deadlines(dist.FileStore(str(tmp_path / "store"), -1), 0.2)
    with (tmp_path / "store").open("a") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        with pytest.raises(gossip.PeerError, match="The store in .* has not answered for 0.2 s"):
            store.set("key", "value")
    store.limit = 60
    assert store.get("key") == b"value"


def test_a_wait_for_a_key_is_no_silence_and_lets_other_threads_pass():
    plain = dist.HashStore()
    plain.set_timeout(datetime.timedelta(seconds=60))
    store = BoundedStore(plain, 0.1)
    threading.Timer(1.0, store.view("a").set, ("key", "late")).start()
    assert dist.PrefixStore("a", store).get("key") == b"late"
    with pytest.raises(dist.DistStoreError, match="nobody has set other"):
        store.wait(["other"], datetime.timedelta(seconds=0.05))


def test_a_bounded_store_has_the_methods_of_torchs(server):
    store = BoundedStore(dist.TCPStore("127.0.0.1", server.port), 60).view("own")
    store.multi_set(["a", "b"], ["1", "2"])
    store.append("a", "3")
    assert (store.multi_get(["a", "b"]), store.compare_set("b", "2", "4")) == ([b"13", b"2"], b"4")
    assert (store.delete_key("b"), store.check(["b"])) == (True, False)
    store.queue_push("queue", "first")
    assert (store.queue_len("queue"), store.queue_pop("queue")) == (1, b"first")


def test_an_elastic_client_finds_the_store_that_replaces_a_silent_one(server):
    store = ReconnectingStore("127.0.0.1", server.port, timeout=2)
    store.set("decision", "kept")
    server.signal(signal.SIGSTOP)
    assert not store.is_reachable()
    with pytest.raises(gossip.PeerError, match="could not be reached for 2 s"):
        store.get("decision")
    server.restart()
    until(store.is_reachable)
    assert store.get("decision") == b"kept"


def test_connect_gives_up_on_a_silent_store(server, monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    with server.frozen():
        with pytest.raises(RuntimeError, match="No store answered"):
            gossip.connect(1, 2, server.url, timeout=0.5, elastic=True)
        with pytest.raises(RuntimeError, match="rank 1 of 2 could not meet the others.*has not answered"):
            gossip.connect(1, 2, server.url, timeout=0.5)


FROZEN_HOST = """
import os, signal, socket, sys, time, torch, gossip, graphs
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
    gossip.connect(rank, 2, store, timeout=4)
    x = torch.nn.Parameter(torch.zeros(3))
    optimizer = gossip.wrap(torch.optim.SGD([x], lr=0.1), gossip.DPSGD(), graphs.path(2), **eval(sys.argv[1]))
    for step in range(10):
        if (rank, step) == (0, 5):
            os.kill(os.getpid(), signal.SIGSTOP)
        x.grad, began = torch.ones(3), time.monotonic()
        optimizer.step()
finally:
    if rank == 0:
        os._exit(1)
    print("timeouts", (time.monotonic() - began) / 4, flush=True)
    gossip.disconnect()
"""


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
