"""One law: a recorded loss or metric equals the user's function on the whole test set, or the run has a caveat."""

import random
import warnings
from collections import namedtuple
from itertools import product

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.nn.utils.rnn import pad_sequence

import experiments
from experiments._migrations.corrections import find_corrections
from experiments.data.supervised import defaults, evaluation
from experiments.data.supervised.held_out import hold_out
from experiments.data.tasks import own
from experiments.record.provenance.data_traits import get_traits, read_traits
from gossip.utils.caveat import Caveat
from tests.support import slow_unless
from tests.support.pairwise import cover

X = torch.randn(29, 5, 4, generator=torch.Generator().manual_seed(0)).double()
Y = X[..., :3].argmax(-1)
Named = namedtuple("Named", "logits other loss")


def of_transformers(logits, other, loss):
    outputs = pytest.importorskip("transformers.modeling_outputs")
    return outputs.TokenClassifierOutput(loss=loss, logits=logits, hidden_states=other)


# How a model packs its logits, a second head and its loss, and the keys under which a user finds them.
OUTPUTS = {
    "tensor": (lambda logits, other, loss: logits if loss is None else loss, (..., None, ...)),
    "tuple": (lambda *outputs: outputs, (0, 1, 2)),
    "named tuple": (Named, (0, 1, 2)),
    "dict": (lambda *outputs: Named(*outputs)._asdict(), Named._fields),
    "transformers": (of_transformers, (-2, -1, 0)),
}


def entropy(scores, y, reduction="mean"):
    return F.cross_entropy(scores.flatten(0, -2), y.flatten(), reduction=reduction)


REDUCTIONS = {
    "mean": entropy,
    "log softmax": lambda scores, y: F.nll_loss(scores.movedim(-1, 1).log_softmax(1), y),
    "sum": lambda scores, y: entropy(scores, y, "sum"),
    "halved sum": lambda scores, y: entropy(scores, y, "sum") + scores.square().sum() / 2,
    "per sample": lambda scores, y: entropy(scores, y, "sum") / len(y),
    "masked": lambda scores, y: (entropy(scores, y, "none") * y.flatten()).sum() / y.sum(),
    "sum and mean": lambda scores, y: entropy(scores, y) + 0.01 * scores.square().sum(),
    "largest": lambda scores, y: entropy(scores, y, "none").max(),
}
NOISES = {
    None: lambda scores: 0,
    "normal": lambda scores: torch.distributions.Normal(torch.zeros_like(scores[..., :1]), 1).rsample(),
    "dropout": lambda scores: F.dropout(torch.ones_like(scores[..., :1])) - 1,
    "python": lambda scores: random.uniform(-1, 1),
}
HEADS = {"one": [0], "main first": [0, 1], "auxiliary first": [1, 0]}


class Tagger(nn.Module):
    def __init__(self, output, reduction="mean", noise=None, heads="one"):
        super().__init__()
        self.main, self.other = nn.Linear(4, 3).double(), nn.Linear(4, 3).double()
        nn.init.eye_(self.main.weight)
        self.output, self.reduction, self.noise, self.heads = output, reduction, noise, heads

    def forward(self, x, y=None):
        logits = self.main(x)
        scores = logits * (1 + 0.01 * NOISES[self.noise](logits)), self.other(x)  # the noise changes no prediction
        return OUTPUTS[self.output][0](*scores, None if y is None else self.criterion(scores, y))

    def criterion(self, scores, y):
        return sum(REDUCTIONS[self.reduction](scores[head], y) for head in HEADS[self.heads])


@pytest.fixture(autouse=True)
def small_memory(monkeypatch):
    torch.manual_seed(0)
    random.seed(0)
    for module in (evaluation, defaults):
        monkeypatch.setattr(module, "KEPT", 150)


def make_task(model, data=(X, Y), **options):
    return own.of(model, data, data, 2, dtype="float64", **options)


def evaluate(task, block=4):
    """Return the results, and the text of all caveats."""
    task.evaluator.pairs = 4 * block
    task.evaluator.sizing.growth = 1
    with warnings.catch_warnings(record=True, action="always") as caught:
        found = {name: float(value) for name, value in task.evaluate(task.initial()[None]).items()}
    return found, "".join(w.message.args[0].caveat for w in caught if isinstance(w.message.args[0], Caveat))


def hit_rate(scores, y):
    return (scores.argmax(-1) == y).double().mean().item()


def list_corrections(task):
    old = {"config": {}, "data_traits": []}
    traits = read_traits([old, old | {"data_traits": get_traits(task)}])[0]
    return [each.trait for each in find_corrections({}, 7, traits) if each.trait]


