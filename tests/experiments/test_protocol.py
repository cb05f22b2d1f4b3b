"""The options of a training protocol, against their formulas and against plain torch."""

import copy
import math
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from PIL import Image
from torch import nn
from torch.optim import lr_scheduler as schedulers

import experiments
import gossip
from experiments import train, tune
from experiments.config import epochs
from experiments.config.options import make_config
from experiments.data.supervised.held_out import hold_out
from experiments.data.tasks import own
from experiments.record import metrics
from experiments.runners import trainer
from experiments.runners.building import build
from experiments.schedulers import Warmup, cosine
from gossip.state.decay import WithoutDecay, find_exempt_parameters
from gossip.state.optimizer import clipped
from gossip.state.row_optimizers import RowOptimizers
from tests.support.short_runs import FULL_BATCH, rows_of


def test_epochs_set_rounds_and_dependent_options():
    lengths = ["epochs=10", "local_epochs=0.5", "evaluate_every_epochs=2"]
    found = make_config(["n=4", "batch=18", "scheduler=cosine", "faults=cut", *lengths])  # 19.96 steps an epoch
    assert (found["local_steps"], found["rounds"], found["evaluate_every"]) == (10, 20, 4)
    assert (found["scheduler"]["T_max"], found["faults"]["round"]) == (200, 10)


def test_last_of_epochs_and_rounds_overrides_wins():
    assert make_config([*FULL_BATCH, "rounds=7", "epochs=2"])["rounds"] == 2
    for found in (make_config([*FULL_BATCH, "epochs=2", "rounds=7"]), make_config([*FULL_BATCH, "epochs=2"], rounds=7)):
        assert (found["rounds"], found["epochs"]) == (7, None)


@pytest.mark.integration
def test_experiments_run_counts_epochs_on_the_passed_data():
    x = torch.linspace(-1, 1, 160).view(80, 2)
    data, options = (x, x[:, 0] > 0), {"scheduler": "multistep", "folder": None, "progress": False}
    result = experiments.run("logreg", data, data, n=4, batch=5, epochs=3, evaluate_every_epochs=1, **options)
    assert [row["epoch"] for row in result.rows] == [0, 1, 2, 3]
    assert [row["train/lr"] for row in result.rows] == pytest.approx([0.1, 0.1, 0.01, 0.001])


@pytest.mark.integration
@pytest.mark.parametrize(
    ("options", "rates"),
    [
        ("warmup_epochs=3", [0.25, 0.5, 0.75, 1, 1, 1, 1, 1]),
        ("scheduler=multistep warmup_epochs=2 warmup_from=0.2", [0.2, 0.6, 1, 1, 0.1, 0.1, 0.01, 0.01]),
        ("scheduler=multistep scheduler.milestones=[1,7]", [1, *[0.1] * 6, 0.01]),
        (
            "scheduler=cosine warmup_epochs=2 warmup_from=0",
            [0, 0.5, *(math.cos(math.pi * t / 12) ** 2 for t in range(6))],
        ),
        ("scheduler=step scheduler.step_size=5 warmup_epochs=1", [0.5, 1, 1, 1, 1, 0.1, 0.1, 0.1]),
        ("scheduler=inverse_time scheduler.offset=2", [2 / (t + 2) for t in range(8)]),
        ("warmup_epochs=5 warmup_steps=3", [0.25, 0.5, 0.75, 1, 1, 1, 1, 1]),
        ("warmup_steps=5 warmup_epochs=3", [0.25, 0.5, 0.75, 1, 1, 1, 1, 1]),
        ("warmup_epochs=5 warmup_steps=0", [1] * 8),
        ("warmup_steps=4 warmup_from=0 local_steps=2", [0, 0.5, 1, 1]),
        (
            "warmup_steps=4 warmup_from=0 scheduler=multistep clock=asynchronous",
            [0, 0.25, 0.5, 0.75, 0.1, 0.1, 0.01, 0.01],
        ),
        ("scheduler=cosine cosine_floor=0.1", [0.1 + 0.9 * math.cos(math.pi * t / 16) ** 2 for t in range(8)]),
        (
            "scheduler=cosine cosine_floor=0.1 warmup_steps=2 warmup_from=0",
            [0, 0.5, *(0.1 + 0.9 * math.cos(math.pi * t / 12) ** 2 for t in range(6))],
        ),
    ],
)
def test_learning_rates_follow_their_formulas(tmp_path, options, rates):
    rows = rows_of(tmp_path, "epochs=8", "evaluate_every=1", "optimizer.lr=1.0", *options.split())
    assert [row["train/lr"] for row in rows[:-1]] == pytest.approx(rates)


