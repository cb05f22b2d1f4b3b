"""A module that has moved as a whole is the same object under its old path, and keeps its name in records."""

import importlib
import importlib.util
import pickle
import pkgutil
import re
import runpy
import sys
from unittest import mock

import pytest

import experiments
import gossip
import graphs
from experiments._compat.deprecated import present
from experiments._compat.relocated import get_stored_name
from experiments.config.options import make_config
from experiments.record.provenance.python_objects import describe_object
from experiments.train import CONF
from graphs._compat.aliases import Aliases
from tests.releases.snapshot import SNAPSHOTS

MODULE = """
RATE = 1

def get_rate():
    return RATE

if __name__ == "__main__":
    print("ran")
"""


@pytest.fixture
def toolkit(tmp_path, monkeypatch):
    """A package whose module `old` is now `new`. Neither is imported yet."""
    (tmp_path / "toolkit").mkdir()
    (tmp_path / "toolkit/__init__.py").touch()
    (tmp_path / "toolkit/new.py").write_text(MODULE)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "meta_path", sys.meta_path[:])
    Aliases({}, {}, relocated={"toolkit.old": "toolkit.new"}).install()
    yield importlib.import_module("toolkit")
    for name in ("toolkit", "toolkit.old", "toolkit.new"):
        sys.modules.pop(name, None)


@pytest.mark.parametrize("statement", ["import toolkit.old as old", "from toolkit import old", "old = toolkit.old"])
def test_old_path_gives_the_same_module(toolkit, statement):
    names = {"toolkit": toolkit}
    exec(statement, names)
    assert names["old"] is toolkit.new
    assert toolkit.new.__name__ == toolkit.new.__spec__.name == "toolkit.new"


def test_patch_through_the_old_path_reaches_the_code(toolkit):
    with mock.patch("toolkit.old.RATE", 2):
        assert toolkit.new.get_rate() == 2


def test_pickle_with_the_old_path_loads(toolkit):
    assert pickle.loads(b"ctoolkit.old\nget_rate\n.") is toolkit.new.get_rate


def test_old_path_runs_as_a_command(toolkit, capsys):
    runpy.run_module("toolkit.old", run_name="__main__")
    assert capsys.readouterr().out == "ran\n"


def test_placeholder_of_an_import_has_the_names_of_the_module(toolkit):
    spec = importlib.util.find_spec("toolkit.old")
    placeholder = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(placeholder)
    assert placeholder.get_rate is toolkit.new.get_rate


@pytest.mark.parametrize("package", [graphs, gossip, experiments], ids=lambda package: package.__name__)
def test_each_relocated_module_imports_under_its_old_path(package):
    for former, current in package.deprecated.RELOCATED.items():
        assert importlib.import_module(former) is importlib.import_module(current)
        assert sys.modules[former].__spec__.name == current


@pytest.mark.parametrize("name", ["quantity_skew.lognormal", "llama.llama", "evonorm.EvoNorm", "partition.iid"])
def test_relocated_code_keeps_its_name_in_records(name):
    stored = f"experiments.data.{name}"
    assert describe_object(pkgutil.resolve_name(stored))["kind"] == present(stored) == stored


@pytest.mark.parametrize(
    "stored",
    [
        "gossip.FedAvg",
        "gossip.Method",
        "gossip.Round",
        "gossip.algorithms.sgp.State",
        "gossip.algorithms.random_walk.Walk",
        "gossip.algorithms.sparseloco.mean_over_senders",
        "gossip.cache_folder.keep",
    ],
)
def test_relocated_code_of_gossip_keeps_its_name_in_records(stored):
    assert describe_object(pkgutil.resolve_name(stored))["kind"] == present(stored) == stored


def test_each_module_of_gossip_from_before_the_families_imports_without_a_warning():
    """The private ones too, which pickles name. The integrations need optional libraries."""
    (release,) = (path for path in SNAPSHOTS if path.name == "0.17.0")
    names = re.findall(r"^gossip\.(?!integrations)\S+", (release / "modules.txt").read_text(), re.MULTILINE)
    assert {"gossip._method", "gossip._once", "gossip.algorithms.fedavg"} <= set(names)
    for name in names:
        importlib.import_module(name)


def test_pickles_find_the_classes_of_method_under_their_private_paths():
    for module, name in [("_method_run", "Step"), ("_method_run", "Round"), ("method", "Method")]:
        assert pickle.loads(f"cgossip.{module}\n{name}\n.".encode()) is getattr(gossip, name)
    assert pickle.loads(b"cgossip._method.engine\nMethodBase\n.") in gossip.Method.__mro__


@pytest.mark.parametrize("name", ["gossip.native", "gossip.cache_folder"])
def test_relocated_module_of_gossip_keeps_its_logger(name):
    assert importlib.import_module(name).log.name == name


def test_configs_name_relocated_modules_as_records_do():
    text = "".join(path.read_text(encoding="utf-8") for path in CONF.rglob("*.yaml"))
    modules = set(re.findall(r"_target_: ([\w.]+)\.\w+", text))
    assert "experiments.data.llama" in modules
    assert set(map(get_stored_name, modules)) == modules


def test_target_with_a_former_path_names_its_file_in_a_comment():
    root = CONF.parent.parent
    text = "\n".join(path.read_text(encoding="utf-8") for path in CONF.rglob("*.yaml"))
    targets = re.findall(r"_target_: ((?:experiments|gossip|graphs)[\w.]*)\.\w+(?: +# in (\S+\.py))?", text)
    assert any(file for _, file in targets)
    for name, file in targets:
        path = root / name.replace(".", "/")
        if file or not (path.with_suffix(".py").exists() or (path / "__init__.py").exists()):
            assert (root / file).samefile(importlib.import_module(name).__file__), name


@pytest.mark.parametrize(
    ("choice", "target"),
    [
        ("partition=lognormal", "partition._target_=experiments.data.partition.quantity_skew.lognormal"),
        ("task=shakespeare task/model=llama", "task.model._target_=experiments.data.models.llama.llama"),
    ],
)
def test_target_with_the_new_path_gives_the_same_config(choice, target):
    assert make_config([*choice.split(), target]) == make_config(choice.split())


def test_old_and_new_path_of_an_algorithm_give_the_config_of_the_old_one():
    old, new = (f"gossip.algorithms.{module}.SGP" for module in ("sgp", "directed.sgp"))
    for target in (old, new):
        assert make_config(["algorithm=sgp", f"algorithm._target_={target}"])["algorithm"]["_target_"] == old


def test_algorithm_in_a_family_needs_no_export(tmp_path, monkeypatch):
    (tmp_path / "tried.py").write_text("from gossip import DPSGD\n\nclass Tried(DPSGD):\n    pass\n")
    family = gossip.algorithms.federated
    monkeypatch.setattr(family, "__path__", [*family.__path__, str(tmp_path)])
    try:
        assert gossip.Tried.__module__ == "gossip.algorithms.federated.tried"
    finally:
        sys.modules.pop("gossip.algorithms.federated.tried", None)
        vars(family).pop("tried", None)
