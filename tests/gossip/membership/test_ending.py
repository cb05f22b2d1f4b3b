"""A finished optimizer frees its threads and sockets, whenever each rank collects its garbage."""

import gc
import os
import threading
from pathlib import Path

import pytest
import torch

import gossip
import graphs
from tests.support import launch, values


def train(transport, **options):
    model = torch.nn.Linear(2, 1)
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer = gossip.wrap(inner, gossip.DPSGD(), graphs.path(2), transport=transport, **options)
    model(torch.ones(2)).sum().backward()
    optimizer.step()
    optimizer.finish()
    return optimizer


def count_ports():
    return sum(thread.name == "gossip liveness" for thread in threading.enumerate())


def wrap_in_a_row(rank, size, store, options):
    transport, held = gossip.connect(rank, size, store), []
    for _ in range(6):
        train(transport, **options)
        gc.collect()
        transport.barrier()
        held.append((threading.active_count(), len(os.listdir("/proc/self/fd"))))
    ports = count_ports()
    gossip.disconnect()
    return held, ports


@pytest.mark.integration
@pytest.mark.skipif(not Path("/proc/self/fd").is_dir(), reason="counts descriptors in /proc")
@pytest.mark.parametrize("options", [{"on_loss": "continue"}, {"clock": "live"}], ids=["continue", "live"])
def test_repeated_wraps_do_not_leak_resources(tmp_path, options):
    for held, ports in values(launch(wrap_in_a_row, 2, tmp_path, options)):
        assert ports == 0
        assert held[-1][0] <= held[1][0] + 1, held
        assert held[-1][1] <= held[1][1] + 3, held


def end_unlike(rank, size, store, dies):
    transport = gossip.connect(rank, size, store)
    kept = [train(transport, on_loss="continue") for _ in range(2)]
    gossip.average_(kept[1])  # it still works after `finish`
    transport.barrier()
    del kept[rank]
    gc.collect()
    ports = count_ports()
    if dies == rank:
        os._exit(0)
    gossip.disconnect()
    return ports, count_ports()


@pytest.mark.integration
@pytest.mark.parametrize("dies", [None, 0, 1])
def test_disconnect_closes_ports_after_ranks_free_different_optimizers(tmp_path, dies):
    outcomes = launch(end_unlike, 2, tmp_path, dies)
    assert set(values([outcome for rank, outcome in enumerate(outcomes) if rank != dies])) == {(1, 0)}
