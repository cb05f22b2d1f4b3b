"""PowerSGD and the exact averages in few steps through the command: in processes, resumed, and in simulated seconds."""

import pytest
import torch

from experiments.record import records
from experiments.train import run
from tests.support import configs

pytestmark = pytest.mark.integration

SMALL = "n=5", "rounds=4", "evaluate_every=2", "track=off", "progress=false", "dtype=float64", "task.model.hidden=[8]"


def config(*overrides):
    return configs.config(*SMALL, *overrides)


def test_powersgd_resumes_in_blocks_of_workers(tmp_path):
    powersgd = "recipe=powersgd", "algorithm.by=doubling"
    expected = run(config(*powersgd), tmp_path / "whole", keep=True)
    run(config(*powersgd, "rounds=2", "checkpoint_every=2"), tmp_path / "half")
    blocks = "launch=blocks", "launch.processes=3", f"resume={tmp_path / 'half'}"
    resumed = run(config(*powersgd, *blocks), tmp_path / "resumed", keep=True)
    torch.testing.assert_close(resumed[-1], expected[-1], rtol=0, atol=1e-10)
    numbers = 2 * (8 + 64) + 8 + 2 * (10 + 8) + 10  # the factors of rank 2, and the biases
    messages = 1 + 2 * 4 + 1  # worker 4 to its partner, two steps among four, and back
    for name in ("whole", "resumed"):
        assert records.read(tmp_path / name).rows[-1]["bits"] == pytest.approx(4 * 64 * numbers * messages / 5)


def test_fastest_all_reduce_changes_simulated_seconds_and_bits(tmp_path):
    last = {}
    for average in ("ring", "fastest"):
        run(config("recipe=local_sgd", "cost=wan", f"cost.average={average}"), tmp_path / average)
        last[average] = records.read(tmp_path / average).rows[-1]
    model = 8 * (8 * 65 + 10 * 9) / 12.5e6  # seconds through a card
    saved = 8 * (0.01 + model / 5) - (0.01 + 4 * model)
    assert last["ring"]["simulated"] - last["fastest"]["simulated"] == pytest.approx(4 * saved)
    assert last["fastest"]["bits"] / last["ring"]["bits"] == pytest.approx(
        4 / (8 / 5)
    )  # four whole models, not eight fifths
