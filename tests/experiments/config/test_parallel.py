"""A long sweep with the basic launcher says how to use all cores, and that advice works."""

import subprocess
import sys

import pytest

from experiments.config import parallel
from experiments.runners import pool


@pytest.mark.parametrize(
    ("overrides", "left", "seconds", "cores", "at_a_time"),
    [
        ([], 18, 0, 4, 4),
        ([], 3, 30, 4, 3),
        ([], 3, 1, 4, None),
        ([], 1, 900, 4, None),
        ([], None, 900, 4, None),
        ([], 18, 0, 1, None),
        (["launch=workers"], 18, 0, 4, None),
        (["device=cuda"], 18, 0, 4, None),
    ],
)
def test_only_a_long_sweep_on_idle_cores_is_advised(monkeypatch, overrides, left, seconds, cores, at_a_time):
    monkeypatch.setattr(pool, "cores", lambda: cores)
    note = parallel.advise_launcher({"launch": {"kind": "here"}}, overrides, left, seconds)
    assert note.endswith(f"hydra.launcher.n_jobs={at_a_time}") if at_a_time else not note


def test_a_missing_launcher_is_named(monkeypatch):
    monkeypatch.setattr(pool, "cores", lambda: 2)
    monkeypatch.setattr(parallel, "find_spec", lambda name: None)
    assert parallel.advise_launcher({}, [], 8).endswith("pip install hydra-joblib-launcher")


@pytest.mark.slow
@pytest.mark.skipif(pool.cores() < 2, reason="needs two cores")
def test_the_advice_comes_once_and_can_be_followed(tmp_path):
    def sweep(*more):
        words = ["-m", "task=quadratic", "n=4", "rounds=2", "track=off", "progress=false", "seed=range(0,8)", *more]
        command = [sys.executable, "-m", "experiments.train", *words]
        said = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True, timeout=500).stdout
        assert "sweep: 8 done" in said
        return [line for line in said.splitlines() if "one after the other" in line]

    (note,) = sweep("hydra/launcher=basic")
    assert not sweep(*note.partition(" add ")[2].split())
