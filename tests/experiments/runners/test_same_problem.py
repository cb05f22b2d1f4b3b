"""The processes of a run solve one problem, or the run stops."""

from pathlib import Path

import pytest
import torch

import gossip
from experiments import train
from experiments.config.options import make_config
from experiments.runners.same_problem import probe_problem, refuse_other_problem
from tests.support.pairwise import slow_unless

UNSEEDED = """
import numpy as np, torch, gossip

def make(n):
    b = torch.tensor(np.random.default_rng().normal(size=(n, 3)))
    return gossip.Problem(lambda x, i: (x - b[i]).square().sum() / 2, n, np.zeros(3))
"""


def probe_logistic(scale):
    """Its loss at the start is log 2, whatever the data are."""
    features = torch.arange(1.0, 7.0).view(3, 2) * scale
    problem = gossip.Problem(lambda x, i: (features[i] @ x).exp().log1p(), 3, torch.zeros(2), noise=0.1)
    return probe_problem(problem)


def test_other_data_are_refused_but_rounding_is_not():
    refuse_other_problem(probe_logistic(1), probe_logistic(1 + 1e-6))
    with pytest.raises(ValueError, match="different problems"):
        refuse_other_problem(probe_logistic(1), probe_logistic(1.1))


@pytest.mark.integration
@pytest.mark.parametrize("options", ["faults=drop", slow_unless(False, "algorithm=adpsgd")])
def test_processes_that_draw_their_own_data_stop(options, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("drawn.py").write_text(UNSEEDED)
    config = make_config(f"task={tmp_path}/drawn.py:make n=2 launch=workers rounds=2 track=off {options}".split())
    with pytest.raises(Exception, match="different problems"):
        train.run(config, tmp_path / "run")
