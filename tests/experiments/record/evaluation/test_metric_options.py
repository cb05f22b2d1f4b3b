"""`evaluate_train` and `evaluate_with` measure what plain torch measures, and leave the training alone."""

import copy
import random

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

import experiments
from experiments import train
from experiments.config.options import make_config
from experiments.planning.trust import with_code
from experiments.record import records
from experiments.record.evaluation.metric_options import _share_samples
from experiments.runners.building import build
from graphs.pyg import import_pyg
from tests.support.command import here  # noqa: F401
from tests.support.configs import config

X = torch.randn(90, 4, generator=torch.Generator().manual_seed(0))
Y = X.argmax(1)
DATA = (X[:60], Y[:60]), (X[60:], Y[60:])
QUIET = {"n": 3, "rounds": 4, "evaluate_every": 2, "folder": None, "progress": False}
SMALL = ["n=2", "rounds=4", "evaluate_every=2", "objective=samples", "track=off", "progress=false"]
OWN = """
import gossip, torch

def measure(model, task):
    inputs, targets = next(task.blocks(task.train, task.train.size))
    return {"fit": -task.loss(model(inputs), targets), "noise": torch.rand(())}

class Method(gossip.Choco): ...
class Compressor(gossip.Sign): ...
def optimizer(parameters, lr=0.1):
    return torch.optim.SGD(parameters, lr=lr)
"""


def make_model():
    return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.2), nn.Linear(8, 4))


def gradient_norm(model, task):
    cross_entropy(model(X[:60]), Y[:60]).backward()
    return torch.cat([p.grad.flatten() for p in model.parameters()]).norm()


def test_values_equal_those_of_the_averaged_model_in_plain_torch():
    result = experiments.run(make_model, *DATA, evaluate_train=True, evaluate_with=gradient_norm, **QUIET)
    assert result["eval/average/train_loss"] == pytest.approx(cross_entropy(result.model(X[:60]), Y[:60]).item(), 1e-5)
    assert result["eval/average/gradient_norm"] == pytest.approx(gradient_norm(result.model, None).item(), 1e-5)
    assert result["eval/best/gradient_norm"] < result["eval/worst/gradient_norm"]
    assert not records.read(result.folder).notes


def test_metric_of_an_unknown_direction_gets_a_note():
    result = experiments.run(make_model, *DATA, evaluate_with=lambda model, task: {"sharpness": 1.0}, **QUIET)
    (note,) = records.read(result.folder).notes
    assert note.text.startswith("sharpness has no known direction")
    assert "eval/worst/sharpness" not in dict(result)
    with pytest.raises(KeyError, match="lower_is_better=sharpness"):
        result["eval/worst/sharpness"]


def test_the_best_model_is_not_chosen_by_a_guess():
    options = {"evaluate_with": lambda model, task: {"sharpness": 1.0}, "keep_best": "sharpness", **QUIET}
    with pytest.raises(ValueError, match="higher_is_better=sharpness"):
        experiments.run(make_model, *DATA, **options)
    assert experiments.run(make_model, *DATA, lower_is_better="sharpness", **options)["eval/worst/sharpness"] == 1


@pytest.mark.parametrize(
    "method",
    [
        {"overlap": True},
        {"recipe": "choco_topk"},
        {"algorithm": "gradient_tracking"},
        {"algorithm": "adpsgd", "cost": "stragglers"},
        {"algorithm": "adpsgd", "cost": "stragglers", "clock": "live"},
    ],
    ids=str,
)
def test_a_careless_function_does_not_change_the_training(method):
    def careless(model, task):
        model.train()(X)
        for p in model.parameters():
            p.data.add_(torch.randn_like(p))
        task.gradient(task.initial().repeat(3, 1), torch.arange(3), 0)
        return {"noise": random.random()}

    model = make_model()
    model[0].bias.requires_grad_(False)
    plain = experiments.run(copy.deepcopy(model), *DATA, **method, **QUIET)
    measured = experiments.run(model, *DATA, evaluate_train=20, evaluate_with=careless, **method, **QUIET)
    assert torch.equal(plain.models, measured.models)
    assert plain["eval/mean/loss"] == measured["eval/mean/loss"]
    assert len({row["eval/average/noise"] for row in measured.rows}) == 1


class Recurrent(nn.GRU):
    def forward(self, x):
        return super().forward(x[None])[0][0]


@pytest.mark.parametrize(("layer", "is_enabled"), [(Recurrent, False), (nn.Linear, True)])
def test_only_rnns_avoid_cudnn_which_cannot_differentiate_them_in_eval_mode(layer, is_enabled):
    def cudnn(model, task):
        return torch.backends.cudnn.enabled

    assert experiments.run(layer(4, 4), *DATA, evaluate_with=cudnn, **QUIET)["eval/average/cudnn"] == is_enabled
    assert torch.backends.cudnn.enabled


def check_record(folder):
    last = records.read(folder).rows[-1]
    for statistic in ("average", "mean", "best", "worst"):
        assert last[f"eval/{statistic}/fit"] == pytest.approx(-last[f"eval/{statistic}/train_loss"], 1e-5)
    assert last["eval/std/noise"] == 0
    assert last["eval/average/objective"] == pytest.approx(last["eval/average/train_loss"], 1e-5)


