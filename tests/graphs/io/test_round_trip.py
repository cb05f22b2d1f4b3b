"""Whatever a common writer produces is read as the same graph or refused, and never as another graph."""

import pytest

import graphs
from tests.graphs.io.writers import WRITERS, is_same, make_graph

GRAPHS = [make_graph(seed) for seed in range(25)]
ALWAYS_READ = {
    "dot",
    "frame",
    "frame with a corner",
    "frame of edges",
    "JSON dict of lists",
    "mmwrite",
    "printed array",
    "savetxt",
    "savetxt with commas",
    "savetxt of edges",
    "write.csv",
    "write.csv with names",
    "write.table",
    "write.table of a data.frame",
    "write.table without header",
}


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("name", WRITERS)
def test_a_written_graph_is_read_back_or_refused(tmp_path, name):
    writer = WRITERS[name]
    path = tmp_path / f"graph{writer.suffix}"
    for seed, graph in enumerate(GRAPHS):
        path.write_text(writer.write(graph), encoding="utf-8")
        try:
            topology = graphs.from_file(path, directed=graph.is_directed(), renumber=True)
        except ValueError:
            if name in ALWAYS_READ:
                raise
        else:
            assert is_same(topology, graph, writer.labels), seed
