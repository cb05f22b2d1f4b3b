"""Each latency of a file reaches the right pair of workers."""

import json
from itertools import combinations

import networkx as nx
import numpy as np
import pytest

import graphs
from experiments._migrations.corrections import find_corrections
from experiments.config.options import make_config
from experiments.runners.building import build

CITIES = ["Rome", "New York", "Oslo", "Riga", "Cork"]
UPPER = np.triu(10 + np.arange(25).reshape(5, 5), 1)
MS = UPPER + UPPER.T


def join(rows, separator=","):
    return "".join(separator.join(map(str, row)) + "\n" for row in rows)


def as_cells(values, labels=None):
    rows = [[ms or "" for ms in row] for row in values]
    return rows if labels is None else [["", *labels], *([label, *row] for label, row in zip(labels, rows))]


@pytest.fixture
def read_ms(tmp_path):
    def read(text, name="t.csv", unit="ms", **options):
        (tmp_path / name).write_text(text, encoding="utf-8")
        return 1000 * graphs.links.table(tmp_path / name, unit=unit, bandwidth=1e7, **options).tables[0]

    return read


@pytest.fixture(params=["table", "list"])
def read_named(request, read_ms):
    def read(labels, **options):
        if request.param == "table":
            return read_ms(join(as_cells(MS, labels)), **options)
        links = [(labels[i], labels[j], MS[i, j]) for i, j in combinations(range(5), 2)]
        return read_ms("source,target,latency_ms\n" + join(links), unit=None, **options)

    return read


@pytest.mark.parametrize("order", [[4, 1, 0, 3, 2], [3, 1, 4]])
@pytest.mark.parametrize("spell", [str, str.lower, "**{}**".format, lambda city: city.replace(" ", ".")])
def test_the_topology_orders_and_selects_hosts_in_any_spelling(read_named, spell, order, caplog):
    found = read_named(list(map(spell, CITIES)), names=[CITIES[k] for k in order], n=len(order))
    np.testing.assert_allclose(found, MS[np.ix_(order, order)])
    assert "position" not in caplog.text


def test_similar_names_of_different_hosts_stay_apart(read_named):
    labels = ["Rome", "ROME", "gpu1-11", "Riga", "Cork"]
    np.testing.assert_allclose(read_named(labels, names=labels[::-1]), MS[::-1, ::-1])
    for name in ("rome", "gpu11-1"):
        with pytest.raises(ValueError, match=f"no host '{name}'"):
            read_named(labels, names=[name, "Riga"])


@pytest.mark.parametrize("first", ["FCO", "cork"])
def test_other_names_are_matched_by_position_with_a_warning(read_named, first, caplog):
    np.testing.assert_allclose(read_named([first, "JFK", "OSL", "RIX", "ORK"], names=CITIES), MS)
    assert "matched by position to Rome, New York" in caplog.text


def test_a_physical_network_loses_no_site(read_named):
    with pytest.raises(ValueError, match="no worker 'Cork'"):
        read_named(CITIES, names=CITIES[:4], physical=True)


def test_the_command_selects_the_hosts_of_its_topology(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "t.csv").write_text(join(as_cells(MS, CITIES)))
    (tmp_path / "g.txt").write_text("cork oslo\noslo rome\n")
    links = "cost=links cost.links.path=t.csv cost.links.unit=ms cost.links.bandwidth=1e7"
    setup = build(make_config(f"task=quadratic topology=file topology.path=g.txt {links}".split()))
    np.testing.assert_allclose(1000 * setup.cost.links.tables[0], MS[::-2, ::-2])


def test_labels_in_json_are_not_dropped_in_silence(read_ms, caplog):
    read_ms(json.dumps({"index": CITIES, "data": MS.tolist()}), "t.json", names=sorted(CITIES))
    assert "matched by position" in caplog.text
    for key in (None, "data"):
        with pytest.raises(ValueError, match="as CSV"):
            read_ms(json.dumps({"data": {"a": {"a": 1, "b": 20}, "b": {"a": 21, "b": 1}}}), "t.json", key=key)


@pytest.mark.parametrize("n", [3, 5])
@pytest.mark.parametrize("separator", ",;\t")
@pytest.mark.parametrize("labels", [None, range(5), CITIES], ids=["bare", "numbered", "named"])
@pytest.mark.parametrize("values", [MS, UPPER, UPPER.T], ids=["full", "upper", "lower"])
def test_empty_cells_keep_their_places(read_ms, values, labels, separator, n):
    text = join(as_cells(values[:n, :n] / 8, labels and labels[:n]), separator)
    np.testing.assert_allclose(read_ms(text), MS[:n, :n] / 8)


@pytest.mark.parametrize("values", [UPPER, UPPER.T])
def test_a_triangle_of_zeros_gets_a_warning(read_ms, values, caplog):
    np.testing.assert_allclose(read_ms(join(values)), values)
    assert "one side of the diagonal" in caplog.text


