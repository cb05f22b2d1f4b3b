"""`partition=FILE.py:NAME`, `weights=FILE.py:NAME`, and graphs that depend on the workers' label histograms."""

from pathlib import Path

import pytest
import torch

import experiments
from experiments.config.options import make_config
from experiments.record import records
from experiments.runners.building import build, check_parts
from experiments.train import run
from tests.support import script

SOURCE = """import graphs, torch

def star(n, histograms):
    hub = int(histograms[:, 0].argmax())
    return graphs.from_edges([(hub, i) for i in range(n) if i != hub])

def optional(n, histograms=None):
    return graphs.ring(n) if histograms is None else star(n, histograms)

def listed(n, histograms):
    return star(n, torch.tensor(histograms))

def lazy(topology, keep: float = 0.5):
    return keep * torch.eye(topology.n, dtype=torch.float64) + (1 - keep) * graphs.metropolis(topology)

def by_size(n, histograms):
    share = float(histograms.sum()) / 10_000
    return (1 - share) * torch.eye(n, dtype=torch.float64) + share / n

def shards(labels, n, seed, shift: int = 0):
    parts = labels.argsort(stable=True).tensor_split(n)
    return [parts[(i - seed - shift) % n] for i in range(n)]

def bright(y, workers, inputs):
    return inputs.flatten(1).sum(1).argsort().tensor_split(workers)
"""
SMALL = ("n=3", "rounds=4", "track=off")
ALL = ("topology=mine.py:star", "weights=mine.py:lazy", "partition=mine.py:shards")


@pytest.fixture(autouse=True)
def file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("mine.py").write_text(SOURCE, encoding="utf-8")


def built(*options):
    return build(make_config([*SMALL, *options]))


def hub(setup):
    return int(setup.topology.in_degree.argmax())


def test_custom_topology_gets_label_histograms_and_custom_weights_get_the_topology():
    for option, expected in (("seed=0", 0), ("seed=1", 1), ("partition.shift=2", 2)):
        setup = built(*ALL, option, "weights.keep=0.25")
        assert hub(setup) == expected
        assert float(setup.schedule(0).to_dense()[expected, expected]) == pytest.approx(0.25 + 0.75 / 3)
    assert hub(check_parts(make_config([*SMALL, *ALL, "seed=2"]))) == 2


@pytest.mark.parametrize("group", ["weights", "schedule"])
def test_histograms_count_the_samples_that_are_trained_on(group):
    setup = built(f"{group}=mine.py:by_size", "partition=mine.py:bright", "validation=0.2")
    assert float(setup.schedule(0).to_dense()[0, 1]) == pytest.approx(setup.task.size / 30_000)


def test_histograms_argument_keeps_its_default_or_explicit_value():
    assert built("topology=mine.py:optional", "task=quadratic").topology.regular
    assert hub(built("topology=mine.py:listed", "task=quadratic", "topology.histograms=[[0],[5],[1]]")) == 1
    assert hub(built("topology=mine.py:optional", "topology.histograms=from_task", ALL[2], "seed=2")) == 2


@pytest.mark.integration
def test_histograms_work_with_notebook_data_and_an_iid_partition():
    class Samples(torch.utils.data.Dataset):
        def __len__(self):
            return 30

        def __getitem__(self, i):
            return torch.ones(2) * i, i % 2

    source = "def seen(n, histograms):\n    assert histograms.sum(0).tolist() == [15, 15]\n    return graphs.ring(n)\n"
    Path("mine.py").write_text(SOURCE + source, encoding="utf-8")
    options = {"graph": "mine.py:seen", "partition": "iid", "n": 3, "rounds": 2, "batch": 2, "folder": "run"}
    experiments.run(torch.nn.Linear(2, 2), Samples(), Samples(), **options)
    (metrics,) = Path("run").rglob(records.METRICS)
    assert records.read(metrics.parent).rows[-1]["round"] == 2


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ("topology=mine.py:star task=quadratic", "mine.py:star needs label histograms, but the task"),
        ("partition=mine.py:star", r"must take \(labels, n\) as its first arguments"),
        ("partition=mine.py:shards partition.shif=1", "Did you mean partition.shift"),
        ("weights=mine.py:lazy weights.keep=much", "must be a number"),
    ],
)
def test_invalid_python_file_choice_raises_a_specific_error(options, error):
    with pytest.raises(Exception, match=error):
        built(*options.split())


@pytest.mark.integration
def test_a_resumed_run_equals_the_whole_one_and_needs_the_same_source(tmp_path):
    whole = run(make_config([*SMALL, *ALL]), tmp_path / "whole", keep=1)[-1]
    run(make_config([*SMALL, *ALL, "rounds=2", "checkpoint_every=2"]), tmp_path / "half")
    half = str(tmp_path / "half")
    assert torch.equal(run(make_config([*SMALL, *ALL], resume=half), tmp_path / "rest", keep=1)[-1], whole)
    Path("mine.py").write_text(SOURCE + "# edited\n", encoding="utf-8")
    with pytest.raises(ValueError, match="_digest_"):
        run(make_config([*SMALL, *ALL], resume=half), tmp_path / "edited")


@pytest.mark.slow
def test_custom_graph_and_partition_work_in_sweeps_and_processes(tmp_path):
    swept = (
        ALL[0],
        "weights=mine.py:lazy,auto",
        "partition=mine.py:shards,iid",
        "++partition.shift=1",
        "++weights.keep=0.2",
    )
    code = f"import os; os.chdir({str(tmp_path)!r}); from experiments.train import cli; cli()"
    status, output = script(code, tmp_path, "-m", *SMALL, *swept, "hydra.sweep.dir=sweep")
    assert status == 0, output
    run(make_config([*SMALL, *ALL, "partition.shift=1", "weights.keep=0.2", "launch=workers"]), tmp_path / "real")
    losses = [records.read(tmp_path / f"sweep/{job}").rows[-1]["train/loss"] for job in range(4)]
    assert len(set(losses)) == 4
    assert records.read(tmp_path / "real").rows[-1]["train/loss"] == pytest.approx(losses[0])
    assert records.read(tmp_path / "real").header["sources"] == {"mine.py": SOURCE}
    assert "mine.py:shards" in experiments.compare("sweep", by=["partition", "weights"]).table("markdown")
