"""The gallery's studies compose, and give the final values that its page prints at the rates that `tuned=` chooses."""

import re

import pytest

from experiments.config.options import make_config
from experiments.train import CONF
from tests.results.manual import ends, mean_of
from tests.results.tables import FOLDER

PAGE = " ".join((FOLDER / "gallery.md").read_text(encoding="utf-8").split())
SEEDS = range(16000, 16003)
SERVER = re.search(r"train -m (study=gallery_server .*?) gossip-sgd", PAGE)[1]


def test_page_shows_each_shipped_study():
    studies = {path.stem for path in CONF.glob("study/gallery_*.yaml")} | {"consensus"}
    assert studies == set(re.findall(r"study=(\w+)", PAGE))
    assert {make_config([f"study={study}"])["study"] for study in studies} == studies


@pytest.mark.integration
@pytest.mark.parametrize(
    ("options", "sentence", "timing"),
    [
        ("recipe=dpsgd partition=dirichlet optimizer.lr=0.8", r"D-PSGD ends at (0\.\d+)", r"takes (\S+) seconds"),
        ("recipe=allreduce partition=dirichlet optimizer.lr=1.6", r"the others at (0\.\d+)", r"at (\S+) seconds"),
    ],
)
def test_objective_on_skewed_data_is_as_printed(options, sentence, timing):
    rows = ends(f"{SERVER} evaluate_every=1000 {options}", SEEDS)
    printed = float(re.search(sentence, PAGE)[1])
    assert mean_of("eval/average/objective", rows) == pytest.approx(printed, rel=0.15)  # large rates amplify rounding
    assert mean_of("simulated", rows) == pytest.approx(float(re.search(timing, PAGE)[1]), abs=0.05)


@pytest.mark.parametrize(
    ("options", "rate"),
    [("partition=iid", 1.6), ("algorithm=choco", 0.8), ("algorithm=gradient_tracking", 1.6), ("optimizer.lr=3", 3)],
)
def test_gradient_study_has_the_rate_of_each_method_and_split(options, rate):
    assert make_config(["study=gallery_gradient", options])["optimizer"]["lr"] == rate


@pytest.mark.integration
def test_gradient_study_ends_as_printed():
    rows = ends("study=gallery_gradient evaluate_every=200", range(18000, 18010))
    printed = float(re.search(r"(0\.\d+) for D-PSGD", PAGE)[1])
    assert mean_of("eval/average/objective", rows) == pytest.approx(printed, rel=0.15)


@pytest.mark.integration
def test_exact_methods_solve_the_lasso_and_prox_dgd_stalls():
    def distance(options):
        return mean_of("eval/average/distance", ends(f"study=gallery_lasso evaluate_every=300 {options}", [0]))

    reached, stalled = map(
        float, re.search(r"within (\S+) of the optimum. Prox-DGD stalls near (0\.\d+)", PAGE).groups()
    )
    assert distance("algorithm=pg_extra optimizer.lr=0.2") < reached
    assert distance("algorithm=prox_exact_diffusion optimizer.lr=0.4") < reached
    assert distance("algorithm=prox_dgd optimizer.lr=0.025 rounds=900") == pytest.approx(stalled, rel=0.15)


@pytest.mark.integration
def test_quantized_gossip_stalls_as_printed_and_choco_does_not():
    def error(options):
        study = "study=consensus compressor=qsgd compressor.levels=256 compressor.bucket=null evaluate_also=null"
        return mean_of("eval/mean/suboptimality", ends(f"{study} evaluate_every=3000 {options}", SEEDS[:1]))

    assert error("algorithm=choco rounds=500") < 1e-6
    printed = float(re.search(r"Q2-G at (0\.\d+)", PAGE)[1])
    assert error("algorithm=example/q2") == pytest.approx(printed, rel=0.1)
