"""A resumed run keeps the optimizer's options that the user leaves out, and refuses those that the user changes."""

import shutil
from functools import partial

import pytest
import torch

import experiments
import gossip
from experiments import train
from experiments.config.options import compose_config, make_config
from experiments.config.resume.left_out import keep_options
from experiments.config.resume.optimizer_options import with_saved_numbers
from experiments.record import records
from experiments.record.provenance.settings import find_differences
from gossip import checkpoint

pytestmark = pytest.mark.integration
SMALL = "task=quadratic n=4 evaluate_every=2 track=off progress=false"
SAVED = "rounds=2 checkpoint_every=2 keep_best=suboptimality"
QUIET = {"task": "quadratic", "n": 4, "evaluate_every": 2, "progress": False}
rate = 0.03  # a notebook's global


def run(folder, options):
    train.run(make_config(f"{SMALL} {options}".split()), folder)
    return records.read(folder)


def begin(folder, options):
    """Train two rounds, and return the three ways to name their checkpoint."""
    run(folder / "run", f"{options} {SAVED}")
    assert checkpoint.read(folder / "run/best/checkpoint.pt")["round"] == 2
    (folder / "copy").mkdir()
    shutil.copy(folder / "run/checkpoint.pt", folder / "copy")
    return folder / "run", folder / "run/best", folder / "copy/checkpoint.pt"


@pytest.mark.parametrize(
    ("repeated", "omitted"),
    [
        ("", "optimizer.lr=0.03 optimizer.weight_decay=0.1"),
        ("", "optimizer.lr=0.05"),  # the rate of optimizer=momentum, which must not bring its momentum
        ("recipe=choco_sign", "optimizer.lr=0.03"),
        ("algorithm=adpsgd optimizer.lr=0.01", "optimizer=momentum optimizer.momentum=0.5"),
        ("optimizer=adam", "+optimizer.betas=[0.5,0.9] warmup_steps=3 scheduler=step scheduler.step_size=1"),
        ("scheduler=cosine", "scheduler.T_max=9 cosine_floor=0.5"),
    ],
)
def test_omitted_options_continue_and_are_recorded(repeated, omitted, tmp_path, caplog):
    whole = run(tmp_path / "whole", f"{repeated} {omitted} rounds=4")
    for k, source in enumerate(begin(tmp_path, f"{repeated} {omitted}")):
        resumed = run(tmp_path / str(k), f"{repeated} rounds=4 resume={source}")
        assert find_differences(whole.config, resumed.config) == {}
        for key in ("train/lr", "eval/average/suboptimality"):
            assert resumed.rows[-1][key] == whole.rows[-1][key]
        assert f"resume={source} keeps the checkpoint's" in caplog.text


@pytest.mark.parametrize(
    ("begun", "changed", "message"),
    [
        ("optimizer.lr=0.03", "optimizer.lr=0.1", "optimizer.lr=0.03 before and 0.1 now"),  # given, though the default
        ("optimizer=momentum", "optimizer=sgd", "optimizer.momentum=0.9 before and None now"),
        ("optimizer.lr=0.05", "optimizer=momentum", "optimizer.momentum=None before and 0.9 now"),  # the same rate
        ("warmup_steps=3", "warmup_steps=5 resume_average=true", "warmup_steps=3 before and 5 now"),
        ("scheduler=step", "scheduler.gamma=0.5 scheduler=step", "scheduler.gamma=0.1 before and 0.5 now"),
    ],
)
@pytest.mark.filterwarnings("ignore:A checkpoint of n=4")
def test_changed_options_are_refused(begun, changed, message, tmp_path):
    for source in begin(tmp_path, begun):
        with pytest.raises(ValueError, match=f"{message}.* cannot change. Resume with"):
            run(tmp_path / "resumed", f"{changed} rounds=4 resume={source}")


def test_a_longer_run_from_the_best_model_records_the_length_of_its_schedule(tmp_path):
    with_record, best, _ = begin(tmp_path, "scheduler=cosine")
    assert run(tmp_path / "a", f"scheduler=cosine rounds=3 resume={best}").config["scheduler"]["T_max"] == 2
    with pytest.raises(ValueError, match="T_max=2 before and 3 now"):
        run(tmp_path / "b", f"rounds=3 resume={with_record}")


