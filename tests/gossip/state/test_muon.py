"""The batched Muon, against torch's and against the formula, alone and on rows."""

from functools import partial

import pytest
import torch
from torch import nn
from torch.optim import Adafactor, AdamW, Muon
from torch.optim.lr_scheduler import StepLR

import gossip
import graphs
from experiments import train
from experiments.config.options import make_config
from experiments.config.validation.unused import make_notes
from experiments.record import records
from gossip import BatchedMuon
from gossip.state import muon
from gossip.state.by_shape import ByShape

SHAPES = [(6, 6), (6, 8), (5, 40), (40, 5), (1, 7)]
OPTIONS = [
    {},
    {"nesterov": False, "momentum": 0.5, "weight_decay": 2.0},
    {"momentum": 0.0, "adjust_lr_fn": "match_rms_adamw"},
    {"adjust_lr_fn": "spectral_unclamped"},
    {"ns_steps": 7, "ns_coefficients": (1.875, -1.25, 0.375)},
]
MODEL = nn.Sequential(nn.Linear(12, 4), nn.Linear(4, 5), nn.Linear(5, 2)).double()
LAYOUT = gossip.Layout.of(MODEL)


def moved(make, start, gradients):
    x = start.clone()
    optimizer = make([x])
    for g in gradients:
        x.grad = g.clone()
        optimizer.step()
        assert torch.equal(x.grad.nan_to_num(), g.nan_to_num())
    return x - start


@pytest.mark.parametrize("precision", ["full", "bf16"])
@pytest.mark.parametrize("options", OPTIONS, ids=str)
def test_batched_muon_matches_torch_muon_within_bfloat16_error(options, precision):
    torch.manual_seed(0)
    for shape in SHAPES:
        start, gradients = (
            torch.randn(3, *shape),
            torch.randn(4, 3, *shape) * torch.tensor([1e-3, 1, 1e3])[:, None, None],
        )
        ours = moved(partial(BatchedMuon, lr=0.1, precision=precision, **options), start, gradients)
        for i in range(3):
            theirs = moved(partial(Muon, lr=0.1, **options), start[i], gradients[:, i])
            assert (ours[i] - theirs).norm() < 0.04 * theirs.norm()


@pytest.mark.parametrize("steps", [0, 1, 5, 6, 12])
@pytest.mark.parametrize(("dtype", "tolerance"), [(torch.float64, 1e-10), (torch.float32, 1e-3)])
def test_newton_schulz_applies_polynomial_to_singular_values(steps, dtype, tolerance):
    torch.manual_seed(0)
    a, b, c = muon.COEFFICIENTS
    for shape in SHAPES:
        stack = torch.randn(2, *shape, dtype=torch.float64) * torch.logspace(0, -2, shape[0])[:, None]
        u, s, vh = torch.linalg.svd(stack, full_matrices=False)
        s = s / s.norm(dim=1, keepdim=True)
        for _ in range(steps):
            s = a * s + b * s**3 + c * s**5
        got = muon.orthogonalize(stack.to(dtype), steps=steps)
        torch.testing.assert_close(got.double(), u @ (s[..., None] * vh), rtol=0, atol=tolerance)


def test_zero_gradient_gives_no_update_even_beside_nan_matrix():
    gradients = torch.zeros(1, 2, 3, 9)
    gradients[0, 1, 0, 0] = torch.nan
    assert not moved(BatchedMuon, torch.zeros(2, 3, 9), gradients)[0].any()


@pytest.mark.parametrize("others", [AdamW, Adafactor], ids=["stacked", "not element-wise"])
@pytest.mark.parametrize("kind", [BatchedMuon, Muon])
def test_batched_step_matches_per_worker_steps_also_for_equal_replicas(kind, others):
    torch.manual_seed(0)
    layout = gossip.Layout.of([("a", torch.zeros(4, 12).double()), ("b", torch.zeros(5).double())])
    split = ByShape(partial(kind, lr=0.1), partial(others, lr=0.05), layout=layout)
    factory = gossip.scheduled(split, partial(StepLR, step_size=2, gamma=0.5))
    x = torch.randn(layout.d, dtype=torch.float64).repeat(3, 1)
    alone = x.clone().split(1)
    together, each = gossip.LocalOptimizer(factory, x), [gossip.LocalOptimizer(factory, row) for row in alone]
    for step, equal in enumerate([True, True, True, False, True, True]):
        if step == 2:
            together = together.take(torch.arange(3))
        g = torch.randn_like(x[:1]).repeat(3, 1) if equal else torch.randn_like(x)
        together.step(x, g)
        for optimizer, row, gradient in zip(each, alone, g.split(1)):
            optimizer.step(row, gradient)
        torch.testing.assert_close(x, torch.cat(alone), rtol=0, atol=1e-12 if kind is BatchedMuon else 0)


