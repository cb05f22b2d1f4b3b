"""The guide of experiments: its tables are those of the code, its Python runs, its commands are composed by Hydra."""

import shlex

import pytest
import torch
from hydra.core.override_parser.overrides_parser import OverridesParser

import gossip
from experiments import calibrate, compare, train
from experiments.config import schema
from experiments.record import records, writing
from experiments.runners.building import build
from tests.docs.tables_experiments import GUIDE, TABLES
from tests.fuzz import folder as fuzzed
from tests.support import configs
from tests.support.guides import blocks, ran
from tests.tables import filled

TEXT = GUIDE.read_text(encoding="utf-8")
BASH = "".join(blocks(TEXT, "bash")).replace("\\\n", "")
COMMANDS = [shlex.split(line, comments=True) for line in BASH.splitlines()]


def test_the_tables_are_those_of_the_code():
    assert filled(TEXT, TABLES) == TEXT, "run python -m tests.tables"


@pytest.fixture
def shown(tmp_path, monkeypatch):
    """What the code blocks define, and what they print, where runs/latest holds a sweep."""
    fuzzed.template(tmp_path / "runs" / "latest")
    for path in (tmp_path / "runs" / "latest").glob(f"*/{records.METRICS}"):
        path.write_text(path.read_text().replace('"clock": null', '"topology": "ring"'))
        writing.write_status(path.parent, {"status": "done", "done": 20, "planned": 20})
    monkeypatch.chdir(tmp_path)
    return ran(*blocks(TEXT))


def test_the_python_runs(shown):
    names, ((table,),) = shown
    assert table.startswith("| algorithm,topology | runs | eval/average/accuracy |")
    assert "| dpsgd ring | 2 |" in table
    task, graph = names["Line"](6), names["wheel"](6)
    gradient = lambda x, workers, step: task.gradient(x, workers, step)[0]  # noqa: E731
    (*_, last) = gossip.simulate(gradient, names["Half"](), graph, 30, x0=task.initial())
    assert float(task.evaluate(last.x.mean(0, keepdim=True))["error"]) < 2.5
    assert torch.isfinite(last.x).all()


def first_values(words):
    """The first job of a sweep; what is only Hydra's is left to Hydra."""
    kept = []
    for override in OverridesParser.create().parse_overrides([w for w in words if not w.startswith("-")]):
        if override.get_key_element().lstrip("+").startswith("hydra"):
            continue
        if override.is_sweep_override():
            kept.append(f"{override.get_key_element()}={next(iter(override.sweep_string_iterator()))}")
        else:
            kept.append(str(override.input_line))
    return kept


@pytest.mark.parametrize("words", COMMANDS, ids=" ".join)
def test_every_command_is_composed(words):
    (module,) = {w for w in words if w.startswith("experiments.")} or {""}
    if not module:  # a script of the shell around a command
        words = next(w for w in words if "experiments." in w).replace("$((8 * SLURM_NNODES))", "16").split()
        module = "experiments.train"
    options = words[words.index(module) + 1 :]
    if module == "experiments.compare":
        folders, *_ = compare._parse([o for o in options if o != "--list"])
        assert all(folder.startswith("runs/") for folder in folders)
        return
    assert module in ("experiments.train", "experiments.calibrate")
    if module == "experiments.calibrate":
        options = [o for o in options if o.partition("=")[0] not in calibrate.OWN]
    if "hydra.searchpath=[pkg://mine.conf]" in options:
        options = [o for o in options if not o.endswith(("half", "wheel", "line"))]
    schema.check(configs.config(*first_values(options)))


@pytest.mark.parametrize("recipe", sorted(path.stem for path in (train.CONF / "recipe").glob("*.yaml")))
def test_every_recipe_runs(recipe):
    config = configs.config(f"recipe={recipe}", "task=quadratic", "n=8")
    setup = build(config)
    *_, last = gossip.simulate(
        setup.task, setup.algorithm, setup.schedule, 3, every=3, local_steps=config["local_steps"]
    )
    assert last.x.isfinite().all()
    assert last.bits
