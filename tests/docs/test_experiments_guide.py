"""The manual's comparison in Python, its own task, and the recipes that it lists."""

import pytest
import torch

import gossip
import graphs
from experiments import train
from experiments.record import records, writing
from experiments.runners.building import build
from tests.fuzz import folder as fuzzed
from tests.support import configs
from tests.support.guides import blocks, page, ran


@pytest.fixture
def shown(tmp_path, monkeypatch):
    """What the code blocks define, and what they print, where runs/latest holds a sweep."""
    fuzzed.template(tmp_path / "runs" / "latest")
    for path in (tmp_path / "runs" / "latest").glob(f"*/{records.METRICS}"):
        path.write_text(path.read_text().replace('"clock": null', '"topology": "ring"'))
        writing.write_status(path.parent, {"status": "done", "done": 20, "planned": 20})
    monkeypatch.chdir(tmp_path)
    (parts,) = [block for block in blocks(page("how-to/extend.md")) if "class Line" in block]
    return ran(*blocks(page("how-to/compare.md")), parts)


def test_comparison_and_custom_task_examples_run(shown):
    names, ((table,),) = shown
    assert table.startswith("| algorithm,topology | runs | eval/average/accuracy |")
    assert "| dpsgd ring | 2 |" in table
    task, graph = names["Line"](6), graphs.ring(6)
    gradient = lambda x, workers, step: task.gradient(x, workers, step)[0]  # noqa: E731
    (*_, last) = gossip.simulate(gradient, gossip.DPSGD(), graph, 30, x0=task.initial())
    assert float(task.evaluate(last.x.mean(0, keepdim=True))["error"]) < 2.5
    assert torch.isfinite(last.x).all()


@pytest.mark.filterwarnings("ignore:.*Muon gets no parameter")  # a quadratic has no matrices
@pytest.mark.parametrize("recipe", sorted(path.stem for path in (train.CONF / "recipe").glob("*.yaml")))
def test_every_recipe_runs(recipe):
    config = configs.config(f"recipe={recipe}", "task=quadratic", "n=8")
    setup = build(config)
    *_, last = gossip.simulate(
        setup.task, setup.algorithm, setup.schedule, 3, every=3, local_steps=config["local_steps"]
    )
    assert last.x.isfinite().all()
    assert last.bits
