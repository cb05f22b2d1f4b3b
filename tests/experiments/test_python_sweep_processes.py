"""`experiments.sweep` in other processes, from a script without a `__main__` guard."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import PATIENCE

pytestmark = [pytest.mark.integration, pytest.mark.skipif(sys.platform == "win32", reason="it sends signals")]

SCRIPT = """
import json, os, signal, sys, time
from dataclasses import dataclass
from pathlib import Path
import psutil, torch
import experiments, gossip
from experiments.record import records

print("the script runs")
signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell's background jobs begin with Ctrl-C ignored
torch.set_default_dtype(torch.float64)  # changes the initial weights
SMOOTHING = 0.1


@dataclass(frozen=True)
class Scaled(gossip.Algorithm):
    optimizer: gossip.OptimizerFactory = gossip.sgd
    mixes = ("x",)

    def init(self, x, net):
        return gossip.ModelState(x, gossip.LocalOptimizer(self.optimizer, x))

    def compute(self, state, grad):
        state.opt.step(state.x, SMOOTHING * grad(state.x))
        return state


class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(3, 2)

    def forward(self, x):
        return self.layer(x + SMOOTHING * torch.randn_like(x))


x = torch.randn(32, 3)
data = x, (x[:, 0] > 0).long()
loss = lambda outputs, targets: torch.nn.functional.cross_entropy(outputs, targets, label_smoothing=SMOOTHING)
common = {"train": data, "test": data, "n": 4, "rounds": 3, "batch": 4, "progress": False}
found = {}


def press_ctrl_c():
    for _ in range(1200):
        if any(records.read(folder).complete for folder in records.find(Path("stopped"))):
            os.killpg(0, signal.SIGINT)
            time.sleep(240)
        time.sleep(0.1)


try:
    experiments.sweep(over={"model": [Net, press_ctrl_c]}, n_jobs=2, folder="stopped", **common)
except KeyboardInterrupt as stop:
    found["message"] = stop.__notes__[-1]
    commands = [" ".join(child.cmdline()) for child in psutil.Process().children(recursive=True)]
    found["left"] = [command for command in commands if "resource_tracker" not in command]

algorithms = [Scaled(), "choco", "adpsgd"]
options = {"loss": loss, "scheduler": "cosine", "weight_decay": 0.01, "seed": 1, **common}
runs = experiments.sweep(Net, over={"algorithm": algorithms}, n_jobs=2, **options)
alone = [experiments.run(Net, algorithm=algorithm, **options) for algorithm in algorithms]
found["models"] = [torch.equal(run.models, other.models) for run, other in zip(runs, alone)]
found["records"] = [
    [{key: records.read(run.folder).header.get(key) for key in ("config", "hidden_values")} for run in each]
    for each in (runs, alone)
]
found["own class"] = type(runs[0].model) is Net and Net.forward.__globals__ is globals()

endings = [lambda: os.kill(os.getpid(), signal.SIGKILL), lambda: signal.raise_signal(signal.SIGTERM), lambda: sys.exit(3)]
losses = [lambda *batch, end=end: end() for end in endings]
runs = experiments.sweep(Net, over={"loss": [*losses, loss]}, n_jobs=2, audit=False, **common)
found["survivors"] = [run.folder.name for run in runs]
found["failures"] = [[error, records.read(folder).status["status"]] for folder, error in runs.failures.items()]
print(json.dumps(found))
"""


def test_a_script_sweeps_in_processes_and_survives_their_ends(tmp_path):
    """One interpreter serves all cases, as it takes seconds to start."""
    (tmp_path / "study.py").write_text(SCRIPT)
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[2])}
    options = {"cwd": tmp_path, "env": environment, "start_new_session": True, "timeout": 2 * PATIENCE}
    done = subprocess.run([sys.executable, "study.py"], capture_output=True, text=True, check=False, **options)
    assert done.returncode == 0, done.stderr
    assert done.stdout.count("the script runs") == 1
    found = json.loads(done.stdout.splitlines()[-1])

    [stopped] = tmp_path.glob("stopped/*/*")
    assert str(stopped.relative_to(tmp_path)) in found["message"]
    assert found["left"] == []

    assert found["models"] == [True, True, True]
    assert found["records"][0] == found["records"][1]
    assert found["own class"]

    assert found["survivors"] == ["3"]
    assert all("Its process has died" in error for error, _ in found["failures"]), found["failures"]
    assert len(found["failures"]) == 3
    assert "running" not in [status for _, status in found["failures"]]
