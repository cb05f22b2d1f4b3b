"""0.15.0 split one-hot targets by their first column. Its runs resume, and none of its results is reused in silence."""

from pathlib import Path

import pytest
import torch

from experiments.config.sweeps.sweep import warn_of_corrections
from experiments.tuning.halving import Tuner
from tests.releases.checkpoints.archive import extract
from tests.releases.one_hot import identify, train

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def stored(tmp_path, monkeypatch):
    monkeypatch.chdir(extract(Path(__file__).parent / "checkpoints/one-hot-0.15.0.tar.xz", tmp_path))


def test_run_keeps_its_split_through_two_resumes():
    with pytest.raises(ValueError, match="nothing to train on"):
        train(rounds=2, folder=None)
    first = train(rounds=4, checkpoint_every=2, resume="run", folder="runs")
    second = train(rounds=6, resume=str(first.folder), folder="runs")
    torch.testing.assert_close(second.models, torch.load("models.pt"))
    assert "began with misread labels" in (first.folder / "run.json").read_text()


def test_checkpoint_without_its_record_keeps_its_split():
    Path("run/metrics.jsonl").unlink()
    torch.testing.assert_close(train(rounds=6, resume="run", folder=None).models, torch.load("models.pt"))


def test_search_repeats_only_the_affected_trials():
    trials = Tuner(memory=Path("trials.jsonl"), metric="eval/average/accuracy", seeds=[0]).trials
    assert identify("classes") in trials
    assert identify("rows") not in trials
    assert "one-hot rows" in trials.outdated[0]
    trials.add(identify("rows"), 0.25)
    assert identify("rows") in trials


def test_continued_sweep_warns_once_a_new_job_has_found_one_hot_rows():
    Path("run").rename("sweep/1")
    assert not warn_of_corrections(Path("sweep"))
    train(rounds=1, seed=0, folder="sweep")
    with pytest.warns(UserWarning, match="one-hot rows"):
        said = warn_of_corrections(Path("sweep"))
    assert not warn_of_corrections(Path("sweep"), said)