def test_warmup_steps_work_without_a_dataset():
    setup = build(make_config(["task=quadratic", "warmup_steps=3"]))
    assert gossip.LocalOptimizer(setup.algorithm.optimizer, torch.zeros(1, 1)).lr == pytest.approx(0.1 / 4)


def linear_then_cosine(optimizer):
    parts = [schedulers.LinearLR(optimizer, total_iters=2), schedulers.CosineAnnealingLR(optimizer, 6, 0.01)]
    return schedulers.SequentialLR(optimizer, parts, [2])


@pytest.mark.parametrize(
    "scheduler",
    [
        partial(schedulers.CosineAnnealingLR, T_max=8, eta_min=0.01),
        partial(Warmup, steps=2, scheduler=partial(cosine, T_max=6, floor=0.1), delay=True),
        partial(schedulers.OneCycleLR, max_lr=0.1, total_steps=8, div_factor=2, final_div_factor=5),
        linear_then_cosine,
    ],
)
def test_per_worker_scheduler_stays_at_final_lr_past_its_end(scheduler):
    rows, rates = RowOptimizers(gossip.scheduled(partial(torch.optim.SGD, lr=0.1), scheduler), torch.zeros(1, 1)), []
    for step in range(1, 21):
        rows.set_progress([0], [step])
        rates.append(rows.lr)
    assert rates[7:] == pytest.approx([0.01] * 13)
    assert rates[4] > 0.02


@pytest.mark.integration
@pytest.mark.parametrize("options", ["scheduler=cosine cosine_floor=0.1", "scheduler=multistep algorithm=adpsgd"])
def test_a_run_that_is_interrupted_in_its_warm_up_resumes_exactly(tmp_path, options):
    words = [*FULL_BATCH, "epochs=8", "warmup_epochs=3", "checkpoint_every=2", "evaluate_every=1", *options.split()]
    words += ["optimizer=momentum", "optimizer.weight_decay=0.1", "decay_biases=false", "partition=reshuffled"]
    whole = train.run(make_config(words), tmp_path / "whole", keep=1)

    def interrupt(row):
        if row["round"] == 3:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        trainer.train(make_config(words), build(make_config(words)), interrupt, folder=tmp_path)
    assert torch.equal(train.run(make_config(words, resume=str(tmp_path)), tmp_path / "rest", keep=1), whole)


@pytest.mark.parametrize(
    "kind", [partial(torch.optim.SGD, momentum=0.9, nesterov=True), torch.optim.Adam, torch.optim.AdamW]
)
def test_weight_decay_exemption_matches_torch_param_groups(kind):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 4), nn.LayerNorm(4), nn.Linear(4, 2)).double()
    make, layout = partial(kind, lr=0.1, weight_decay=0.3), gossip.Layout.of(model)
    x, plain = layout.flatten(model)[None], copy.deepcopy(model)
    local = gossip.LocalOptimizer(
        WithoutDecay(clipped(make, 1.0), find_exempt_parameters(model, biases=False), layout), x
    )
    theirs = make([{"params": plain[::2].parameters()}, {"params": plain[1].parameters(), "weight_decay": 0}])
    for g in torch.randn(3, 1, layout.d, dtype=torch.float64):
        local.step(x, g)
        for p, piece in zip(plain.parameters(), layout.pieces(g[0] / g.norm())):
            p.grad = piece
        theirs.step()
    torch.testing.assert_close(x[0], layout.flatten(plain), rtol=0, atol=1e-13)


