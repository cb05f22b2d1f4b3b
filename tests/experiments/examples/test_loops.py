"""The example scripts continue after being killed in the middle."""

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import torch

import gossip
from experiments.examples import digits_loop, fashion_loop
from tests.support import PATIENCE, launch, outside, until, values

ROOT = fashion_loop.__file__.rpartition("/experiments/")[0]
# The example, but it stands still after its third evaluation, before it has saved that.
STALLING = """
import threading
import gossip
from experiments.examples import fashion_loop

save = gossip.save
gossip.save = lambda path, optimizer, **more: (
    save(path, optimizer, **more) if optimizer.steps < 9 else threading.Event().wait(3600)
)
fashion_loop.main()
"""


def start(out, program=("-m", "experiments.examples.fashion_loop")):
    words = ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2", *program]
    words += ["--out", str(out), "--samples", "1600", "--test-samples", "100", "--epochs", "2", "--every", "3"]
    with out.with_suffix(".txt").open("a") as said:
        env = {**os.environ, "OMP_NUM_THREADS": "1", "PYTHONPATH": ROOT}
        return subprocess.Popen([sys.executable, *words], env=env, stdout=said, stderr=said)


def curve(out):
    lines = (out / fashion_loop.CURVE).read_text().splitlines()
    return [{k: v for k, v in json.loads(line).items() if k != "seconds"} for line in lines]


@pytest.mark.slow
@pytest.mark.data
def test_killed_and_restarted_script_matches_uninterrupted_run(tmp_path):
    outside.require("fashion")
    killed, unbroken = tmp_path / "killed", tmp_path / "unbroken"
    (tmp_path / "stalling.py").write_text(STALLING)
    process = start(killed, [str(tmp_path / "stalling.py")])
    try:
        until(
            lambda: process.poll() is not None or (killed / fashion_loop.CHECKPOINT).exists() and len(curve(killed)) > 2
        )
        assert process.poll() is None, killed.with_suffix(".txt").read_text()
    finally:
        workers = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
        for pid in (process.pid, *map(int, workers)):  # torchrun's workers have process groups of their own
            os.kill(pid, signal.SIGKILL)
        process.wait()
    assert len(curve(killed)) == 3
    for out in (killed, unbroken):
        process = start(out)
        assert process.wait(PATIENCE) == 0, out.with_suffix(".txt").read_text()
    begun = re.findall(r"begins at step (\d+) of 50", killed.with_suffix(".txt").read_text())
    assert begun == ["0", "6"]
    assert curve(killed) == curve(unbroken)
    assert [row["step"] for row in curve(unbroken)] == [*range(3, 50, 3), 50]


def _digits(rank, size, store, method, out, dies):
    def work_or_die(options, rank):
        if dies and (out / "checkpoint.pt").exists() and "epoch 1" in log.read_text():
            os.kill(os.getpid(), signal.SIGKILL)
        work(options, rank)

    log = out.with_suffix(".txt")
    work, digits_loop.imitate_work = digits_loop.imitate_work, work_or_die
    gossip.connect(rank, size, store)
    sys.argv = ["", "--method", method, "--out", str(out), "--epochs", "3", "--sleep", "0.002", "--slowdown", "5"]
    with log.open("a") as file, contextlib.redirect_stdout(file):
        digits_loop.main()


@pytest.mark.integration
@pytest.mark.parametrize("method", digits_loop.METHODS)
def test_digits_example_continues_after_a_kill_and_exports_the_printed_accuracy(method, tmp_path):
    out = tmp_path / "killed"
    killed = launch(_digits, 4, tmp_path, method, out, True)
    assert -signal.SIGKILL in [outcome.exitcode for outcome in killed], killed
    values(launch(_digits, 4, tmp_path, method, out, False))
    epochs, accuracies = zip(*re.findall(r"epoch (\d): accuracy ([\d.]+)", out.with_suffix(".txt").read_text()))
    assert epochs == ("1", "2", "3")
    model = digits_loop.build_model().eval()
    model.load_state_dict(exported := torch.load(out / "model.pt"))
    _, (inputs, labels) = digits_loop.load_data(digits_loop.parse_options(["--out", str(out)]), 0, 1)
    accuracy = (model(inputs).argmax(1) == labels).float().mean()
    assert f"{accuracy:.4f}" == accuracies[-1]
    assert accuracy > 0.9
    if method != "adpsgd":
        values(launch(_digits, 4, tmp_path, method, tmp_path / "unbroken", False))
        torch.testing.assert_close(exported, torch.load(tmp_path / "unbroken" / "model.pt"), rtol=0, atol=0)
