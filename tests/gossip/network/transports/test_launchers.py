"""`connect` under plain python, under `mp.spawn`, and with a launcher whose settings are incomplete."""

import copy
import os
import socket

import pytest
import torch
import torch.distributed as dist

import gossip
import graphs
from tests.support import launch, values


@pytest.fixture(autouse=True)
def disconnected():
    yield
    gossip.disconnect()


def train(model, optimizer, rank=0):
    for inputs in torch.randn(5, 4, 3, generator=torch.Generator().manual_seed(rank)):
        optimizer.zero_grad()
        model(inputs).square().mean().backward()
        optimizer.step()


@pytest.mark.parametrize(
    "algorithm", [gossip.DPSGD(), gossip.ADPSGD(), gossip.AllReduce()], ids=lambda a: type(a).__name__
)
def test_script_without_launcher_trains_alone_and_warns(algorithm, caplog):
    model = torch.nn.Linear(3, 1)
    plain = copy.deepcopy(model)
    train(plain, torch.optim.SGD(plain.parameters(), lr=0.1))

    transport = gossip.connect()
    optimizer = gossip.wrap(torch.optim.SGD(model.parameters(), lr=0.1), algorithm, graphs.ring(1), model=model)
    train(model, optimizer)
    optimizer.finish()
    with optimizer.average_model():
        torch.testing.assert_close(model.state_dict(), plain.state_dict())
    assert (transport.rank, transport.size) == (0, 1)
    assert caplog.text.count("it trains alone") == 1
    assert not {"RANK", "WORLD_SIZE", "MASTER_ADDR"} & set(os.environ)


def test_a_single_worker_that_was_asked_for_gets_no_warning(monkeypatch, caplog):
    monkeypatch.setenv("MASTER_ADDR", "127.0.0.1")
    assert gossip.connect(0, 1).size == 1
    assert not caplog.text


@pytest.mark.parametrize(
    "variables",
    [
        {"SLURM_PROCID": "0", "SLURM_NTASKS": "4"},  # the script of sbatch
        {"SLURM_PROCID": "0", "SLURM_STEP_NUM_TASKS": "1"},
        {"OMPI_COMM_WORLD_RANK": "0", "OMPI_COMM_WORLD_SIZE": "1"},
    ],
    ids=str,
)
def test_a_job_of_one_process_is_a_single_worker(monkeypatch, variables):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert gossip.connect().size == 1


@pytest.mark.parametrize(
    ("variables", "arguments", "message"),
    [
        ({"WORLD_SIZE": "2"}, (), "RANK is not set.*environment has WORLD_SIZE"),
        ({"LOCAL_RANK": "1"}, (), "RANK is not set.*environment has LOCAL_RANK"),
        ({"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "1"}, (), r"RANK is not set.*connect\(rank, size\)"),
        ({"OMPI_COMM_WORLD_RANK": "0"}, (), "environment has OMPI_COMM_WORLD_RANK"),
        ({"PMI_SIZE": "2"}, (), "environment has PMI_SIZE"),
        ({"SLURM_PROCID": "1"}, (), "environment has SLURM_PROCID"),
        ({"RANK": "0"}, (), "set RANK, WORLD_SIZE, MASTER_ADDR and MASTER_PORT"),
        ({}, (1,), "WORLD_SIZE is not set"),
        ({}, (0, 2), "MASTER_ADDR is not set"),
        ({"MASTER_ADDR": "127.0.0.1"}, (0, 2), "MASTER_PORT is not set"),
    ],
    ids=str,
)
def test_incomplete_settings_are_an_error(monkeypatch, variables, arguments, message):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(RuntimeError, match=message):
        gossip.connect(*arguments)
    assert not dist.is_initialized()


def spawned(rank, size, store, port):
    """Like a function of `mp.spawn`, which gets its rank as an argument."""
    os.environ |= {"MASTER_ADDR": "localhost", "MASTER_PORT": str(port)}
    transport = gossip.connect(rank, size)
    model = torch.nn.Linear(3, 1)
    optimizer = gossip.wrap(torch.optim.SGD(model.parameters(), lr=0.1), gossip.DPSGD(), graphs.complete(size))
    train(model, optimizer, rank)
    gossip.disconnect()
    return transport.rank, model.weight.tolist()


@pytest.mark.integration
def test_processes_that_pass_their_rank_meet_at_the_master_address(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    ranks, weights = zip(*values(launch(spawned, 2, tmp_path, port)))
    assert ranks == (0, 1)
    assert weights[0] == weights[1]
