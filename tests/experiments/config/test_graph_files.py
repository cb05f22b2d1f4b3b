"""A graph, its weights and its links from files reach a run of the command."""

import re
import shlex

import numpy as np
import pytest
import torch
from hydra.core.override_parser.overrides_parser import OverridesParser

import experiments
import graphs
from experiments.config.options import make_config
from experiments.record.provenance.settings import format_override
from experiments.runners.building import build
from graphs.__main__ import main
from tests.support.graph_files import RING


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    np.save("W.npy", RING)
    return tmp_path


def words(path, *more):
    return ["task=quadratic", "topology=file", f"topology.path={path}", *more]


@pytest.mark.parametrize("text", ["a b\nb c\n", "0 1\n1 2\n", "1 2\n2 3\n"])
def test_n_defaults_to_the_size_of_the_graph_file(folder, text):
    (folder / "net.txt").write_text(text)
    setup = build(make_config(words("net.txt")))
    assert (setup.task.n, setup.topology.degree.tolist()) == (3, [1, 2, 1])
    assert make_config(words("net.txt", "n=16"))["n"] == make_config(words("net.txt"), n=16)["n"] == 16


def test_file_weights_are_used_with_weights_given_and_warn_otherwise():
    np.testing.assert_allclose(build(make_config(words("W.npy", "weights=given"))).schedule(0).to_dense(), RING)
    with pytest.warns(UserWarning, match="not used.*weights=given"):
        default = build(make_config(words("W.npy"))).schedule
    assert default.digest == graphs.as_schedule(graphs.ring(4)).digest  # so that stored checkpoints fit
    assert build(make_config(words("W.npy", "weights=metropolis"))).schedule.digest == default.digest


@pytest.mark.integration
def test_run_with_file_weights_matches_run_with_the_same_matrix():
    x = torch.arange(160.0).view(40, 4).sin()
    data, options = (x, x[:, 0] > 0), {"n": 4, "rounds": 5, "partition": "iid", "folder": None, "progress": False}
    from_file = {"graph": "file", "topology.path": "W.npy", "weights": "given"}
    runs = [experiments.run("logreg", data, data, **options, **graph) for graph in (from_file, {"graph": RING}, {})]
    given, matrix, thirds = (run["eval/mean/loss"] for run in runs)
    assert given == pytest.approx(matrix, rel=1e-6) != thirds


def test_link_file_hosts_are_matched_to_workers_by_name(folder):
    (folder / "net.txt").write_text("Pisa Graz\nGraz Ulm\n")
    (folder / "links.txt").write_text("Ulm Graz 250ms 8Mbit\nGraz Pisa 500ms 8Mbit\n")
    links = build(make_config(words("net.txt", "cost=links", "cost.links.path=links.txt"))).cost.links
    assert [links.message(0, 1, 0), links.message(1, 2, 0)] == [0.5, 0.25]


def test_a_file_of_latencies_gets_its_bandwidth_from_the_config(folder):
    (folder / "links.txt").write_text("0 1 250ms\n")
    options = ["task=quadratic", "n=2", "cost=links", "cost.links.path=links.txt", "cost.links.bandwidth=1e6"]
    assert build(make_config(options)).cost.links.message(0, 1, 1e6) == 1.25


@pytest.mark.parametrize("name", ["W (1).txt", 'it\'s, "ü".txt', "n=2 $x.txt", "a\\b.txt", "1.txt"])
def test_the_command_that_graphs_suggests_runs(folder, capsys, name):
    (folder / name).write_text("0/1/0.25\n1/2/0.5\n")
    assert main([name, "separator=/", "columns=[source,target,weight]", "--no-figure"]) == 0
    command = re.search("To train with them: gossip-sgd train (.*)", capsys.readouterr().out)[1]
    setup = build(make_config(["task=quadratic", *shlex.split(command)]))
    assert setup.schedule(0).to_dense()[1].tolist() == [0.25, 0.25, 0.5]


@pytest.mark.parametrize("text", ["runs/a (1)", "a\\b", "a\\", 'a\\"b', "a\tb"])
def test_format_override_round_trips_through_the_hydra_parser(text):
    assert OverridesParser.create().parse_override(format_override("resume", text)).value() == text
