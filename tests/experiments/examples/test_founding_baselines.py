"""The baselines of the papers on CHOCO-SGD follow their formulas, and take the compressor as the user wrote it."""

import json

import pytest
import torch

import experiments
import gossip
import graphs
from experiments.config.options import make_config
from experiments.examples.quantized_gossip import Q1, Q2
from tests.support.command import here  # noqa: F401

N = 5
START = gossip.rng.normal(gossip.rng.key(0, "test", torch.arange(N)), 8, torch.float64)
W = graphs.metropolis(graphs.ring(N)).to_dense()


@pytest.mark.parametrize("method", [Q1, Q2])
def test_quantized_gossip_follows_its_formula(method):
    x = START
    algorithm = method(compressor=gossip.TopK(0.25), gamma=0.5)
    for record in gossip.simulate(lambda x, workers, step: x, algorithm, W, 4, x0=START):
        x = 0.9 * x
        q = x * (x.abs() >= x.abs().topk(2).values[:, -1:])
        x = x + 0.5 * (W @ q - (x if method is Q1 else q))
        torch.testing.assert_close(record.x, x)


def test_consensus_study_measures_the_distance_from_the_true_average(tmp_path):
    run = experiments.run(task="example/averaging", study="consensus", rounds=1, folder=tmp_path, progress=False)
    first = run.rows[0]
    assert first["eval/average/suboptimality"] == pytest.approx(0, abs=1e-20)
    assert first["eval/mean/suboptimality"] == pytest.approx(first["consensus/distance"] / 2)


@pytest.mark.parametrize("algorithm", ["dcd_psgd", "example/q1", "example/q2", "example/ecd_biased"])
@pytest.mark.parametrize("compressor", ["qsgd", "randk", "topk"])
def test_no_method_changes_the_compressor(algorithm, compressor):
    expected = make_config(["algorithm=choco", f"compressor={compressor}"])["algorithm"]["compressor"]
    assert make_config([f"algorithm={algorithm}", f"compressor={compressor}"])["algorithm"]["compressor"] == expected


def test_refused_pair_is_incompatible(here, tmp_path):  # noqa: F811
    pairs = ["algorithm=dcd_psgd,ecd_psgd,example/ecd_biased", "compressor=topk"]
    here("-m", *pairs, "task=quadratic", "n=4", "rounds=2", "track=off", "hydra/launcher=basic", "hydra.sweep.dir=s")
    statuses = [json.loads(file.read_text())["status"] for file in sorted(tmp_path.glob("s/*/run.json"))]
    assert statuses == ["done", "incompatible", "done"]


@pytest.mark.parametrize("own", [None, "mine"])
def test_name_in_python_selects_the_recipe_beside_the_users_files(tmp_path, own):
    (tmp_path / "algorithm").mkdir()
    (tmp_path / "algorithm" / f"{own}.yaml").write_text("_target_: gossip.SGP\noptimizer: ${optimizer}")
    options = {"hydra.searchpath": [f"file://{tmp_path}"]} if own else {}
    run = experiments.run(task="quadratic", algorithm="dcd_psgd", rounds=1, folder=tmp_path, progress=False, **options)
    assert (run.config["recipe"], run.config["algorithm"]["_target_"]) == ("dcd_psgd", "gossip.EFDPSGD")