@pytest.mark.integration
def test_per_layer_sends_a_scale_for_each_tensor(tmp_path):
    rows = rows_of(tmp_path, "rounds=1", "algorithm=choco", "compressor=sign", "per_layer=true")
    assert rows[-1]["bits"] == 2 * (640 + 32 + 16 + 32)  # two neighbours; 10 biases take two bytes


def test_reshuffled_partition_changes_each_epoch_independently_of_placement():
    batches, everyone = build(make_config([*FULL_BATCH, "partition=reshuffled"])).task.batches, torch.arange(3)
    first, second = batches(everyone, 0), batches(everyone, 1)
    for epoch in (first, second):
        assert epoch.flatten().sort().values.tolist() == list(range(1437))
    assert 110 < torch.isin(first[0], second[0]).sum() < 210  # a third of 479
    assert torch.equal(batches(torch.tensor([2, 0]), torch.tensor([1, 0])), torch.stack((second[2], first[0])))


@pytest.mark.integration
def test_adpsgd_is_dpsgd_with_asynchronous_or_live_clock(tmp_path):
    common = [*FULL_BATCH, "rounds=5", "cost=stragglers", "clock.wait=false"]
    named = train.run(make_config([*common, "algorithm=adpsgd"]), tmp_path / "a", keep=1)
    assert torch.equal(named, train.run(make_config([*common, "clock=asynchronous"]), tmp_path / "b", keep=1))
    assert make_config(["algorithm=adpsgd", "clock=swarm"])["clock"]["geometric"]
    assert rows_of(tmp_path / "c", "recipe=adpsgd", "launch=workers", "epochs=30")[-1]["live/exchanges"] > 0


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ("epochs=0", "epochs must be a finite number > 0, got 0"),
        ("local_epochs=inf", "local_epochs must be a finite number > 0, got inf"),
        ("warmup_epochs=-1", "warmup_epochs must be a finite number >= 0, got -1"),
        ("warmup_steps=-1", "warmup_steps must be a finite number >= 0, got -1"),
        ("cosine_floor=10", "must be between 0 and 1"),
        ("scheduler=cosine cosine_floor=0.1 +scheduler.eta_min=0.1", "both set the final"),
        ("task=quadratic decay_norms=false", "no torch model"),
        ("scheduler=multistep scheduler.milestones=[-1]", "positive and finite"),
        ("validation=0.5 worker_tests=0.5", "sum below 1"),
        ("task=quadratic validation=0.1", "indexable data set"),
        ("algorithm=demo per_layer=true", "not layers"),
        ("algorithm=adpsgd clock=lockstep", "AD-PSGD has no rounds"),
    ],
)
def test_invalid_options_raise(options, words):
    with pytest.raises(ValueError, match=words):
        build(make_config(options.split()))


def test_epochs_raise_for_task_without_fixed_sample_count():
    with pytest.raises(ValueError, match="epochs=2 counts epochs.*no fixed number of samples"):
        epochs.convert_lengths(make_config([]) | {"epochs": 2}, SimpleNamespace(n=16))


def test_held_out_samples_are_excluded_from_training_and_stay_with_their_worker():
    x, y = torch.arange(200.0)[:, None], torch.arange(200) // 100
    task = own.of("logreg", (x, y), (x, y), 2, lambda labels, n, seed: torch.arange(200).split(100), batch=70)
    for _ in range(2):  # the second call takes no more
        hold_out(task, validation=0.1, worker_tests=0.2, seed=0)
    used = [
        task.batch(torch.arange(2), 0)[0],
        *(part.inputs for part in (task.held_out.validation, *task.held_out.tests)),
    ]
    assert torch.cat([part.flatten() for part in used]).sort().values.tolist() == list(range(200))
    experts = torch.tensor([[0.0, 0, 2, 0], [0, 0, 0, 1]])  # each always predicts its own class
    row = metrics.measure_models(task, metrics.LocalNetwork(), experts, torch.zeros(2))
    assert (row["eval/worst/local_accuracy"], row["eval/average/local_accuracy"]) == (1, 0.5)
    assert row["eval/mean/val_accuracy"] == row["eval/mean/accuracy"] == 0.5
    assert row["eval/worst/val_local_accuracy"] == 1
    assert torch.cat([part.inputs for part in task.held_out.validations]).equal(task.held_out.validation.inputs)


