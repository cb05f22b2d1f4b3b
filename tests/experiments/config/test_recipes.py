"""Each recipe runs as a user starts it, with a record. What its algorithm computes is tested elsewhere."""

import pytest

from experiments.config.options import config
from experiments.record import records
from experiments.runners import job
from experiments.train import CONF
from tests.support import slow_unless

RECIPES = sorted(path.stem for path in CONF.glob("recipe/*.yaml"))


@pytest.mark.parametrize("recipe", [slow_unless(recipe == "muloco", recipe) for recipe in RECIPES])
def test_recipes_run(recipe, tmp_path):
    job.run(config([f"recipe={recipe}", "task=digits", "n=4", "rounds=2", "track=off", "progress=false"]), tmp_path)
    assert records.read(tmp_path).status["status"] == "done"
