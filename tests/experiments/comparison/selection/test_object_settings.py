"""A notebook's loops over Python objects give one labelled row for each setting, with all of its seeds."""

import itertools
import pickle
from dataclasses import dataclass
from functools import partial
from statistics import fmean

import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.optim import SGD, lr_scheduler

import experiments
import gossip
from experiments.record import writing
from experiments.record.provenance.hidden_values import describe_objects
from experiments.record.provenance.python_objects import describe_object
from tests.support.comparisons import setting

MODEL = nn.Linear(3, 3)
SEEDS = range(3)
# The globals of a notebook, which the tests change
rate = smoothing = seed = criterion = history = verbose = size = None


class Net(nn.Module):
    def __init__(self, dropout):
        super().__init__()
        self.layer = nn.Linear(3, 3)
        self.dropout = dropout

    def forward(self, x):
        return self.layer(functional.dropout(x, self.dropout, self.training))


def optimizer(parameters):
    return SGD(parameters, lr=rate)


def smoothed(outputs, y):
    return functional.cross_entropy(outputs, y, label_smoothing=smoothing)


@pytest.fixture(autouse=True)
def notebook():
    """Return the globals, and restore them afterwards."""
    before = dict(globals())
    with torch.random.fork_rng():
        yield globals()
    globals().update(before)


def record(folder, seed, gain, model=MODEL, loss=None, algorithm=None, is_old=False):
    """Write the record that `experiments.run` would, with a final accuracy of gain + seed/100 and a loss of minus that."""
    config = setting(seed) | {"launch": {"kind": "here"}, "optimizer": {"lr": 0.1}}
    config["task"] = {"kind": "tasks.of", **describe_object({"model": model, "loss": loss})}
    if algorithm is not None:
        config["algorithm"] = describe_object(algorithm)
    fields = {} if is_old else describe_objects(algorithm, {"model": model, "loss": loss})
    header = writing.make_header(config, choices={}, **fields)
    writer = writing.Writer(folder / str(len(list(folder.glob("*")))), header, planned=1)
    writer.log({"round": 1, "eval/average/accuracy": gain + seed / 100, "eval/average/loss": -gain - seed / 100})
    writer.finish()


def compare(folder, **options):
    result = experiments.compare(folder, figure=False, **options)
    return {row["label"]: row["runs"] for row in result.rows}, " ".join(result.notes)


def loop(values, order):
    """Return (value, seed) in the order of two nested loops, or with a new seed for each run."""
    if order == "seeds outside":
        return [(value, seed) for seed in SEEDS for value in values]
    pairs = list(itertools.product(values, SEEDS))
    return pairs if order == "seeds inside" else [(value, seed) for seed, (value, _) in enumerate(pairs)]


ORDERS = pytest.mark.parametrize("order", ["seeds inside", "seeds outside", "new seeds"])


@ORDERS
def test_rates(tmp_path, notebook, order):
    for value, seed in loop((0.01, 0.5), order):
        notebook["rate"] = value
        record(tmp_path, seed, value, algorithm=gossip.DPSGD(optimizer))
    assert compare(tmp_path)[0] == {"DPSGD SGD lr=0.01": 3, "DPSGD SGD lr=0.5": 3}
    assert compare(tmp_path, by="optimizer.lr")[0] == {"optimizer.lr=0.01": 3, "optimizer.lr=0.5": 3}


