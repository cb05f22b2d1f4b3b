"""The commands that take the options of `train` also take its flag --config-dir."""

import sys
from pathlib import Path

import pytest
import yaml

from experiments import export, plan, train, tune
from experiments.config.options import make_config, replace_config_dir
from experiments.data import __main__ as data
from experiments.record import records

FOLDER = "my conf, 2"
SMALL = ["task=quadratic", "n=4", "track=off", "progress=false"]


@pytest.fixture(autouse=True)
def own(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    files = {
        f"{FOLDER}/algorithm/mine.yaml": "_target_: gossip.ExactDiffusion\noptimizer: ${optimizer}\nlazy: true\n",
        f"{FOLDER}/task/mine.yaml": "defaults: [digits]\n",
        f"{FOLDER}/optimizer/mine.yaml": "_target_: torch.optim.SGD\n_partial_: true\nlr: 0.25\n",
        "other/topology/mine.yaml": "_target_: graphs.star\nn: ${n}\n",
    }
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True)
        Path(name).write_text(text)


def run_train(monkeypatch, *words):
    monkeypatch.setattr(sys, "argv", ["train", *words])
    train.cli()


@pytest.mark.parametrize("flag", [["--config-dir", FOLDER], [f"--config-dir={FOLDER}"], ["-cd", FOLDER]])
def test_config_dir_extends_an_existing_search_path(flag):
    words = ["optimizer=mine", *flag, "topology=mine", "hydra.searchpath=[file://other]"]
    found = make_config(replace_config_dir(words))
    assert (found["optimizer"]["lr"], found["topology"]["_target_"]) == (0.25, "graphs.star")


@pytest.mark.parametrize("flag", [["--config-dir", "missing"], ["--config-dir"]])
def test_missing_config_dir_is_reported(flag, capsys):
    assert tune.main(["over={optimizer.lr: [0.1]}", *flag]) == 2
    assert f"{' '.join(flag)} " in (said := capsys.readouterr().err)
    assert "is not a folder" in said


@pytest.mark.integration
def test_tuned_recipe_runs_without_config_dir(monkeypatch):
    words = ["over={optimizer.lr: [0.1, 0.2]}", "algorithm=mine,dpsgd", *SMALL, "rounds=3", "jobs=1", "out=tuned"]
    assert tune.main(["--config-dir", FOLDER, *words]) == 0
    run_train(monkeypatch, "-m", "recipe=tuned/algorithm-mine.yaml,tuned/algorithm-dpsgd.yaml", "hydra.sweep.dir=s")
    ran = [records.read(Path("s", number)).config["algorithm"]["_target_"] for number in "01"]
    assert ran == ["gossip.ExactDiffusion", "gossip.DPSGD"]


@pytest.mark.slow
def test_plan_stores_config_dir():
    words = [
        "links=lan",
        "target=0.15",
        "steps=1",
        "seeds=1",
        "n=2",
        "rounds=4",
        "task=mine",
        "optimizer=mine",
        "out=p",
    ]
    assert plan.main([*words, "--config-dir", FOLDER]) == 0
    planned = yaml.safe_load(Path("p/planned.yaml").read_text())
    assert "task=mine" in planned
    assert make_config(planned)["task"]["_target_"] == make_config(["task=digits"])["task"]["_target_"]


@pytest.mark.integration
def test_data_and_export_find_a_task_in_config_dir(monkeypatch):
    task = ["--config-dir", FOLDER, "task=mine", "n=2"]
    run_train(monkeypatch, *task, "rounds=1", "checkpoint_every=1", "track=off", "progress=false", "hydra.run.dir=r")
    assert data.main([*task, "save=split.json"]) == 0
    assert export.main(["r", *task]) == 0
    assert Path("split.json").exists()
    assert Path("model.pt").exists()
