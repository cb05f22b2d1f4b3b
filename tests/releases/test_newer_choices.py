"""A user's config keeps its meaning when a release adds a built-in choice of the same name."""

import json
import re
from pathlib import Path

import pytest
from hydra.core.config_store import ConfigStore

from experiments.config.cli.recipe_file import read_overrides
from experiments.config.composition.custom_configs import NEWER_CHOICES
from experiments.config.options import compose_cached, replace_config_dir
from experiments.config.validation.schema import CONF
from experiments.record import records
from tests.support.command import here  # noqa: F401

SNAPSHOTS = Path(__file__).parent / "snapshots"
MINE = {"_target_": "torch.optim.lr_scheduler.ExponentialLR", "_partial_": True, "gamma": 0.5}

pytestmark = pytest.mark.filterwarnings("error:.*a built-in config has the same name")


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(name, text):
    path = Path("my_configs", name)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def compose(options):
    return compose_cached(tuple(replace_config_dir(options.split())))


def test_newer_choices_are_those_added_since_0_12():
    older = set(json.loads((SNAPSHOTS / "0.12.0" / "config_keys.json").read_text()))
    shipped = {file.relative_to(CONF).with_suffix("").as_posix() for file in CONF.rglob("*.yaml")}
    assert shipped - older == NEWER_CHOICES
    assert "algorithm/scaffold" in NEWER_CHOICES


@pytest.mark.parametrize("choice", sorted(NEWER_CHOICES))
def test_users_file_wins_over_each_newer_choice(choice):
    write(f"{choice}.yaml", "# @package _global_\ntask: {mine: 777}")
    group, name = re.fullmatch(r"(.+?)/((?:\w*example/)?[^/]+)", choice).groups()
    assert compose(f"--config-dir my_configs {group}={name}").task.mine == 777


@pytest.mark.parametrize(
    "options",
    [
        "hydra.searchpath=[file://my_configs] scheduler=exponential",
        "hydra.searchpath=[pkg://experiments.conf,pkg://my_configs] scheduler=exponential",
        "--config-path my_configs --config-name primary",
        "--config-dir my_configs recipe=my_configs/primary.yaml",
        "--config-dir my_configs scheduler=derived",
    ],
)
@pytest.mark.filterwarnings("ignore:.*experiments.conf is not available")
def test_users_file_wins_however_it_is_chosen(options, monkeypatch, tmp_path):
    write("scheduler/exponential.yaml", json.dumps(MINE))
    write("scheduler/derived.yaml", "defaults: [exponential]")
    write("primary.yaml", "scheduler: exponential")
    write("__init__.py", "")
    monkeypatch.syspath_prepend(tmp_path)
    assert compose(options).scheduler == MINE


def test_config_in_hydras_store_wins(monkeypatch):
    store = ConfigStore.instance()
    monkeypatch.setitem(store.repo, "scheduler", {})
    store.store("exponential", MINE, group="scheduler")
    assert compose("scheduler=exponential").scheduler == MINE


@pytest.mark.integration
def test_users_file_wins_in_a_sweep(here):  # noqa: F811
    write("scheduler/exponential.yaml", json.dumps(MINE))
    options = "task=quadratic n=2 rounds=1 track=off scheduler=exponential,constant hydra/launcher=basic"
    here("-m", "--config-dir", "my_configs", *options.split(), "hydra.sweep.dir=s")
    assert records.read("s/0").config["scheduler"] == MINE


def test_users_study_gets_none_of_the_built_in_values_for_its_methods():
    method = "study=consensus algorithm=choco compressor=topk"
    assert compose(method).overlap
    write("study/consensus.yaml", "# @package _global_\nn: 4")
    config = compose(f"--config-dir my_configs {method}")
    assert (config.overlap, config.algorithm.gamma) == (False, None)


def test_label_with_the_name_of_a_new_study_stays_a_label():
    write("experiment/mine.yaml", "# @package _global_\nstudy: consensus\nrounds: 7")
    config = compose("--config-dir my_configs +experiment=mine")
    assert (config.study, config.rounds, config.n) == ("consensus", 7, 16)


@pytest.mark.parametrize(("text", "n"), [("study: consensus", 16), ("defaults: [{/study: consensus}]", 25)])
def test_recipe_file_loads_a_new_study_only_from_its_defaults(text, n):
    write("mine.yaml", f"{text}\nrounds: 7")
    config = compose_cached(tuple(read_overrides("my_configs/mine.yaml")))
    assert (config.rounds, config.n) == (7, n)
