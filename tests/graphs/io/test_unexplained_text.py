"""Text that the chosen format does not explain is refused, with its place and the option that settles it."""

import pytest

import graphs

SQUARE = graphs.ring(4)
ENDS = ["source", "target"]


@pytest.mark.parametrize(
    ("text", "words", "options"),
    [
        (
            "0,0,1\n1,0,3\n2,1,2\n3,2,3\n",
            r"line 1: column 1 may be a row index.*\[index,source,target\]",
            {"columns": ["index", *ENDS]},
        ),
        (
            "0,1,2\n0,1,0.5\n1,2,0.5\n2,3,0.5\n3,0,0.5\n",
            "line 1 may be a header of column numbers.*header=True",
            {"header": True},
        ),
        ("(0, 0)\t(0, 1)\n(0, 1)\t(1, 1)\n(1, 1)\t(1, 0)\n(1, 0)\t(0, 0)\n", "line 1.*separator", {"separator": "tab"}),
        ("0,1,2,3,4\n1,0,1,0,1\n2,1,0,1,0\n3,0,1,0,1\n4,1,0,1,0\n", "line 1.*header=True", {"header": True}),
        (
            ",p,q,r,s\nw,0,1,0,1\nx,1,0,1,0\ny,0,1,0,1\nz,1,0,1,0\n",
            "line 2: the row label 'w'.*matrix=True",
            {"matrix": True},
        ),
        ("0 1 2\n1 2 3\n2 3 0\n3 0 1\n", r"line 1.*\[source,target,length\]", {"columns": [*ENDS, "length"]}),
        (
            "-1 0\n0 1\n1 2\n2 -1\n",
            r"line 1: '-1' is not a valid worker label.*columns=\[source,target\]",
            {"columns": ENDS},
        ),
        (
            "a: 0 1 0 1\nb: 1 0 1 0\nc: 0 1 0 1\nd: 1 0 1 0\n",
            "line 1.*separator",
            {"separator": "space", "matrix": True},
        ),
    ],
)
def test_option_suggested_by_ambiguity_error_reads_the_file(file, text, words, options):
    with pytest.raises(ValueError, match=f"f.csv, {words}"):
        graphs.from_file(file(text))
    assert graphs.from_file(file(text), **options).edge_index.tolist() == SQUARE.edge_index.tolist()


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("node,left,right\n0,4,1\n1,0,2\n2,1,3\n3,2,4\n4,3,0\n", "line 2 may be an edge, or the neighbours"),
        ("6 6\n2 6\n1 3\n2 4\n3 5\n4 6\n1 5\n", "line 1 may be an edge, or the neighbours"),
        ("1 a\n2 b\n3 c\n#\n1 2\n2 3\n", "line 1 may name a worker"),
        ("src=0 dst=1\nsrc=1 dst=2\n", "line 1: 'src=0' is not a valid worker label"),
        ("hub,rack#1\nhub,rack#2\n", "line 1: '#1' may be a comment"),
        ("0 1\n{1, 2}\n2 3\n", r"line 2: '\{1, 2\}' is not understood"),
        ("0 1 {2, 3}\n", "line 1: .* is not understood"),
        ("0 1\n1 2\nsource target\n0 2\n", "line 3 holds words"),
        ("0.31 0.77\n0.12 0.5\n0.9 0.1\n", "line 1: '0.31' is not a valid worker label"),
        ("[(0, 1), (1, 2), (2, 0)", "line 1: the brackets do not match"),
        ("{0: [1, 2],\n 1: {2: 0.5}}", "line 2: .* is not a valid entry"),
        ("0: 1 2\n1: 2 (5 km)\n", "line 2: expected a worker and its neighbours"),
        (
            "*vertices 3\n1 a 0 0 box\n2 b 0 0 box\n3 c 0 0 box\n*edges\n" + "1 2\n2 1\n" * 5,
            "line 4 seems to declare a worker",
        ),
        ("*vertices 2\n*arcs\n1 2\n2 1\n", "line 2.*directed=True"),
    ],
)
def test_malformed_graph_file_raises_with_line_number(file, text, words):
    with pytest.raises(ValueError, match=words):
        graphs.from_file(file(text))


