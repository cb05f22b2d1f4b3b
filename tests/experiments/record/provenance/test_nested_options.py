"""An option of a user's class counts, even if it is named like an output option of the command."""

from pathlib import Path
from unittest import mock

import pytest

from experiments import load
from experiments.compare import compare
from experiments.config.options import make_config
from experiments.config.resume import stored_jobs
from experiments.record import records
from experiments.record.provenance.identity import compute_identity
from experiments.record.provenance.roles import OUTPUT, OUTPUT_OF_ANY_CONFIG
from experiments.record.provenance.settings import extract_setting, find_differences, refuse_another_run
from gossip.checkpoint.schema import CheckpointError
from tests.support.comparisons import setting, write

METHOD = """
from dataclasses import dataclass
import gossip

@dataclass(frozen=True)
class Mine(gossip.DPSGD):
    track: bool = False
"""


def make(**options):
    return {"algorithm": {"_target_": "mine.Wrapper", "algorithm": {}, "stages": [options], **options}, "resume": "a"}


@pytest.mark.parametrize("name", sorted({*OUTPUT, "count_idle"}))
def test_only_the_top_level_option_is_ignored(name):
    assert compute_identity(make(**{name: 1})) != compute_identity(make(**{name: 2}))
    whole = make() | {"task": {}, "launch": {}}
    assert compute_identity(whole | {name: 1}) == compute_identity(whole | {name: 2})


@pytest.mark.parametrize("name", sorted({*OUTPUT_OF_ANY_CONFIG, "count_idle"}))
def test_checkpoint_that_lacks_the_option_resumes(name):
    refuse_another_run({"run": make(rate=1)}, make(rate=1, **{name: True}))
    with pytest.raises(CheckpointError, match="rate=1"):
        refuse_another_run({"run": make(rate=1)}, make(rate=2, **{name: True}))


def test_recorders_key_with_the_name_of_a_newer_option_counts():
    assert extract_setting({"algorithm": {}, "keep_best": True})["keep_best"]


def test_copy_of_an_output_option_is_no_difference():
    one, other = ({"progress": value, "task": {"progress": value}} for value in (True, False))
    assert find_differences(one, other) == {}
    assert find_differences(one, other | {"progress": True}) == {"task.progress": (True, False)}


def test_notes_of_a_budget_are_no_setting():
    fitted = {"rounds": "budget", "checkpoint_every": "${rounds}", "dearest_round": "1", "schedule_stretched": "true"}
    assert extract_setting(make_config([]) | {"fitted": fitted})["fitted"] == {"rounds": "budget"}


@pytest.mark.parametrize("name", ["resume", "track", "progress", "checkpoint_every"])
def test_output_option_among_a_scripts_arguments_splits_no_seeds(tmp_path, name):
    for seed in range(3):
        write(tmp_path / str(seed), setting(seed) | {"args": {"epochs": 3, name: "last" if seed == 1 else None}})
    assert [row["runs"] for row in compare(tmp_path, figure=False).rows] == [3]
    assert [row["runs"] for row in compare(tmp_path, by="args", figure=False).rows] == [3]


def test_scripts_flag_track_splits_no_seeds(tmp_path):
    for seed in range(3):
        write(tmp_path / str(seed), setting(seed) | {"args": {"epochs": 3, "track": seed == 1}})
    result = compare(tmp_path, figure=False)
    assert [row["runs"] for row in result.rows] == [3]
    assert any("differ in args.track" in note for note in result.notes)
    assert sorted(row["runs"] for row in compare(tmp_path, by="args.track", figure=False).rows) == [1, 2]
    assert "differ in args.track" in result.table("csv")
    assert list(load(tmp_path).drop_duplicates("run")["args.track"]) == [False, True, False]


def test_key_of_a_plain_dict_gets_a_row_for_each_value(tmp_path):
    for value in (False, True):
        write(tmp_path / str(value), setting() | {"method": {"track": value}}, gain=value / 10)
    assert len(compare(tmp_path).rows) == len(compare(tmp_path, by="method").rows) == 2


@pytest.mark.integration
def test_sweep_gets_a_row_each_and_a_change_on_resume_is_named(here):
    Path("mine.py").write_text(METHOD)
    options = ["task=quadratic", "n=4", "track=off", "checkpoint_every=2", "algorithm=mine.py:Mine"]
    here("-m", *options, "rounds=2", "algorithm.track=false,true", "hydra.sweep.dir=sweep")
    assert len(compare("sweep").rows) == 2
    for job, expected in (("0", ["algorithm.track=False before and True now"]), ("1", [])):
        here(
            *options,
            "rounds=4",
            "algorithm.track=true",
            "evaluate_workers=false",
            f"resume=sweep/{job}",
            f"hydra.run.dir={job}",
        )
        notes = [note.text for note in records.read(job).notes if "other settings" in note.text]
        assert [text.partition(": ")[2] for text in notes] == expected


@pytest.mark.integration
def test_sweep_goes_on_with_another_value_and_names_it(here):
    Path("mine.py").write_text(METHOD)
    options = [
        "-m",
        "task=quadratic",
        "n=4",
        "track=off",
        "rounds=2",
        "algorithm=mine.py:Mine",
        "hydra.sweep.dir=sweep",
    ]
    here(*options, "seed=0")
    with mock.patch.object(stored_jobs.log, "warning") as warning:
        here(*options, "seed=0,1", "algorithm.track=true")
    assert "algorithm.track=False, which is kept" in str(warning.call_args_list)
    assert [records.read(f"sweep/{job}").config["algorithm"]["track"] for job in (0, 1)] == [False, True]


@pytest.mark.integration
def test_change_of_an_option_that_is_named_like_the_length_is_refused_on_resume(here, capsys):
    Path("mine.py").write_text(
        "import graphs\n\ndef make(n, budget=1):\n    return (graphs.path, graphs.ring)[budget - 1](n)\n"
    )
    options = ["task=quadratic", "n=4", "track=off", "checkpoint_every=2", "topology=mine.py:make"]
    here(*options, "rounds=2", "++topology.budget=1", "hydra.run.dir=a")
    with pytest.raises(SystemExit):
        here(*options, "rounds=4", "++topology.budget=2", "hydra.run.dir=b", "resume=a")
    assert "budget=1 before and 2 now" in capsys.readouterr().err