@pytest.fixture
def measuring(tmp_path):
    (tmp_path / "own.py").write_text(OWN)
    own = [f"evaluate_with={tmp_path}/own.py:measure", "higher_is_better=fit"]
    return [*SMALL, "evaluate_train=true", "evaluate_objective=true", *own]


@pytest.mark.integration
@pytest.mark.parametrize("clock", ["lockstep", "live"])
def test_real_workers_measure_too(clock, measuring, tmp_path):
    train.run(make_config([*measuring, "launch=workers", f"clock={clock}"]), tmp_path / "run")
    check_record(tmp_path / "run")


@pytest.mark.integration
def test_a_sweep_with_own_components(here, measuring, tmp_path):  # noqa: F811
    own = ["algorithm=own.py:Method", "compressor=own.py:Compressor", "optimizer=own.py:optimizer"]
    here("-m", *measuring, *own, "algorithm.gamma=0.1,0.2", "hydra.sweep.dir=sweep", "lower_is_better=[noise]")
    for job in "01":
        check_record(tmp_path / "sweep" / job)


def test_a_resumed_run_may_begin_to_measure(measuring, tmp_path):
    train.run(make_config([*SMALL, "rounds=2", "checkpoint_every=2"]), tmp_path / "begun")
    train.run(make_config([*measuring, f"resume={tmp_path}/begun"]), tmp_path / "run")
    check_record(tmp_path / "run")


def test_the_sample_has_true_labels_and_nothing_that_is_held_out():
    options = ["n=4", "validation=0.2", "evaluate_train=true"]
    honest, attacked = build(config(*options)), build(config(*options, "attack=label_flip"))
    assert len(torch.cat(list(honest.task.partition))) < honest.task.train.size
    index = torch.cat([honest.task.partition[i] for i in range(4) if i not in attacked.attack.workers]).sort().values
    assert torch.equal(attacked.metric_options.train.targets, honest.task.targets[index])


@pytest.mark.parametrize(("equally", "counts"), [(True, [9, 2, 9]), (False, [15, 0, 5])])
def test_the_sample_follows_the_objective(equally, counts):
    assert _share_samples([73, 2, 25], 20, equally, np.random.default_rng(0)) == counts


@pytest.mark.parametrize("count", [1, 7])
def test_a_number_of_samples_is_exact_also_for_token_files(count, tmp_path):
    for name in ("train", "val"):
        np.save(tmp_path / f"{name}.npy", np.arange(200) % 23)
    for task in (["task=digits"], ["task=tokens", f"task.path={tmp_path}", "task.context=4"]):
        samples = build(config(*task, "n=3", f"evaluate_train={count}")).metric_options.train
        assert len(samples.first(100)[0]) == count


def test_a_task_without_a_module_passes_the_flat_vector():
    def error(x, task):
        return (x - task.optimum).norm()

    result = experiments.run(task="quadratic", evaluate_with=error, evaluate_train=True, **QUIET)
    assert result["eval/worst/error"] == pytest.approx(result["eval/worst/distance"])
    assert any("evaluate_train has no effect" in note.text for note in records.read(result.folder).notes)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"evaluate_train": -1}, "must be >= 0"),
        ({"evaluate_with": "mine.py"}, "Write evaluate_with=FILE.py:NAME"),
        ({"evaluate_with": lambda model: 1}, r"must be a function of \(model, task\)"),
        ({"evaluate_with": lambda model, task: {"loss": 1}}, "Rename it"),
        ({"evaluate_with": lambda model, task: {"a": X}}, r"got shape \(90, 4\) for 'a'"),
        ({"higher_is_better": True}, "must be the name of a metric"),
        ({"higher_is_better": "a", "lower_is_better": ["val_a"]}, "cannot be in both"),
    ],
)
def test_bad_options_are_explained(options, message):
    with pytest.raises(ValueError, match=message):
        experiments.run("logreg", *DATA, **options, **QUIET)


def test_a_stream_has_no_fixed_sample():
    with pytest.raises(ValueError, match="not a stream"):
        experiments.run("logreg", lambda: zip(X, Y), DATA[1], evaluate_train=10, **QUIET)


def test_the_function_counts_as_the_users_code(measuring, tmp_path):
    assert with_code(["evaluate_with=mine.measure"])
    before = make_config(measuring)["code"]
    (tmp_path / "own.py").write_text(OWN + "\nedited = True")
    assert make_config(measuring)["code"] != before


def test_a_graph_is_evaluated_on_its_training_nodes():
    data = import_pyg("datasets").KarateClub()[0]

    def plain_loss(model, task):
        return cross_entropy(model(task.whole.x, task.whole.edge_index)[data.train_mask], data.y[data.train_mask])

    options = QUIET | {"n": 1, "graph": "complete"}
    result = experiments.run(task="karate", evaluate_train=True, evaluate_with=plain_loss, **options)
    assert result["eval/average/train_loss"] == pytest.approx(result["eval/average/plain_loss"], 1e-5)


def test_training_samples_of_a_stream_cannot_be_evaluated():
    with pytest.raises(ValueError, match="evaluate_train needs .* not a stream"):
        experiments.run(make_model, lambda: zip(*DATA[0]), DATA[1], evaluate_train=True, **QUIET | {"partition": "iid"})
