"""Learning rates and graphs that change from round to round, against their formulas and a plain torch loop."""

import copy
import math
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

import experiments
import gossip
import graphs
from experiments import train, tune
from experiments.config.options import make_config
from experiments.record import records
from experiments.runners.building import build
from gossip.state.row_optimizers import ScheduleTable
from tests.support.command import here  # noqa: F401
from tests.support.short_runs import FULL_BATCH, SMALL_FLOAT64, assert_same, rows

MINE = """
import numpy as np
from torch.optim.lr_scheduler import LambdaLR, OneCycleLR, ReduceLROnPlateau, StepLR
import graphs

def linear(optimizer, steps, power=1):
    return LambdaLR(optimizer, lambda t: (1 - t / steps) ** power)

def by_round(optimizer, steps_per_round, scale=1.0):
    return LambdaLR(optimizer, lambda t: np.exp(-scale * (t // steps_per_round)))

def by_epoch(optimizer, steps_per_epoch, steps=1):
    return LambdaLR(optimizer, lambda t: steps + t / steps_per_epoch)

def cycle(optimizer, total_steps, step_size=5):
    return OneCycleLR(optimizer, 0.1, total_steps)

def forgotten(optimizer):
    StepLR(optimizer, 1)

def unsaved(optimizer):
    scheduler = StepLR(optimizer, 1)
    scheduler.report = print
    return scheduler

def factor(step):
    return 0.9**step

def by_labels(n, histograms, p=0.3, seed=0):
    return graphs.erdos_renyi(len(histograms), p, seed)
"""
REDRAWN = "topology=erdos_renyi topology.p=0.7 schedule=redrawn"


@pytest.fixture(autouse=True)
def beside_users_file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("mine.py").write_text(MINE)


def config(options):
    return make_config([*SMALL_FLOAT64, *options.split()])


def draw_graph(n, k, seed=0, graph_seed=0, p=0.7, **options):
    """The graph of round k, by the manual's formula."""
    return graphs.erdos_renyi(n, p, np.random.RandomState([seed, k, 0, graph_seed]).randint(2**31), **options)


