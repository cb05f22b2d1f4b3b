"""A sweep or search of 0.8.0 or 0.9.0 continues with the options with which it began. `recipes.py` has stored them."""

from pathlib import Path

import pytest

from experiments import tune
from experiments.config.cli.command_line import translate_arguments
from experiments.config.options import make_config
from experiments.config.sweeps.sweep import read_jobs
from experiments.config.validation.schema import CONF
from tests.releases import recipes
from tests.releases.checkpoints.archive import extract
from tests.support.command import here  # noqa: F401

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore:The code has changed")]
QUICK = [("0.8.0", "model"), ("0.9.0", "model"), ("0.9.0", "keys_swept")]
CASES = [pytest.param(*case, marks=() if case in QUICK else pytest.mark.slow) for case in recipes.CASES]


def describe(config):
    model = config["task"]["model"]
    return config["optimizer"]["lr"], model if isinstance(model, str) else tuple(model["hidden"])


@pytest.mark.parametrize(("release", "name"), CASES)
def test_a_stored_sweep_continues_as_it_began(release, name, here, tmp_path, monkeypatch):  # noqa: F811
    monkeypatch.chdir(extract(recipes.FOLDER / f"recipes-{release}.tar.xz", tmp_path))
    before = read_jobs(Path("sweeps", name))
    here(*recipes.sweep(name))
    here(*recipes.sweep(name, seeds="0,1"))
    after = read_jobs(Path("sweeps", name))
    assert [run.status for run in after[::2]] == [run.status for run in before]
    assert [describe(run.config) for run in after[1::2]] == [describe(run.config) for run in before]


@pytest.mark.parametrize(("release", "name"), CASES)
def test_a_stored_search_repeats_no_trial(release, name, tmp_path, monkeypatch):
    monkeypatch.chdir(extract(recipes.FOLDER / f"recipes-{release}.tar.xz", tmp_path))
    trials = Path("searches", name, "trials.jsonl")
    before = trials.read_text()
    assert tune.main(recipes.search(name)) == 0
    assert trials.read_text() == before
    tuned = {describe(make_config([f"recipe={file}"])) for file in trials.parent.glob("*.yaml")}
    assert tuned == {describe(run.config) for run in read_jobs(Path("sweeps", name))}


def test_a_note_names_the_value_of_a_file_that_won_in_0_9(tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    Path("mine.yaml").write_text("optimizer: {lr: 0.02}")
    for same_meaning in ("optimizer.lr=0.02 recipe=mine.yaml", "recipe=mine.yaml optimizer.lr=0.1"):
        translate_arguments(same_meaning.split(), CONF)
    assert not caplog.messages
    assert make_config(translate_arguments(["optimizer.lr=0.1", "recipe=mine.yaml"], CONF))["optimizer"]["lr"] == 0.1
    assert caplog.messages == [
        "optimizer.lr=0.02 of recipe=mine.yaml is not used, because the command line has optimizer.lr=0.1."
    ]
