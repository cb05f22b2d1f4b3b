"""A run or sweep that relied on a former default is read, compared, resumed and extended as what it was."""

import json
import shutil

import pytest
import torch

import experiments
import gossip
import graphs
from experiments import export
from experiments._migrations import upgrade
from experiments.compare import compare
from experiments.config.options import make_config
from experiments.jobs.job import run
from experiments.record import records
from tests.releases import former_runs
from tests.releases.checkpoints.archive import extract

CASES = pytest.mark.parametrize("name", former_runs.CASES)


def unpack(name, folder):
    """Put the stored sweep into `folder`; returns the results of its release."""
    extract(former_runs.FOLDER / f"{name}.tar.xz", folder)
    return json.loads((folder / "expected.json").read_text())


def assert_as_expected(folder, expected):
    found = former_runs.results(folder)
    assert len(found) >= 2
    for key, metrics in found.items():
        assert metrics == pytest.approx(expected[key], rel=1e-8, abs=1e-12), key


@pytest.mark.integration
@CASES
@pytest.mark.filterwarnings("ignore:The code has changed since this sweep began")
def test_extended_sweep_keeps_old_defaults(name, here, tmp_path):
    expected = unpack(name, tmp_path)
    stored = {file.read_bytes() for file in tmp_path.glob(f"sweep/*/{records.METRICS}")}
    for seeds in ("1", "2,1"):
        here(*former_runs.sweep(name, "sweep", seeds))
    assert stored < {file.read_bytes() for file in tmp_path.glob(f"sweep/*/{records.METRICS}")}
    for folder in records.find(tmp_path / "sweep"):
        assert_as_expected(folder, expected)
    assert [len(runs) for runs in compare(tmp_path / "sweep").members.values()] == [2] * len(stored)


@pytest.mark.integration
def test_extended_sweep_from_python_keeps_its_one_graph(tmp_path):
    """0.21.0 has stored this call with the seed 1."""
    extract(former_runs.FOLDER / "one_graph_in_python.tar.xz", tmp_path)
    options = {"task": "quadratic", "graph": "erdos_renyi", "p": 0.6, "n": 4, "rounds": 2, "dtype": "float64"}
    runs = experiments.sweep(over={"seed": [1, 2]}, resume=tmp_path, progress=False, **options)
    assert [run._record.header["format"] for run in runs] == [20, records.FORMAT]
    assert {run._record.header["topology"] for run in runs} == {graphs.erdos_renyi(4, 0.6, seed=0).digest}
    assert [len(members) for members in compare(tmp_path).members.values()] == [2]


@pytest.mark.integration
@CASES
def test_run_keeps_old_defaults_across_two_resumes(name, here, tmp_path, capsys):
    expected = unpack(name, tmp_path)
    for number, algorithm in enumerate(former_runs.CASES[name][2].split(",")):
        words = [*former_runs.options(name), f"algorithm={algorithm}", "seed=1"]
        here(*words, "rounds=3", f"resume=sweep/{number}", f"hydra.run.dir=first{number}")
        here(*words, "rounds=4", f"resume=first{number}", f"hydra.run.dir=second{number}")
        results = former_runs.results(tmp_path / f"second{number}")
        (last,) = (key for key in results if key.endswith(" 4"))
        assert results[last] == pytest.approx(expected[last], rel=1e-8, abs=1e-12)
    assert "other settings" not in capsys.readouterr().out


@pytest.mark.integration
def test_checkpoint_without_record_resumes_with_old_defaults(tmp_path):
    expected = unpack("optional_compressor", tmp_path)
    (tmp_path / "alone").mkdir()
    shutil.copy(tmp_path / "sweep" / "1" / "checkpoint.pt", tmp_path / "alone")
    words = [*former_runs.options("optional_compressor"), "algorithm=diloco", "seed=1", "rounds=4"]
    for folder, more in {"named": [], "as advised by 0.3.0": ["compressor=identity"]}.items():
        run(make_config([*words, *more], resume=str(tmp_path / "alone")), tmp_path / folder)
        last = former_runs.results(tmp_path / folder)["gossip.DiLoCo 1 4"]
        assert last == pytest.approx(expected["gossip.DiLoCo 1 4"], rel=1e-8)