def test_local_validation_metrics_skip_workers_without_validation_samples():
    x, y = torch.arange(103.0)[:, None], torch.arange(103) // 100
    task = own.of("logreg", (x, y), (x, y), 2, lambda labels, n, seed: torch.arange(103).split(100), batch=2)
    hold_out(task, validation=0.1, worker_tests=0, seed=0)
    experts = torch.tensor([[0.0, 0, 2, 0], [0, 0, 0, 1]])
    together = metrics.measure_models(task, metrics.LocalNetwork(), experts, torch.zeros(2))
    in_turn = metrics.measure_in_turn(task, lambda k: (experts[k : k + 1], {}), torch.zeros(2), [0, 1])
    for row in (together, in_turn):
        assert (row["eval/mean/val_local_accuracy"], row["eval/std/val_local_accuracy"]) == (1, 0)
        assert math.isnan(row.each["val_local_accuracy"][1])


@pytest.mark.integration
def test_held_out_sets_and_the_final_average_agree_between_placements(tmp_path):
    options = [
        "n=5",
        "batch=20",
        "epochs=1",
        "validation=0.1",
        "worker_tests=0.2",
        "final_average=true",
        "dtype=float64",
    ]
    here, blocks = (rows_of(tmp_path / name, *options, f"launch={name}")[-1] for name in ("here", "blocks"))
    assert here["round"] == 11  # of the 1,005 samples that are left
    assert here | {"seconds": 0} == pytest.approx(blocks | {"seconds": 0}, abs=1e-10)


@pytest.mark.integration
def test_final_average_equalizes_models_and_costs_one_all_reduce(tmp_path):
    options = ["n=5", "rounds=4", "partition=dirichlet", "evaluate_workers=false"]
    apart, merged = (rows_of(tmp_path / value, *options, f"final_average={value}") for value in ("false", "true"))
    assert "eval/mean/loss" not in apart[0]
    assert apart[-1]["eval/worst/loss"] > apart[-1]["eval/average/loss"] == pytest.approx(merged[-1]["eval/worst/loss"])
    assert merged[-1]["bits"] - apart[-1]["bits"] == pytest.approx(2 * 4 / 5 * 650 * 32)


def test_tune_chooses_on_the_validation_set(tmp_path):
    words = [
        "over={optimizer.lr: [0.001, 1.0]}",
        "validation=0.1",
        "epochs=5",
        "jobs=1",
        f"out={tmp_path}",
        *FULL_BATCH,
    ]
    assert tune.main(words, (said := []).append) == 0
    assert "eval/average/val_accuracy" in (tmp_path / "trials.jsonl").read_text()
    assert said[-1].endswith("y=eval/average/accuracy")


def test_a_folder_of_images_is_standardised_and_augmented(tmp_path):
    for k in range(10):
        (tmp_path / str(k % 2)).mkdir(exist_ok=True)
        Image.new("L", (8, 8), 100 + 50 * (k % 2)).save(tmp_path / str(k % 2) / f"{k}.png")
    options = ["task=images", f"task.path={tmp_path}", "task.standardise=true", "task.augment=true", "n=2"]
    task = build(make_config(options)).task
    assert task.tested(0, 2)[0].unique().tolist() == pytest.approx([-1, 1], abs=1e-5)
    assert task.batch(torch.arange(2), 0)[0].unique().tolist() == pytest.approx([-5, -1, 1], abs=1e-5)  # −5: black
