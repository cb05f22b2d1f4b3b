"""A DataLoader starts its processes by a fork server, which runs the main script again and cannot import a task's file."""

import multiprocessing
import re
import subprocess
import sys
from pathlib import Path

import pytest

from experiments.data.models import seeded
from experiments.runners.processes.pool import start_method
from tests.support import PATIENCE
from tests.support.guides import blocks, page

LOOP = blocks(page("how-to/training-loop.md"))[0] + "    gossip.disconnect()\n"
GUARD = 'if __name__ == "__main__":'
TASK = """
import torch
from torch.utils.data import DataLoader

class Points(torch.utils.data.Dataset):
    x = torch.randn(32, 4)

    def __len__(self):
        return len(self.x)

    def __getitem__(self, i):
        return self.x[i], int(self.x[i].argmax())

def count(outputs=None, targets=None):
    return float(sum(len(x) for x, _ in DataLoader(train, 16, num_workers=1)))

train, test = Points(), Points()
assert count() == 32
metrics = {"count": count}

def model():
    return torch.nn.Linear(4, 4)
"""

on_linux = pytest.mark.skipif(sys.platform != "linux", reason="other systems do not fork")


def run_script(folder, *arguments):
    command = [sys.executable, *arguments]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=PATIENCE)


def run_loop(folder, script):
    loader = r"\1torch.utils.data.DataLoader(\2, batch_size=None, num_workers=2)"
    script, count = re.subn(r"(    batches = )(.*)", loader, script)
    assert count == 1
    Path(folder, "train.py").write_text(script, encoding="utf-8")
    return run_script(folder, "train.py")


@pytest.mark.integration
def test_loop_of_the_manual_trains_with_loader_processes(tmp_path):
    result = run_loop(tmp_path, LOOP)
    assert result.returncode == 0, result.stderr
    errors = [float(line.split()[-1]) for line in result.stdout.splitlines()]
    assert len(errors) == 5
    assert errors[-1] < 1e-3


@pytest.mark.integration
def test_copy_of_a_script_without_guard_does_not_connect(tmp_path):
    script = LOOP.replace(GUARD, "if True:").replace("    model = ", "    print('connected', __name__)\n    model = ")
    result = run_loop(tmp_path, script)
    assert result.returncode != 0
    assert result.stdout.splitlines() == ["connected __main__"]
    assert f"Connect and train under `{GUARD}`" in result.stderr


@on_linux
@pytest.mark.integration
def test_task_file_reads_its_own_dataset_in_loader_processes(tmp_path):
    Path(tmp_path, "points.py").write_text(TASK, encoding="utf-8")
    words = ["task=python", "task.path=points.py", "partition=iid", "n=2", "rounds=1", "batch=4", "track=off"]
    result = run_script(tmp_path, "-m", "experiments.train", *words, "hydra.run.dir=run")
    assert result.returncode == 0, result.stderr
    assert 'count": 32.0' in Path(tmp_path, "run", "metrics.jsonl").read_text(encoding="utf-8")


@on_linux
@pytest.mark.parametrize(
    ("chosen", "used"), [(None, "fork"), ("forkserver", "fork"), ("fork", "fork"), ("spawn", "spawn")]
)
def test_code_of_a_task_forks_and_leaves_the_start_method_unchanged(chosen, used):
    with start_method():
        multiprocessing.set_start_method(chosen, force=True)
        assert seeded(0, seeded, 1, multiprocessing.get_start_method) == used
        assert multiprocessing.get_start_method(allow_none=True) == chosen
        assert multiprocessing.get_start_method() == (chosen or "forkserver")
