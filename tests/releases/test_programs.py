"""Programs of earlier releases keep their meaning, or say that it has changed. `programs.py` has stored their files."""

import json
import os
import shutil
import warnings
from pathlib import Path

import pytest
import torch

import gossip
from experiments import tune
from experiments.compare import compare
from experiments.config.options import make_config, replace_config_dir
from experiments.jobs.job import run
from tests.releases import programs
from tests.releases.checkpoints.archive import extract
from tests.support import launch, values

AFFECTED = {"0.6.0": {"sorted", "encoded"}, "0.7.0": {"sorted"}}  # the tasks whose partitions were corrected since


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture(params=AFFECTED)
def release(request, tmp_path):
    extract(programs.FOLDER / f"{request.param}.tar.xz", tmp_path)
    return request.param


@pytest.mark.parametrize(("group", "name"), [("study", "demo_straggler"), ("recipe", "choco_sign")])
@pytest.mark.parametrize("is_primary", [False, True])
def test_a_study_or_recipe_in_a_config_loads_its_file_or_is_a_label(group, name, is_primary):
    def compose(folder, line="", default=""):
        Path(folder, "experiment").mkdir(parents=True)
        if is_primary:
            Path(folder, "lab.yaml").write_text(f"defaults: [train, _self_, {default}]\n{line}")
        else:
            Path(folder, "experiment/lab.yaml").write_text(f"# @package _global_\ndefaults: [{default}]\n{line}")
        choice = ["--config-name", "lab"] if is_primary else ["+experiment=lab"]
        return make_config(replace_config_dir(["--config-dir", folder, *choice]))

    loaded = make_config([f"{group}={name}"])
    if group == "study":
        with pytest.raises(ValueError, match="may be a label or the built-in study"):
            compose("plain", f"{group}: {name}")
    else:
        assert compose("plain", f"{group}: {name}") == loaded
    assert compose("loading", f"{group}: {name}", f"override /{group}: {name}") == loaded
    assert compose("labelling", f"{group}: my_{name}") == make_config([]) | {group: f"my_{name}"}


def test_backups_are_replaced_after_a_rollback(release):
    names = ["ck.pt", "ck.1.pt", "ck.2.pt"]
    for age, name in enumerate(names):
        os.utime(name, (1000 - age, 1000 - age))
    shutil.copy("ck.1.pt", "ck.pt")
    with programs.connected() as transport:
        model, optimizer = programs.wrap_body(transport)
        assert gossip.load("ck.pt", optimizer) == {"step": 2}
        programs.train_and_save(model, optimizer, steps=10)
        assert [gossip.load(name, optimizer)["step"] for name in names] == [10, 9, 8]


@pytest.mark.filterwarnings("ignore:A checkpoint of n=")
@pytest.mark.parametrize("average", [False, True])
@pytest.mark.parametrize("is_registered", [False, True])
def test_a_body_loads_under_a_head_of_another_size(caplog, average, is_registered):
    with programs.connected() as transport:
        first, saving = programs.wrap_body(transport)
        second, loading = programs.wrap_body(transport, classes=5)
        if is_registered:
            saving.register_state(head=first.head)
            loading.register_state(head=second.head)
        programs.train_and_save(first, saving, steps=1)
        head = second.head.weight.clone()
        exported = gossip.export("ck.pt", model=second)
        gossip.load("ck.pt", loading, average=average)
    assert torch.equal(second.body.weight, first.body.weight)
    assert torch.equal(second.head.weight, head)
    torch.testing.assert_close(dict(exported), dict(second.state_dict()))
    assert "head.weight has shape (3, 4) as saved and (5, 4) here" in caplog.text


def _average_under_new_head(rank, size, store, folder):
    os.chdir(folder)
    transport = gossip.connect(rank, size, store)
    model, optimizer = programs.wrap_body(transport)
    model.head.requires_grad_(rank == 1)
    programs.train_and_save(model, optimizer, steps=1)
    model, optimizer = programs.wrap_body(transport, classes=5)
    head = model.head.weight.clone()
    with warnings.catch_warnings(action="ignore"):
        gossip.load("ck.pt", optimizer, average=True, strict=False)  # rank 0 has another frozen head
    gossip.disconnect()
    return torch.equal(model.head.weight, head)


@pytest.mark.integration
def test_a_new_head_is_kept_if_only_some_workers_saved_the_former(tmp_path):
    assert list(values(launch(_average_under_new_head, 2, tmp_path, tmp_path))) == [True, True]


@pytest.mark.integration
def test_a_continued_search_keeps_its_objective(release):
    files = [Path("convex/trials.jsonl"), Path("convex/all.yaml")]
    stored = [file.read_text() for file in files]
    said = []
    assert tune.main(programs.CONVEX_SEARCH, said.append) == 0
    assert [file.read_text() for file in files] == stored
    assert ("pass metric=eval/average/suboptimality" in "".join(said)) == (release == "0.6.0")


@pytest.mark.integration
@pytest.mark.parametrize("name", programs.COLLATES)
def test_only_affected_tasks_get_two_rows_new_trials_and_a_warning(release, name):
    is_affected = name in AFFECTED[release]
    run(make_config(programs.run_options(name), rounds=2, seed=1), Path(name, "1"))
    assert len(compare(name, figure=False).rows) == 1 + is_affected
    assert tune.main(programs.search_options(name)) == 0
    assert len(Path(f"{name}_search/trials.jsonl").read_text().splitlines()) == 1 + is_affected
    said = []
    run(make_config(programs.run_options(name), rounds=3, resume=f"{name}/0"), Path("resumed"), say=said.append)
    assert ("later values are not comparable" in "".join(said)) == is_affected


def test_former_runs_without_a_collate_function_share_a_row(tmp_path):
    for release in AFFECTED:
        extract(programs.FOLDER / f"{release}.tar.xz", tmp_path / release)
    for name, count in (("plain", 1), ("encoded", 2)):
        assert len(compare([f"{release}/{name}" for release in AFFECTED], figure=False).rows) == count


@pytest.mark.integration
def test_a_resumed_task_object_warns_of_another_split(release, capsys):
    pytest.importorskip("datasets")
    programs.train_language_model(3, "language")
    assert ("test_rows='last'" in "".join(capsys.readouterr())) == (release == "0.6.0")
    same = programs.train_language_model(3, "language", test_rows="last" if release == "0.6.0" else "spread")
    assert same["eval/average/loss"] == pytest.approx(json.loads(Path("loss.json").read_text()), rel=1e-5)
    assert "warning" not in "".join(capsys.readouterr())
    programs.train_language_model(4, str(same.folder), test_rows="spread" if release == "0.6.0" else "last")
    assert "another test set" in "".join(capsys.readouterr())
