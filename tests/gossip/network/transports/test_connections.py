"""Connections and store requests do not grow with the number of workers, and forked children do not hide a loss."""

import multiprocessing
import os
import resource
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from statistics import median

import psutil
import pytest
import torch
import torch.distributed as dist

import gossip
import graphs
from gossip.membership import rendezvous
from gossip.membership.detectors import Liveness
from gossip.membership.rendezvous import PortRendezvous, Rendezvous
from gossip.network.transports import default_group, tree
from gossip.network.transports.connecting import abort_connections
from gossip.network.transports.watched_store import WatchedStore
from tests.support import PATIENCE, allow_forks, launch, slow_unless, until, values

TIMEOUT = 300  # longer than `launch` waits, so a run that needs it fails


def wrapped(transport, mixing, **options):
    x = torch.nn.Parameter(torch.zeros(1000))
    x.grad = torch.full_like(x, transport.rank)
    return gossip.wrap(torch.optim.SGD([x], lr=0.1), gossip.DPSGD(), mixing, transport=transport, **options)


def fork_children(folder):
    """A fork and a program that inherits all files; both outlive this process, until the folder's file `hold` is gone."""
    allow_forks()
    if os.fork() == 0:
        os.close(1), os.close(2)
        until(lambda: not (folder / "hold").exists(), TIMEOUT)
        os._exit(0)
    wait = 'for i in $(seq 1500); do [ -e "$0" ] || break; sleep 0.2; done'
    return subprocess.Popen(["sh", "-c", wait, folder / "hold"], close_fds=False)


def loses_worker_0(rank, size, store, folder, options):
    optimizer = wrapped(gossip.connect(rank, size, store, timeout=TIMEOUT), graphs.ring(size), **options)
    optimizer.step()
    loses_worker_0.child = fork_children(folder)
    optimizer.transport.barrier()
    if rank == 0:
        return os.kill(os.getpid(), signal.SIGKILL)
    try:
        for _ in range(size):
            optimizer.step()
        if options.get("clock") == "live":
            return sorted(optimizer.finish()["lost"])
        return list(optimizer.members)
    except gossip.PeerError:
        return "PeerError"
    finally:
        (folder / f"done {rank}").touch()
        if len(list(folder.glob("done *"))) == size - 1:
            (folder / "hold").unlink(missing_ok=True)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("options", "expected"),
    [({"on_loss": "continue"}, [[1, 2, 3]] * 3), ({}, ["PeerError"] * 3), ({"clock": "live"}, [[0], [], [0]])],
)
def test_child_processes_do_not_mask_worker_death(options, expected, tmp_path):
    (tmp_path / "hold").touch()
    try:
        assert values(launch(loses_worker_0, 4, tmp_path, tmp_path, options)[1:]) == expected
    finally:
        (tmp_path / "hold").unlink(missing_ok=True)


def reads_a_loader(rank, size, store, algorithm, mixing, options):
    x = torch.nn.Parameter(torch.zeros(1000))
    transport = gossip.connect(rank, size, store, timeout=TIMEOUT, elastic=True, min_workers=size)
    optimizer = gossip.wrap(torch.optim.SGD([x], lr=0.1), algorithm, mixing, on_loss="continue", **options)
    multiprocessing.current_process()._config["daemon"] = False  # so that it may have children
    allow_forks()
    for step in torch.utils.data.DataLoader(range(24), None, num_workers=1, multiprocessing_context="fork"):
        if (rank, step) == (0, 9):
            os.kill(os.getpid(), signal.SIGKILL)
        x.grad = torch.full_like(x, transport.rank)
        optimizer.step()
    members = list(optimizer.members)
    gossip.disconnect()
    return members


@pytest.mark.integration
@pytest.mark.parametrize(
    "run", [(gossip.DPSGD(), graphs.ring(4), {}), (gossip.DiLoCo(), graphs.complete(4), {"local_steps": 4})]
)
def test_survivors_with_dataloader_workers_recover_before_timeout(run, tmp_path):
    assert values(launch(reads_a_loader, 4, tmp_path, *run)[1:]) == [[1, 2, 3]] * 3


def dies_inside_a_message(rank, size, store, kind):
    def die_once_it_begins():
        while arriving.numpy()[1 << 16] != 2:
            time.sleep(1e-4)
        os.kill(os.getpid(), signal.SIGKILL)

    transport = gossip.connect(rank, size, store, timeout=TIMEOUT)
    own = torch.full((1 << 24,), 2.0 * (1 - rank))
    arriving = torch.zeros_like(own) if kind == "exchange" else own
    if rank == 1:
        threading.Thread(target=die_once_it_begins).start()
    sides = [{1 - rank: [each.view(torch.uint8)]} for each in (own, arriving)]
    once = {
        "exchange": lambda: (transport.start(transport.prepare(*sides), 0), transport.finish()),
        "sum": lambda: transport.sum_(own),
        "broadcast": lambda: transport.broadcast_(own),
    }[kind]
    with pytest.raises(gossip.PeerError, match="rank 0 lost"):
        [once() for _ in range(100)]
    abort_connections()
    return True


