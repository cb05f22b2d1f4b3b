"""The page of a comparison shows what records say, and runs nothing of it."""

import base64
import hashlib
import json
import re

import pytest
from plotly.offline import get_plotlyjs

import graphs
from experiments.comparison.comparison import compare
from experiments.comparison.html_page import page
from experiments.data.partition import plot
from experiments.record import graph, workers, writing
from experiments.record.graph import average_weights
from tests.support.comparisons import open_in_browser

EVIL = "</script><script>alert(1)</script><img src=x onerror=alert(2)><b>bold</b>"


@pytest.fixture(scope="module")
def made(tmp_path_factory) -> str:
    root = tmp_path_factory.mktemp("runs")
    for k, name in enumerate(("DPSGD", EVIL)):
        config = {"n": 2, "seed": 0, "algorithm": {"_target_": "gossip.X", "name": name}}
        mixing = {"n": 2, "entries": [[0, 0, 0.5], [0, 1, 0.5], [1, 0, 0.5], [1, 1, 0.5]]}
        split = {"classes": [0, 1], "counts": [[3, 0], [1, 2]] if k else [["3", 0]]}  # of which one can be drawn
        header = writing.make_header(config, mixing=mixing, split=split, choices={"topology": name, "partition": name})
        with writing.Writer(root / str(k), header, overrides=[f"algorithm.name={name}", "seed=0"]) as record:
            for round in (0, 1):
                row = workers.Evaluation({"round": round, "eval/average/accuracy": round / 2, f"train/{name}": 1.0})
                row.each = {"workers": [0, 1], "accuracy": [0.25, 0.5 + round / 4]}
                record.log(row)
    return page(compare(root, by="algorithm.name"), f"compare {EVIL}")


@pytest.mark.integration
def test_page_escapes_text_from_records(made):
    assert "<img src=x" not in made
    assert "alert(1)</script>" not in made
    assert made.count("<script") == 3
    assert "gossip-sgd train seed=0" not in made
    assert "gossip-sgd train algorithm.name=DPSGD seed=0" in made


@pytest.mark.integration
def test_content_security_policy_allows_only_bundled_scripts(made):
    (policy,) = re.findall(r'Content-Security-Policy" content="([^"]*)"', made)
    scripts = re.findall(r"<script>(.*?)</script>", made, re.DOTALL)
    digests = [base64.b64encode(hashlib.sha256(script.encode()).digest()).decode() for script in scripts]
    assert re.findall(r"'sha256-([^']*)'", policy) == digests
    assert policy.startswith("default-src 'none'")
    assert not re.findall(r'(?:src|href)="(?!data:)', made.replace(get_plotlyjs(), ""))


@pytest.mark.integration
def test_a_browser_draws_a_curve_of_one_point(made, tmp_path):
    """As of workers that are evaluated only at the end."""
    lone = made.replace("[[0.25,0.25],[0.5,0.75]]", "[[null,0.25],[null,0.75]]")
    runs, _, each_worker = open_in_browser(lone, tmp_path).partition('id="workers"')
    assert runs.count('<path class="point"') == 4, "the markers of two runs with two evaluations each"
    assert each_worker.count('<path class="point"') == 2


@pytest.mark.integration
def test_a_browser_draws_the_curves_with_their_names_as_text(made, tmp_path):
    drawn = open_in_browser(made, tmp_path)
    assert drawn.count('class="trace scatter') == 4  # two runs, and two workers
    assert "&lt;b&gt;bold&lt;/b&gt;</text>" in drawn


@pytest.mark.integration
def test_page_data_has_row_curves_and_worker_curves(made):
    (text,) = re.findall(r'<script type="application/json" id="data">(.*?)</script>', made)
    data = json.loads(text)
    assert [series["keys"]["eval/average/accuracy"] for series in data["series"]] == [[[0, 0.5]]] * 2
    assert data["workers"][0]["keys"]["accuracy"] == [[0.25, 0.25], [0.5, 0.75]]


def test_time_varying_graph_summary_uses_the_product_of_its_matrices():
    mixing = average_weights(graphs.base_graph(6))  # the first round alone connects nobody
    numbers = graph.spectral_summary(graph.read_weights(mixing), mixing["contraction"])
    assert numbers["spectral gap"] == "1"
    assert numbers["rounds to a thousandth of the disagreement"] == "within a period"
    assert numbers["neighbours"] == "2–3"


@pytest.mark.integration
def test_page_draws_valid_partitions_and_skips_invalid_ones(made):
    assert made.count('<figure class="split">') == 1
    for counts in ([[1]], [[1, -1]], [[0, 0]], [], [[1, 2], [3]], [["a", 1]], None, [[10**30, 1]]):
        with pytest.raises((ValueError, TypeError, LookupError, RuntimeError)):
            plot.from_record({"classes": [0, 1], "counts": counts})


@pytest.mark.integration
def test_page_skips_invalid_mixing_weights(made):
    assert made.count("<figure>") == 1
    for entries in ([[0, 5, 1.0]], [[0, 0]], "x", [[0, 0, float("nan")]], [["a", 0, 1]]):
        with pytest.raises((ValueError, TypeError, LookupError)):
            graph.read_weights({"n": 2, "entries": entries})


@pytest.mark.integration
def test_page_offers_its_initial_axes_in_the_selectors(tmp_path):
    with writing.Writer(tmp_path, writing.make_header({"n": 2, "seed": 0, "algorithm": "a"})) as record:
        record.log({"round": 0, "megabytes": 0.0, "consensus/distance": 1.0})
    (tmp_path / workers.NAME).write_text('{"round": 0, "workers": ["Infinity"], "accuracy": [1]}')  # somebody else's
    made = page(compare(tmp_path, x="consensus/distance", y="megabytes", figure=False))
    (text,) = re.findall(r'<script type="application/json" id="data">(.*?)</script>', made)
    data = json.loads(text)
    assert data["x"] in data["xs"]
    assert data["y"] in data["ys"]
    assert data["workers"] == []
