"""A method that chooses its own W has no graph in its record, unless it uses the graph after all."""

import random
from dataclasses import dataclass

import pytest
import torch

import gossip
import graphs
from experiments import train
from experiments.compare import compare
from experiments.config.options import make_config
from experiments.record import own_mixing, records, tracking
from experiments.record.own_mixing import has_own_mixing

RING = graphs.as_schedule(graphs.ring(4))


def choose(net):
    net.follow(graphs.one_peer_exponential(net.n)(net.round))


@dataclass(frozen=True)
class Own(gossip.DPSGD):
    graph_from: int = 10**6

    def send(self, state, net):
        if net.round < self.graph_from:
            choose(net)
        net.send(state.x)


class OnNeighbours(gossip.DPSGD):
    def send(self, state, net):
        net.follow(net.schedule(net.round).clone())
        net.send(state.x)


class Drawing(Own):
    def compute(self, state, grad):
        print(random.random(), torch.rand(1))
        return super().compute(state, grad)


@pytest.mark.parametrize(
    ("algorithm", "wanted"),
    [(Own(), True), (Own(graph_from=99), False), (OnNeighbours(), False), (gossip.RandomWalk(), False)],
)
def test_the_trial_tells_who_uses_the_graph(algorithm, wanted):
    assert has_own_mixing(algorithm, RING) is wanted


def test_the_trial_leaves_no_trace(capsys):
    before = random.getstate(), torch.get_rng_state().tolist()
    assert has_own_mixing(Drawing(), RING)
    assert (random.getstate(), torch.get_rng_state().tolist()) == before
    assert not capsys.readouterr().out


def sweep(folder, *options):
    small = ["task=quadratic", "n=8", "rounds=6", "track=off", "progress=false", f"algorithm={__file__}:Own", *options]
    for name in ("ring", "complete"):
        train.run(make_config([*small, f"topology={name}"]), folder / name)
    return compare(folder, by="algorithm,topology", figure=False)


@pytest.mark.integration
def test_the_unused_graph_is_in_no_label_and_has_no_gap(tmp_path):
    (row,) = sweep(tmp_path).rows
    assert not {"ring", "complete"} & set(row["label"].split())
    run = records.read(tmp_path / "ring")
    assert run.fields["spectral_gap"] is run.header["mixing"] is None
    assert tracking._make_wandb_config(run.config, run.header)["graph"] is None


@pytest.mark.integration
def test_compare_notices_a_wrong_prediction(tmp_path, monkeypatch):
    monkeypatch.setattr(own_mixing, "ROUNDS", 2)
    result = sweep(tmp_path, "algorithm.graph_from=4")
    assert sorted(row["label"].split()[-1] for row in result.rows) == ["complete", "ring"]
    assert "Own seemed to use no graph, but its results depend on it" in result.notes
