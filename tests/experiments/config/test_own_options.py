"""The options of a FILE.py:NAME choice: Enums arrive as members, and errors name what the user has written."""

from pathlib import Path

import pytest
import torch

import experiments
from experiments import plan
from experiments.config.options import make_config
from experiments.runners.building import build

SOURCE = """
from __future__ import annotations
import enum, gossip, graphs, torch

class Rule(enum.Enum):
    PLAIN = 1
    SIGN = 2

class Mine(gossip.Method):
    rule: Rule = Rule.PLAIN
    optional: Rule | None = None
    several: tuple[Rule, ...] = ()
    or_text: Rule | str = Rule.PLAIN
    beta = 0.9

    def round(self, s, run):
        g = run.grad(s.x)
        s.x = run.mix(s.x - run.lr * (g.sign() if self.rule is Rule.SIGN else g))

class Signs(Mine):
    rule = Rule.SIGN

def graph(n, rule: Rule):
    return graphs.star(n) if rule is Rule.SIGN else graphs.complete(n)

def optimizer(params, rule=Rule.PLAIN):
    return torch.optim.SGD(params, lr=0.5 if rule is Rule.SIGN else 0.1)
"""
SMALL = ["task=quadratic", "n=3", "algorithm=mine.py:Mine"]
QUIET = {"task": "quadratic", "n": 3, "progress": False}


@pytest.fixture(autouse=True)
def file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("mine.py").write_text(SOURCE, encoding="utf-8")


@pytest.mark.parametrize("text", ["SIGN", "Rule.SIGN", "sign", "2"])
def test_name_or_value_of_a_member_becomes_the_member(text):
    options = f"+algorithm.rule={text}", f"algorithm.optional={text}", f"algorithm.several=[{text}]"
    method = build(make_config([*SMALL, *options, "+algorithm.or_text=other"])).algorithm
    sign = type(type(method).rule).SIGN
    assert (method.rule, method.optional, method.several, method.or_text) == (sign, sign, (sign,), "other")


def test_functions_of_other_groups_get_members():
    options = "topology=mine.py:graph", "topology.rule=SIGN", "optimizer=mine.py:optimizer", "+optimizer.rule=SIGN"
    setup = build(make_config([*SMALL, *options]))
    assert setup.topology.source.bincount().tolist() == [2, 1, 1]
    assert setup.algorithm.optimizer([torch.zeros(1)]).defaults["lr"] == 0.5


@pytest.mark.parametrize("value", ["SING", 0.25])
def test_value_that_names_no_member_arrives_with_a_warning_as_the_code_may_know_it(value, caplog):
    assert build(make_config([*SMALL, f"+algorithm.rule={value}"])).algorithm.rule == value
    assert f"rule={value} is no Rule, so your code gets it as it is. The members are PLAIN, SIGN." in caplog.text


def test_option_that_declares_text_keeps_the_name_of_a_member(caplog):
    assert build(make_config([*SMALL, "+algorithm.or_text=sign"])).algorithm.or_text == "sign"
    assert "Rule" not in caplog.text


@pytest.mark.integration
def test_member_reaches_a_sweep_and_a_resume():
    expected = experiments.run(algorithm="mine.py:Signs", rounds=4, folder=None, **QUIET)["eval/average/distance"]
    options = {"algorithm": "mine.py:Mine", **QUIET}
    plain, sign = experiments.sweep(over={"+algorithm.rule": ["PLAIN", "SIGN"]}, rounds=4, folder="grid", **options)
    assert plain["eval/average/distance"] != sign["eval/average/distance"] == expected
    options["+algorithm.rule"] = "SIGN"
    first = str(experiments.run(rounds=2, checkpoint_every=2, **options).folder)
    assert experiments.run(rounds=4, resume=first, folder=None, **options)["eval/average/distance"] == expected
    with pytest.raises(ValueError, match="with algorithm=mine.py:Mine, and this one has algorithm=gossip.DPSGD"):
        experiments.run(rounds=4, resume=first, folder=None, **QUIET)


@pytest.mark.parametrize("plus", ["", "+"])
def test_attribute_without_an_annotation_is_explained(plus):
    with pytest.raises(ValueError, match="needs an annotation. In the class, write `beta: float = 0.9`"):
        build(make_config([*SMALL, f"{plus}algorithm.beta=0.5"]))


@pytest.mark.parametrize("choice", ["mine.py:Mine", "slowmo"])
def test_plan_refuses_an_algorithm_before_it_begins(choice, capsys):
    said = []
    assert plan.main(
        ["links=wan", "target=0.3", "task=digits", "rounds=3", f"algorithm={choice}", "out=plan"], said.append
    )
    assert f"takes no algorithm={choice}" in " ".join([*said, *capsys.readouterr()])
    assert not Path("plan").exists()