@pytest.mark.parametrize(
    "stored", [{"_target_": "builtins.dict"}, {"lr": "${n}"}, {"x": [{"_target_": "builtins.dict"}]}]
)
def test_a_checkpoint_cannot_choose_code_or_interpolations(stored):
    default = make_config([])
    config = compose_config(["resume=run"])
    keep_options(config, default | {"optimizer": default["optimizer"] | stored}, [], has_record=False, choices={})
    assert config.optimizer == default["optimizer"]


def test_python_keeps_an_omitted_rate_and_refuses_a_factory_with_another(tmp_path):
    options = QUIET | {"folder": tmp_path, "keep_best": "suboptimality"}
    best = str(experiments.run(lr=0.03, rounds=2, **options).folder / "best")
    assert experiments.run(rounds=4, resume=best, **options)["train/lr"] == 0.03
    with pytest.raises(ValueError, match="optimizer.lr=0.03 before and 0.1 now"):
        experiments.run(lr=0.1, rounds=4, resume=best, **options)

    best = str(experiments.run(algorithm=gossip.DPSGD(), lr=0.03, rounds=2, **options).folder / "best")
    assert experiments.run(algorithm=gossip.DPSGD(), rounds=4, resume=best, **options)["train/lr"] == 0.03

    def make_optimizer(parameters):
        return torch.optim.SGD(parameters, lr=rates[-1])

    rates = [0.03]
    best = str(experiments.run(optimizer=make_optimizer, rounds=2, **options).folder / "best")
    assert experiments.run(optimizer=make_optimizer, rounds=4, resume=best, **options)["train/lr"] == 0.03
    rates.append(0.01)
    with pytest.raises(ValueError, match="cannot change"):
        experiments.run(optimizer=make_optimizer, rounds=4, resume=best, **options)


@pytest.mark.parametrize("schedule", [{}, {"warmup_steps": 2}])
def test_checkpoint_without_a_record_refuses_a_factory_that_reads_another_rate(schedule, tmp_path, monkeypatch):
    options = QUIET | {"folder": tmp_path, "optimizer": lambda p: torch.optim.SGD(p, lr=rate), **schedule}
    begun = experiments.run(rounds=2, keep_best="suboptimality", **options)
    moved = str((begun.folder / "best").rename(tmp_path / "moved"))
    assert experiments.run(rounds=4, resume=moved, **options)["train/lr"] == pytest.approx(0.03)
    monkeypatch.setitem(globals(), "rate", 0.01)
    with pytest.raises(ValueError, match="optimizer.lr=0.03 before and 0.01 now"):
        experiments.run(rounds=4, resume=moved, **options)


@pytest.mark.parametrize("form", ["plain", "warm-up", "own scheduler", "one group's rate", "row-wise"])
def test_resume_refuses_parameter_groups_with_another_rate(form, tmp_path, monkeypatch):
    def make_optimizer(parameters):
        matrices, vectors = ([p for p in parameters if (p.ndim > 1) is is_matrix] for is_matrix in (True, False))
        groups = [{"params": matrices}, {"params": vectors, "weight_decay": 0.0}]
        if form == "one group's rate":
            groups[0]["lr"] = 0.03
        optimizer = torch.optim.AdamW(groups, lr=rate, weight_decay=0.1)
        return (
            (optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9))
            if form == "own scheduler"
            else optimizer
        )

    if form == "row-wise":  # as in the runs of 0.20.0
        make_optimizer.row_wise = True
    x = torch.arange(72.0).view(24, 3).sin()
    data = x, x.argmax(1)
    options = {"n": 4, "batch": 2, "progress": False, "folder": tmp_path, "optimizer": make_optimizer}
    options |= {"warmup_steps": 2} if form == "warm-up" else {}
    train_for = partial(experiments.run, "logreg", data, data, checkpoint_every=2, **options)
    begun = str(train_for(rounds=2).folder)
    torch.testing.assert_close(train_for(rounds=4, resume=begun).models, train_for(rounds=4).models)
    monkeypatch.setitem(globals(), "rate", 0.01)
    with pytest.raises(ValueError, match="optimizer.lr=0.03 before and .*0.01.? now"):
        train_for(rounds=4, resume=begun)


def test_weight_decay_that_the_run_applies_itself_is_no_change():
    built = {"lr": 0.1, "weight_decay": 0.01}
    assert with_saved_numbers(built, {"group": {"lr": 0.1, "weight_decay": 0.0}}) == built
