"""The assumptions that `gossip.network.transports.gloo` lists, in their order, with both ranks of a group in this process."""

import os
import socket
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
import torch.distributed as dist

import gossip
import graphs
from gossip.network.transports import gloo, sockets
from gossip.network.transports.sockets import Sockets
from tests.support import launch, until, values

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="gloo connects lazily on Linux only")


@pytest.fixture(autouse=True)
def two_interfaces(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo,lo")


def sockets_of(store, ranks):
    found = Sockets()
    for record in gloo.published_addresses(store, ranks):
        found.add(record)
    return found


def list_inodes(is_wanted):
    return {os.fstat(each.fileno()).st_ino for _, each in sockets._tcp_sockets() if is_wanted(each)}


def connected_pair(lazy):
    store = dist.HashStore()

    def connect(rank):
        group = gloo.make_group(store, rank, 2, 60, lazy)
        gloo.use_pair_first(group, 1 - rank, 2)
        return group

    with ThreadPoolExecutor(2) as pool:
        return list(pool.map(connect, (0, 1))), sockets_of(store, (0, 1))


def test_lazy_group_starts_without_peers_and_publishes_its_address():
    store = dist.HashStore()
    group = gloo.make_group(store, 1, 3, 60, lazy=True)
    assert sorted(store.list_keys()) == gloo.address_keys([1]) == ["0/1", "1/1"]
    found = sockets_of(store, [1])
    assert (found.find_listener()[1][0], found.count_connections(), group.size()) == ("127.0.0.1", 0, 3)
    assert gloo.connects_lazily.__wrapped__()


@pytest.mark.parametrize("lazy", [False, True])
def test_gloo_opens_one_connection_per_interface_and_closes_on_shutdown(lazy):
    groups, found = connected_pair(lazy)
    assert found.count_connections() == 4  # both ends of two
    ends = list_inodes(lambda each: each in found and not sockets._is_listening(each))
    found.shut_down()
    # A connection that was reset has no peer, so it is no longer counted even before gloo has noticed and closed it.
    until(lambda: not ends & list_inodes(lambda each: True))
    assert (len(ends), found.count_connections()) == (4, 0)
    with pytest.raises(RuntimeError, match="closed|reset"):
        groups[0].recv([torch.empty(1)], 1, gloo.UNUSED_TAG)


@pytest.mark.parametrize("lazy", [False, True])
def test_a_wait_that_times_out_closes_the_connections(lazy):
    groups, found = connected_pair(lazy)
    gloo.ForcedTimeout()(groups[0], [1])
    until(lambda: found.count_connections() == 0)


def test_a_shutdown_spares_another_socket_that_is_about_to_connect():
    groups, found = connected_pair(lazy=False)
    with socket.create_server(("127.0.0.1", 0)) as server, socket.socket() as probe:
        found.shut_down()
        probe.connect(server.getsockname())
        probe.setblocking(False)
        with pytest.raises(BlockingIOError):  # an end of file would tell `Liveness` that the peer has ended
            probe.recv(1)


class WithoutOptions:
    """torch's class without its private parts."""

    def __new__(cls, *arguments, real=dist.ProcessGroupGloo):
        return real(*arguments)


def trains_with_another_gloo(rank, size, store, change):
    if change == "keys":
        gloo.address_keys = lambda ranks: [f"elsewhere/{other}" for other in ranks]
    elif change == "format":
        sockets.pack_address = lambda address: b"another format"
    else:
        dist.ProcessGroupGloo = WithoutOptions
    transport = gossip.connect(rank, size, store)
    x = torch.nn.Parameter(torch.zeros(1))
    optimizer = gossip.wrap(torch.optim.SGD([x], lr=1.0), gossip.AllReduce(), graphs.complete(size))
    x.grad = torch.full_like(x, 2.0 * rank)
    optimizer.step()
    result = gloo.connects_lazily(), transport.lost(), x.item()
    transport.barrier()
    gossip.disconnect()
    return result


@pytest.mark.integration
@pytest.mark.parametrize("change", ["options", "keys", "format"])
def test_unexpected_gloo_behaviour_falls_back_to_eager_connections(change, tmp_path):
    assert values(launch(trains_with_another_gloo, 2, tmp_path, change)) == [(False, False, -1.0)] * 2