@pytest.mark.integration
@pytest.mark.parametrize("kind", ["exchange", "sum", "broadcast"])
def test_a_death_in_the_middle_of_a_message_is_noticed_before_the_timeout(kind, tmp_path):
    assert launch(dies_inside_a_message, 2, tmp_path, kind)[0][:2] == (True, None)


def drops_a_handle(rank, size, store, end):
    transport = gossip.connect(rank, size, store, timeout=TIMEOUT)
    side = {1 - rank: [torch.zeros(8, dtype=torch.uint8)]}
    if rank == 0:
        transport.start(transport.prepare({}, side), 0)
        transport._pending.clear()  # as when the exchange has failed at another peer
    transport.barrier()
    if rank == 1:
        transport.start(transport.prepare(side, {}), 0)
        transport.finish()
    transport.barrier()
    if end == "garbage":
        transport._connections.channels.clear()
    else:
        transport.close(abort=end == "abort")
    return True


@pytest.mark.integration
@pytest.mark.parametrize("end", ["abort", "close", "garbage"])
def test_abandoned_message_does_not_block_shutdown(end, tmp_path):
    assert values(launch(drops_a_handle, 2, tmp_path, end)) == [True, True]


INTERRUPTED = """
import os, signal, sys, threading, time, torch, gossip
signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background jobs ignore it
rank = int(os.fork() == 0)
transport = gossip.connect(rank, 2, sys.argv[1])
if rank:
    for _ in range(6000):
        if not transport.lost():
            time.sleep(0.05)
    os._exit(0)

class Slow:  # so that the interpreter takes time to end
    def __del__(self, sleep=time.sleep):
        sleep(0.3)

torch.slow = Slow()
threading.Timer(0.5, os.kill, (os.getpid(), signal.SIGINT)).start()
transport.barrier()
"""


@pytest.mark.integration
def test_ctrl_c_ends_a_wait_without_a_crash(tmp_path):
    command = [sys.executable, "-c", INTERRUPTED, tmp_path / "store"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE, check=False)
    assert done.returncode == -signal.SIGINT, done.stderr


def counts_sockets(rank, size, store, folder):
    if rank == 2:  # too few for all pairs, so all ranks connect lazily, also after the loss
        most = len(os.listdir("/proc/self/fd")) + 3 * size + 12
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
    environment = dict(os.environ)
    transport = gossip.connect(rank, size, store, timeout=TIMEOUT)
    assert dict(os.environ) == environment
    got = torch.zeros(1)
    for hop in (1, 3):  # the user's own messages, which all send first
        for work in [dist.isend(torch.tensor([1.0 * rank]), (rank + hop) % size), dist.irecv(got, (rank - hop) % size)]:
            work.wait()
        assert got == (rank - hop) % size
    for tree.BUNDLE_BYTES in (0, 1 << 22):
        assert transport.collect(rank) == (list(range(size)) if rank == 0 else [])
        assert transport.deal(list(range(size)) if rank == 0 else []) == rank
    assert transport.broadcast_(torch.tensor(rank), source=size - 2) == size - 2
    assert [len(each) for each in transport.gather(bytes(1000 * rank))] == [1000 * r for r in range(size)]
    assert transport.sum_(torch.ones(100_000)).eq(size).all()
    optimizer, counts = wrapped(transport, graphs.ring(size), on_loss="continue"), []
    for _ in range(2):
        optimizer.step()
        optimizer.consensus_distance()
        gossip.save(folder / "run.pt", optimizer)
        if not counts:
            gossip.load(folder / "run.pt", optimizer)
        counts.append(len(psutil.Process().net_connections()))
        optimizer.transport.barrier()
        if rank == size - 1:
            os.kill(os.getpid(), signal.SIGKILL)
    assert list(optimizer.members) == list(range(size - 1))
    gossip.disconnect()
    return max(counts)


@pytest.mark.integration
@pytest.mark.parametrize("n", [11, slow_unless(False, 64)])
def test_low_file_limit_keeps_socket_count_small_also_after_worker_failure(n, tmp_path):
    counts = values(launch(counts_sockets, n, tmp_path, tmp_path)[:-1])
    assert max(counts) <= 18 + 2 * n.bit_length(), counts


def receives_before_a_barrier(rank, size):
    got = torch.zeros(1)
    work = dist.irecv(got, (rank - 3) % size)
    dist.barrier()
    dist.send(torch.tensor([1.0 * rank]), (rank + 3) % size)
    work.wait()
    return int(got)


def uses_the_default_group(rank, size, store):
    optimizer = wrapped(gossip.connect(rank, size, store, timeout=TIMEOUT), graphs.ring(size), on_loss="continue")
    senders = [receives_before_a_barrier(rank, size)]
    optimizer.transport.barrier()
    if rank == size - 1:
        os.kill(os.getpid(), signal.SIGKILL)
    optimizer.transport.barrier()  # the others get a new default group
    senders.append(receives_before_a_barrier(rank, size - 1))
    gossip.disconnect()
    return senders


