"""What Python 3.11 has stored resumes. Its rows stay apart from newer ones, until `pool=python` joins them."""

import shutil

import pytest
import torch

import experiments
from experiments.record import records
from gossip import checkpoint
from tests.releases.checkpoints.archive import extract
from tests.releases.other_python import ARCHIVE, SCRIPTS, execute

OWN_CODE = [name for name in SCRIPTS if name != "built in"]


@pytest.fixture(scope="module")
def stored(tmp_path_factory):
    folder = extract(ARCHIVE, tmp_path_factory.mktemp("stored"))
    return lambda name: sorted((folder / name).iterdir())


def compare(folders, **options):
    """Return the rows as lists of indices into `folders`, and the notes that speak of Python's versions or of problems."""
    comparison = experiments.compare(folders, figure=False, **options)
    rows = sorted(sorted(folders.index(run.folder) for run in runs) for runs in comparison.members.values())
    return rows, [note for note in comparison.notes if "versions of Python" in note or "problem" in note]


@pytest.mark.parametrize("name", OWN_CODE)
def test_rows_stay_apart_with_one_note_and_pool_joins_them(tmp_path, stored, name):
    settings, script = SCRIPTS[name]
    folders = [*stored(name), *execute(script, (2, 3), tmp_path)]
    pairs = [[index, index + 1] for index in range(0, 4 * settings, 2)]
    rows, [note] = compare(folders)
    assert rows == pairs
    assert "Python 3.11" in note
    assert "pool=python joins them" in note
    assert compare(folders, pool="python") == ([old + new for old, new in zip(pairs, pairs[settings:])], [])
    assert all(len(row) <= 2 * settings for row in compare(folders, by="algorithm")[0])


def test_runs_without_code_of_the_users_share_a_row(tmp_path, stored):
    assert compare([*stored("built in"), *execute(SCRIPTS["built in"][1], (2,), tmp_path)]) == ([[0, 1, 2]], [])


@pytest.mark.parametrize(("name", "old", "new"), [("lambda", "3)", "3, bias=False)"), ("closure", "0.0, 0.5", "0.1,")])
def test_pool_joins_no_runs_whose_records_show_an_edit(tmp_path, stored, name, old, new):
    folders = [*stored(name)[:2], *execute(SCRIPTS[name][1].replace(old, new), (2, 3), tmp_path)]
    assert compare(folders, pool="python")[0] == [[0, 1], [2, 3]]


def test_functions_that_look_alike_are_joined_only_by_their_names(tmp_path, stored):
    script = "sweep('logreg', data, data, loss=lambda o, y: {}cross_entropy(o, y))"
    old = stored("two lambdas")
    new = [execute(script.format(factor), (2,), tmp_path / str(i))[0] for i, factor in enumerate(("", "2 * "))]
    rows, [note] = compare([*old, *new], pool="python")
    assert rows == [[0, 1], [2, 3], [4], [5]]
    assert "Pass a dict" in note
    named = experiments.compare({"once": [*old[:2], new[0]], "twice": [*old[2:], new[1]]}, pool="python", figure=False)
    assert [row["runs"] for row in named.rows] == [3, 3]


@pytest.mark.parametrize("name", OWN_CODE)
def test_run_resumes_with_one_note(tmp_path, stored, name):
    [folder] = execute(SCRIPTS[name][1], (0,), tmp_path, rounds=3, resume=str(stored(name)[0]))
    run = records.read(folder)
    assert [row["round"] for row in run.rows][-2:] == [2, 3]
    texts = [note.text for note in run.notes if "began" in note.text or "resumed" in note.text]
    assert texts == ["the run began under Python 3.11, so an edit of your functions since then would not be noticed"]


def test_resume_names_a_value_that_has_changed(tmp_path, stored):
    script = SCRIPTS["closure"][1].replace("0.0,", "0.1,")
    [folder] = execute(script, (0,), tmp_path, rounds=3, resume=str(stored("closure")[0]))
    assert any("loss.e=0.0 before and 0.1 now" in note.text for note in records.read(folder).notes)


@pytest.mark.parametrize("name", ["lambda", "scheduled"])
def test_checkpoint_resumes_without_its_record(tmp_path, stored, name):
    shutil.copy(stored(name)[0] / "checkpoint.pt", tmp_path)
    folders = [
        *execute(SCRIPTS[name][1], (0,), tmp_path / "resumed", rounds=4, resume=str(tmp_path)),
        *execute(SCRIPTS[name][1], (0,), tmp_path / "whole", rounds=4),
    ]
    torch.testing.assert_close(*(checkpoint.read(folder / "checkpoint.pt")["leaves"]["x"] for folder in folders))


def test_edit_under_one_python_is_refused_also_without_the_record(tmp_path):
    script = SCRIPTS["lambda"][1]
    shutil.copy(execute(script, (0,), tmp_path / "first")[0] / "checkpoint.pt", tmp_path)
    with pytest.raises(ValueError, match="the code behind this hash differ"):
        execute(script.replace("3, 3", "3, 3, True"), (0,), tmp_path / "second", rounds=4, resume=str(tmp_path))
