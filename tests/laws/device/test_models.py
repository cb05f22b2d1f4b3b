"""Ordinary models and Datasets give on an accelerator what they give on the CPU."""

import contextlib
import io

import pytest
import torch
from torch import nn

import experiments
from experiments.data.tasks import own
from experiments.data.tasks.named_graphs import load
from experiments.data.tasks.nodes import Nodes
from tests.support import values
from tests.support.accelerator import launch_on_accelerator
from tests.support.audited_layers import Masked, Noisy, X, Y, build


def _compare(rank, size, store, kind):
    torch.manual_seed(0)
    x = torch.randn(25, 4)
    y = torch.arange(25) % 2
    records = [{"input": a, "label": b} for a, b in zip(x, y)]
    weighted = {"loss": nn.CrossEntropyLoss(torch.tensor([1.0, 3.0]))}
    model = nn.Sequential(nn.Linear(4, 5), nn.BatchNorm1d(5), nn.Linear(5, 2))
    common = {"n": 3, "rounds": 2, "folder": None, "progress": False}
    for data, options in (((x, y), {"buffers": "mix"}), (records, {"batch": None, "data": weighted})):
        here = experiments.run(model, data, data, device="cpu", **options, **common)
        has_unequal_batches = "batch" in options
        with pytest.warns(UserWarning, match="cannot be stacked") if has_unequal_batches else contextlib.nullcontext():
            there = experiments.run(model, data, data, device=kind, **options, **common)
        assert there["eval/mean/loss"] == pytest.approx(here["eval/mean/loss"], rel=1e-4)
        torch.testing.assert_close(there.model.cpu().state_dict(), here.model.state_dict(), rtol=1e-4, atol=1e-5)
    placed = x.to(kind), y.to(kind)
    for model, data, options, count in (
        (nn.Linear(4, 2).to(kind), placed, {}, 1),
        (nn.Linear(4, 2).to(kind), placed, {"device": "cpu"}, 0),
        (lambda: nn.Linear(4, 2).to(kind), (x, y), {}, 1),
    ):
        with contextlib.redirect_stdout(io.StringIO()) as printed:
            experiments.run(model, data, data, **options, **common)
        assert printed.getvalue().count("trains on the CPU. Pass device=") == count, printed.getvalue()
    for layer, status in ((Noisy, "passed"), (Masked, "failed")):
        verdict = own.of(build(layer).to(kind), (X, Y), (X, Y), 2, device=kind)._audit_model(False)
        assert verdict.status == status, verdict.reason


@pytest.mark.integration
def test_buffers_datasets_and_class_weights_follow_the_device(tmp_path):
    values(launch_on_accelerator(_compare, 1, tmp_path))


def _compute_node_gradients(rank, size, store, kind):
    task = Nodes(load("KarateClub"), n=4, device=kind)
    x = task.initial().repeat(4, 1)
    workers = torch.arange(4)
    task.gradient(x[:1], workers[:1], 0)  # a single worker loses nothing, and gets no warning
    with pytest.warns(UserWarning, match="one after the other.*own graph"):
        task.gradient(x, workers, 0)
    task.gradient(x, workers, 1)  # a second warning would be an error
    assert task._audit_model(True).status == "passed"
    data = load("KarateClub").clone().to(kind)
    moved = Nodes(data, n=4, device=kind)
    torch.testing.assert_close(moved.gradient(x[:1], workers[:1], 0), task.gradient(x[:1], workers[:1], 0))
    assert "4 workers hold 4 of 4" in Nodes(data, n=4, part=data.y, device=kind).report()
    assert not data.x.is_cpu


@pytest.mark.integration
def test_gnn_warns_once_about_per_worker_loop(tmp_path):
    values(launch_on_accelerator(_compute_node_gradients, 1, tmp_path))
