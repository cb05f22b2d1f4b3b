"""A typed option replaces the axis of a config's grid, however the two are spelled."""

import json
from pathlib import Path

import pytest

from experiments._migrations import stored_precedence
from experiments.config.sweeps.sweep import read_jobs
from tests.support.command import here  # noqa: F401

pytestmark = pytest.mark.integration


@pytest.fixture
def sweep(here, tmp_path, monkeypatch):  # noqa: F811
    """Run a sweep whose studies `a` and `b` have one axis, and return each job's value of a key."""
    monkeypatch.chdir(tmp_path)
    Path("conf/study").mkdir(parents=True)

    def run(axis, typed, key):
        for name in "ab":
            Path(f"conf/study/{name}.yaml").write_text(f"hydra:\n  sweeper:\n    params:\n      {axis}\n")
        here(*f"-m --config-dir conf {typed} n=2 rounds=1 track=off progress=false hydra.sweep.dir=out".split())
        jobs = read_jobs(Path("out"))
        assert json.loads(Path("out/sweep.json").read_text())["jobs"] == len(jobs)
        return [job.config[key] for job in jobs]

    return run


@pytest.mark.parametrize(
    ("axis", "typed", "seeds"),
    [
        ("seed: 1,2", "study=a ++seed=3", [3]),
        ("++seed: 1,2", "study=a seed=3,4", [3, 4]),
        ("++seed: 1,2", "study=a ++seed=3", [3]),
        ("+k: 1,2", "study=a k=3,4 seed=${k}", [3, 4]),
        ("task.model: mlp,cnn", "study=a task.model=mlp", [0]),
        ("task.model: mlp,cnn", "study=a,b task/model=mlp", [0, 0]),
    ],
)
def test_a_typed_option_replaces_the_axis(sweep, axis, typed, seeds):
    assert sweep(axis, typed, "seed") == seeds
    assert sweep(axis, typed, "seed") == seeds  # continued


def test_a_typed_mapping_merges_with_the_choices_of_the_axis(sweep):
    (task,) = sweep("task/model: mlp", "study=a task.model={hidden:[8]}", "task")
    assert task["model"]["hidden"] == [8]
    assert "task/model=mlp" in json.loads(Path("out/sweep.json").read_text())["overrides"]


def test_an_earlier_sweep_keeps_its_jobs(sweep, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(stored_precedence, "merges_spellings", lambda folder: False)
        assert sweep("++seed: 1,2", "study=a seed=3", "seed") == [3, 3]
    definition = json.loads(Path("out/sweep.json").read_text())
    del definition["merges_spellings"]
    Path("out/sweep.json").write_text(json.dumps(definition))
    for _ in range(2):
        assert sweep("++seed: 1,2", "study=a seed=3", "seed") == [3, 3]