def test_all_pairs_table_with_zero_weights_warns(file):
    lines = "".join(f"{i},{j},{(abs(i - j) == 1) / 4}\n" for i in range(3) for j in range(3))
    with pytest.warns(UserWarning, match="line 4: all pairs.*edges of weight 0"):
        graphs.from_file(file(f"source,target,weight\n{lines}"))


def test_worker_names_like_i_and_j_are_not_mistaken_for_a_header(file):
    assert graphs.from_file(file("a b\nb i\ni j\nc a\n")).names == tuple("abijc")


def test_lists_of_neighbours_keep_workers_without_edges(file):
    assert graphs.from_file(file("0 1\n1\n2\n", "f.adjlist")) == graphs.from_edges([(0, 1)], n=3)
    assert graphs.from_file(file("{'a': ['b'], 'c': []}")).names == ("a", "b", "c")
    for heading in ("4", "graph:", "worker: neighbours"):
        assert graphs.from_file(file(f"{heading}\n0: 1 3\n2: 1 3\n", "f.adjlist")) == SQUARE


@pytest.mark.parametrize("names", ["time,rate", "cost,weight", "latency_per_hop,bandwidth"])
def test_vague_names_of_link_columns_are_read_with_a_warning(file, names):
    with pytest.warns(UserWarning, match="has no known unit"):
        assert graphs.links.table(file(f"source,target,{names}\n0,1,0.02,1e6\n")).message(0, 1, 1e6) == 1.02


def test_implausible_link_values_without_a_header_warn(file):
    with pytest.warns(UserWarning, match="read as the (latency: 20 s|bandwidth: 100 B/s)") as caught:
        graphs.links.table(file("0 1 20 100\n"))
    assert len(caught) == 2
    assert graphs.links.table(file("0 1 20 100\n"), columns=[*ENDS, "s", "B/s"]).message(0, 1, 100) == 21


def test_repeated_link_with_different_values_warns_and_uses_the_last(file):
    graphs.links.table(file("0 1 0.02 1e6\n0 1 0.02 1e6\n1 0 0.03 1e6\n"))
    with pytest.warns(UserWarning, match="line 3: the link of line 1 .* 0.4 s .* median is 0.03 s"):
        assert graphs.links.table(file("0 1 0.02 1e6\n0 1 0.03 1e6\n0 1 0.4 1e6\n")).message(0, 1, 0) == 0.4


def test_bandwidth_option_applies_only_to_files_without_bandwidths(file):
    path = file("src,dst,rtt_ms\neast,west,40\n")
    with pytest.raises(ValueError, match="option bandwidth"):
        graphs.links.table(path)
    assert graphs.links.table(path, bandwidth=1e6).message(0, 1, 1e6) == 1.02
    with pytest.raises(ValueError, match="bandwidth must be a positive number.*got 0"):
        graphs.links.table(path, bandwidth=0)
    with pytest.raises(ValueError, match="holds bandwidths, too"):
        graphs.links.table(file("0 1 0.02 1e6\n"), bandwidth=5e6)


@pytest.mark.parametrize("text", [",e,w,n\ne,0,62,18\nw,62,0,70\nn,18,70,0\n", "0,62,18\n62,0,70\n18,70,0\n"])
def test_a_matrix_of_latencies_is_refused_with_advice_that_works(file, text):
    with pytest.raises(ValueError, match=r"matrix of 3 hosts.*unit=ms"):
        graphs.links.table(file(text), bandwidth=1e6)
    links = graphs.links.table(file(text), unit="ms", bandwidth=1e6)
    assert links.message(1, 2, 1e6) == pytest.approx(1.07)
