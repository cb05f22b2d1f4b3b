"""Hosts in network namespaces, whose names resolve to loopback: healthy workers train together, or are told why they cannot."""

import contextlib
import io
import os
import signal
import socket

import pytest
import torch
import torch.distributed as dist

import gossip
import graphs
from experiments import doctor
from gossip.membership import detectors
from gossip.membership.detectors import Liveness
from tests import netlab
from tests.support import PATIENCE, launch, until, values
from tests.support.elastic import Cluster
from tests.support.timing import Clock

PORT = 29500


@pytest.fixture
def hosts():
    if reason := netlab.unavailable():
        pytest.skip(reason)
    with netlab.bridged(5, eth1=True) as made:
        yield made


@pytest.mark.integration
def test_elastic_workers_with_two_interfaces_train_together(hosts, tmp_path):
    with Cluster(tmp_path, 3, hosts=hosts, method="allreduce", interface="eth0,eth1") as cluster:
        cluster.found(0, 1, 2)
        cluster.stop(1)
        cluster.start(1)
        cluster.finish()


def loses_worker_2(rank, size, store, hosts):
    hosts.enter(rank, "eth0,eth1")
    gossip.connect(rank, size, f"tcp://{hosts.address(0)}:{PORT}")
    x = torch.nn.Parameter(torch.zeros(2))
    optimizer = gossip.wrap(torch.optim.SGD([x], lr=0.1), gossip.AllReduce(), graphs.complete(size), on_loss="continue")
    for step in range(6):
        if (rank, step) == (2, 3):
            os.kill(os.getpid(), signal.SIGKILL)
        x.grad = torch.ones(2)
        optimizer.step()
    members = list(optimizer.members)
    gossip.disconnect()
    return members


@pytest.mark.integration
def test_workers_with_two_interfaces_continue_after_worker_failure(hosts, tmp_path):
    outcomes = launch(loses_worker_2, 4, tmp_path, hosts)
    assert values([outcomes[rank] for rank in (0, 1, 3)]) == [[0, 1, 3]] * 3


@pytest.mark.integration
def test_elastic_workers_on_the_host_of_the_store_publish_an_address_that_others_reach(tmp_path):
    if reason := netlab.unavailable():
        pytest.skip(reason)
    with netlab.bridged(2) as hosts, Cluster(tmp_path, 3, hosts=hosts, method="allreduce") as cluster:
        for rank, name in enumerate(("127.0.1.1", "localhost")):
            cluster.start(rank, host=1, store=f"tcp://{name}:{cluster.server.port}", min_workers=2, start_after=0)
        cluster.settle()
        cluster.start(2, host=0)
        cluster.finish()


@pytest.mark.integration
def test_unreachable_workers_cannot_join_and_members_log_it(hosts, tmp_path):
    with Cluster(tmp_path, 4, hosts=hosts, method="ring") as cluster:
        cluster.found(0, 1)
        hosts.reject(3, 0), hosts.reject(3, 1)
        on_loopback, behind_firewall = cluster.spawn(2, interface="lo"), cluster.spawn(3)
        assert on_loopback.wait() == behind_firewall.wait() == 1
        assert "127.0.0.1 is a loopback address" in on_loopback["error"]
        assert "Set GLOO_SOCKET_IFNAME" in on_loopback["error"]
        assert "Worker 3 cannot reach worker 0" in behind_firewall["error"]
        assert "open all ephemeral TCP ports" in behind_firewall["error"]
        cluster.finish()
        assert "could not enter the run" in cluster.workers[0].log
        assert "at step" not in cluster.workers[0].log


@pytest.mark.integration
def test_initial_workers_fail_if_they_reach_only_the_store(hosts, tmp_path):
    with Cluster(tmp_path, 3, hosts=hosts, method="allreduce", interface="lo", min_workers=3) as cluster:
        for founder in [cluster.spawn(rank) for rank in range(3)]:
            assert founder.wait() == 1
            assert "is a loopback address" in founder["error"]
            assert founder["entered"] is None


@pytest.mark.slow
@pytest.mark.parametrize("method", ["ring", "live"])
def test_disconnected_worker_fails_and_the_others_continue(method, hosts, tmp_path):
    with Cluster(tmp_path, 3, hosts=hosts, method=method, timeout=8) as cluster:
        cluster.found(0, 1, 2)
        hosts.plug(2, False)
        cut_off = cluster.workers.pop(2)
        assert cut_off.wait() == 1
        assert "PeerError" in cut_off["error"].splitlines()[-1]
        cluster.finish()


def examines(rank, size, store, hosts, interfaces):
    """As under a launcher whose master is host 0, which knows itself by loopback, and has two ranks."""
    hosts.enter(max(0, rank - 1), interfaces[rank])
    master = "127.0.1.1" if rank < 2 else hosts.address(0, interface=1)
    os.environ |= {"RANK": str(rank), "WORLD_SIZE": str(size), "MASTER_ADDR": master, "MASTER_PORT": str(PORT)}
    os.environ["TORCHELASTIC_USE_AGENT_STORE"] = "True"
    if rank == 0:
        examines.store = dist.TCPStore("127.0.0.1", PORT, is_master=True, wait_for_workers=False)
    with contextlib.redirect_stdout(io.StringIO()) as output, contextlib.redirect_stderr(output):
        status = doctor.main(["device=cpu", f"timeout={PATIENCE / 2:g}"])
    return status, output.getvalue()


@pytest.mark.integration
def test_ranks_on_the_master_take_the_interface_that_leads_to_the_others(hosts, tmp_path):
    (status, output), *_ = values(launch(examines, 3, tmp_path, hosts, [None] * 3))
    assert status == 0, output
    assert output.count("interface eth1") == 3
    assert "network: ok, 2 hosts" in output
    assert "other hosts cannot reach localhost by name" in output


@pytest.mark.integration
@pytest.mark.parametrize("interface", ["lo", "eth0,lo"])
def test_doctor_names_an_unreachable_rank_at_every_rank(interface, hosts, tmp_path):
    for status, output in values(launch(examines, 3, tmp_path, hosts, ["eth0", interface, "eth0"])):
        assert status == 1
        assert "Rank 2 on localhost cannot reach rank 1 on localhost at 127.0.0.1" in output
        assert "loopback address" in output


@pytest.mark.parametrize("patient", [False, True])
def test_closed_port_counts_as_death_only_after_heartbeats_stop(patient, monkeypatch):
    monkeypatch.setattr(detectors, "time", clock := Clock())
    store = dist.HashStore()
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        store.append("ports", f"1 127.0.0.1 {closed.getsockname()[1]} another-host;")
        ports, other = Liveness(store, 0, "127.0.0.1", 2, patient), detectors.Heartbeats(store, 1)
        try:
            for _ in range(12):
                other.beat()
                assert ports.find_dead() == []
                clock.now += detectors.QUIET_SECONDS / 4
            assert ports.find_dead() == []
            clock.now += detectors.QUIET_SECONDS
            until(lambda: ports.find_dead() == [1])
        finally:
            ports.close()
