"""Lists and DataFrames as the graph of `experiments.run` and of a sweep."""

import networkx as nx
import numpy as np
import pandas as pd
import pytest

import experiments
import graphs
from experiments.data.tasks.quadratic import quadratic

pytestmark = pytest.mark.integration

RING, STAR = (graphs.metropolis(graph).to_dense().numpy() for graph in (graphs.ring(4), graphs.star(4)))
OPTIONS = {"rounds": 3, "folder": None, "progress": False}
DISTANCE = "consensus/distance"


def test_run_cycles_through_a_list_and_says_so(capsys, caplog):
    stacked = experiments.run(quadratic(4), graph=np.stack([RING, STAR]), **OPTIONS)
    assert "cycles" not in "".join(capsys.readouterr()) + caplog.text
    listed = experiments.run(quadratic(4), graph=[graphs.ring(4), nx.star_graph(3)], **OPTIONS)
    said = "".join(capsys.readouterr()) + caplog.text
    assert "cycles through its 2 graphs" in said
    assert 'over={"graph"' in said
    assert listed[DISTANCE] == pytest.approx(stacked[DISTANCE])


def test_sweep_has_a_run_for_each_value_and_records_their_contents():
    ring, star = nx.cycle_graph(4), nx.star_graph(3)
    values = [RING.tolist(), pd.DataFrame(RING), pd.DataFrame(STAR), [ring, star], [star, ring]]
    runs = experiments.sweep(quadratic(4), over={"graph": values}, **OPTIONS)
    assert runs[0][DISTANCE] == pytest.approx(runs[1][DISTANCE])
    assert len({str(run.config["topology"]) for run in runs[1:]}) == len({run[DISTANCE] for run in runs[1:]}) == 4