@pytest.mark.parametrize(
    ("options", "rate"),
    [
        ("exponential", lambda t: 0.99**t),
        ("exponential local_epochs=2 scheduler.every=2", lambda t: 0.99 ** (t // 4)),
        ("exponential local_steps=2 scheduler.unit=steps scheduler.every=3", lambda t: 0.99 ** (t // 3)),
        ("exponential scheduler.unit=epochs batch=200", lambda t: 0.99 ** (600 * t // 1437)),
        ("exponential scheduler.unit=epochs scheduler.every=0.1", lambda t: 0.99 ** (10 * t)),
        ("exponential warmup_steps=4 warmup_from=0", lambda t: min(1, t / 4) * 0.99**t),
        ("inverse_sqrt", lambda t: (t + 1) ** -0.5),
        ("inverse_sqrt scheduler.offset=4", lambda t: 2 / math.sqrt(t + 4)),
        ("mine.py:linear epochs=12 local_steps=3 scheduler.power=2", lambda t: (1 - t / 12) ** 2),
        ("mine.py:by_round local_steps=3", lambda t: math.exp(-(t // 3))),
        ("mine.py:by_epoch batch=200", lambda t: 1 + 600 * t / 1437),
        ("mine.py:StepLR scheduler.step_size=5", lambda t: 0.1 ** (t // 5)),
    ],
)
def test_rate_of_each_step_follows_its_formula(options, rate):
    setup = build(make_config([*FULL_BATCH, "optimizer.lr=1.0", *f"scheduler={options}".split()]))
    x = torch.zeros(1, 1, dtype=torch.float64)
    local = gossip.LocalOptimizer(setup.algorithm.optimizer, x)
    for t in range(12):
        local.step(x.zero_(), -torch.ones_like(x))
        assert x.item() == pytest.approx(rate(t), rel=1e-12), t


def test_custom_decay_keeps_its_last_rate_for_workers_that_take_further_steps():
    setup = build(config("scheduler=mine.py:linear algorithm=adpsgd cost=stragglers warmup_steps=2"))
    table = ScheduleTable(setup.algorithm.optimizer, torch.zeros(1, 1))
    assert [table.get_options(step)["lr"] for step in (4, 8, 12)] == [0.05, 0, 0]


def test_budget_stretches_only_the_length_of_a_custom_scheduler():
    fitted = config("scheduler=mine.py:cycle cost=compute cost.work.seconds=0.01 budget=simulated:1")["scheduler"]
    assert (fitted["total_steps"], fitted["step_size"]) == (100, 5)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("scheduler=mine.py:forgotten warmup_steps=2", "got NoneType"),
        ("scheduler=mine.py:ReduceLROnPlateau", "without a metric"),
        ("scheduler=mine.py:factor", "must take an optimizer"),
        ("scheduler=mine.py:by_round interval=0.1 cost=compute", "no fixed number of steps"),
        ("scheduler=exponential interval=0.1 cost=compute", "no fixed number of steps"),
        ("scheduler=mine.py:unsaved checkpoint_every=4", "cannot be saved"),
        ("scheduler=exponential scheduler.unit=round", "unit must be rounds"),
        ("scheduler=exponential scheduler.gamma=1.1", "gamma must be in"),
        ("scheduler=exponential scheduler.every=0", "every must be positive"),
        ("scheduler=inverse_sqrt scheduler.offset=0", "offset must be positive"),
        ("schedule=redrawn", "needs a random topology"),
        (f"{REDRAWN} algorithm=choco", "differs from W"),
        ("task=mine.py:linear", "Missing mandatory value: task.optimizer"),
        ("task=folder/mine.py", "task=python task.path"),
    ],
)
def test_unsupported_options_raise_before_training(options, message):
    with pytest.raises(Exception, match=message):
        build(config(options))


@pytest.mark.parametrize(
    ("options", "rule", "arguments"),
    [
        ("seed=3 topology.seed=5 weights=max_degree", graphs.max_degree, {"seed": 3, "graph_seed": 5}),
        ("topology.p=0.1 +topology.allow_disconnected=true", graphs.metropolis, {"p": 0.1, "allow_disconnected": True}),
        ("task=digits topology=mine.py:by_labels", graphs.metropolis, {}),
    ],
)
def test_redrawn_graph_depends_only_on_the_seeds_and_the_round(options, rule, arguments):
    schedule = build(config(f"{REDRAWN} n=8 {options}")).schedule
    for k in (500, 0, 1):
        assert torch.equal(schedule(k).to_dense(), rule(draw_graph(8, k, **arguments)).to_dense())


def test_spectral_gap_is_gap():
    assert graphs.spectral_gap is graphs.gap


@pytest.mark.integration
def test_decay_by_round_on_redrawn_graphs_equals_a_plain_loop():
    x = torch.randn(24, 3, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    y = torch.arange(24) // 6
    model = nn.Linear(3, 4).double()
    workers = [copy.deepcopy(model) for _ in range(4)]
    for k in range(4):
        for i, worker in enumerate(workers):
            optimizer = torch.optim.SGD(worker.parameters(), lr=0.1 * 0.95**k)
            for _ in range(5):
                optimizer.zero_grad()
                nn.functional.cross_entropy(worker(x[y == i]), y[y == i], label_smoothing=0.1).backward()
                optimizer.step()
        stacked = torch.stack([nn.utils.parameters_to_vector(worker.parameters()).detach() for worker in workers])
        mixed = graphs.metropolis(draw_graph(4, k, p=0.3)) @ stacked
        for row, worker in zip(mixed, workers):
            nn.utils.vector_to_parameters(row, worker.parameters())
    options = {"graph": "erdos_renyi", "schedule": "redrawn", "scheduler": "exponential", "scheduler.gamma": 0.95}
    options |= {"n": 4, "rounds": 4, "local_steps": 5, "batch": 6, "partition": "sorted", "label_smoothing": 0.1}
    result = experiments.run(model, (x, y), (x, y), dtype="float64", folder=None, progress=False, **options)
    torch.testing.assert_close(result.models, mixed, rtol=0, atol=1e-12)


@pytest.mark.integration
@pytest.mark.parametrize(
    "options",
    [
        f"{REDRAWN} scheduler=mine.py:by_round",
        "algorithm=choco compressor=sign scheduler=inverse_sqrt",
        f"{REDRAWN} algorithm=adpsgd cost=stragglers scheduler=exponential scheduler.every=3",
    ],
)
def test_resumed_run_equals_the_unbroken_one(options):
    options += " local_steps=2 checkpoint_every=4"
    train.run(config(options), Path("whole"))
    train.run(config(f"{options} rounds=4"), Path("half"))
    train.run(config(f"{options} resume=half"), Path("resumed"))
    assert rows("resumed")[-2:] == rows("whole")[-2:]


@pytest.mark.integration
def test_real_processes_equal_the_simulation():
    options = f"{REDRAWN} scheduler=mine.py:by_round local_steps=2"
    train.run(config(options), Path("simulated"))
    train.run(config(f"{options} launch=blocks launch.processes=2 launch.threads=1"), Path("real"))
    assert_same(rows("real"), rows("simulated"))


@pytest.mark.integration
def test_sweep_gives_one_note_for_per_round_on_one_graph(here):  # noqa: F811
    options = (
        "topology=erdos_renyi schedule=per_round,redrawn scheduler=exponential,mine.py:by_round ++scheduler.gamma=0.5"
    )
    here("-m", *SMALL_FLOAT64, *options.split(), "hydra/launcher=basic", "hydra.sweep.dir=s")
    runs = [records.read(f"s/{job}") for job in range(4)]
    assert [str(run.status.get("notes")).count("schedule=redrawn") for run in runs] == [1, 1, 0, 0]
    assert [run.rows[1]["train/lr"] for run in runs] == pytest.approx([0.025, 0.1 * math.exp(-2)] * 2)


@pytest.mark.integration
def test_tune_searches_an_option_of_a_custom_scheduler():
    options = f"{REDRAWN} scheduler=mine.py:by_round optimizer.lr=0.01 jobs=1 out=tuned"
    assert tune.main(["over={scheduler.scale: [5.0, 0.01]}", *SMALL_FLOAT64, *options.split()]) == 0
    (recipe,) = Path("tuned").glob("*.yaml")
    assert make_config([f"recipe={recipe}"])["scheduler"]["scale"] == 0.01
