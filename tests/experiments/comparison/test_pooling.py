"""`pool=` averages over the keys that it names, keeps all others apart, and says so. A note proposes it."""

import csv
import re

import networkx as nx
import numpy as np
import pytest
import torch

import experiments
import gossip
import graphs
from experiments.compare import main
from experiments.data.tasks.linear import Linear
from experiments.record import writing

pytestmark = pytest.mark.integration

QUIET = {"rounds": 2, "progress": False, "audit": False}
X = torch.randn(48, 3, generator=torch.Generator().manual_seed(0))
DATA = X, X.argmax(1)
METRIC = "eval/average/loss"


def compare(runs, **options):
    return experiments.compare(runs, figure=False, **options)


def list_rows(table):
    return [(row["label"], row["runs"]) for row in table.rows]


def find_advice(table):
    return re.findall(r"pool=(\S+) joins these rows", str(table))


def make_problem(seed):
    rng = np.random.default_rng(seed)
    a = rng.normal(size=(40, 3))
    return Linear(a, a.sum(1) + rng.normal(size=40), 4, False, seed=seed, l2=0.01, batch=None)


@pytest.fixture(scope="module")
def own_rates(tmp_path_factory):
    """Each seed draws a problem, and takes the step size 0.5 / L."""
    points = [(seed, task, 0.5 / task.smoothness) for seed, task in enumerate(map(make_problem, range(3)))]
    over = {("seed", "model", "lr"): points, "algorithm": ["dpsgd", "extra"]}
    return experiments.sweep(over=over, folder=tmp_path_factory.mktemp("rates"), **QUIET)


@pytest.fixture(scope="module")
def sparse_graphs(tmp_path_factory):
    """Erdős–Rényi graphs with p = 6 / n, beside rings."""
    draws = [(seed, graphs.erdos_renyi(n, 6 / n, seed=seed)) for n in (8, 12) for seed in (0, 1)]
    over = [{("seed", "graph"): draws}, {"graph": [graphs.ring(8), graphs.ring(12)], "seed": [0, 1]}]
    return experiments.sweep("logreg", DATA, DATA, over=over, folder=tmp_path_factory.mktemp("graphs"), **QUIET)


def test_option_of_named_graphs_selects_no_graph_object_unless_it_is_pooled(tmp_path):
    options = {"task": "quadratic", "n": 4, "folder": tmp_path, **QUIET}
    named = experiments.run(graph="erdos_renyi", **{"topology.p": 0.9}, **options)
    experiments.run(graph=graphs.erdos_renyi(4, 0.9, seed=1), **options)
    [[selected]] = compare(tmp_path, where={"topology.p": 0.9}).members.values()
    assert selected.folder == named.folder
    pooled = compare(tmp_path, where={"topology.p": 0.9}, pool="topology.p")
    assert sum(map(len, pooled.members.values())) == 2


@pytest.fixture
def grid(tmp_path):
    """Records of a loop, whose loss is 100 · width + 10 · p + seed. Its config has a key `pool` of its own."""
    for width in (1, 2):
        for p in (1, 2, 3):
            for seed in (0, 1):
                config = {"algorithm": "mine", "width": width, "p": p, "seed": seed, "pool": "max"}
                record = writing.Writer(tmp_path / f"{width}-{p}-{seed}", writing.make_header(config), planned=1)
                record.log({"round": 1, METRIC: 100 * width + 10 * p + seed})
                record.finish()
    return tmp_path


def test_a_note_gives_the_pool_that_joins_the_rates_of_each_problem(own_rates):
    assert find_advice(compare(own_rates)) == find_advice(compare(own_rates, by="algorithm")) == ["optimizer.lr"]
    for options in ({"pool": "optimizer.lr"}, {"pool": ["lr"], "by": "algorithm", "baseline": "dpsgd"}):
        table = compare(own_rates, y="suboptimality", **options)
        assert list_rows(table) == [("dpsgd", 3), ("extra", 3)]
        finals = [run["eval/average/suboptimality"] for run in own_rates[1::2]]
        assert table.rows[1]["eval/average/suboptimality"].mean == pytest.approx(np.mean(finals))
        assert not find_advice(table)
        assert "different problems" not in str(table)


def test_a_note_gives_the_pool_that_makes_one_curve_of_sparse_graphs(sparse_graphs):
    assert find_advice(compare(sparse_graphs, x="n")) == ["topology.p"]
    table = compare(sparse_graphs, x="n", pool="topology.p")
    assert table.grid.methods == ["dpsgd erdos_renyi", "dpsgd ring"]
    assert "n/a" not in str(table)
    assert "dpsgd erdos_renyi: pool= joins runs that differ in topology.p (0.75, 0.5)" in table.notes
    named = compare(
        sparse_graphs, x="n", by="topology", pool="topology.p", baseline="ring", names={"erdos_renyi": "ER"}
    )
    assert named.grid.methods == ["ER", "ring"]


