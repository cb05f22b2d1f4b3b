"""A helper key is no part of the config, and a stored one keeps its meaning when an option gets its name."""

from pathlib import Path

import pytest
from omegaconf import OmegaConf

from experiments import compare
from experiments.config.options import compose_config, make_config, replace_config_dir
from tests.support.command import here  # noqa: F401

HEADER = "# @package _global_\n"


def compose(text, files=None):
    for name, content in (files or {}).items():
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text(content)
    return make_config(replace_config_dir(text.split()))


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("text", "files"),
    [
        ("+size=4 n=${size}", {}),
        ("+size=[1,4] n=${size.1}", {}),
        ("+size.n=4 n=${size.n}", {}),
        ("-cd . study=s", {"study/s.yaml": "n: ${oc.select:size,4}"}),
        ("-cd . study=s size=loss", {"study/s.yaml": "size: ???\nby: {loss: 4}\nn: ${by.${size}}"}),
        ("-cd . -cn mine", {"mine.yaml": "defaults: [_self_, train, late]\nsize: 4", "late.yaml": "n: ${size}"}),
        ("-cd . +size=few", {"size/few.yaml": HEADER + "n: 4\nsize: few"}),
        ("recipe=r.yaml", {"r.yaml": "size: 4\nn: ${size}"}),
    ],
)
def test_a_helper_key_leaves_no_trace(text, files):
    assert compose(text, files) == compose("n=4")


def test_a_reference_leaves_an_option_on():
    config = compose("keep_best=loss lower_is_better=${keep_best}")
    assert (config["keep_best"], config["lower_is_better"]) == ("loss", "loss")


@pytest.mark.parametrize("more", ["", "+k=2 local_steps=${k}"])
def test_a_stored_helper_key_leaves_the_option_of_its_name_off(more):
    stored = OmegaConf.to_yaml(compose_config(["keep_best=4", "n=${keep_best}"])) + "_helpers_: [keep_best]\n"
    assert compose(f"-cp . -cn config {more}", {"config.yaml": stored}) == compose(f"n=4 {more}")


@pytest.mark.integration
def test_a_sweep_is_compared_by_its_helper_key(here):  # noqa: F811
    here("-m", "+k=2,3", "n=${k}", "task=quadratic", "rounds=1", "track=off", "hydra.sweep.dir=s")
    assert list(compare("s", by="k", figure=False).members) == ["k=2", "k=3"]
