"""Functions as the graph and the weights of `experiments.run`, and random graphs that follow the seed."""

from functools import partial

import networkx as nx
import pytest
import torch

import experiments
import gossip
import graphs
from experiments.config.options import make_config

pytestmark = pytest.mark.integration

Y = torch.arange(48) % 3
DATA = torch.randn(48, 3, generator=torch.Generator().manual_seed(0)) + torch.eye(3)[Y], Y
OPTIONS = {"n": 6, "rounds": 4, "batch": 4, "partition": "dirichlet", "alpha": 1.0, "progress": False}
OPTIONS |= {"scheduler": "exponential", "weight_decay": 0.01}
METHODS = ["dpsgd", "adpsgd", gossip.Choco(compressor=gossip.TopK(0.5))]
RULES = """import graphs, torch
def halved(topology): return graphs.lazy(graphs.metropolis(topology))
def one_way(n): return 0.7 * torch.eye(n).double() + 0.3 * torch.eye(n).double().roll(1, 0)
def drawn(n, seed=7): return graphs.erdos_renyi(n, 0.6, seed)
"""


def fit(**options):
    return experiments.run("logreg", DATA, DATA, **{"folder": None, **OPTIONS, **options})


def by_labels(n, histograms, seed, span=2):
    order = histograms[:, seed % 3].argsort(stable=True).tolist()
    return graphs.from_edges([(order[i], order[(i + step) % n]) for i in range(n) for step in (1, span)])


def halved(topology):
    return graphs.lazy(graphs.metropolis(topology))


def unseeded(n):
    return nx.connected_watts_strogatz_graph(n, 4, 0.5)


@pytest.mark.parametrize("algorithm", METHODS, ids=["dpsgd", "adpsgd", "choco"])
def test_functions_give_the_run_on_their_matrix_also_after_a_resume(algorithm, tmp_path):
    options = {"algorithm": algorithm, "seed": 1, "folder": tmp_path}
    functions = {"graph": by_labels, "weights": halved, "span": 3}
    half = fit(**options, **functions, rounds=2, checkpoint_every=2)
    counts = torch.tensor(half._record.header["split"]["counts"]).double()
    expected = fit(**options, graph=halved(by_labels(6, counts, 1, span=3)))
    resumed = fit(**options, **functions, resume=half.folder)
    assert torch.equal(resumed.models, expected.models)
    assert "by_labels(span=3, " in resumed.setup.replace("seed=1, ", "")
    assert ("halved weights" in resumed.setup) == (algorithm != "adpsgd")


def test_a_rule_takes_a_graph_object_and_a_function_feeds_any_schedule():
    star = graphs.star(6)
    assert torch.equal(fit(graph=star, weights=halved).models, fit(graph=halved(star)).models)
    for options in ({"schedule": "redrawn"}, {"schedule": "pairwise", "cost": "routed"}):
        named, made = (fit(graph=graph, p=0.6, seed=2, **options) for graph in ("erdos_renyi", graphs.erdos_renyi))
        assert torch.equal(named.models, made.models)
        assert named.rows[-1].get("simulated") == made.rows[-1].get("simulated")


def test_a_function_is_called_once_and_its_global_draws_follow_the_seed():
    calls = []

    def counted(n):
        calls.append(n)
        return unseeded(n)

    digests = [fit(graph=counted, seed=seed)._record.header["topology"] for seed in (0, 1, 0)]
    assert digests[0] == digests[2] != digests[1]
    assert calls == [6] * 3


def test_an_argument_that_nothing_fills_is_named():
    with pytest.raises(ValueError, match="'graph'.*fills in n, topology, seed and histograms"):
        fit(weights=lambda graph: graphs.metropolis(graph))
    with pytest.raises(ValueError, match="unexpected keyword argument 'spam'"):
        fit(graph=by_labels, **{"topology.spam": 3})


def test_seeds_draw_their_own_graphs_and_share_a_named_row():
    values = [by_labels, unseeded, partial(graphs.erdos_renyi, p=0.6), "random_regular"]
    options = OPTIONS | {"n": 8, "rounds": 1, "folder": None}
    runs = experiments.sweep("logreg", DATA, DATA, over={"graph": values, "seed": [0, 1]}, **options)
    table = experiments.compare(runs, figure=False)
    assert not [note for note in table.notes if "differ in" in note]
    names = ["by_labels", "unseeded", "erdos_renyi", "random_regular"]
    assert [(row["label"], row["runs"]) for row in table.rows] == [(f"dpsgd {name}", 2) for name in names]
    drawn = [graphs.erdos_renyi(8, 0.6, seed) for seed in (0, 1)] + [
        graphs.random_regular(8, 4, seed) for seed in (0, 1)
    ]
    assert [run._record.header["topology"] for run in runs[4:]] == [graph.digest for graph in drawn]


@pytest.mark.parametrize(
    "name",
    ["random_regular", "erdos_renyi", "equistatic", "barabasi_albert", "geometric", "watts_strogatz", "rules.py:drawn"],
)
def test_a_named_random_graph_follows_the_seed_unless_it_has_its_own(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "rules.py").write_text(RULES)
    configs = [make_config([f"topology={name}", "seed=3", *more]) for more in ([], ["topology.seed=0"])]
    assert [config["schedule"]["mixing"]["seed"] for config in configs] == [3, 0]


def test_rules_from_a_file_keep_their_names(tmp_path):
    (file := tmp_path / "rules.py").write_text(RULES)
    over = {"weights": [f"{file}:halved", f"{file}:one_way"]}
    runs = experiments.sweep("logreg", DATA, DATA, over=over, folder=None, **OPTIONS)
    assert set(experiments.load(runs)["weights"]) == {"halved", "one_way"}
    assert "DPSGD, one_way, 6 workers" in runs[1].setup
    circulant = fit(graph=graphs.star(6), weights=lambda n: graphs.metropolis(graphs.ring(n)))
    assert "DPSGD, your function, 6 workers" in circulant.setup


@pytest.mark.parametrize("length", [{}, {"budget": "simulated:1"}], ids=["rounds", "budget"])
def test_routed_cost_takes_a_graph_object_or_function_as_its_network(length):
    options = {"cost": "routed", "cost.links.latency": 0.1, **length}
    star = graphs.star(6)
    named = fit(graph="star", **options)
    for graph in ({"graph": star}, {"graph": lambda: star}, {"graph": star, "weights": halved}):
        result = fit(**graph, **options)
        assert (result["round"], result["simulated"]) == (named["round"], named["simulated"])
    with pytest.raises(ValueError, match="physical network, but graph is a mixing matrix"):
        fit(graph=graphs.metropolis(star), **options)


@pytest.mark.parametrize("graph", ["star", graphs.star(6)], ids=["name", "object"])
def test_a_resume_that_leaves_out_the_routed_cost_keeps_it(graph, tmp_path):
    cost = {"cost": "routed", "cost.links.latency": 0.1}
    options = {"graph": graph, "scheduler": "constant", "folder": tmp_path}
    half = fit(**options, **cost, budget="simulated:0.5", checkpoint_every=1)
    resumed = fit(**options, budget="simulated:1", resume=half.folder)
    assert resumed["simulated"] == pytest.approx(fit(**options, **cost, budget="simulated:1")["simulated"])
