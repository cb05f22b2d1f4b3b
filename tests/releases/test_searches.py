"""A search of 0.8.0 or 0.9.0 continues by the rules of its release, and a table keeps its columns."""

import csv
import shutil
from pathlib import Path
from unittest.mock import Mock

import pytest

from experiments import tune
from experiments.compare import compare
from tests.releases import searches
from tests.releases.checkpoints.archive import extract
from tests.support.comparisons import BEHIND, LEADER, write_runs


@pytest.fixture(params=["0.8.0", "0.9.0"])
def release(request, tmp_path, monkeypatch):
    monkeypatch.chdir(extract(searches.FOLDER / f"searches-{request.param}.tar.xz", tmp_path))
    monkeypatch.setattr(tune, "figure", Mock())
    return request.param


def resume(folder, *words):
    """The tuned option, whether the stored trials were enough, and the output."""
    trials = Path(folder, "trials.jsonl")
    stored = trials.read_text()
    said = []
    assert tune.main(words, said.append) == 0
    return Path(folder, "all.yaml").read_text().split()[-1], trials.read_text() == stored, "\n".join(said)


@pytest.mark.integration
def test_a_search_without_its_metric_has_the_objective_that_its_release_chose(release):
    *outcome, said = resume("objective", *searches.OBJECTIVE)
    if release == "0.8.0":
        assert outcome == ["optimizer.lr=0.001", True]
        assert "pass metric=eval/average/suboptimality" in said
    else:
        assert outcome == ["optimizer.lr=0.05", False]
        assert "pass metric=consensus/distance" in said


@pytest.mark.integration
def test_a_stored_step_back_stays_until_it_is_asked_to_be_confirmed(release):
    *outcome, said = resume("stressed", *searches.STRESSED)
    assert outcome == ["optimizer.lr=0.1", True]
    assert "stress_confirm=true" in said
    if release == "0.9.0":
        assert resume("stressed", *searches.STRESSED, "stress_confirm=true")[0] == "optimizer.lr=0.583"


def test_csv_keeps_the_columns_of_a_verdict_that_is_withheld(tmp_path):
    write_runs(tmp_path, "Small", LEADER, change=lambda seed: {"batch": 8})
    write_runs(tmp_path, "Large", BEHIND, megabytes=2.0, change=lambda seed: {"batch": 32})
    table = compare(tmp_path, x="megabytes", by="algorithm", figure=False).table("csv")
    assert [(row["leading"], row["pareto"]) for row in csv.DictReader(table.splitlines())] == [("", "")] * 2


@pytest.mark.integration
def test_a_live_search_of_0_9_keeps_its_handshake_also_after_it_has_grown(tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(tune, "figure", Mock())
    Path("live").mkdir()
    shutil.copy(searches.FOLDER / "live-trials-0.9.0.jsonl", "live/trials.jsonl")
    assert resume("live", *searches.LIVE, "seeds=1")[1]
    assert "keeps clock.eager_bytes=65536" in caplog.text
    assert "clock.eager_bytes=65536" in Path("live/all.yaml").read_text()
    assert [resume("live", *searches.LIVE, "seeds=2")[1] for _ in range(2)] == [False, True]
    assert not resume("live", *searches.LIVE, "seeds=1", "clock.eager_bytes=null")[1]
