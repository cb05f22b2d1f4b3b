"""A run on real processes that is killed in its middle goes on, and its record is that of a run that was not."""

import json
import multiprocessing
import os
import sys
import threading
from multiprocessing import forkserver

import pytest

from experiments import train
from experiments.record import records, writing
from experiments.runners import trainer
from tests.support import PRELOADED, configs, until

OPTIONS = (
    *("n=2", "launch=workers", "task=quadratic", "task.sigma=0.1", "algorithm=choco", "compressor=randk"),
    *("compressor.ratio=0.3", "algorithm.gamma=0.2", "optimizer=momentum", "scheduler=cosine", "scheduler.T_max=260"),
    *("optimizer.lr=0.01", "rounds=132", "evaluate_every=7", "checkpoint_every=10", "track=off", "progress=false"),
)


def config(*overrides):
    return configs.config(*OPTIONS, *overrides)


def lines(folder):
    """The record line by line, without wall time."""
    text = (folder / records.METRICS).read_text().splitlines()[1:]
    return [json.dumps({k: v for k, v in json.loads(line).items() if k != "seconds"}, sort_keys=True) for line in text]


def command(folder, address, key):
    """The command in a process of its own, which finds all imports made, and whose workers come from the same fork server."""
    server = forkserver._forkserver
    server._forkserver_address, server.ensure_running = address, lambda: None
    server._forkserver_authkey = key
    forkserver.ensure_running = server.ensure_running
    said = os.open(folder / "said.txt", os.O_CREAT | os.O_WRONLY)
    os.dup2(said, 1)
    os.dup2(said, 2)
    os.chdir(folder)
    sys.argv = ["train", *OPTIONS, f"hydra.run.dir={folder / 'killed'}"]
    log = writing.Writer.log

    def log_until_round_100(writer, row):
        if row["round"] > 100:  # the run must not end before the test has killed it
            threading.Event().wait()
        log(writer, row)

    writing.Writer.log = log_until_round_100
    train.cli()


@pytest.mark.integration
def test_killed_run_resumes_to_same_record_as_uninterrupted_run(tmp_path):
    folder, metrics = tmp_path / "killed", tmp_path / "killed" / records.METRICS
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(PRELOADED)
    forkserver.ensure_running()
    server = forkserver._forkserver
    process = context.Process(target=command, args=(tmp_path, server._forkserver_address, server._forkserver_authkey))
    process.start()
    try:
        until(
            lambda: (
                not process.is_alive()
                or (folder / trainer.CHECKPOINT).exists()
                and metrics.read_bytes().count(b"\n") > 4
            )
        )
        assert process.is_alive(), (tmp_path / "said.txt").read_text()
    finally:
        process.kill()
        process.join()
    assert records.read(folder).status["status"] == "running"
    before = lines(folder)
    assert 4 <= len(before) < 20

    with metrics.open("a") as file:  # a line that the kill tore
        file.write('{"round": 9999, "tra')
    train.run(config(f"resume={folder}"), folder)
    train.run(config(), tmp_path / "unbroken")
    whole = lines(tmp_path / "unbroken")
    assert lines(folder) == whole
    assert len(whole) == 1 + 132 // 7 + 1
    assert records.read(folder).status["status"] == "done"
