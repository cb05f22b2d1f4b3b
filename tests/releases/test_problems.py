"""A `gossip.Problem` of 0.18.0 keeps its iterates, the metrics of its averaged model and the identity of its runs."""

import json

import pytest
import torch

import experiments
from experiments.record import records

SOURCE = """
import gossip, torch

A = torch.arange(60.0, dtype=torch.float64).view(4, 5, 3).square().remainder(7) / 8
B = torch.arange(20.0, dtype=torch.float64).view(4, 5).remainder(3)

def loss(x, i):
    return (A[i] @ x - B[i]).square().mean() / 2

def gradient(x, i):
    return A[i].T @ (A[i] @ x - B[i]) / 5

def make(**options):
    return gossip.Problem(loss, 4, torch.zeros(3).double(), optimum=[1.0, 1.0, 0.5], noise=0.1, **options)
"""
MINE = {"__name__": "__main__"}
exec(SOURCE, MINE)
OPTIONS = {"rounds": 6, "seed": 1, "folder": None, "progress": False}
CASES = {
    "dpsgd": ({}, {}),
    "choco": ({"vectorize": True}, {"algorithm": "choco", "compressor": "sign"}),
    "adpsgd": ({"gradient": MINE["gradient"]}, {"algorithm": "adpsgd"}),
}
# What 0.18.0 gives: the task in a run's identity, and the first model with the average's suboptimality and gradient norm.
TASK = {
    "gradient": None,
    "initial_distance": 1.5,
    "kind": "gossip.Problem",
    "loss": {"kind": "__main__.loss"},
    "metrics": None,
    "noise": 0.1,
    "vectorize": False,
    "x0": {"digest": "2bb6ae06ad472028", "kind": "torch.Tensor", "shape": [3]},
}
CHANGES = {"dpsgd": {}, "choco": {"vectorize": True}, "adpsgd": {"gradient": {"kind": "__main__.gradient"}}}
NUMBERS = {
    "dpsgd": [0.13197062892473058, 0.1264142859439683, 0.12277809405376881, 0.2702995068823731, 0.357902100549433],
    "choco": [0.10244064896971801, 0.13390910957506263, 0.11420801483347584, 0.27036610543183104, 0.3579412138516102],
    "adpsgd": [0.10742978025733901, 0.09910253647303092, 0.09211583148578407, 0.2706948032178987, 0.35813158804243256],
}


@pytest.mark.parametrize("case", CASES)
def test_a_run_keeps_its_identity_and_its_numbers(case):
    arguments, options = CASES[case]
    result = experiments.run(MINE["make"](**arguments), **OPTIONS, **options)
    assert json.loads(records.read(result.folder).setting)["task"] == TASK | CHANGES[case]
    metrics = [result[f"eval/average/{name}"] for name in ("suboptimality", "gradient_norm")]
    assert result.models[0].tolist() + metrics == pytest.approx(NUMBERS[case], rel=1e-11)


def test_the_averaged_model_keeps_the_bits_of_plain_calls():
    result = experiments.run(MINE["make"](), **OPTIONS)
    rows = [result.models.mean(0).requires_grad_() for _ in range(4)]
    losses = torch.stack([MINE["loss"](x, i) for i, x in enumerate(rows)])
    least = torch.stack([MINE["loss"](rows[0].new_tensor([1.0, 1.0, 0.5]), i) for i in range(4)])
    gradients = torch.stack(torch.autograd.grad(losses.sum(), rows))
    assert result["eval/average/loss"] == losses.mean().item()
    assert result["eval/average/suboptimality"] == (losses - least).mean().item()
    assert result["eval/average/gradient_norm"] == gradients.mean(0).norm().item()