@pytest.mark.integration
def test_posting_receive_on_default_group_does_not_wait_for_sender(tmp_path):
    senders = values(launch(uses_the_default_group, 10, tmp_path)[:-1])
    assert senders == [[(rank - 3) % 10, (rank - 3) % 9] for rank in range(9)]


def dies_while_the_default_group_connects(rank, size, store, victim):
    def die(*_):
        time.sleep(0.5)  # the others get its address, and begin to connect
        os.kill(os.getpid(), signal.SIGKILL)

    optimizer = wrapped(gossip.connect(rank, size, store, timeout=TIMEOUT), graphs.complete(size), on_loss="continue")
    if rank == victim:
        default_group.use_pair_first = die
    rendezvous.CONNECT_TIMEOUT = TIMEOUT  # so that the test fails if gloo's wait is not cut short
    optimizer.transport.barrier()
    if rank == size - 1:
        os.kill(os.getpid(), signal.SIGKILL)
    optimizer.step()
    optimizer.transport.barrier()
    members = list(optimizer.members)
    gossip.disconnect()
    return members


@pytest.mark.integration
def test_a_second_death_while_the_default_group_connects_is_noticed_before_the_timeout(tmp_path):
    outcomes = launch(dies_while_the_default_group_connects, 5, tmp_path, 1)
    assert values([outcomes[rank] for rank in (0, 2, 3)]) == [[0, 2, 3]] * 3


def connects_as_on_windows(rank, size, store):
    del dist.HashStore
    optimizer = wrapped(gossip.connect(rank, size, store, timeout=TIMEOUT), graphs.path(size))
    optimizer.step()
    total = optimizer.transport.sum_(torch.tensor(rank + 1))
    gossip.disconnect()
    with pytest.raises(gossip.PeerError, match="worker 1 died meanwhile"):
        Rendezvous(f"{store.removeprefix('file://')}-{rank}", 0, lambda: ([1], [])).connect((0, 1))
    return int(total)


@pytest.mark.integration
def test_a_torch_without_a_hash_store_connects_all_pairs(tmp_path):
    assert values(launch(connects_as_on_windows, 2, tmp_path)) == [3, 3]


def meets_the_dead(rank, size, store):
    transport = gossip.connect(rank, size, store, timeout=TIMEOUT)
    if rank == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    until(transport.lost)
    with pytest.raises(gossip.PeerError, match="rank 0 lost rank 1 in round 3"):
        transport.start(transport.prepare({}, {1: [torch.zeros(8, dtype=torch.uint8)]}), 3)
    return True


@pytest.mark.integration
def test_peer_death_before_first_contact_is_detected_immediately(tmp_path):
    assert launch(meets_the_dead, 2, tmp_path)[0][:2] == (True, None)


class Counting:
    def __init__(self, store):
        self.store, self.requests = store, Counter()

    def __getattr__(self, name):
        self.requests[name] += 1
        return getattr(self.store, name)


def most_requests_to_find_a_death(n):
    store = dist.HashStore()
    ports = [Liveness(Counting(store), rank, "127.0.0.1", n) for rank in range(n)]
    try:
        ports[1].close()
        assert [each.find_ended(range(n)) for each in ports if each.rank != 1] == [{1}] * (n - 1)
        return max(each.store.requests.total() for each in ports)
    finally:
        for each in ports:
            each.close()


def test_the_store_requests_to_find_a_death_do_not_grow_with_the_workers():
    assert most_requests_to_find_a_death(32) == most_requests_to_find_a_death(4)


class Noting(WatchedStore):
    """Notes the different requests. How often a wait repeats one depends on the machine's speed."""

    def __init__(self, store):
        self.requests = requests = set()

        class Inner:
            def __getattr__(self, name):
                return lambda keys, *more: (requests.add((name, str(keys))), getattr(store, name)(keys, *more))[1]

        super().__init__(Inner(), str, TIMEOUT)


def starts_and_recovers(rank, size, store):
    os.environ["TORCH_GLOO_LAZY_INIT"] = "1"
    noting = Noting(dist.FileStore(store.removeprefix("file://"), -1))
    meeting = PortRendezvous(Liveness(noting, rank, "127.0.0.1", size), TIMEOUT)
    transport = meeting.connect(tuple(meeting.agree(rank, range(size))))
    if rank == size - 1:
        os.kill(os.getpid(), signal.SIGKILL)
    with pytest.raises(gossip.PeerError):
        transport.barrier()
    abort_connections()
    assert meeting.connect(tuple(meeting.agree(rank, range(size)))).gather(rank) == list(range(size - 1))
    return len(noting.requests)


@pytest.mark.integration
def test_the_store_requests_of_a_start_and_a_recovery_do_not_grow_with_the_workers(tmp_path):
    few, many = (median(values(launch(starts_and_recovers, n, tmp_path)[:-1])) for n in (4, 12))
    assert many < few + 8  # one request for each worker would add 8 to each of the two meetings
