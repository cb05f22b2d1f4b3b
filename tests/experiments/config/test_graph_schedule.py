"""`schedule=` builds on a graph object and follows the run's seed. A schedule object keeps its own draws."""

import networkx as nx
import pytest
import torch

import experiments
import gossip
import graphs

pytestmark = pytest.mark.integration

QUIET = {"task": "quadratic", "rounds": 6, "folder": None, "progress": False}
DECAYING = {"lr": 0.05, "optimizer.weight_decay": 0.01, "scheduler": "cosine"}


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"schedule": "pairwise"}, lambda graph: graphs.pairwise(graph, seed=3)),
        ({"schedule": "drop", "p": 0.4}, lambda graph: graphs.drop(0.4, graph, seed=3)),
        ({"schedule": "lazy"}, lambda graph: graphs.lazy(graphs.as_schedule(graph))),
        ({"schedule": "static"}, lambda graph: graph),
    ],
)
def test_a_named_schedule_on_a_graph_object_takes_the_seed_of_the_run(options, expected):
    run = experiments.run(graph=nx.star_graph(4), seed=3, **options, **QUIET)
    reference = experiments.run(graph=expected(graphs.from_networkx(nx.star_graph(4))), seed=3, **QUIET)
    assert torch.equal(run.models, reference.models)


@pytest.mark.parametrize(
    "method",
    [
        {"algorithm": "dpsgd"},
        {"algorithm": "choco", "compressor": gossip.TopK(0.5), "gamma": 0.2, "schedule": "lazy"},
        {"algorithm": "adpsgd", "schedule": "lazy"},
    ],
)
def test_a_graph_object_gives_the_run_of_its_name_under_a_schedule(method):
    options = {"schedule": "matchings", "seed": 2} | method | DECAYING | QUIET
    by_object = experiments.run(graph=graphs.star(5), **options)
    assert torch.equal(by_object.models, experiments.run(graph="star", n=5, **options).models)


def test_a_schedule_that_draws_its_graphs_asks_for_their_name():
    with pytest.raises(ValueError, match="Pass the graph by name"):
        experiments.run(graph=graphs.ring(4), schedule="redrawn", **QUIET)


def test_the_seeds_of_a_named_schedule_share_a_row_without_a_note(capsys):
    over = {"schedule": ["static", "pairwise"], "graph": [graphs.ring(4), graphs.star(4)], "seed": [0, 1]}
    runs = experiments.sweep(over=over, **QUIET)
    rows = experiments.compare(runs, figure=False).rows
    labels = ["dpsgd ring", "dpsgd star", "dpsgd ring pairwise", "dpsgd star pairwise"]
    assert [(row["label"], row["runs"]) for row in rows] == [(label, 2) for label in labels]
    assert "note" not in capsys.readouterr().out


def test_graph_objects_alone_keep_the_labels_that_programs_spell():
    runs = experiments.sweep(over={"graph": [graphs.ring(4), graphs.star(4)]}, **QUIET)
    table = experiments.compare(runs, by="topology,schedule", names={"star star": "Star"}, figure=False)
    assert set(table.members) == {"ring ring", "Star"}


@pytest.mark.parametrize(
    ("over", "count"),
    [
        ({"graph": [graphs.pairwise(graphs.ring(4)), graphs.matchings(graphs.ring(4))], "seed": [0, 1]}, 1),
        ({("seed", "graph"): [(seed, graphs.pairwise(graphs.ring(4))) for seed in (0, 1)]}, 1),
        ({("seed", "graph"): [(seed, graphs.pairwise(graphs.ring(4), seed=seed)) for seed in (0, 1)]}, 0),
        ({"graph": [graphs.pairwise(graphs.ring(4))], "lr": [0.1, 0.2]}, 0),
        ({"graph": [graphs.one_peer_exponential(4)], "seed": [0, 1]}, 0),
    ],
)
def test_a_sweep_says_once_that_seeds_share_a_random_schedule(over, count, capsys):
    experiments.sweep(over=over, **QUIET)
    assert capsys.readouterr().out.count("seeds share a schedule object") == count


def test_only_an_error_about_a_list_of_graphs_names_the_sweep():
    with pytest.raises(ValueError, match="rounds must be") as error:
        experiments.run(graph=[graphs.ring(4), graphs.path(4)], **QUIET | {"rounds": -1})
    assert "sweep" not in str(error.value)
    with pytest.raises(ValueError, match="call experiments.sweep"):
        experiments.run(graph=[graphs.ring(4), graphs.ring(8)], **QUIET)
