"""`evaluate_objective` records the function that a run minimizes, as plain torch computes it, and leaves the training alone."""

import random
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

import experiments
from experiments import train
from experiments.config.options import make_config
from experiments.data.heterogeneity import heterogeneity
from experiments.data.tasks.quadratic import Quadratic
from experiments.record import metrics, records
from experiments.runners.building import build
from gossip.state.by_shape import ByShape
from graphs.pyg import import_pyg
from tests.support import under_torchrun
from tests.support.configs import config

X = torch.randn(60, 4, generator=torch.Generator().manual_seed(0)).double()
Y = (X[:, :3] + X.roll(1, 0)[:, :3]).argmax(1)
NAMES = "objective", "gradient_norm", "heterogeneity"
QUIET = {"rounds": 4, "dtype": "float64", "evaluate_objective": True, "folder": None, "progress": False, "track": "off"}
SGD = partial(torch.optim.SGD, lr=0.1, weight_decay=0.3)


def uneven(labels, n):
    return labels.argsort(stable=True).split([7, 19, 34])


def run(model, data=(X, Y), loss=cross_entropy, **options):
    options = QUIET | {"n": 3, "batch": 8, "partition": uneven, "audit": False} | options
    return experiments.run(model, data, data, data={"loss": loss}, **options)


def make_network():
    return nn.Sequential(nn.Linear(4, 5), nn.LayerNorm(5), nn.Linear(5, 3))


class PartlyUsed(nn.Module):
    def __init__(self, normalized=False):
        super().__init__()
        self.norm = nn.BatchNorm1d(4, affine=False) if normalized else nn.Identity()
        self.unused = nn.Linear(2, 2)
        self.used = nn.Linear(4, 3)

    def forward(self, x):
        return self.used(self.norm(x))


class Decoupled(torch.optim.SGD):
    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for p in group["params"]:
                p.mul_(1 - group["weight_decay"]).sub_(p.grad, alpha=group["lr"])


def recorded(row):
    return [row[f"eval/average/{name}"] for name in NAMES]


def compute_plainly(model, loss=cross_entropy, weights=(1, 1, 1), scales=(1, 1, 1), decays=lambda name, p: False):
    def differentiate(value):
        return torch.cat([g.flatten() for g in torch.autograd.grad(value, [*model.parameters()], retain_graph=True)])

    shares = torch.tensor(weights).double() / sum(weights)
    losses = torch.stack([scale * loss(model(X[part]), Y[part]) for scale, part in zip(scales, uneven(Y, 3))])
    value = shares @ losses + sum(0.15 * p.square().sum() for name, p in model.named_parameters() if decays(name, p))
    g = torch.stack([differentiate(each) for each in losses])
    return [value.item(), differentiate(value).norm().item(), (shares @ (g - shares @ g).square().sum(1)).item()]


@pytest.mark.parametrize(("objective", "normalized"), [("workers", False), ("samples", False), ("workers", True)])
def test_norm_falls_to_rounding_under_exact_gradient_tracking(objective, normalized):
    options = {"algorithm": "gradient_tracking", "batch": None, "rounds": 110, "evaluate_every": 110}
    options |= {"validation": 0.2, "worker_tests": 0.1, "objective": objective}
    result = run(lambda: PartlyUsed(normalized), optimizer=partial(SGD, lr=0.3, weight_decay=1.0), **options)
    assert result["eval/average/gradient_norm"] < 1e-13
    assert result["eval/average/heterogeneity"] > 0.1


WEIGHTED = nn.CrossEntropyLoss(torch.tensor([1.0, 2.0, 5.0]).double())
CASES = {
    "dpsgd": ({"optimizer": SGD, "clip": 0.1, "scheduler": "cosine"}, {"decays": lambda name, p: True}),
    "samples": ({"objective": "samples", "accumulate": 2}, {"scales": (7 / 20, 19 / 20, 34 / 20)}),
    "split full batch": ({"batch": None, "accumulate": 2}, {}),
    "dataset": ({"data": [*zip(X, Y)], "collate_fn": torch.utils.data.default_collate, "batch": 1}, {}),
    "fedavg": ({"algorithm": "fedavg", "objective": "samples"}, {"weights": (7, 19, 34)}),
    "choco": ({"recipe": "choco_topk", "label_smoothing": 0.2}, {"loss": partial(cross_entropy, label_smoothing=0.2)}),
    "straggler": ({"algorithm": "adpsgd", "cost": "stragglers", "batch": 32}, {}),
    "live": ({"algorithm": "adpsgd", "cost": "stragglers", "clock": "live"}, {}),
    "death": ({"faults": "kill"}, {"weights": (1, 0, 1)}),
    "attack": ({"attack": "label_flip"}, {"weights": (0, 1, 1)}),
    "class weights": ({"loss": WEIGHTED}, {"loss": WEIGHTED}),
    "sum": ({"loss": partial(cross_entropy, reduction="sum")}, {"scales": (8, 8, 8)}),
    "exempt biases": ({"optimizer": SGD, "decay_biases": False}, {"decays": lambda name, p: "bias" not in name}),
    "adam": ({"optimizer": partial(torch.optim.Adam, weight_decay=0.3)}, {"decays": lambda name, p: True}),
    "adamw": ({"optimizer": "adamw", "decay_biases": False}, {}),
    "muon": ({"optimizer": ByShape(torch.optim.Muon, SGD)}, {"decays": lambda name, p: p.ndim == 1}),
}


