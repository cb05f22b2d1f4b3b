"""`deterministic_algorithms` holds in every process that trains, and only while it trains."""

import pytest
import torch

from experiments import train
from experiments.config.options import make_config

pytestmark = pytest.mark.integration
SMALL = ["n=2", "rounds=4", "track=off", "progress=false"]
ASKED = "deterministic_algorithms=true"
NONDETERMINISTIC = """
import gossip, torch

class Puts(gossip.DPSGD):
    def compute(self, state, grad):
        torch.zeros(1).put_(torch.tensor([0, 0]), torch.ones(2))
        return super().compute(state, grad)
"""


@pytest.mark.parametrize("launch", ["here", "workers", "workers clock=live"])
def test_a_nondeterministic_operation_fails_and_the_settings_return(launch, tmp_path, monkeypatch):
    monkeypatch.setattr(torch.backends.cudnn, "benchmark", True)
    (tmp_path / "puts.py").write_text(NONDETERMINISTIC)
    options = [*SMALL, ASKED, "task=quadratic", f"algorithm={tmp_path}/puts.py:Puts", *f"launch={launch}".split()]
    with pytest.raises(RuntimeError, match="put_ does not have a deterministic implementation"):
        train.run(make_config(options), tmp_path / "run")
    assert not torch.are_deterministic_algorithms_enabled()
    assert torch.backends.cudnn.benchmark


@pytest.mark.parametrize("recipe", ["dpsgd", "choco_topk", "adpsgd"])
def test_a_run_on_the_cpu_may_resume_with_it_and_stays_the_same(recipe, tmp_path):
    def run(name, *more):
        return train.run(make_config([f"recipe={recipe}", *SMALL, "cost=stragglers", *more]), tmp_path / name, 1)

    run("begun", "rounds=2", "checkpoint_every=2")
    assert torch.equal(run("resumed", ASKED, f"resume={tmp_path}/begun"), run("whole"))
