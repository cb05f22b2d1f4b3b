"""DOT files give the graph that Graphviz draws."""

import subprocess
import sys

import pytest

import graphs
from graphs.io import dot


def arrows(topology):
    return {topology.names[a] + topology.names[b] for a, b in topology.edge_index.T.tolist()}


@pytest.mark.parametrize(
    "text",
    [
        'graph { label="a -- z"; a -- b; b -- c;// a -- c\n c -- d; d -- a }',
        "graph lab { {rank=same; a c} a -- {b d}\n c -- {b d} }",
        'strict graph { a:n -- "b":port:sw -- c:p -- d -- a [color=red; name=x] [src=y] }',
        "digraph { edge [dir=both]; a -> b -> c -> d -> a }",
        "digraph { subgraph cluster { edge [dir=none]; a -> b -> c } {a c} -> d; {a c} -> d [dir=back] }",
        "graph { subgraph s {b} subgraph s {d} {a c} -- subgraph s {} }",
        "# made by a tool\n/* of ours */ graph { a [label=<<b>x -- y</b>>]; a -- b -- c -- d -- a };",
        "graph {\n node [shape=box]\n a <-> b -- c\n c -- d -- a\n}",
    ],
)
def test_dot_syntax_variants_parse_to_the_same_ring(file, text):
    assert arrows(graphs.from_file(file(text, "f.dot"))) == {"ab", "ba", "bc", "cb", "cd", "dc", "da", "ad"}


def test_subgraph_in_an_edge_chain_adds_its_inner_edges_once(file):
    assert arrows(graphs.from_file(file("digraph { a -> {b -> c} -> d }"))) == {"ab", "ac", "bc", "bd", "cd"}


def test_dot_workers_are_numbered_in_edge_order_with_isolated_nodes_last(file):
    topology = graphs.from_file(file('graph { z; gpu-2; "node"; node [shape=box]; gpu-1 -- gpu-2 }'))
    assert (topology.names, topology.connected) == (("gpu-1", "gpu-2", "z", "node"), False)
    assert graphs.from_file(file("graph { 2; 1 -- 0 }")) == graphs.from_edges([(0, 1)], n=3)


def test_default_weights_apply_to_later_edges(file):
    topology = graphs.from_file(file("graph { edge [weight=2.5e-1]; a -- b; b -- c [weight=0.5] }"))
    assert graphs.given(topology).to_dense()[1].tolist() == [0.25, 0.25, 0.5]


def test_invisible_dot_edge_is_no_link(file):
    topology = graphs.from_file(file("graph { a -- b; b -- c; a -- c [style=invis]; c -- d [style=invis] }"))
    assert (list(topology.edges), topology.names) == ([(0, 1), (1, 2)], ("a", "b", "c", "d"))


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("graph {\na -- b\nb -- ;\n}", "line 3: 'b -- ;' is not valid DOT"),
        ("graph { a -- b }\nc -- d }", "line 2: .* is not valid DOT"),
        ("graph { a -- b }\ngraph { c -- d }", "holds 2 graphs"),
        ("graph { a -- {b c}\nb -> c }", "line 2: -> is not allowed in a DOT graph"),
        ("graph {" + "{" * 30 + "a -- b" + "}" * 31, "too large.*200,000.*edge list"),
        ("graph {" + "a -- b\n" * (dot.MAX_WORDS // 2) + "}", "too large.*200,000.*edge list"),
    ],
    ids=range(6),
)
def test_invalid_or_oversized_dot_raises_without_printing(file, capsys, text, words):
    with pytest.raises(ValueError, match=words):
        graphs.from_file(file(text, "f.dot"))
    assert capsys.readouterr().out == ""


@pytest.mark.slow
def test_pydot_is_imported_late_and_without_warnings(file):
    code = "import sys, graphs; assert 'pydot.dot_parser' not in sys.modules; graphs.from_file(sys.argv[1])"
    subprocess.run([sys.executable, "-W", "error", "-c", code, file("graph { a -- b }")], check=True, timeout=300)