@pytest.mark.parametrize(("options", "definition"), CASES.values(), ids=CASES)
def test_values_equal_those_of_plain_torch(options, definition):
    result = run(make_network, **options)
    assert recorded(result) == pytest.approx(compute_plainly(result.model, **definition), rel=1e-10)


def test_decay_of_an_unknown_optimizer_is_left_out_with_the_only_note():
    result = run(make_network, optimizer=partial(Decoupled, weight_decay=0.1))
    assert recorded(result) == pytest.approx(compute_plainly(result.model), rel=1e-10)
    (note,) = [note.text for note in records.read(result.folder).notes if "objective" in note.text]
    assert "leaves out the weight decay of Decoupled" in note


@pytest.mark.parametrize(
    "options",
    [
        "objective=samples validation=0.1",
        "objective=workers",
        "task=logistic batch=2 label_smoothing=0.1",
        "task=quadratic task.sigma=1",
        "task=karate label_smoothing=0.1",
    ],
)
def test_heterogeneity_agrees_with_the_function_of_that_name(options):
    setup = build(config("n=4", "dtype=float64", "evaluate_objective=true", *options.split()))
    x = setup.task.initial()[None]
    row = metrics.measure_in_turn(setup.task, lambda _: (x, {}), torch.zeros(4), range(4), options=setup.metric_options)
    _, norm, zeta2 = recorded(row)
    assert (zeta2, norm**2) == pytest.approx(heterogeneity(setup.task), rel=1e-10)


@pytest.mark.parametrize(
    "task", [{"task": "logistic"}, {"task": "quadratic", "task.sigma": 1, "accumulate": 2}], ids=str
)
def test_convex_objective_differs_from_the_suboptimality_by_a_constant(task):
    first, *_, last = experiments.run(n=3, **task, **QUIET).rows
    changes = [last[f"eval/average/{name}"] - first[f"eval/average/{name}"] for name in ("objective", "suboptimality")]
    assert changes[0] == pytest.approx(changes[1], rel=1e-9)


@pytest.mark.parametrize("algorithm", ["dpsgd", "fedavg"])
def test_objective_of_nodes_with_a_wide_halo_is_the_loss_on_the_whole_graph(algorithm):
    geometric = import_pyg("nn")
    options = {"task": "karate", "task.halo": 3, "n": 5, "algorithm": algorithm, "evaluate_train": True}
    result = experiments.run(geometric.GCN(34, 4, 2), **options, **QUIET)
    assert result["eval/average/objective"] == pytest.approx(result["eval/average/train_loss"], rel=1e-10)


class Noisy(nn.Module):
    def forward(self, x):
        return x + random.random() if self.training else x


@pytest.mark.parametrize(
    "method", [{"overlap": True}, {"recipe": "choco_topk"}, {"algorithm": "adpsgd", "cost": "stragglers"}], ids=str
)
def test_measuring_does_not_change_the_training(method):
    def make_model():
        return nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3), nn.Dropout(0.2), Noisy())

    results = []
    for is_measured in (False, True):
        random.seed(0)
        results.append(run(make_model, evaluate_objective=is_measured, evaluate_every=1, batch=2, **method))
    plain, measured = results
    assert torch.equal(plain.models, measured.models)
    assert plain["eval/mean/loss"] == measured["eval/mean/loss"]


def train_to(folder, options):
    train.run(make_config(options), folder)


@pytest.mark.integration
def test_values_do_not_depend_on_the_processes(tmp_path):
    options = ["n=3", "rounds=2", "dtype=float64", "evaluate_objective=true", "optimizer.weight_decay=0.1", "track=off"]
    train_to(tmp_path / "here", options)
    train_to(tmp_path / "workers", [*options, "launch=workers"])
    under_torchrun(2, tmp_path, train_to, tmp_path / "torchrun", [*options, "launch=blocks"])
    here, *others = (recorded(records.read(tmp_path / name).rows[-1]) for name in ("here", "workers", "torchrun"))
    assert others == [pytest.approx(here, rel=1e-10)] * 2


def test_unsuitable_runs_are_refused():
    class Own(Quadratic):
        def gradient(self, x, workers, step):
            return x, x.sum(1)

    with pytest.raises(ValueError, match="makes its own gradients"):
        experiments.run(Own(X[:3]), evaluate_objective=True, folder=None)
    with pytest.raises(ValueError, match="neither a stream"):
        run(make_network, lambda: zip(X, Y), partition="iid")
    with pytest.raises(ValueError, match="records 'gradient_norm'. Rename"):
        run(make_network, evaluate_with=lambda model, task: {"gradient_norm": 1})
