"""The ported DDP script of the manual learns, and resumes every worker from its own state."""

import shlex
import sys

import torch

import gossip
from experiments import export
from tests.support import under_torchrun
from tests.support.guides import blocks, page

TEXT = page("how-to/port-ddp.md")
SCRIPT = blocks(TEXT)[0]
START, RESUME, EXPORT = map(shlex.split, blocks(TEXT, "bash")[0].splitlines())
SIZE = int(START[START.index("--nproc-per-node") + 1])


def _run_script(command):
    sys.argv = command[command.index("train.py") :]
    exec(SCRIPT, {"__name__": "__main__"})


def train(folder, *commands):
    """What rank 0 prints in each command, and the last checkpoint."""
    folder.mkdir()
    printed = [under_torchrun(SIZE, folder, _run_script, command)[0] for command in commands]
    return printed, gossip.checkpoint.read(folder / "run.pt")


def test_a_resumed_run_equals_an_uninterrupted_one(tmp_path, monkeypatch):
    printed, resumed = train(tmp_path / "resumed", START, RESUME)
    (whole,), uninterrupted = train(tmp_path / "whole", [*START, "--steps", "20"])

    assert "".join(printed) == whole
    assert float(whole.split()[-1]) < 0.1  # a uniform guess has the loss 3.47
    torch.testing.assert_close(resumed["leaves"], uninterrupted["leaves"], rtol=0, atol=0)
    models = resumed["leaves"]["x"]
    assert not torch.equal(models[0], models[1])

    monkeypatch.chdir(tmp_path / "resumed")
    assert export.main(EXPORT[2:]) == 0
    assert torch.load("model.pt")["0.weight"].shape == (32, 24)  # the width is that of the first command
