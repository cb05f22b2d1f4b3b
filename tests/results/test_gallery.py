"""The gallery's studies compose, and give the final values that its page prints at the rates that `tuned=` chooses."""

import re

import pytest

from experiments.config.options import make_config
from experiments.train import CONF
from tests.results.manual import ends, mean_of
from tests.results.tables import FOLDER

PAGE = " ".join((FOLDER / "gallery.md").read_text(encoding="utf-8").split())
SEEDS = range(16000, 16003)


def test_page_shows_each_shipped_study():
    studies = {path.stem for path in CONF.glob("study/gallery_*.yaml")}
    assert studies == set(re.findall(r"study=(\w+)", PAGE))
    assert {make_config([f"study={study}"])["study"] for study in studies} == studies


@pytest.mark.integration
@pytest.mark.parametrize(
    ("options", "sentence"),
    [
        ("recipe=dpsgd partition=dirichlet optimizer.lr=0.8", r"D-PSGD ends at (0\.\d+)"),
        ("recipe=allreduce partition=dirichlet optimizer.lr=1.6", r"the others at (0\.\d+)"),
    ],
)
def test_training_loss_on_skewed_data_is_as_printed(options, sentence):
    rows = ends(f"study=gallery_server evaluate_every=1000 {options}", SEEDS)
    printed = float(re.search(sentence, PAGE)[1])
    assert mean_of("eval/average/train_loss", rows) == pytest.approx(printed, rel=0.15)  # large rates amplify rounding
