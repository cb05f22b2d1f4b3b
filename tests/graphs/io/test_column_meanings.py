"""Columns whose names or places mislead get their right meaning, and the commands print it."""

import json
from itertools import permutations, product

import pytest

import graphs
from experiments.config.options import make_config
from experiments.runners.building import build
from graphs.__main__ import main

RING = [(k, (k + 1) % 5) for k in range(5)]
BOTH_WAYS = sorted(RING + [(b, a) for a, b in RING])


def lines(form, edges=RING):
    return "".join(form.format(a, b, 20 + k) + "\n" for k, (a, b) in enumerate(edges))


def edges_of(topology):
    names = topology.names or range(topology.n)
    return sorted((int(names[a]), int(names[b])) for a, b in topology.edge_index.T.tolist())


@pytest.mark.parametrize("edges", [RING, BOTH_WAYS])
@pytest.mark.parametrize(
    ("names", "form"),
    [
        ("row,col,data", "{0},{1},{2}"),
        ("row,col,weight", "{0},{1},0.25"),
        ("row,col,v", "{0},{1},1"),
        ("Row_ID,Column_ID,value", "{0},{1},1"),
        ("data,col,row", "0.5,{1},{0}"),
        (",row,col,data", "{2},{0},{1},1"),
        (",row,col", "{2},{0},{1}"),
        ("id,neighbour,value", "{0},{1},{2}"),
        ("row,source,target", "{2},{0},{1}"),
        ("id,p,q", "{0},{0},{1}"),
    ],
)
def test_index_like_column_names_can_be_edge_endpoints(file, names, form, edges):
    assert edges_of(graphs.from_file(file(f"{names}\n{lines(form, edges)}"))) == BOTH_WAYS


def test_id_column_with_repeated_values_is_read_as_source(file):
    with pytest.warns(UserWarning, match="id and friend are assumed to be source and target"):
        assert edges_of(graphs.from_file(file("id,friend,since\n" + lines("{},{},{}", BOTH_WAYS)))) == BOTH_WAYS


def test_link_table_accepts_row_and_col_headers(file):
    assert graphs.links.table(file("row,col,latency,bandwidth\n0,1,0.5,1e6\n")).message(0, 1, 1e6) == 1.5


@pytest.mark.parametrize("text", [lines("{} pp {}"), lines("{}\tinteracts with\t{}"), "p,q,r\n" + lines("{},pd,{}")])
def test_known_link_type_column_is_ignored(file, text):
    assert graphs.from_file(file(text)) == graphs.ring(5)


@pytest.mark.parametrize("form", ["gpu{} pp gpu{}", "10.0.0.{} pp 10.0.0.{}"])
def test_link_type_between_named_workers_is_ignored(file, form):
    assert graphs.from_file(file(lines(form))).degree.tolist() == [2] * 5


@pytest.mark.parametrize(
    ("form", "edges", "columns"),
    [
        ("{0} fibre {1}", RING, "source,other,target"),
        ("{0},cable{2},{1}", RING, "source,other,target"),
        ("fibre {0} {1}", RING, "other,source,target"),
        ("{0} fibre {1}", [(0, 1), (0, 2), (0, 3), (0, 4)], "source,other,target"),
    ],
)
def test_unknown_link_type_is_ignored_with_a_warning(file, form, edges, columns):
    path = file(lines(form, edges))
    with pytest.warns(UserWarning, match=rf"read as a link type.*columns=\[{columns}\]"):
        assert graphs.from_file(path) == graphs.from_edges(edges)
    assert graphs.from_file(path, columns=columns.split(",")) == graphs.from_edges(edges)


def test_named_worker_is_not_mistaken_for_a_link_type(file):
    assert graphs.from_file(file(lines("{} hub {}"))).degree.max() == 5
    with pytest.warns(UserWarning, match=r"'Bern' is read as a worker.*\[source,other,target\]"):
        assert graphs.from_file(file(lines("{0} Bern {2}"))).lengths.max() == 24
    with pytest.warns(UserWarning, match="user and item are assumed to be source and target"):
        assert "film" in graphs.from_file(file("user,item,rating\n" + lines("{},film,{}"))).names


@pytest.mark.parametrize(
    ("names", "value", "pairs"),
    [
        ("source,target,loss\n", 0.02, permutations(range(4), 2)),
        ("source,target,retries\n", 1, product(range(4), repeat=2)),
        ("", 35, permutations(range(4), 2)),
        ("", 35, product(range(4), repeat=2)),
    ],
)
def test_full_mesh_with_zero_values_keeps_all_edges_and_warns(file, names, value, pairs):
    text = "".join(f"{a},{b},{value * (a // 2 != b // 2)}\n" for a, b in pairs)
    with pytest.warns(UserWarning, match="Every line is read as an edge|loops removed") as caught:
        assert graphs.from_file(file(names + text)).degree.tolist() == [3] * 4
    assert "Every line is read as an edge" in str(caught[0].message)


@pytest.mark.parametrize(("names", "value"), [("", 1), ("", 7), ("row,col,data\n", 0.25), ("from,to,connected\n", 1)])
def test_long_format_matrix_with_zeros_is_rejected(file, names, value):
    text = "".join(f"{a},{b},{value * ((a, b) in BOTH_WAYS)}\n" for a, b in product(range(5), repeat=2))
    with pytest.raises(ValueError, match="all pairs of workers have a line"):
        graphs.from_file(file(names + text))


@pytest.mark.parametrize("names", ["V1,V2,V3", "a,b,c", "x,y,z", "V1,V2,V3,V4"])
@pytest.mark.parametrize("extra", [(0, 0), (0, 1)])
def test_edge_list_with_loop_or_duplicate_is_not_mistaken_for_a_matrix(file, names, extra):
    text = lines("{},{}" + ",0.25" * (names.count(",") - 1), [*RING, extra])
    with pytest.warns(UserWarning, match="loop|repeated"):
        assert edges_of(graphs.from_file(file(f"{names}\n{text}"))) == BOTH_WAYS


@pytest.mark.parametrize(
    ("text", "names"),
    [
        ("graph { -1 -- 2 }", ("-1", "2")),
        ("digraph -3 { -1->-.5 [weight=-1e-3]; -2.5 }", ("-1", "-.5", "-2.5")),
        ('graph { -1--2; {-1 gpu-1} -- "-3" }', ("-1", "2", "-3", "gpu-1")),
    ],
)
def test_dot_accepts_negative_numbers_as_node_names(file, text, names):
    assert graphs.from_file(file(text, "f.dot")).names == names


def test_commands_report_how_the_graph_file_was_parsed(file, capsys):
    path = file(lines("{} pp {}"))
    [line] = build(make_config(["task=quadratic", "topology=file", f"topology.path={path}"])).read
    assert "source from column 1; target from column 3; column 2 is ignored" in line
    assert line.endswith("read as 5 workers, 5 undirected edges (10 messages a round), degree 2, connected")
    assert main([str(path), "--no-figure"]) == 0
    assert line in capsys.readouterr().out.splitlines()
    assert main([str(path), "--json"]) == 0
    printed = capsys.readouterr()
    assert (json.loads(printed.out)["workers"], printed.err) == (5, line + "\n")