@pytest.mark.integration
def test_resuming_uncompressed_run_with_compressor_raises(tmp_path):
    words = ["task=quadratic", "n=4", "algorithm=diloco", "track=off", "progress=false"]
    run(make_config([*words, "rounds=1", "checkpoint_every=1"]), tmp_path / "first")
    with pytest.raises(gossip.CheckpointError, match="Resume with compressor=identity"):
        run(make_config([*words, "rounds=2", "compressor=sign"], resume=str(tmp_path / "first")), tmp_path / "second")


@pytest.mark.integration
def test_legacy_run_keeps_batchnorm_pool_unless_overridden(here, tmp_path, capsys):
    unpack("batchnorm", tmp_path)
    assert records.read(tmp_path / "sweep" / "0").config["batchnorm"] == "pool"
    words = [*former_runs.options("batchnorm"), "seed=1"]
    for out, more in {"pooled.pt": [], "estimated.pt": ["batchnorm=estimate"]}.items():
        assert export.main(["sweep/0", f"out={out}", *words, *more]) == 0
    pooled, estimated = (torch.load(tmp_path / name) for name in ("pooled.pt", "estimated.pt"))
    torch.testing.assert_close(pooled, gossip.export(tmp_path / "sweep" / "0"))
    assert not all(torch.equal(pooled[key], estimated[key]) for key in pooled)
    with pytest.raises(SystemExit):
        here(*words, "rounds=3", "resume=sweep/0", "batchnorm=estimate", "hydra.run.dir=resumed")
    assert "batchnorm=pool before and estimate now" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("options", "read_as"),
    [
        ("task=quadratic", "estimate"),
        ("task=digits", "estimate"),
        ("task=digits task.model=cnn", "estimate"),
        ("task=cifar10", "estimate"),
        ("task=cifar10 task/model=resnet20", "pool"),
        ("task=cifar10 task.model=resnet20", "pool"),
        ("task=cifar10 task/model=timm task.model.name=resnet18", "pool"),
        ("task=digits task.model=mine.Net", "pool"),
        ("task=python task.path=mine.py", "pool"),
    ],
)
def test_upgrade_sets_batchnorm_pool_only_for_models_that_may_have_batchnorm(options, read_as):
    stored = make_config(options.split())
    del stored["batchnorm"]
    assert upgrade.upgrade_config(stored)["batchnorm"] == read_as


@pytest.mark.integration
def test_rejected_sweep_extension_changes_no_files_and_suggested_override_works(here, tmp_path):
    """As for a study whose file has changed since."""

    def sweep(*words):
        small = ("task=quadratic", "n=4", "track=off", "progress=false", "recipe=mine")
        here("-m", "--config-dir", "conf", "hydra.sweep.dir=s", *small, *words)

    (recipe := tmp_path / "conf" / "recipe" / "mine.yaml").parent.mkdir(parents=True)
    recipe.write_text("# @package _global_\nrounds: 2\n")
    sweep("seed=1")
    before = {file: file.read_bytes() for file in (tmp_path / "s").rglob("*.json*")}
    recipe.write_text("# @package _global_\nrounds: 1\n")
    with pytest.raises(SystemExit, match="To continue that run, pass rounds=2"):
        sweep("seed=0,1")
    assert {file: file.read_bytes() for file in (tmp_path / "s").rglob("*.json*")} == before
    for seeds in ("0,1", "2,1,0"):
        sweep(f"seed={seeds}", "rounds=2")
    assert (tmp_path / "s" / "1" / records.METRICS).read_bytes() == before[tmp_path / "s" / "0" / records.METRICS]
    assert [len(runs) for runs in compare(tmp_path / "s").members.values()] == [3]


@pytest.mark.integration
def test_a_new_sweep_does_not_get_a_recipes_rate_when_it_is_continued(here, tmp_path):
    for seeds in ("1", "1,2"):
        here(*former_runs.sweep("recipe_rate", "sweep", seeds))
    assert [records.read(job).config["optimizer"]["lr"] for job in records.find(tmp_path / "sweep")] == [0.001] * 2
