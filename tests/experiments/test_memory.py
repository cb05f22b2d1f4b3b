"""How many copies of a large model a run holds at its peak, and that the savings change no result."""

import pytest
import torch
from torch import nn

from experiments.data.partition import iid
from experiments.data.supervised.task import Supervised
from experiments.jobs import job
from experiments.record import metrics
from experiments.runners import building
from gossip.oracle.paths import batched, profile
from gossip.state import blocks
from tests.support.allocations import Allocations
from tests.support.configs import config

N, WIDTH, LAYERS = 2, 256, 8
MODEL = 4 * LAYERS * WIDTH * WIDTH  # bytes


def make_model():
    return nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(LAYERS)), nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 2))


@pytest.fixture
def model_is_large(monkeypatch):
    for module, name in ((metrics, "COLUMNS"), (profile, "STREAMED"), (blocks, "BLOCK")):
        monkeypatch.setattr(module, name, 1 << 14)
    monkeypatch.setattr(batched, "LARGE", 0)


def count_copies(folder, *options):
    """The peak of a whole job in model sizes, from building to the last checkpoint."""
    common = f"n={N} rounds=2 evaluate_every=1 batch=4 partition=iid optimizer=adamw track=off progress=false"
    data = torch.randn(16, WIDTH, generator=torch.Generator().manual_seed(0)), torch.arange(16) % 2
    with Allocations(smallest=MODEL // 100) as allocations:
        task = Supervised(make_model, data, data, iid, N, 4)
        job.run(config(*common.split(), "launch.threads=1", *options), folder, objects={"task": task})
    return allocations.peak / MODEL


@pytest.mark.integration
@pytest.mark.usefixtures("model_is_large")
def test_adamw_peak_memory_is_about_four_model_copies_per_worker(tmp_path):
    """Each worker has its model, its gradient and two moments."""
    protocol = "clip=1", "decay_biases=false", "checkpoint_every=1"
    assert 4 * N < count_copies(tmp_path / "first", *protocol) < 4 * N + 3
    # The first gradient comes after a trial pass on a copy of one row, and now the moments exist already.
    assert 4 * N < count_copies(tmp_path / "second", *protocol, "rounds=3", f"resume={tmp_path}/first") < 4 * N + 4


def test_building_large_run_allocates_no_worker_models_but_validates_optimizer(monkeypatch):
    monkeypatch.setattr(building, "LARGEST_TRIAL", MODEL)
    data = torch.ones(32, WIDTH), torch.arange(32) % 2
    objects = {"task": Supervised(make_model, data, data, iid, 8, 4)}
    options = "n=8", "algorithm=choco", "algorithm.gamma=0.1", "optimizer=adamw"
    with Allocations(smallest=MODEL // 100) as allocations:
        building.build(config(*options), objects)
    assert allocations.peak < 3 * MODEL
    with pytest.raises(ValueError, match="Invalid beta"):
        building.build(config(*options, "++optimizer.betas=[2.0,0.9]"), objects)


@pytest.mark.parametrize("counted", [None, torch.tensor([True, False, True])])
def test_chunked_average_and_distances_match_direct_computation(counted, monkeypatch):
    monkeypatch.setattr(metrics, "COLUMNS", 4)
    x = torch.randn(3, 11, generator=torch.Generator().manual_seed(0))
    center = (x if counted is None else x[counted]).double().mean(0, keepdim=True)
    distances = (x - center).square().sum(1)
    found = metrics.measure_consensus(metrics.LocalNetwork(), x, counted)
    torch.testing.assert_close(found, (center.float(), distances, float(center.square().sum())))
    torch.testing.assert_close(metrics.squared_distances(x, center[0], chunk=2), distances)
    torch.testing.assert_close(
        metrics.final_average(metrics.LocalNetwork(), x, 3, counted)[0], center.float().expand(3, -1)
    )