GRID = [
    (output, reduction, noise, heads, is_inside, has_metric)
    for output, reduction, noise, heads in product(OUTPUTS, REDUCTIONS, NOISES, HEADS)
    for is_inside, has_metric in product((False, True), repeat=2)
    if output != "tensor" or (not has_metric if is_inside else heads == "one")
]
PAIRS = set(cover(GRID, lambda case: dict(enumerate(case))))


def check_law(output, reduction, noise, heads, is_inside, has_metric):
    model = Tagger(output, reduction, noise, heads)
    keys = OUTPUTS[output][1]

    def loss(outputs, y):
        return outputs[keys[2]] if is_inside else model.criterion([outputs[key] for key in keys[:2]], y)

    inputs = (X, Y) if is_inside else (X,)
    metrics = {"accuracy": lambda outputs, y: hit_rate(outputs[keys[0]], y)} if has_metric else None
    is_default = is_inside and output != "tuple"
    task = make_task(model, (inputs, Y), loss=None if is_default else loss, metrics=metrics)
    expected = pytest.approx(loss(model(*inputs), Y).item(), rel=0.04 if noise else 1e-9)
    for block in (3, 8, 29):
        found, caveats = evaluate(task, block)
        if "test loss" in caveats:  # a caveat is allowed only where the value cannot be known
            assert block < len(X)
            is_untraced = reduction == "masked" and not (is_inside or has_metric)  # and its outputs exceed `KEPT`
            assert reduction in ("sum and mean", "largest") or noise == "python" or is_untraced
        else:
            assert found["loss"] == expected
        if "accuracy" in caveats:
            assert (output in ("tensor", "tuple"), heads != "one", has_metric) == (True, True, False)
        elif has_metric or is_default or not is_inside:  # a loss that only picks gets no default metric
            assert found["accuracy"] == pytest.approx(hit_rate(model.main(X), Y))


@pytest.mark.parametrize(
    ("output", "reduction", "is_sample"),
    [slow_unless(case[2], *case) for case in product(OUTPUTS, REDUCTIONS, (True, False))],
)
def test_results_are_those_of_the_whole_set_or_have_a_caveat(output, reduction, is_sample):
    for case in GRID:
        if case[:2] == (output, reduction) and (case in PAIRS) == is_sample:
            print(case)
            check_law(*case)


@pytest.mark.parametrize("is_inside", [False, True])
@pytest.mark.parametrize(
    ("loss", "couples"),
    [
        (lambda scores, y: F.cross_entropy(scores @ scores.T, torch.arange(len(y))), True),
        (lambda scores, y: F.cross_entropy(scores, y, 1 / (1 + y.bincount(minlength=3).double())), True),
        (lambda scores, y: F.cross_entropy(scores, y, torch.arange(1, 4).double()), False),
        (lambda scores, y: F.cross_entropy(F.pad(scores, (0, 5)), y), False),  # as many classes as samples in the trial
    ],
)
def test_cross_entropy_that_couples_the_samples_of_a_block_has_a_caveat(loss, couples, is_inside, monkeypatch):
    monkeypatch.setitem(REDUCTIONS, "mean", loss)
    model, x, y = Tagger("dict" if is_inside else "tensor"), X[:, 0], Y[:, 0]
    task = make_task(model, ((x, y), y)) if is_inside else make_task(model, (x, y), loss=loss)
    for block in (4, len(x)):
        found, caveats = evaluate(task, block)
        is_wrong = found["loss"] != pytest.approx(loss(model.main(x), y).item())
        assert is_wrong == bool(caveats) == (couples and block == 4)


def unpacks(outputs, y):
    logits, *_ = outputs
    return hit_rate(logits, y)


@pytest.mark.parametrize("output", ["named tuple", "transformers"])
@pytest.mark.parametrize(
    ("metric", "picks"),
    [
        (lambda outputs, y: hit_rate(outputs[0], y), True),
        (lambda outputs, y: unpacks(outputs[:2], y), True),
        (hit_rate, False),
        (lambda outputs, y: len(outputs), False),
        (lambda outputs, y: sum(hit_rate(outputs[i], y[i]) for i in range(len(y))), False),
        (lambda outputs, y: sum(row.max() for row, labels in zip(outputs, y) if labels.equal(Y[0])), False),
        (lambda outputs, y: hit_rate(outputs if torch.is_tensor(outputs) else outputs[1], y), False),
    ],
)
def test_metric_keeps_the_logits_unless_it_picks_fixed_items(output, metric, picks):
    model = Tagger(output)
    task = make_task(model, metrics={"value": metric})
    found, caveats = evaluate(task)
    with torch.no_grad():
        assert (found["value"], caveats) == (pytest.approx(float(metric(model(X) if picks else model.main(X), Y))), "")
    assert list_corrections(task) == ["indexed_outputs"] * picks


def test_metric_that_picks_from_the_logits_of_a_dict_has_a_caveat():
    assert "reads single test samples" in evaluate(make_task(Tagger("dict"), metrics={"value": unpacks}))[1]


