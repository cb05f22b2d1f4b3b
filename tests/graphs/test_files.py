"""Graphs and links read back from any ordinary form; ambiguous and oversized input is refused with its remedy."""

from random import Random

import numpy as np
import pytest

import graphs
from graphs import delimited, limits
from tests.support import forms

TOWNS = ["Malmö", "San José", "Paris, TX", "L'Aquila", "Ulm", "NA", "Graz", "Pisa"]


@pytest.fixture
def file(tmp_path):
    def write(text, name="f.csv"):
        (tmp_path / name).write_text(text, encoding="utf-8")
        return tmp_path / name

    return write


def test_an_edge_list_in_a_random_form_reads_back(tmp_path):
    for seed in range(300):
        random = Random(seed)
        n, labels = random.randint(4, 8), random.choice([range(8), TOWNS])
        edges = [(labels[i], labels[random.randrange(i)]) for i in range(1, n)]
        km = random.choice([None, [random.randrange(3000) + 0.25 for _ in edges]])
        names, rows = None, [[*edge, *(km[k : k + 1] if km else [])] for k, edge in enumerate(edges)]
        if random.random() < 0.6:
            ends = random.choice([("source", "target"), ("from", "to"), ("node1", "node2"), ("src_id", "dst_id")])
            names, rows = forms.shuffled(
                random, ["id", *ends, *["km"] * bool(km)], [[k, *r] for k, r in enumerate(rows)]
            )
        found = graphs.from_file(forms.write(tmp_path, random, names, rows), directed=True)
        expected = graphs.from_edges(edges, directed=True, lengths=km)
        assert (found, found.names) == (expected, expected.names), seed
        assert not km or found.lengths.tolist() == expected.lengths.tolist(), seed


def test_a_matrix_and_links_in_a_random_form_read_back(tmp_path):
    for seed in range(100):
        random = Random(seed)
        graph = graphs.erdos_renyi(random.randint(4, 8), 0.6, seed)
        W = graphs.metropolis(graph).to_dense().fill_diagonal_(0).tolist()
        assert graphs.from_file(forms.write(tmp_path, random, None, W)) == graph, seed
        rows = [[i, j, random.randrange(1, 500) / 1000, 1e6 + i] for i, j in graph.edge_index.T.tolist()]
        form = random.choice([(None, rows), forms.shuffled(random, ["source", "target", "latency", "bandwidth"], rows)])
        links = graphs.links.table(forms.write(tmp_path, random, *form))
        assert np.transpose(links.of(*graph.edge_index.numpy())).tolist() == [row[2:] for row in rows], seed


@pytest.mark.parametrize(
    "text",
    [
        ",source,target\n0,0,1\n1,1,2\n",
        ",0,1\n0,0,1\n1,1,2\n2,2,1\n",
        "# id,source,target\n7,0,1\n8,1,2\n",
        "My small path\n0 1\n1 2 # the last\n",
        "node1,node2\nnode2,node3\n",
        "hub,1\n1,2\n",
        "Source,Target,Type,Weight\n0,1,Undirected,1\n1,2,Undirected,1\n",
        "| from | to |\n|---|---|\n| 0 | 1 |\n| 1 | 2 |\n",
        ",a,b,c\na,0,1,0\nb,1,0,1\nc,0,1,0\n",
        ",0,1,2\n0,0,1,0\n1,1,0,1\n2,0,1,0\n",
    ],
)
def test_forms_of_a_path(file, text):
    assert graphs.from_file(file(text)).edge_index.tolist() == graphs.path(3).edge_index.tolist()


@pytest.mark.parametrize(
    ("text", "words", "option"),
    [
        ("left,right\na,b\nb,c\nc,a\n", "line 1.*header=True", {"header": True}),
        ("0;1;1,250\n1;2;3\n2;0;4\n", "line 1.*1250 or 1.25.*decimal=comma", {"decimal": "comma"}),
        ("0 1 1\n1 0 1\n1 1 0\n", "line 1.*matrix=True", {"matrix": True}),
        ("0 1\n1 1000000000\n1000000000 0\n", "line 2.*limit.*renumber=True", {"renumber": True}),
        ("0/1\n1/2\n2/0\n", "line 1.*separator", {"separator": "/"}),
    ],
)
def test_an_ambiguous_file_names_the_option_that_settles_it(file, text, words, option):
    with pytest.raises(ValueError, match=f"f.csv, {words}"):
        graphs.from_file(file(text))
    assert graphs.from_file(file(text), **option).degree.tolist() == [2, 2, 2]


