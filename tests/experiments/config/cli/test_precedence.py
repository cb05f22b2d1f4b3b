"""Which of a typed option and a recipe file's applies."""

from pathlib import Path

import pytest

from experiments import tune
from experiments.config.cli.command_line import translate_arguments
from experiments.config.options import make_config
from experiments.config.sweeps.sweep import find_varied_overrides, read_jobs
from experiments.config.validation.schema import CONF
from experiments.record import records
from tests.releases.recipes import FILES, SMALL
from tests.support.command import here  # noqa: F401

MORE = {
    "choco.yaml": "algorithm: choco\nalgorithm.gamma: 0.3\noptimizer: {lr: 0.25, momentum: 0.5}\nn: 8\nepochs: 2",
    "own.yaml": "task.model.hidden: [16]\ntask.model: models.py:net",
    "grid.yaml": "hydra.sweeper.params: {optimizer.lr: '0.01,0.1'}",
    "width.yaml": "task.model.hidden: [16]",
}


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, text in (FILES | MORE).items():
        Path(name).write_text(text)


def config_of(command):
    return make_config(translate_arguments(command.split(), CONF))


def test_typed_options_win_over_keys_and_values_in_any_order(caplog):
    typed = "optimizer.lr=0.01 n=4 rounds=3 algorithm=dpsgd"
    config = config_of(f"{typed} +optimizer.momentum=0.9 recipe=choco.yaml")
    assert config == config_of(f"{typed} optimizer.momentum=0.9")
    assert config == config_of(f"recipe=choco.yaml {typed} optimizer.momentum=0.9")
    assert "algorithm.gamma=0.3 of recipe=choco.yaml is not used" in caplog.text


def test_a_list_warns_only_of_the_typed_values_that_it_changes():
    with pytest.warns(UserWarning, match="optimizer.lr=0.01 is replaced by optimizer.lr=0.2 of recipe=wide.yaml"):
        assert config_of("optimizer.lr=0.01 recipe=wide.yaml")["optimizer"]["lr"] == 0.2
    for command, rate in {"optimizer.lr=0.2 recipe=wide.yaml": 0.2, "recipe=wide.yaml recipe=keys.yaml": 0.25}.items():
        assert config_of(command)["optimizer"]["lr"] == rate


@pytest.mark.parametrize("recipe", ["keys.yaml", "wide.yaml", "keys.yaml,wide.yaml"])
def test_no_recipe_replaces_the_values_that_define_the_methods_of_a_search(recipe):
    methods = tune.methods(["optimizer.lr=0.01,0.1", f"recipe={recipe}"])
    assert len(methods) == 2 * len(recipe.split(","))
    for name, options in methods.items():
        assert f"optimizer.lr={make_config(options)['optimizer']['lr']}" in name.split()


@pytest.mark.integration
def test_the_jobs_of_a_sweep_follow_the_same_rules(here):  # noqa: F811
    def rates(command, folder):
        here("-m", *command.split(), *SMALL, f"hydra.sweep.dir={folder}")
        return [run.config["optimizer"]["lr"] for run in read_jobs(Path(folder))]

    assert rates("optimizer.lr=0.01,0.1 recipe=keys.yaml", "a") == [0.01, 0.1]
    assert rates("optimizer.lr=0.01,0.1 recipe=keys.yaml,wide.yaml", "b") == [0.01, 0.01, 0.1, 0.1]
    assert find_varied_overrides(Path("b"), ["optimizer.lr=0.1", "recipe=keys.yaml"])[0] == "optimizer.lr=0.1"
    with pytest.warns(UserWarning, match="replaced by optimizer.lr=0.2"):
        assert rates("optimizer.lr=0.01 recipe=keys.yaml,wide.yaml task.model=models.py:net", "c") == [0.01, 0.2]
    assert {run.config["task"]["model"] for run in read_jobs(Path("c"))} == {"models.py:net"}
    for _ in range(2):
        assert rates("recipe=grid.yaml recipe=keys.yaml", "d") == [0.01, 0.1]
    with pytest.warns(UserWarning, match="grid's optimizer.lr=0.01,0.1 is replaced"):
        assert rates("recipe=grid.yaml recipe=wide.yaml", "e") == [0.2]


@pytest.mark.integration
@pytest.mark.parametrize(("began", "rate"), [("recipe=keys.yaml", 0.01), ("++optimizer.lr=0.25", 0.25)])
def test_a_resumed_run_keeps_the_precedence_with_which_it_began(began, rate, here):  # noqa: F811
    common = ["n=2", "track=off", "progress=false", "checkpoint_every=1", "optimizer.lr=0.01"]
    here(*common, began, "rounds=1", "hydra.run.dir=run1")  # 0.9.0 put the file's overrides in its place
    for k in (2, 3):
        here(*common, "recipe=keys.yaml", f"rounds={k}", f"resume=run{k - 1}", f"hydra.run.dir=run{k}")
        assert records.read(f"run{k}").config["optimizer"]["lr"] == rate


@pytest.mark.parametrize(
    ("command", "is_wide"),
    [
        ("recipe=wide.yaml task.model=models.py:net", False),
        ("recipe=width.yaml task/model=models.py:net", False),
        ("task.model=mlp recipe=own.yaml", False),
        ("task.model.hidden=[16] task.model=models.py:net", True),
        ("task.model=models.py:net recipe=width.yaml", True),
        ("recipe=own.yaml task.model=models.py:net", True),
        ("recipe=wide.yaml task.model=mlp", True),
    ],
)
def test_a_recipes_options_do_not_reach_another_model(command, is_wide, caplog):
    model = config_of(command)["task"]["model"]
    assert ("models.py" in str(model)) == ("models.py" in command)
    assert (isinstance(model, dict) and model["hidden"] == [16]) == is_wide
    assert ("is not used" in caplog.text) != is_wide


def test_an_unknown_choice_is_named_before_an_unknown_key():
    with pytest.raises(SystemExit, match=r"task=fashion_mnist: there is no such choice. Did you mean fashion\?"):
        config_of("task=fashion_mnist model=resnet20 n=4")