@ORDERS
def test_losses_with_globals_that_change_in_every_run(tmp_path, notebook, order):
    def loss(outputs, y):
        history.append(outputs.size())
        return smoothed(outputs, y) + 0 * seed

    for index, (value, each) in enumerate(loop((0.0, 0.2), order)):
        notebook.update(smoothing=value, seed=each, history=[1.0] * 10 * index, size=index // 2)
        record(tmp_path, each, value, loss=loss)
    rows, notes = compare(tmp_path)
    assert rows == {"DPSGD smoothing=0": 3, "DPSGD smoothing=0.2": 3}
    assert "each seed has its own loss.history, and" in notes


@ORDERS
@pytest.mark.parametrize("weights", ["equal", "seeded", "unseeded"])
@pytest.mark.parametrize(("make", "key"), [(Net, "dropout"), (lambda p: nn.Sequential(nn.Dropout(p), Net(0)), "p")])
def test_dropout(tmp_path, order, weights, make, key):
    for value, seed in loop((0.0, 0.5), order):
        if weights != "unseeded":
            torch.manual_seed(seed if weights == "seeded" else 0)
        record(tmp_path, seed, value, model=make(value))
    rows, notes = compare(tmp_path)
    assert rows == {f"DPSGD {key}=0": 3, f"DPSGD {key}=0.5": 3}
    assert "also differ" not in notes
    assert ("its own initial weights" in notes) == (weights != "equal")
    assert compare(tmp_path, tuned=key)[0] == {"DPSGD": 3}


@ORDERS
def test_schedulers(tmp_path, notebook, order):
    def decay(made):
        return lr_scheduler.LambdaLR(made, lambda step: smoothing**step)

    steps = [lambda made, steps=steps: lr_scheduler.StepLR(made, steps) for steps in (5, 10)]
    for (scheduler, value), seed in loop([(steps[0], 0.1), (steps[1], 0.2), (decay, 0.3), (decay, 0.4)], order):
        notebook.update(rate=0.5, smoothing=value)
        record(tmp_path, seed, value, algorithm=gossip.DPSGD(gossip.scheduled(optimizer, scheduler)))
    names = ["StepLR step_size=5", "StepLR step_size=10", "LambdaLR smoothing=0.3", "LambdaLR smoothing=0.4"]
    assert compare(tmp_path)[0] == {f"DPSGD SGD {name}": 3 for name in names}


def test_scheduler_is_the_only_difference_from_a_constant_rate(tmp_path):
    sgd = partial(SGD, lr=0.5)
    for factory in (sgd, gossip.scheduled(sgd, lambda made: lr_scheduler.StepLR(made, 5))):
        record(tmp_path, 0, 0, algorithm=gossip.DPSGD(factory))
    rows, notes = compare(tmp_path)
    assert rows == {"DPSGD SGD": 1, "DPSGD SGD StepLR": 1}
    assert "also differ" not in notes


def test_scheduled_parameter_groups_are_named_after_their_factory(tmp_path):
    def groups(parameters):
        return SGD([{"params": [p], "weight_decay": 0.1 * (p.ndim > 1)} for p in parameters], lr=0.5)

    for factory in (partial(SGD, lr=0.5), groups):
        record(
            tmp_path, 0, 0, algorithm=gossip.DPSGD(gossip.scheduled(factory, partial(lr_scheduler.StepLR, step_size=5)))
        )
    assert compare(tmp_path)[0] == {"DPSGD SGD": 1, "DPSGD groups": 1}


def test_closure_over_a_setting_and_the_seed(tmp_path):
    def make(scale, s):
        return lambda: (torch.manual_seed(s), Net(scale))[1]

    for value, seed in loop((0.0, 0.5), "seeds inside"):
        record(tmp_path, seed, value, model=make(value, seed))
    assert compare(tmp_path)[0] == {"DPSGD scale=0": 3, "DPSGD scale=0.5": 3}


def test_callable_splits_runs_that_have_one_seed_each(tmp_path, notebook):
    for seed, each in enumerate((nn.CrossEntropyLoss(), nn.MultiMarginLoss())):
        notebook["criterion"] = each
        record(tmp_path, seed, 0, loss=lambda outputs, y: criterion(outputs, y))
    assert compare(tmp_path)[0] == {"DPSGD CrossEntropyLoss": 1, "DPSGD MultiMarginLoss": 1}


@pytest.mark.parametrize("has_own_weights", [False, True])
def test_number_that_changes_with_every_seed_is_named(tmp_path, has_own_weights):
    for seed, value in enumerate((0.0, 0.5)):
        torch.manual_seed(seed * has_own_weights)
        record(tmp_path, seed, value, model=Net(value))
    rows, notes = compare(tmp_path)
    assert rows == {"DPSGD": 2}
    assert "model.dropout (0, 0.5), and these runs count as repetitions" in notes


def test_pretrained_weights_keep_their_row(tmp_path):
    for seed in SEEDS:
        record(tmp_path, seed, 0.5)
        record(tmp_path, seed, 0.1, model=nn.Linear(3, 3))
    assert list(compare(tmp_path)[0].values()) == [3, 3]


def test_value_without_an_effect_splits_nothing(tmp_path, notebook):
    for flag, seed in [(False, 0), (False, 1), (True, 1), (True, 2)]:
        notebook["verbose"] = flag
        record(tmp_path, seed, 0, loss=lambda outputs, y: print(y) if verbose else None)
    assert compare(tmp_path)[0] == {"DPSGD": 3}


def test_seed_of_an_earlier_release_joins_its_row(tmp_path, notebook):
    notebook.update(rate=0.5, smoothing=0.1)
    for method, seed in itertools.product((gossip.DPSGD, gossip.AllReduce), SEEDS):
        record(tmp_path, seed, 0, loss=smoothed, algorithm=method(optimizer), is_old=seed == 0)
    assert compare(tmp_path)[0] == {"DPSGD": 3, "AllReduce": 3}


def test_key_takes_the_name_of_no_metric_or_option(tmp_path):
    for value, seed in loop((1, 2), "seeds inside"):
        record(tmp_path, seed, value / 10, model=lambda n=value: Net(n), loss=lambda accuracy=value: 0)
    table = experiments.load(tmp_path)
    assert set(table["n"]) == {16}
    assert set(table["model_n"]) == set(table["loss_accuracy"]) == {1, 2}


@pytest.mark.parametrize(("other", "is_judged"), [(0.0, True), (0.3, False)])
def test_methods_with_different_losses_get_no_verdict_on_the_loss(tmp_path, notebook, other, is_judged):
    for (method, value, gain), each in loop(
        [(gossip.DPSGD(), 0.0, 0.1), (gossip.AllReduce(), other, 0.5)], "seeds inside"
    ):
        notebook.update(smoothing=value, seed=each)
        record(tmp_path, each, gain, loss=lambda outputs, y: smoothed(outputs, y) + 0 * seed, algorithm=method)
    _, notes = compare(tmp_path, y="loss")
    assert ("significantly better" in notes) == is_judged
    assert ("also differ in smoothing (0 for DPSGD; 0.3 for AllReduce)" in notes) != is_judged
    assert "significantly better" in compare(tmp_path, y="accuracy")[1]


class Clipped(gossip.Method):
    compressor: gossip.Compressor = gossip.TopK(0.5)
    clip: object = partial(torch.clamp, max=1)

    def round(self, s, run):
        s.x = run.mix(run.compress(s.x - run.lr * self.clip(run.grad(s.x))))


@dataclass(frozen=True)
class Renamed(gossip.DPSGD):
    pass


@pytest.mark.parametrize(
    ("make", "options"),
    [
        (Clipped, {"compressor": gossip.TopK(0.25)}),
        (Clipped, {"clip": partial(torch.clamp, max=2)}),
        (Renamed, {"optimizer": partial(SGD, lr=0.5)}),
    ],
)
def test_seeds_share_a_row_although_some_got_a_copy_of_the_algorithm_as_with_n_jobs(tmp_path, make, options):
    for gain, algorithm in [(0.2, make()), (0.5, make(**options))]:
        for seed in range(4):
            record(tmp_path, seed, gain, algorithm=algorithm if seed < 2 else pickle.loads(pickle.dumps(algorithm)))
    assert list(compare(tmp_path)[0].values()) == [4, 4]


def soften(g):
    return g * smoothing


class Softened(gossip.Method):
    clip: object = soften

    def round(self, s, run):
        s.x = soften(self.clip(s.x))


def test_a_replaced_default_counts_if_the_method_calls_it_too(tmp_path, notebook):
    for value, seed in loop([0.2, 0.5], "seeds outside"):
        notebook.update(smoothing=value)
        record(tmp_path, seed, value, algorithm=Softened(clip=torch.tanh))
    assert compare(tmp_path)[0] == {"Softened smoothing=0.2": 3, "Softened smoothing=0.5": 3}


@pytest.mark.integration
def test_rows_of_real_runs_have_the_means_of_their_settings(tmp_path, notebook):
    x = torch.randn(40, 3, generator=torch.Generator().manual_seed(0))
    data = (x, x.argmax(1))
    options = {"n": 3, "rounds": 3, "folder": tmp_path, "progress": False, "audit": False}
    losses = {}
    for seed, cell in itertools.product((0, 1), [(0.1, 0.0, 0.0), (0.5, 0.0, 0.0), (0.5, 0.2, 0.0), (0.5, 0.0, 0.5)]):
        notebook.update(rate=cell[0], smoothing=cell[1])
        torch.manual_seed(seed)
        run = experiments.run(Net(cell[2]), data, data, optimizer=optimizer, loss=smoothed, seed=seed, **options)
        label = "dpsgd SGD lr={:g} dropout={dropout:g} smoothing={:g}".format(*cell[:2], dropout=cell[2])
        losses.setdefault(label, []).append(run["eval/average/loss"])
    rows = experiments.compare(tmp_path, y="loss", figure=False).rows
    assert {row["label"]: row["eval/average/loss"].mean for row in rows} == pytest.approx(
        {label: fmean(values) for label, values in losses.items()}
    )
