"""Background threads order their kernels with those of the training loop, and the live clock's heartbeats need no stream."""

import threading

import pytest
import torch
import torch.distributed as dist

import gossip
import graphs
from tests.support import emulator, until, values
from tests.support.accelerator import emulated_only, launch_on_accelerator


def train_on_side_streams(rank, size, store, kind):
    seen = []

    class Watched(gossip.DPSGD):
        def receive(self, state, net):
            if threading.current_thread() is not threading.main_thread():
                seen.append(torch.accelerator.current_stream().stream_id)
            return super().receive(state, net)

    transport = gossip.connect(rank, size, store)
    model = torch.nn.Linear(2, 1).to(kind)
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer = gossip.wrap(inner, Watched(), graphs.path(2), transport=transport, clock="live")

    def step():
        optimizer.zero_grad()
        model(torch.ones(2).to(kind)).sum().backward()
        optimizer.step()

    found = []
    for stream in (torch.Stream(kind), torch.Stream(kind), torch.accelerator.current_stream()):
        torch.accelerator.set_stream(stream)
        step()
        with optimizer.live.hold():
            seen.clear()
        until(lambda: step() or len(seen) > 2)
        found.append((stream.stream_id, set(seen)))
    optimizer.finish()
    gossip.disconnect()
    return found


@pytest.mark.integration
def test_live_exchanges_use_current_stream_of_training_loop(tmp_path):
    for found in values(launch_on_accelerator(train_on_side_streams, 2, tmp_path)):
        assert len({stream for stream, _ in found}) == 3
        assert [seen for _, seen in found] == [{stream} for stream, _ in found]


def change_streams_during_exchange(rank, size, store, kind):
    """Rank 1 sends only after rank 0 has changed its stream, so that the sums of rank 0 are launched after that change."""
    transport = gossip.connect(rank, size, store, "gloo")
    signal = transport.store("test")
    schedule = graphs.as_schedule(graphs.complete(2))
    net = gossip.Network(schedule, gossip.Placement.even(2, 2, rank), transport)
    net.background = True
    first, second = torch.Stream(kind), torch.Stream(kind)
    torch.accelerator.set_stream(first)
    x = torch.full((1, 2**24), 2.0 * rank, device=kind)
    if rank == 1:
        signal.wait(["changed"])
    net.send(x)
    assert net._exchange.in_background
    second.wait_stream(first)
    torch.accelerator.set_stream(second)
    if rank == 0:
        signal.set("changed", "now")
    net.receive(x)
    found = x.min().item(), x.max().item()
    gossip.disconnect()
    return found


@pytest.mark.integration
def test_overlapped_sums_are_awaited_on_another_stream(tmp_path):
    assert values(launch_on_accelerator(change_streams_during_exchange, 2, tmp_path)) == [(1.0, 1.0)] * 2


def wait_in_barrier(rank, size, store, kind):
    """Rank 1 waits in a barrier, behind which its answer to rank 0 is stuck."""
    torch.accelerator.set_device_index(rank)
    dist.init_process_group(emulator.nccl.NAME, init_method=store, rank=rank, world_size=size)
    x = torch.nn.Parameter(torch.zeros(100, device=kind))
    optimizer = gossip.wrap(torch.optim.SGD([x], lr=1.0), gossip.ADPSGD(), graphs.path(2), transport=gossip.connect())
    live = optimizer.live
    live._heartbeat.interval = 0.02
    x.grad = torch.full_like(x, -4.0 * rank)
    optimizer.step()
    edge = live.edges[1 - rank]
    heard_at_start = edge.heard

    def has_heard_heartbeats_without_an_answer():
        nonlocal heard_at_start
        if not edge.pending:
            heard_at_start = edge.heard
            live.exchange()
        return edge.pending and edge.heard - heard_at_start > 50 * 8 * live.progress.header_length

    if rank == 0:
        until(has_heard_heartbeats_without_an_answer)
        assert live.step_counts.tolist() == [1, 1]
    dist.barrier()
    report = optimizer.finish()
    gossip.disconnect()
    return report["lost"], x.mean().item()


@emulated_only
@pytest.mark.integration
def test_heartbeats_go_on_while_the_stream_waits_in_a_collective(tmp_path):
    assert values(launch_on_accelerator(wait_in_barrier, 2, tmp_path)) == [({}, 2.0)] * 2