def test_loss_that_would_broadcast_one_sample_of_the_logits_gets_the_object():
    model, y = Tagger("named tuple"), X[..., 1:]
    task = make_task(model, (X, y), loss=lambda outputs, y: (outputs[0] - y).square().mean())
    assert evaluate(task)[0]["loss"] == pytest.approx(task.loss(model(X), y).item())
    assert list_corrections(task) == ["indexed_outputs"]


@pytest.mark.parametrize("reduction", ["mean", "sum"])
def test_metric_of_a_scalar_output_has_a_caveat_unless_it_combines_like_the_loss(reduction):
    model = Tagger("tuple", reduction, "normal")
    task = make_task(model, ((X, Y), Y), loss=lambda o, y: entropy(o[0], y), metrics={"scalar": lambda o, y: o[2]})
    found, caveats = evaluate(task)
    assert (found["scalar"] == pytest.approx(model(X, Y)[2].item(), rel=0.02)) == (not caveats) == (reduction == "mean")


@pytest.mark.parametrize("kept", [150, 10**6])
@pytest.mark.parametrize("reduction", ["mean", "sum", "per sample"])
def test_loss_of_sequences_that_are_padded_by_batch(reduction, kept, monkeypatch):
    def collate(samples):
        return tuple(pad_sequence(parts, True, value) for parts, value in zip(zip(*samples), (0, -100)))

    monkeypatch.setattr(evaluation, "KEPT", kept)
    samples = [(x[: 1 + i // 7 + i % 2], y[: 1 + i // 7 + i % 2]) for i, (x, y) in enumerate(zip(X, Y))]
    model = Tagger("tensor")
    task = make_task(model, samples, collate_fn=collate, loss=lambda *args: 2 * REDUCTIONS[reduction](*args))
    found, caveats = evaluate(task)
    x, y = collate(samples)
    assert (
        (found["loss"] == pytest.approx(task.loss(model(x), y).item())) == (not caveats) == (reduction != "per sample")
    )


def test_head_of_another_task_is_left_out_for_one_label_per_sample_and_otherwise_pooled_with_a_caveat():
    def loss(outputs, y):
        return entropy(outputs.other, (y + 1) % 3) + entropy(outputs.logits, y)

    model = Tagger("named tuple")
    task = make_task(model, (X[:, 0], Y[:, 0]), loss=loss)
    assert evaluate(task)[0]["accuracy"] == pytest.approx(hit_rate(model.main(X[:, 0]), Y[:, 0]))
    assert list_corrections(task) == ["auxiliary_head"]
    assert "pools" in evaluate(make_task(model, loss=loss))[1]


@pytest.mark.parametrize(
    ("options", "traits"),
    [
        (("mean", None, "auxiliary first"), ["auxiliary_head"]),
        (("mean", "normal", "main first"), []),
        (("halved sum", "normal"), ["summed_loss"]),
        (("halved sum", None), []),
        (("sum", "normal"), []),
    ],
)
def test_corrections_name_only_the_models_that_they_affect(options, traits):
    assert list_corrections(make_task(Tagger("dict", *options), ((X, Y), Y))) == traits


@pytest.mark.parametrize(("reduction", "size", "count"), [("sum", 29, 1), ("sum", 10, 0), ("per sample", 29, 0)])
def test_correction_of_a_summed_loss_needs_a_large_test_set(reduction, size, count):
    assert len(list_corrections(make_task(Tagger("tensor"), (X[:size], Y[:size]), loss=REDUCTIONS[reduction]))) == count


def test_error_of_a_loss_that_expects_two_heads_names_evaluation_mode():
    with pytest.raises(ValueError, match="evaluation mode") as error:
        make_task(Tagger("tensor"), loss=lambda outputs, y: entropy(outputs[0], y) + entropy(outputs[1], y))
    assert "y.long()" not in str(error.value)


def test_error_for_a_worker_with_one_sample_names_a_remedy_that_can_help():
    with pytest.raises(ValueError, match=r"Use partition\.min_size=2"):
        hold_out(make_task(Tagger("tensor"), (X[:3], Y[:3])), 0, 0.2, 0)


@pytest.mark.integration
def test_record_keeps_the_caveat_of_two_heads_in_a_tuple(tmp_path):
    model = Tagger("tuple", heads="auxiliary first")
    data = {"loss": lambda outputs, y: entropy(outputs[1], y) + entropy(outputs[0], y)}
    with warnings.catch_warnings(record=True, action="default"):
        experiments.run(
            model, (X, Y), (X, Y), data=data, n=2, rounds=1, partition="iid", folder=tmp_path, progress=False
        )
    assert any('"the accuracy is that of the head' in file.read_text() for file in tmp_path.rglob("*.json*"))
