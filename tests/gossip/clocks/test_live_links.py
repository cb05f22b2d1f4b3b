"""The connections of a live edge: slow bytes count as life, and notes pass models and locks."""

import gc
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
from gossip.clocks.live import _link
from gossip.clocks.live.edge import Edge, EdgeClosed
from tests.support import PATIENCE, until
from tests.support.live_threads import start, step_and_exchange, together

LARGE = 30_000  # float64 numbers, which take four pieces


@pytest.fixture(autouse=True)
def frequent_heartbeats(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    monkeypatch.setattr("gossip.clocks.live.liveness.compute_heartbeat_interval", lambda timeout: 0.02)


def connect(own, store, message_bytes=0) -> Any:
    net: Any = SimpleNamespace(forget=lambda: None)
    edge = Edge(own, 1 - own, net, {}, message_bytes=message_bytes)
    edge.connect(store, "0-0", PATIENCE)
    return edge


def connect_both(message_bytes=(0, 0)):
    with ThreadPoolExecutor(2) as pool:
        return list(pool.map(connect, range(2), [dist.HashStore()] * 2, message_bytes))


def get_group(edge):
    return edge._link._lanes[_link.MODELS].channel.group


def replace_send(edge, send):
    group = get_group(edge)
    edge._link._lanes[_link.MODELS].channel.group = SimpleNamespace(send=send, recv=group.recv)
    return group


@pytest.mark.parametrize("inbox", [0, _link.EAGER_BYTES])
def test_message_may_take_longer_than_the_timeout_while_its_pieces_arrive(inbox):
    sender, receiver = connect_both((inbox, inbox))
    receiver.timeout = 1.5
    message = torch.arange(40 * _link.FRAME_BYTES // 8)

    def send_slowly(*arguments):
        time.sleep(0.05)
        return group.send(*arguments)

    group = replace_send(sender, send_slowly)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(sender.send, message)
        receiver.receive(arrived := torch.empty_like(message))
    assert torch.equal(arrived, message)
    receiver.timeout = 0.1
    with pytest.raises(EdgeClosed, match=r"within the timeout of 0\.1 s"):
        receiver.receive(arrived)
    receiver.close()


@pytest.mark.skipif(_link.uses_libuv(), reason="libuv posts no receive in advance")
def test_two_models_of_a_megabyte_leave_before_their_receiver_asks_for_them():
    messages = start(12, 131_073)
    sender, receiver = connect_both([messages[0].nbytes] * 2)
    receiver._link._piece_seconds = 10 * PATIENCE  # so that the pieces grow
    for pair in messages.split(2):
        for message in pair:
            sender.send(message)
        sender.wait_until_sent()
        for message in pair:
            receiver.receive(arrived := torch.empty_like(message))
            assert torch.equal(arrived, message)
        receiver.send(torch.zeros(1))
        sender.receive(torch.empty(1))
    assert receiver._link._lanes[_link.MODELS].piece > messages[0].nbytes


@pytest.mark.parametrize("inbox", [8 * LARGE, 8 * LARGE - 1])
def test_messages_that_find_their_inbox_full_or_too_small_arrive_whole(inbox):
    sender, receiver = connect_both((8 * LARGE, inbox))
    messages = start(5, LARGE)
    for message, frames in zip(messages, (4, 4, 1, 2, 3)):
        sender._link._piece_for_peer = frames * _link.FRAME_BYTES
        sender.send(message)
    for message in messages:
        receiver.receive(arrived := torch.empty_like(message))
        assert torch.equal(arrived, message)


def test_messages_behind_a_large_one_arrive_whole_and_in_order():
    sender, receiver = connect_both()
    messages = [*start(2, _link.LARGE_BYTES // 8 + 1), torch.arange(3), start(1, 5)[0].bfloat16()]
    sender.send(*messages[:2])
    for message in messages[2:]:
        sender.send(message)
    assert not sender.has_sent
    for message in messages:
        receiver.receive(arrived := torch.empty_like(message))
        assert torch.equal(arrived, message)
    sender.wait_until_sent()
    assert sender.has_sent


@pytest.mark.parametrize(("length", "operations"), [(100, 1), (LARGE, 2)])
def test_message_on_a_fast_link_takes_one_operation_or_two_if_it_is_large(length, operations):
    sender, receiver = connect_both()
    receiver._link._piece_seconds = 10 * PATIENCE
    header, body = torch.arange(9), start(1, length)[0]
    posted = []
    group = replace_send(sender, lambda *arguments: posted.append(arguments) or group.send(*arguments))
    for _ in range(2):
        posted.clear()
        sender.send(header, body)
        for part in (header, body):
            receiver.receive(torch.empty_like(part))
        receiver.send(header)
        sender.receive(torch.empty_like(header))
        assert sender.has_sent  # the answer says so
        assert not sender._link._lanes[_link.MODELS].posted
    assert len(posted) == operations


@pytest.mark.parametrize("length", [3, LARGE])
def test_message_of_another_length_closes_the_edge_instead_of_aborting_the_process(length):
    sender, receiver = connect_both()
    sender.send(torch.zeros(length, dtype=torch.float64))
    with pytest.raises(EdgeClosed, match="expected 32 bytes"):
        receiver.receive(torch.empty(4, dtype=torch.float64))
    receiver.close()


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


def test_interrupted_send_closes_the_connection():
    sender, receiver = connect_both()

    def send_only_the_frame(buffers, peer, tag):
        if tag == _link._PIECE_TAG:
            raise KeyboardInterrupt
        return group.send(buffers, peer, tag)

    group = replace_send(sender, send_only_the_frame)
    with pytest.raises(KeyboardInterrupt):
        sender.send(torch.zeros(LARGE))
    with pytest.raises(EdgeClosed, match="its connection has ended"):
        receiver.receive(torch.empty(LARGE))


def test_lanes_share_a_device_and_each_watches_both_connections():
    edge, _neighbour = connect_both()
    for lane in edge._link._lanes:
        assert lane.channel._connections_per_peer == 2
        assert lane.channel.sockets.count_connections() == 4  # both ends are in this process


def test_finished_clocks_leave_no_thread_of_an_edge_and_no_socket():
    def list_sockets():
        gc.collect()
        return {(each.laddr, each.raddr) for each in psutil.Process().net_connections("tcp")}

    sockets = list_sockets()
    threads = set(threading.enumerate())
    together(graphs.ring(3), lambda worker: step_and_exchange(worker) or worker.finish())
    new_threads = {thread.name for thread in set(threading.enumerate()) - threads}
    assert new_threads <= {"gossip waits", "gossip requests"}  # those serve the whole process, or the store
    assert list_sockets() <= sockets
