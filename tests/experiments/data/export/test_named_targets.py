"""The export knows some targets by name. They must be those that the config files have."""

import pytest
from omegaconf import OmegaConf

from experiments.data.export.model_folder import MODELS, TASKS
from experiments.jobs.exported import ON_REQUEST
from tests.support.guides import ROOT

TARGETS = {path.stem: OmegaConf.load(path).get("_target_") for path in ROOT.glob("experiments/conf/task/**/*.yaml")}


def test_trusted_targets_are_those_of_config_files():
    assert set(TARGETS.values()) >= MODELS | TASKS


@pytest.mark.parametrize("name", ["timm", "torchvision", "transformers", "hf"])
def test_targets_of_other_libraries_are_built_only_on_request(name):
    assert ON_REQUEST.match(TARGETS[name])
