"""Four hosts with links of 100 Mbit/s: torchrun on each, the network interface found, and the trajectory of one process."""

import os
import re
import subprocess
import sys

import pytest

import gossip
from experiments import train
from experiments.record import records
from tests import netlab
from tests.support import PATIENCE, configs, under_torchrun

N = 4
OPTIONS = (
    *("n=4", "task=quadratic", "task.sigma=0.1", "dtype=float64", "algorithm=choco", "compressor=topk"),
    *("compressor.ratio=0.3", "algorithm.gamma=0.2", "optimizer=momentum", "rounds=6", "evaluate_every=2", "track=off"),
)
ENV = {"GLOO_SOCKET_IFNAME": "", "PYTHONPATH": str(netlab.ROOT)}


@pytest.fixture(scope="module")
def hosts():
    reason = netlab.unavailable()
    if reason is not None:
        pytest.skip(reason)
    with netlab.bridged(N, "100mbit") as hosts:
        yield hosts


def torchrun(hosts, port, *words, timeout=PATIENCE):
    """What each host's torchrun printed."""
    return netlab.outputs(
        [
            hosts.start(
                i,
                [sys.executable, "-m", "torch.distributed.run", "--nnodes", str(N), "--nproc-per-node", "1"]
                + ["--node-rank", str(i), "--master-addr", hosts.address(0), "--master-port", str(port), *words],
                ENV,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
            )
            for i in range(N)
        ],
        timeout,
    )


@pytest.mark.slow
def test_multi_host_run_matches_single_process_metrics(hosts, tmp_path):
    folder = tmp_path / "hosts"
    torchrun(hosts, 29621, "-m", "experiments.train", *OPTIONS, "launch=workers", f"hydra.run.dir={folder}")
    train.run(configs.config(*OPTIONS, "progress=false"), tmp_path / "here")
    got, expected = records.read(folder), records.read(tmp_path / "here")
    assert got.status["status"] == "done"
    assert [row["round"] for row in got.rows] == [0, 2, 4, 6]
    for one, other in zip(got.rows, expected.rows, strict=True):
        for name in one.keys() - {"seconds"}:
            assert one[name] == pytest.approx(other[name], rel=0, abs=1e-10, nan_ok=True), name


@pytest.mark.slow
def test_own_loop_example_trains_across_hosts(hosts):
    printed = torchrun(hosts, 29622, "-m", "experiments.examples.own_loop")
    found = re.search(r"accuracy ([\d.]+), consensus distance ([\d.e-]+), (\d+) rounds", printed[0])
    assert found, printed
    assert float(found[1]) > 0.8
    assert int(found[3]) == 10 * (375 // 32)


def connects(interface):
    os.environ["GLOO_SOCKET_IFNAME"] = interface
    gossip.connect()


@pytest.mark.integration
def test_unknown_network_interface_error_suggests_gloo_socket_ifname(tmp_path):
    with pytest.raises(AssertionError) as caught:
        under_torchrun(1, tmp_path, connects, "no0")
    said = str(caught.value)
    assert "rank 0 of 1 could not meet the others at 127.0.0.1 by the network interface no0. " in said
    assert "set GLOO_SOCKET_IFNAME on each to the interface that reaches the others" in said