def test_ids_with_gaps_are_renumbered_or_warned_of(file):
    with pytest.warns(UserWarning, match="3 of 31 workers.*renumber=True"):
        assert graphs.from_file(file("10 30\n30 20\n")).n == 31
    with delimited.reports() as reports:
        assert graphs.from_file(file("10 30\n30 20\n"), n=3).names == ("10", "20", "30")
    assert "ids 10 to 30 are workers 0 to 2" in reports[0]
    with pytest.warns(UserWarning, match="Workers count from 0"):
        graphs.links.table(file("1 2 0.5 10\n"))
    assert graphs.links.table(file("1 2 0.5 10\n"), n=2).message(0, 1, 10) == 1.5


@pytest.mark.parametrize(
    "text",
    [
        "from,to,latency_ms,Bandwidth (Mbit/s)\n0,1,20,8\n",
        "from,to,delay,rate\n,,µs,MB/s\n0,1,20000,1\n",
        "0;1;20 ms;8 Mbps\n",
    ],
)
def test_units_of_links_are_converted(file, text):
    assert graphs.links.table(file(text)).message(0, 1, 1e6) == pytest.approx(1.02)


@pytest.mark.parametrize("declared", ["", "multigraph 0", "multigraph 1"])
def test_parallel_edges_of_gml_are_merged(file, declared):
    edges = "edge [ source 0 target 1 ]\n" * 2
    text = (
        f'Creator "a graph [tool]"\ngraph\n[\n{declared}\nnode [ id 0 label "Umeå" ] node [ id 1 label "b" ]\n{edges}]'
    )
    with pytest.warns(UserWarning, match="1 repeated edges"):
        assert graphs.from_file(file(text, "f.gml")).names == ("Umeå", "b")


def gml(node="", edge=""):
    edges = f"edge [ source 0 target 1 {edge} ]\n" * 2
    return f'# a "graph [\ngraph [ node [ id 0 label "key #1e3" {node} ] node [ id 1 label "b" ]\n{edges}]'


@pytest.mark.filterwarnings("ignore:.*repeated edges")
@pytest.mark.parametrize("node", ["", 'Note "two\n\nparagraphs [1]"', "_private 1", 'label "second"'])
@pytest.mark.parametrize("edge", ["length 1e+03", 'key 0 id "e1" length 1.0E3', "length 10000e-1"])
def test_gml_of_other_tools(file, node, edge):
    topology = graphs.from_file(file(gml(node, edge), "f.gml"))
    assert topology.lengths.tolist() == [1000, 1000]
    assert "label" in node or topology.names == ("key #1e3", "b")


def test_a_length_in_words_is_named(file):
    with pytest.raises(ValueError, match=r"f\.gml: the length '10 km' of edge"):
        graphs.from_file(file(gml(edge='length "10 km"'), "f.gml"))


def test_sizes_are_refused_before_memory_is_taken(file, monkeypatch):
    monkeypatch.setattr(limits, "memory", lambda: 10**9)
    for make in (
        lambda: graphs.complete(50_000),
        lambda: graphs.complete(5_000),
        lambda: graphs.barbell(50_000),
        lambda: graphs.erdos_renyi(10**6, 0.5),
        lambda: graphs.torus(10**5, 10**5),
        lambda: graphs.hypercube(26),
        lambda: graphs.from_edges([(0, 10**9)]),
        lambda: graphs.links.table(file("0 1 1 1\n"), n=10**6),
        lambda: graphs.from_file(file(f"%%MatrixMarket matrix array real general\n{10**6} {10**6}\n1\n", "f.mtx")),
    ):
        with pytest.raises(ValueError, match="limit"):
            make()
