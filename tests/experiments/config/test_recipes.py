"""Each recipe runs as a user starts it, with a record. What its algorithm computes is tested elsewhere."""

import sys

import pytest

from experiments.comparison.comparison import compare
from experiments.config.options import make_config
from experiments.jobs import job
from experiments.record import records
from experiments.train import CONF, cli
from tests.support import slow_unless

pytestmark = pytest.mark.integration

RECIPES = sorted(path.stem for path in CONF.glob("recipe/*.yaml"))


@pytest.mark.parametrize("recipe", [slow_unless(recipe == "muloco", recipe) for recipe in RECIPES])
def test_recipes_run(recipe, tmp_path):
    job.run(
        make_config([f"recipe={recipe}", "task=digits", "n=4", "rounds=2", "track=off", "progress=false"]), tmp_path
    )
    assert records.read(tmp_path).status["status"] == "done"


def test_sweep_over_recipe_files_matches_single_runs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    files = {
        "a.yaml": ["recipe=choco_sign", "algorithm.gamma=0.3", "optimizer.lr=0.5", "epochs=9", "rounds=3"],
        "b ü.yml": ["algorithm=sgp", "topology=path", "rounds=2"],
    }
    for name, options in files.items():
        (tmp_path / name).write_text(str(options))
    rest = ["task=quadratic", "n=4", "evaluate_every=300", "optimizer.lr=0.05", "track=off", "progress=false"]

    def sweep(recipes, *flags):
        monkeypatch.setattr(sys, "argv", ["train", *flags, f"recipe={recipes}", *rest, "hydra.sweep.dir=s"])
        cli()
        return [records.read(folder) for folder in records.find(tmp_path / "s")]

    first, _ = sweep("a.yaml,b ü.yml", "-m")
    runs = sweep("b ü.yml,a.yaml,dpsgd", "-m")  # extends it
    assert runs[1].status == first.status
    for run, name in zip(runs, ("b ü.yml", "a.yaml", "dpsgd"), strict=True):
        assert run.complete
        assert run.header["config"] == make_config([*files.get(name, [f"recipe={name}"]), *rest]) | {"recipe": name}
    assert [row["label"] for row in compare("s", by="recipe", figure=False).rows] == ["b ü.yml", "a.yaml", "dpsgd"]
    with pytest.raises(SystemExit, match="has several values, .* Add -m"):
        sweep("a.yaml,dpsgd")
    with pytest.raises(SystemExit, match="recipe=c.yaml: the file cannot be read"):
        sweep("a.yaml,c.yaml", "-m")
    (tmp_path / "c.yaml").write_text("- seed=0,1")
    with pytest.raises(SystemExit, match="c.yaml has seed=0,1"):
        sweep("a.yaml,c.yaml", "-m")


def test_demuon_keeps_its_optimizer_under_a_study_unless_another_is_given(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    study = ["study=benchmark", "task=digits", "n=4", "rounds=2", "progress=false"]
    own = make_config(["recipe=demuon"])["optimizer"]
    assert make_config([*study, "recipe=demuon"])["optimizer"] == own
    chosen = make_config([*study, "recipe=demuon", "optimizer=muon_hidden"])["optimizer"]
    assert chosen["matrices"]["_target_"] == "torch.optim.Muon"
    monkeypatch.setattr(sys, "argv", ["train", "-m", "recipe=demuon,muloco", *study, "hydra.sweep.dir=s"])
    cli()
    demuon, muloco = (records.read(folder).header["config"]["optimizer"] for folder in records.find(tmp_path / "s"))
    assert (demuon, muloco["_target_"]) == (own, "torch.optim.SGD")