@pytest.mark.parametrize("line", ["{}\t\t{}\t5\n", "{},{},,\n", "{}\t{}\t5\t\n"])
def test_four_padded_edges_are_no_square_table(tmp_path, line):
    (tmp_path / "g.txt").write_text("".join(line.format(k, (k + 1) % 4) for k in range(4)))
    assert graphs.from_file(tmp_path / "g.txt").edge_index.tolist() == graphs.ring(4).edge_index.tolist()


@pytest.mark.parametrize("values", [UPPER, UPPER.T])
def test_a_triangle_may_have_quotes_and_margins(read_ms, values):
    rows = [[f'"{cell}"' for cell in [*row, ""]] for row in as_cells(values)]
    np.testing.assert_allclose(read_ms(join(rows) + ",,,,,\n"), MS)


def test_a_misspelt_end_of_a_link_is_not_dropped_in_silence(read_ms, caplog):
    read_ms("source,target,latency_ms\nRome,Oslo,5\nOslo,Roma,7\n", unit=None, names=["Oslo", "Rome"])
    assert "left out: 'Roma'" in caplog.text


def test_the_sites_of_a_map_are_matched_in_the_same_way(tmp_path):
    nx.write_gml(nx.path_graph(["Rome", "Oslo", "Riga"]), tmp_path / "map.gml")
    links = graphs.routed(tmp_path / "map.gml", bandwidth=1e7, latency=0.01, names=["oslo", "riga", "rome"])
    assert links.lines.path(1, 2) == [1, 0, 2]


@pytest.mark.parametrize("order", [[4, 1, 0, 3, 2], [3, 1, 4]])
@pytest.mark.parametrize(("first", "form"), [(0, "{}"), (1, "{}.0"), (7, "{:02}")])
def test_numbered_hosts_are_matched_by_name(read_named, first, form, order):
    labels = [form.format(first + k) for k in range(5)]
    found = read_named(labels, names=[str(first + k) for k in order], n=len(order), header=True)
    np.testing.assert_allclose(found, MS[np.ix_(order, order)])
    for other_names in (CITIES, list("65432")):
        np.testing.assert_allclose(read_named(labels, names=other_names, n=5, header=True), MS)


def test_accents_count_only_where_they_tell_hosts_apart(read_named):
    found = read_named(
        ["São Paulo", "Łódź", "Tromso", "León", "Leon"], names=["leon", "león", "tromsø", "lodz", "sao-paulo"]
    )
    np.testing.assert_allclose(found, MS[::-1, ::-1])


def test_a_partial_match_goes_by_position_only_if_the_order_agrees(read_named, caplog):
    names = ["roma", "new-york", "oslo", "riga", "cork"]
    for workers in (names[::-1], names[:4], names[:2]):
        with pytest.raises(ValueError, match="no worker 'Rome', and the file has no host 'roma'"):
            read_named(CITIES, names=workers, n=len(workers))
    np.testing.assert_allclose(read_named(CITIES, names=names), MS)
    assert "no worker 'Rome'" in caplog.text


@pytest.mark.parametrize(
    ("names", "option", "ms"), [("012", "", 1), ("201", "", 2), ("201", "+cost.links.names=null", 1)]
)
def test_numbers_that_may_be_positions_get_a_warning_whose_remedy_works(tmp_path, caplog, names, option, ms):
    nx.to_pandas_adjacency(nx.cycle_graph(names)).to_csv(tmp_path / "graph.csv")
    (tmp_path / "links.csv").write_text("source,target,latency_ms\n0,1,1\n0,2,2\n1,2,3")
    files = [f"topology.path={tmp_path}/graph.csv", f"cost.links.path={tmp_path}/links.csv"]
    options = f"task=quadratic n=3 topology=file cost=links cost.links.bandwidth=1e7 {option}".split()
    links = build(make_config([*options, *files])).cost.links
    assert 1000 * float(links.latency[0, 1]) == pytest.approx(ms)
    assert ("+cost.links.names=null" in caplog.text) == (ms == 2)


@pytest.mark.parametrize(("host", "name"), [("Node-{}", "node{}"), ("V{}", "{}")])
def test_series_that_count_from_0_and_from_1_go_by_position(read_named, host, name):
    found = read_named([host.format(k + 1) for k in range(5)], names=[name.format(k) for k in range(5)])
    np.testing.assert_allclose(found, MS)


@pytest.mark.parametrize("topology", ["ring", "file topology.path=t.csv", "file topology.path=other.csv"])
def test_only_names_from_another_file_count_as_corrected(topology):
    config = make_config(f"task=quadratic n=4 cost=links cost.links.path=t.csv topology={topology}".split())
    assert any("hosts" in each.subject for each in find_corrections(config, 6)) == ("other" in topology)
