"""Features of `wrap` that meet: writes to the weights, changes of the members, private parameters and the recorder."""

import time

import pytest
import torch
from torch import nn

import experiments
import gossip
import graphs
from experiments.record import records
from gossip.integrations.training import Training, at_average
from tests.support import launch, until, values
from tests.support.elastic import Cluster


@pytest.fixture
def alone(tmp_path, monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    yield gossip.connect(0, 1, f"file://{tmp_path}/store")
    gossip.disconnect()


def wrapped(algorithm, transport, dtype=torch.float32, **options):
    model = nn.Linear(1, 1, bias=False, dtype=dtype)
    nn.init.zeros_(model.weight)
    model.weight.grad = torch.ones_like(model.weight)
    sgd, graph = torch.optim.SGD(model.parameters(), lr=0.1), graphs.complete(transport.size)
    return model, gossip.wrap(sgd, algorithm, graph, model=model, transport=transport, **options)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("algorithm", [gossip.SGP(), gossip.DiLoCo()])
def test_a_message_in_flight_does_not_undo_or_hide_loaded_weights(alone, algorithm, dtype):
    model, optimizer = wrapped(algorithm, alone, dtype, overlap=True)
    optimizer.step()
    nn.init.constant_(model.weight, 5)
    alone.settle()  # as in disconnect and in the next wrap
    assert model.weight.item() == 5
    optimizer.step()
    assert model.weight.item() == pytest.approx(5, abs=0.5)


@pytest.mark.parametrize("algorithm", [gossip.AllReduce(), gossip.GradientTracking()])
def test_weights_can_be_loaded_into_zero_initialized_model(alone, algorithm):
    model, optimizer = wrapped(algorithm, alone)
    optimizer.step()
    nn.init.constant_(model.weight, 5)
    optimizer.step()
    assert model.weight.item() == pytest.approx(4.9)


def test_weights_loaded_before_the_first_step_can_be_saved(alone, tmp_path):
    model, optimizer = wrapped(gossip.DiLoCo(), alone)
    nn.init.constant_(model.weight, 5)
    gossip.save(tmp_path / "run.pt", optimizer)
    assert gossip.export(tmp_path / "run.pt")["weight"].item() == 5


def test_half_precision_weights_loaded_after_a_live_run_outlast_an_evaluation(alone):
    model, optimizer = wrapped(gossip.DPSGD(), alone, torch.bfloat16, clock="live")
    optimizer.finish()
    nn.init.constant_(model.weight, 5)
    with at_average(optimizer):
        assert model.weight.item() == 5
    assert model.weight.item() == 5


def test_private_head_follows_model_order_and_framework_integration_warns(alone, caplog):
    model = nn.Sequential(nn.Linear(3, 3), nn.Linear(3, 1))
    sgd = torch.optim.SGD([{"params": layer.parameters()} for layer in reversed(model)])
    training = Training(sgd, gossip.PrivateHeads(), graphs.complete, model, 1, {"transport": alone})
    assert training.optimizer.algorithm._shared == [slice(4, 16)]
    assert "keeps private parameters" in caplog.text


def _lost_in_the_average(rank, size, store, folder):
    model, optimizer = wrapped(gossip.AllReduce(), gossip.connect(rank, size, store), on_loss="continue")
    optimizer.step()
    (folder / f"stepped {rank}").touch()
    if rank == 2:
        return until(lambda: len(list(folder.glob("stepped *"))) == size)
    nn.init.constant_(model.weight, rank)  # as if one of them had missed the last average
    with optimizer.average_model():
        pass
    gossip.disconnect()
    return model.weight.item()


@pytest.mark.integration
def test_leaving_average_model_does_not_undo_failure_recovery(tmp_path):
    assert values(launch(_lost_in_the_average, 3, tmp_path, tmp_path)) == [0.5, 0.5, None]


def _clamps_and_records(rank, n, folder, note, **connect):
    gossip.connect(rank, n, elastic=True, **connect)
    model = nn.Linear(1, 1, bias=False)
    nn.init.ones_(model.weight)
    model.register_buffer("observed", torch.zeros(0))
    sgd = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer = gossip.wrap(sgd, gossip.DiLoCo(), graphs.complete(n), model=model, on_loss="continue")
    note(observed=model.observed.tolist())
    record = experiments.Recorder(optimizer, folder / "run")
    while True:
        record.log(rank=rank)
        model.observed, model.weight.grad = torch.ones(2), -torch.ones(1, 1)
        optimizer.step()
        model.weight.data.clamp_(max=1)
        note(members=optimizer.members, steps=optimizer.steps)
        time.sleep(0.05)


@pytest.mark.integration
def test_an_elastic_loop_may_clamp_resize_buffers_and_record(tmp_path):
    with Cluster(tmp_path, 2, _clamps_and_records) as cluster:
        cluster.found(1)
        cluster.start(0)
        for _ in range(3):
            cluster.settle()
        assert cluster.workers[0]["observed"] == [1, 1]
        assert "No worker writes" not in cluster.workers[0].log
        cluster.stop(1)
        cluster.until(lambda: "No worker writes" in cluster.workers[0].log)
    assert {row["train/rank"] for row in records.read(tmp_path / "run").rows} == {1, 0.5}


@pytest.mark.integration
def test_recorded_bits_do_not_fall_when_a_worker_joins(tmp_path):
    with Cluster(tmp_path, 3, _clamps_and_records) as cluster:
        cluster.found(0, 1)
        cluster.until(lambda: cluster.workers[0]["steps"] > 10)
        cluster.start(2)
        for _ in range(3):
            cluster.settle()
    rows = records.read(tmp_path / "run").rows
    assert 1 in [row["train/rank"] for row in rows]
    assert all(later["bits"] >= row["bits"] > 0 for row, later in zip(rows[1:], rows[2:]))
