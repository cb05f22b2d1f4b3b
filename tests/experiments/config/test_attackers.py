"""`attack.count`, and what a run says about its attackers."""

from pathlib import Path

import pytest
import torch

import experiments
import gossip
import graphs
from experiments._attackers import choose_attackers
from experiments.config.attackers import replace_count
from experiments.config.sweeps.sweep import read_jobs
from experiments.record import records
from tests.support.command import here  # noqa: F401

SMALL = ("task=quadratic", "n=12", "topology=complete", "rounds=2", "track=off", "progress=false")
SWEEP = ("-m", "hydra/launcher=basic", "hydra.sweep.dir=out", *SMALL)
SOURCE = """from dataclasses import dataclass
import gossip

@dataclass(frozen=True)
class Plain(gossip.attacks.SignFlip):
    pass

@dataclass(frozen=True)
class Counting(gossip.attacks.SignFlip):
    count: int = 5
"""


@pytest.mark.parametrize("n", [1, 2, 6, 16, 23])
def test_a_larger_count_keeps_the_attackers_of_a_smaller_one(n):
    chosen = [set(choose_attackers(count, n)) for count in range(n + 1)]
    assert [len(each) for each in chosen] == list(range(n + 1))
    assert all(smaller < larger for smaller, larger in zip(chosen, chosen[1:]))
    assert chosen[-1] == set(range(n))


@pytest.mark.parametrize(
    ("options", "message"),
    [
        *(({"count": count}, "from 0 to n - 1 = 3") for count in (-1, 4, 1.5, True, "2")),
        ({"count": 2, "workers": [1]}, "both choose the attackers"),
    ],
)
def test_invalid_counts_raise(options, message):
    with pytest.raises(ValueError, match=message):
        replace_count({"n": 4, "attack": {"_target_": "gossip.attacks.SignFlip", "workers": [0]} | options})


@pytest.mark.parametrize(
    ("options", "graph", "attackers", "expected"),
    [
        ({}, graphs.complete(12), (0, 6), "set algorithm.byzantine=2."),
        ({}, graphs.complete(4), (0, 2), "at least 5 neighbours"),
        ({"byzantine": 2}, graphs.complete(12), (0, 6), ""),
        ({"byzantine": [2, 2, 2, 1, 2, 2]}, graphs.complete(6), (0, 1), "worker 3 has 2"),
        ({"byzantine": [0, 0, 2, 2, 2, 2]}, graphs.complete(6), (0, 1), ""),
        ({}, graphs.hypercube(8), (0, 7), ""),  # they share no neighbour
        ({"rule": "median"}, graphs.complete(12), (0, 6), ""),
        ({"rule": "median", "premix": True}, graphs.complete(12), (0, 6), "byzantine=2"),
        ({"rule": "gts"}, graphs.complete(12), (0, 6), "byzantine=2"),
        ({"rule": "gts", "weight": 0.2}, graphs.complete(12), (0, 6), ""),
    ],
)
def test_simulate_warns_of_more_attacking_neighbours_than_byzantine(options, graph, attackers, expected, caplog):
    attack = gossip.attacks.SignFlip(attackers)
    list(gossip.simulate(lambda x, *_: x, gossip.RobustGossip(**options), graph, 1, x0=torch.ones(1), attack=attack))
    messages = [message for message in caplog.messages if "attacking" in message]
    assert len(messages) == bool(expected)
    assert expected in "".join(messages)


@pytest.mark.integration
def test_a_count_is_the_run_of_its_ids_and_excess_attackers_get_a_caveat(here, capsys):  # noqa: F811
    for name, option in {"count": "attack.count=3", "ids": "attack.workers=[0,3,6]"}.items():
        here(*SMALL, "algorithm=robust_gossip", "attack=dissensus", option, f"hydra.run.dir={name}")
    assert capsys.readouterr().out.count("Dissensus attack(workers=[0, 3, 6], epsilon=1.5), 3 attackers") == 2
    assert records.read(Path("count")).config == records.read(Path("ids")).config
    notes = experiments.compare("count", figure=False).notes
    assert any("more neighbours attack than algorithm.byzantine" in note for note in notes)


@pytest.mark.integration
@pytest.mark.parametrize(
    "tolerance", ["algorithm.byzantine=1,2 zip=attack.count,algorithm.byzantine", "algorithm.byzantine=${attack.count}"]
)
def test_a_sweep_over_the_count_has_labels_and_a_numeric_axis(here, tolerance):  # noqa: F811
    here(*SWEEP, "algorithm=robust_gossip", "attack=sign_flip", "attack.count=1,2", *tolerance.split())
    assert [job.config["algorithm"]["byzantine"] for job in read_jobs(Path("out"))] == [1, 2]
    plain = experiments.compare("out", figure=False)
    assert all(f"attack.count={count}" in row["label"] for count, row in zip((1, 2), plain.rows, strict=True))
    (optima,) = [note for note in plain.notes if "differ" in note or "neighbours" in note]
    assert "the rows have different optima" in optima  # those of their honest workers
    against_count = experiments.compare("out", x="attack.count")
    assert list(against_count.grid.positions.values()) == [1, 2]
    assert against_count.grid.methods == ["robust_gossip"]


@pytest.mark.integration
def test_the_count_reaches_every_attack_without_one_of_its_own(here):  # noqa: F811
    Path("mine.py").write_text(SOURCE, encoding="utf-8")
    here(*SWEEP, "attack=none,noise,mine.py:Plain,mine.py:Counting", "++attack.count=2")
    none, *attacks = jobs = read_jobs(Path("out"))
    assert not none.config["attack"]
    found = [(job.config["attack"]["workers"], job.config["attack"].get("count")) for job in attacks]
    assert found == [([0, 6], None), ([0, 6], None), ([0], 2)]
    assert not any("no effect" in note.text for job in jobs[1:] for note in job.notes)


@pytest.mark.integration
def test_a_number_for_the_ids_points_to_the_count(here, capsys):  # noqa: F811
    with pytest.raises(SystemExit) as stopped:
        here(*SMALL, "attack=dissensus", "attack.workers=2")
    assert "attack.count=2" in f"{stopped.value}{''.join(capsys.readouterr())}"
