"""The connections of a live edge: slow bytes count as life, and notes pass models and locks."""

import gc
import multiprocessing
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

import psutil
import pytest
import torch
import torch.distributed as dist

import graphs
from gossip.clocks.live.edge import Edge, EdgeClosed
from gossip.network.transports import _tcp
from tests.gossip.clocks.test_live import start, step_and_exchange, together
from tests.support import PATIENCE, launch, until, values

LARGE = 1 << 20  # float64 numbers, which are more than the system takes for a neighbour that does not read


@pytest.fixture(autouse=True)
def frequent_heartbeats(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    for module in ("edge", "liveness"):
        monkeypatch.setattr(f"gossip.clocks.live.{module}.compute_heartbeat_interval", lambda timeout: 0.02)


def connect(own, store):
    net: Any = SimpleNamespace(forget=lambda: None)
    edge = Edge(own, 1 - own, net, {})
    edge.connect(store, "0-0", PATIENCE)
    return edge


def connect_both():
    with ThreadPoolExecutor(2) as pool:
        return list(pool.map(connect, range(2), [dist.HashStore()] * 2))


def test_message_may_take_longer_than_the_timeout_while_its_bytes_arrive():
    sender, receiver = connect_both()
    receiver.timeout = 1.5
    message = torch.arange(40, dtype=torch.uint8)

    def trickle():
        for byte in message.split(1):
            sender.send(byte)
            time.sleep(0.05)

    with ThreadPoolExecutor(1) as pool:
        pool.submit(trickle)
        receiver.receive(arrived := torch.empty_like(message))
    assert torch.equal(arrived, message)
    receiver.timeout = 0.1
    with pytest.raises(EdgeClosed, match=r"within the timeout of 0\.1 s"):
        receiver.receive(arrived)


def test_messages_behind_a_large_one_arrive_whole_and_in_order():
    sender, receiver = connect_both()
    messages = [*start(2, LARGE), torch.arange(3), start(1, 5)[0].bfloat16()]
    sender.send(*messages[:2])
    for message in messages[2:]:
        sender.send(message)
    sender.timeout = 0.1
    with pytest.raises(EdgeClosed, match="within the timeout"):  # the receiver neither reads nor sends
        sender.wait_until_sent()
    for message in messages:
        receiver.receive(arrived := torch.empty_like(message))
        assert torch.equal(arrived, message)
    until(lambda: sender.has_sent)


def test_counts_pass_a_model_in_transit_and_a_worker_whose_lock_is_taken():
    has_passed = threading.Event()

    def act(worker):
        if worker.rank == 1:
            with worker.hold():
                worker.barrier.wait()
                assert has_passed.wait(PATIENCE)
        elif worker.rank == 0:
            worker.barrier.wait()
            step_and_exchange(worker)
            with worker.hold():
                worker.stepped()
            until(lambda: worker.step_counts[2] == 1)
            edge = worker.edges[1]
            assert edge.pending
            assert not edge.has_sent
            has_passed.set()
            until(lambda: edge.moved > 2 * worker.x.nbytes)
        else:
            worker.barrier.wait()
            until(lambda: worker.step_counts[0] == 2)
            with worker.hold():
                worker.stepped()
        return worker.finish(rounds=0)

    before = start(3, LARGE)
    reports, x = together(graphs.path(3), act, before)
    assert [report["lost"] for report in reports] == [{}] * 3
    torch.testing.assert_close(x[:2], before[:2].mean(0).expand(2, -1), rtol=0, atol=1e-12)


def test_interrupted_send_closes_the_connection(monkeypatch):
    sender, receiver = connect_both()

    def send_one_byte(sock, parts, *_):
        sock.send(parts[0][:1])
        raise KeyboardInterrupt

    with monkeypatch.context() as patched:
        patched.setattr(_tcp._Socket, "sendmsg", send_one_byte)
        with pytest.raises(KeyboardInterrupt):
            sender.send(torch.zeros(2))
    sender.send(torch.ones(2))
    with pytest.raises(EdgeClosed, match="its connection has ended"):
        receiver.receive(torch.empty(2))


def test_client_without_the_token_is_not_taken_for_the_neighbour():
    store = dist.HashStore()
    with ThreadPoolExecutor(1) as pool:
        listening = pool.submit(connect, 0, store)
        until(lambda: store.check(["0-1/0-0/address"]))
        host, port, token = store.get("0-1/0-0/address").decode().split()
        with socket.create_connection((host, int(port))) as stranger:
            stranger.sendall(bytes(len(token) + 1) + b"not a model")
            sender = connect(1, store)
            receiver = listening.result()
    sender.send(torch.tensor([5]))
    receiver.receive(arrived := torch.tensor([0]))
    assert arrived == 5


def test_finished_clocks_leave_no_thread_or_socket():
    def count():
        gc.collect()
        return threading.active_count(), len(psutil.Process().net_connections("tcp"))

    threads, sockets = count()
    together(graphs.ring(3), lambda worker: step_and_exchange(worker) or worker.finish())
    threads_after, sockets_after = count()
    assert threads_after <= threads
    assert sockets_after <= sockets


def drop_edge_beside_a_child(rank, size, store):
    multiprocessing.current_process().daemon = False  # a daemon may have no children
    dying, surviving = connect_both()
    child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(10 * PATIENCE,), daemon=True)
    child.start()
    dying.release()  # closes the descriptors, as the end of a process does
    try:
        with pytest.raises(EdgeClosed, match="its connection has ended"):
            surviving.receive(torch.empty(1))
    finally:
        child.kill()


@pytest.mark.integration
def test_forked_child_does_not_keep_a_connection_open(tmp_path):
    values(launch(drop_edge_beside_a_child, 1, tmp_path))
