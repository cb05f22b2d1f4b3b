"""`attack=FILE.py:NAME`, and a sweep over attacks that includes `attack=none`."""

from pathlib import Path

import pytest
import torch

import experiments
from experiments.record import records
from tests.support.command import here  # noqa: F401

pytestmark = pytest.mark.integration

SOURCE = """from dataclasses import dataclass
import gossip

@dataclass(frozen=True)
class Flip(gossip.attacks.Attack):
    factor: float = 1.0

    def __call__(self, seen):
        return -self.factor * seen.own[seen.attackers]

@dataclass(frozen=True)
class Short(gossip.attacks.Attack):
    def __call__(self, seen):
        return seen.own[seen.attackers, :1]

class Plain:
    pass
"""
SMALL = ("task=quadratic", "n=6", "rounds=3", "track=off", "progress=false")


@pytest.fixture(autouse=True)
def file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("mine.py").write_text(SOURCE, encoding="utf-8")


def notebook(attack, **options):
    x = torch.randn(24, 3, generator=torch.Generator().manual_seed(0))
    data = (x, x[:, 0] > 0)
    return experiments.run("logreg", data, data, n=4, rounds=3, folder=None, progress=False, attack=attack, **options)


def test_sweep_passes_attack_options_only_to_attacks_that_take_them(here):  # noqa: F811
    options = ("++attack.workers=[0,3]", "++attack.scale=2.0", "++attack.factor=2.0", "hydra.sweep.dir=sweep")
    here("-m", "attack=none,sign_flip,mine.py:Flip", *options, *SMALL)
    none, built_in, own = (records.read(Path("sweep", str(job))) for job in range(3))
    assert none.config["attack"] == {}
    assert own.config["attack"]["workers"] == [0, 3]
    distances = [record.rows[-1]["eval/average/distance"] for record in (none, built_in, own)]
    assert distances[0] != distances[1] == distances[2]


def test_a_sweep_drops_the_options_of_faults_and_costs_for_none(here):  # noqa: F811
    here("-m", "faults=none,drop", "++faults.p=0.5", "++cost.processing=0.1", "hydra.sweep.dir=sweep", *SMALL)
    none, drop = (records.read(Path("sweep", str(job))).config for job in range(2))
    assert (none["faults"], none["cost"], drop["faults"]["p"]) == ({}, {}, 0.5)


def test_averaged_model_excludes_attackers_of_a_custom_attack():
    own, built_in = notebook("mine.py:Flip"), notebook("sign_flip")
    assert torch.equal(own.model[1].weight, built_in.model[1].weight)


def test_custom_attack_with_wrong_class_or_shape_raises():
    with pytest.raises(ValueError, match="must be a subclass of gossip.attacks.Attack"):
        notebook("mine.py:Plain")
    with pytest.raises(
        ValueError, match=r"Short must return a tensor of the shape \(2, 8\).*returned the shape \(2, 1\)"
    ):
        notebook("mine.py:Short")