@pytest.mark.parametrize("kind", [BatchedMuon, Muon])
def test_an_all_reduce_orthogonalises_each_matrix_once(kind):
    def count_operations(n):
        split = ByShape(partial(kind, lr=0.1), AdamW, layout=LAYOUT)
        noise = torch.randn(n, LAYOUT.d, dtype=torch.float64)
        run = gossip.simulate(
            lambda x, *_: x + noise, gossip.AllReduce(split), graphs.complete(n), 4, x0=LAYOUT.flatten(MODEL)
        )
        run = iter(run)
        next(run), next(run)
        with torch.profiler.profile(with_flops=True, acc_events=True) as profile:
            list(run)
        return sum(event.flops for event in profile.key_averages() if event.key in ("aten::addmm", "aten::baddbmm"))

    assert 0 < count_operations(4) == count_operations(2)


@pytest.mark.parametrize(
    "wrong", [{"lr": -1}, {"momentum": "0.9"}, {"ns_steps": 1.5}, {"precision": "half"}, {"adjust_lr_fn": "rms"}]
)
def test_invalid_option_error_names_the_option(wrong):
    with pytest.raises(ValueError, match=f"^{next(iter(wrong))} must be"):
        BatchedMuon([torch.zeros(2, 2)], **wrong)


def test_batched_muon_rejects_1d_parameter():
    with pytest.raises(ValueError, match=r"shape \(3,\).*ByRole"):
        BatchedMuon([torch.zeros(3)])


RUN = "task=digits task.model.hidden=[8,8] n=4 batch=4 dtype=float64 track=off progress=false optimizer=muon_batched"


@pytest.mark.integration
@pytest.mark.parametrize("clock", ["lockstep", "asynchronous"])
def test_resumed_run_matches_uninterrupted_run(clock, tmp_path):
    words = [*RUN.split(), f"clock={clock}", "scheduler=step", "scheduler.step_size=2", "checkpoint_every=3"]
    whole = train.run(make_config([*words, "rounds=6"]), tmp_path / "whole", keep=1)
    train.run(make_config([*words, "rounds=3"]), tmp_path / "first")
    resumed = train.run(make_config([*words, "rounds=6", f"resume={tmp_path}/first"]), tmp_path / "second", keep=1)
    assert torch.equal(resumed, whole)


@pytest.mark.slow
def test_multi_process_run_matches_simulation(tmp_path):
    words = [*RUN.split(), "rounds=4"]
    here = train.run(make_config(words), tmp_path / "here", keep=1)
    blocks = train.run(make_config([*words, "launch=blocks", "launch.processes=2"]), tmp_path / "blocks", keep=1)
    torch.testing.assert_close(blocks, here, rtol=0, atol=1e-10)


@pytest.mark.integration
def test_note_reports_inherited_lr_factor_and_effective_rates(tmp_path):
    def notes(text):
        words = f"task=digits partition=iid {text}".split()
        return [note for note in make_notes(make_config(words), words) if "inherited" in note]

    rates = "optimizer=muon_hidden optimizer.matrices.lr=0.04 optimizer.others.lr=0.016"
    (note,) = notes(f"recipe=muloco {rates}")
    assert "optimizer.lr=2 is inherited from recipe=muloco" in note
    assert "The matrices get 0.08 and the other parameters 0.032" in note
    assert not notes("recipe=choco_sign optimizer=muon_batched")
    assert not notes(f"recipe=muloco {rates} optimizer.lr=2") + notes(rates) + notes("recipe=muloco")

    words = [*RUN.split(), "rounds=1", "recipe=muloco", "local_steps=1"]
    train.run(make_config(words), tmp_path, overrides=words)
    assert "inherited" in records.read(tmp_path).header["note"]  # which a sweep prints