def test_no_pool_is_proposed_for_rows_that_have_seeds_or_were_asked_for(own_rates, sparse_graphs):
    tables = compare(sparse_graphs), compare(own_rates, by="seed"), compare(own_rates, by="algorithm,lr")
    assert [find_advice(table) for table in tables] == [[], [], []]


def make_factory(rate):
    return lambda parameters: torch.optim.SGD(parameters, lr=rate)


@pytest.mark.parametrize(
    ("keys", "make_point", "advice"),
    [
        (("optimizer",), lambda seed: [make_factory(0.1 + seed / 10)], "optimizer.lr"),
        (("graph",), lambda seed: [graphs.erdos_renyi(6, 0.6 + seed / 10, seed=7 + seed)], "topology.p"),
        (
            ("graph", "algorithm"),
            lambda seed: [nx.random_regular_graph(3, 8, seed), gossip.Choco(gamma=0.1 + seed / 10)],
            "algorithm.gamma",
        ),
    ],
)
def test_the_proposed_pool_joins_the_seeds(keys, make_point, advice):
    over = {("seed", *keys): [(seed, *make_point(seed)) for seed in (0, 1)]}
    runs = experiments.sweep("logreg", DATA, DATA, over=over, folder=None, **QUIET)
    assert find_advice(compare(runs)) == [advice]
    assert [row["runs"] for row in compare(runs, pool=advice).rows] == [2]


@pytest.mark.parametrize(
    ("study", "pool", "keys"),
    [("own_rates", "optimizer.lr", ["optimizer.lr", "data"]), ("sparse_graphs", "n,topology.p", ["n", "topology.p"])],
)
def test_pooled_rows_are_kept_said_and_stable(study, pool, keys, request):
    runs = request.getfixturevalue(study)
    table = compare(runs, pool=pool)
    frame = experiments.load(runs)
    for key in keys:
        values = {folder: str(value) for folder, value in zip(frame["run"], frame[key])}

        def count_values(table, values=values):
            return max(len({values[str(run.folder)] for run in row}) for row in table.members.values())

        assert count_values(table) > 1
        assert count_values(compare(runs, pool=pool, by=key)) == 1
        for each in (table, compare(runs, pool=pool, columns="batch"), compare(runs, pool=pool, by="algorithm")):
            for text in (str(each), each._repr_html_(), *map(each.table, ("markdown", "latex", "csv"))):
                assert re.search(rf"(differ in|its own) .*\b{key}\b", text.replace("\\", ""))

    def list_members(table):
        return {label: {run.folder for run in row} for label, row in table.members.items()}

    for same in (runs.folder, runs[::-1], [[run.folder for run in runs[1::2]], runs[::2]]):
        assert list_members(compare(same, pool=pool)) == list_members(table)


def test_runs_with_one_seed_all_count_but_are_one_value_in_a_test(grid):
    table = compare(grid, pool="p", baseline="width=1")
    assert list_rows(table) == [("mine width=1", 6), ("mine width=2", 6)]
    assert [row[METRIC].mean for row in table.rows] == [120.5, 220.5]
    assert table.rows[1]["difference"].n == 2


def test_tuned_chooses_among_pooled_runs(grid):
    (row,) = compare(grid, pool="width", tuned="p").rows
    assert (row["runs"], row[METRIC].mean, str(row["p"])) == (4, 160.5, "1")
    with pytest.raises(ValueError, match="pool= averages over p, but tuned= keeps"):
        compare(grid, pool="p", tuned="p")


def test_a_pool_without_effect_or_key_is_reported(grid):
    assert "pool= joins nothing, as no runs differ in algorithm alone. Also" in str(compare(grid, pool="algorithm"))
    with pytest.raises(ValueError, match="Did you mean width"):
        compare(grid, pool="widht")


def test_the_command_pools_and_still_selects_by_a_key_of_that_name(grid, own_rates):
    def count_runs(folder, option):
        said = []
        assert main([str(folder), option, "format=csv", "out=null"], said.append) == 0
        return [int(line["runs"]) for line in csv.DictReader(said[0].splitlines())]

    assert count_runs(own_rates.folder, "pool=optimizer.lr") == [3, 3]
    assert count_runs(grid, "pool=p,width") == [12]
    assert count_runs(grid, "pool=max") == [2] * 6


def test_a_path_as_figure_gets_the_file(grid, tmp_path, caplog):
    table = experiments.compare(grid, figure=str(tmp_path / "new" / "figure.png"))
    assert (tmp_path / "new" / "figure.png").read_bytes().startswith(b"\x89PNG")
    assert table.figure is not None
    experiments.compare(grid, figure=tmp_path / "figure")
    assert "figure is not written, because it does not end in a format" in caplog.text
