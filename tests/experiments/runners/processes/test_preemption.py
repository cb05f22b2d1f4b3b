"""The command saves on SIGTERM to all its processes, and continues from there as if nothing had happened."""

import os
import signal
import sys

import pytest
import torch

from experiments import train
from experiments.record import records
from gossip import checkpoint
from tests.support import PATIENCE, slow_unless, until
from tests.support.configs import config
from tests.support.elastic import running

WORDS = ["task=quadratic", "n=3", "track=off", "progress=false", "evaluate_every=1000000", "dtype=float64"]


@pytest.mark.integration
@pytest.mark.parametrize(
    "launch",
    [
        slow_unless(not i, words)
        for i, words in enumerate(["launch=here", "launch=workers", "launch=workers clock=live"])
    ],
)
def test_the_command_saves_on_sigterm(launch, tmp_path):
    folder, long = tmp_path / "run", ["rounds=1000000", "checkpoint_every=1000000", *launch.split()]
    command = [sys.executable, "-m", "experiments.train", *WORDS, *long, f"hydra.run.dir={folder}"]
    with running(command, tmp_path / "output") as process:
        until(
            lambda: (folder / records.METRICS).exists() and (folder / records.METRICS).read_text().count("\n") > 1, 250
        )
        os.killpg(process.pid, signal.SIGTERM)
        assert process.wait(PATIENCE) == 143, (tmp_path / "output").read_text()
    assert records.read(folder).status["status"] == "interrupted"
    if "live" in launch:
        assert sum(checkpoint.read(folder / f"live-{worker}.pt")["steps"] for worker in range(3)) > 0
        return
    table = checkpoint.read(folder / "checkpoint.pt")
    whole = train.run(config(*WORDS, f"rounds={table['round']}"), tmp_path, keep=True)
    torch.testing.assert_close(table["leaves"]["x"], whole[-1], rtol=0, atol=1e-10)
