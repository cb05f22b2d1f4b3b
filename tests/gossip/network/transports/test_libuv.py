"""Real processes under the rules of gloo's transport on macOS, which `tests.support.libuv` imitates."""

import datetime
import gc
import os
import threading

import psutil
import pytest
import torch
import torch.distributed as dist

import gossip
import graphs
from gossip.network.transports.channels import Channel
from gossip.network.transports.errors import PeerError
from gossip.network.transports.gloo import UNUSED_TAG
from tests.support import NEVER, launch, until, values
from tests.support.libuv import imitate_libuv
from tests.support.live_threads import start, step_and_exchange, together

LONG = datetime.timedelta(seconds=NEVER)
# name → the algorithm, the number of parameters, and options of `wrap`
CASES = {
    "short": (lambda: gossip.Choco(compressor=gossip.Sign(bucket=256)), 1000, {}),
    "chunks": (gossip.DPSGD, 2_200_000, {}),
    "variable length": (lambda: gossip.Choco(compressor=gossip.Threshold()), 100_000, {}),
    "overlap": (lambda: gossip.DiLoCo(compressor=gossip.Sign()), 1000, {"overlap": True, "local_steps": 2}),
    "all-reduce": (gossip.AllReduce, 20_000, {}),
}


def wrapped(algorithm, d, size, **options):
    x = torch.nn.Parameter(torch.zeros(d))
    return x, gossip.wrap(torch.optim.SGD([x], lr=0.1), algorithm, graphs.ring(size), **options)


def take_steps(x, optimizer, steps):
    for _ in range(steps):
        x.grad = torch.randn_like(x)
        optimizer.step()


def train_all_cases(rank, size, store, libuv):
    if libuv:
        imitate_libuv()
    sent = []
    send = dist.ProcessGroupGloo.send

    def counted_send(group, tensors, peer, tag):
        if tag < UNUSED_TAG:  # the tags above connect pairs
            sent.append(tensors[0].nbytes)
        return send(group, tensors, peer, tag)

    dist.ProcessGroupGloo.send = counted_send
    gossip.connect(rank, size, store)
    torch.manual_seed(rank)
    results = {}
    for name, (make_algorithm, d, options) in CASES.items():
        x, optimizer = wrapped(make_algorithm(), d, size, **options)
        sent.clear()
        take_steps(x, optimizer, 4)
        results[name] = x.detach().clone(), sent.copy()
    gossip.disconnect()
    return results


def test_lockstep_gives_the_models_of_linux_and_compressed_messages_stay_short(tmp_path):
    runs = [values(launch(train_all_cases, 3, tmp_path, libuv)) for libuv in (False, True)]
    for linux, libuv in zip(*runs):
        for name in CASES:
            assert torch.equal(libuv[name][0], linux[name][0]), name
        for name in ("short", "variable length"):
            assert sum(libuv[name][1]) == sum(16 + length for length in linux[name][1]) > 0, name


def train_live(rank, size, store):
    imitate_libuv()
    gossip.connect(rank, size, store, timeout=NEVER)
    torch.manual_seed(rank)
    x, optimizer = wrapped(gossip.Choco(compressor=gossip.Threshold()), 10_000, size, clock="live")
    take_steps(x, optimizer, 20)
    gossip.disconnect()
    return x.detach()


@pytest.mark.integration
def test_live_workers_with_messages_of_variable_length_end_with_the_same_model(tmp_path):
    first, second = values(launch(train_live, 2, tmp_path))
    assert first.std() > 0.1
    torch.testing.assert_close(first, second)


def exchange_large_models(_rank, _size, _store):
    imitate_libuv()
    before = start(2, 600_000)
    _, x = together(graphs.path(2), lambda worker: step_and_exchange(worker) or worker.finish(rounds=1), before)
    torch.testing.assert_close(x, before.mean(0).expand(2, -1), rtol=0, atol=1e-12)
    gc.collect()
    return threading.active_count(), len(psutil.Process().net_connections("tcp"))


@pytest.mark.integration
def test_finished_live_workers_leave_no_socket_and_few_threads(tmp_path):
    ((threads, sockets),) = values(launch(exchange_large_models, 1, tmp_path))
    assert sockets == 0
    assert threads < 80  # with a piece for every 64 kB, there would be about 300


def lose_last_rank(rank, size, store, algorithm, options):
    imitate_libuv()
    gossip.connect(rank, size, store, timeout=NEVER)
    torch.manual_seed(rank)
    x, optimizer = wrapped(algorithm, 100, size, **options)
    take_steps(x, optimizer, 3)
    if rank == size - 1:
        os._exit(0)
    try:
        take_steps(x, optimizer, 3)
    except PeerError as error:
        return str(error)
    gossip.disconnect()
    return x.detach()


@pytest.mark.integration
@pytest.mark.parametrize(("algorithm", "whom"), [(gossip.DPSGD(), "rank 1"), (gossip.AllReduce(), "another rank")])
def test_a_dead_peer_ends_the_wait_before_the_timeout(algorithm, whom, tmp_path):
    error, _ = values(launch(lose_last_rank, 2, tmp_path, algorithm, {}))
    assert f"rank 0 lost {whom} " in error
    assert "(connection closed)" in error


@pytest.mark.integration
@pytest.mark.parametrize("clock", ["lockstep", "live"])
def test_survivors_continue_before_the_timeout(clock, tmp_path):
    options = {"on_loss": "continue", "clock": clock}
    first, second, _ = values(launch(lose_last_rank, 3, tmp_path, gossip.DPSGD(), options))
    assert torch.cosine_similarity(first, second, dim=0) > 0.5  # independent models would have about 0


def use_channel(rank, size, store):
    imitate_libuv()
    shared = dist.FileStore(store.removeprefix("file://"))
    channel = Channel(shared, rank, size, NEVER, lazy=False)
    group = channel.group
    if rank == 2:
        os._exit(0)
    until(lambda: group.has_lost(2))
    assert not group.has_lost(1 - rank)
    if rank == 0:
        for work in [group.send([torch.ones(length)], 1, 0) for length in (2, 0, 3)]:
            work.wait(LONG)
        shared.set("sent", "yes")
        with pytest.raises(RuntimeError, match="connection closed"):
            group.send([torch.ones(4)], 1, 0).wait(LONG)
        shared.set("noticed", "yes")
        return None
    buffers = torch.zeros(3, 3)
    works = [group.recv([row], 0, 0) for row in buffers]
    shared.wait(["sent"])  # the sends complete although this rank does not wait for them yet
    channel.wait(works, [(0,)] * 3, NEVER)
    with pytest.raises(RuntimeError, match="at most 12 bytes, but got one of 16"):
        group.recv([torch.zeros(3)], 0, 0).wait(LONG)
    with pytest.raises(RuntimeError, match="Timed out"):
        group.recv([torch.zeros(3)], 0, 1).wait(datetime.timedelta(milliseconds=1))
    shared.wait(["noticed"])
    return buffers.tolist()


@pytest.mark.integration
def test_short_messages_arrive_in_order_despite_a_dead_third_rank_and_a_timeout_closes_the_group(tmp_path):
    assert values(launch(use_channel, 3, tmp_path))[1] == [[1, 1, 0], [0, 0, 0], [1, 1, 1]]
