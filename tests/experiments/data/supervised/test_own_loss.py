"""For a model that takes its targets or returns a tuple, the test loss is that of the whole set, whatever the blocks."""

import re
from collections import namedtuple
from dataclasses import make_dataclass

import pytest
import torch
from torch import nn
from torch.testing import assert_close

import experiments
import gossip
from experiments._migrations.corrections import find_corrections
from experiments.data import heterogeneity
from experiments.data.tasks import own, text
from experiments.record.provenance.data_traits import get_traits, read_traits
from tests.support.configs import config
from tests.support.own_losses import DATA, LOSSES, Words, X, Y, each_token, second

pytestmark = pytest.mark.filterwarnings("error:.*over blocks")
FORMS = {
    "scalar": (lambda scores, loss: loss, None),
    "dict": (lambda scores, loss: {"logits": scores, "loss": loss}, None),
    "picked from a dict": (lambda scores, loss: {"logits": scores, "loss": loss}, lambda outputs, _: outputs["loss"]),
    "tuple": (lambda scores, loss: (scores, loss), second),
}


@pytest.fixture(autouse=True)
def seed():
    torch.manual_seed(0)


def make_task(model, data=DATA, **options):
    return own.of(model, data, data, 2, dtype="float64", **options)


def evaluate(task, block=4):
    task.evaluator.pairs = 4 * block
    task.evaluator.sizing.growth = 1
    return {name: float(value) for name, value in task.evaluate(task.initial()[None]).items()}


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("name", LOSSES)
def test_loss_is_that_of_the_whole_set_for_any_size_of_blocks(name, form):
    model = Words(LOSSES[name]).double()
    expected = model(X, Y)[1].item()
    model.pack, loss = FORMS[form]
    task = make_task(model, loss=loss)
    assert [evaluate(task, block)["loss"] for block in (1, 4, 9, 100)] == pytest.approx([expected] * 4, rel=1e-10)


@pytest.mark.parametrize("name", ["sum", "masked"])
@pytest.mark.parametrize("data", [list(zip(X, Y, Y)), lambda: zip(X, Y, Y)], ids=["dataset", "stream"])
def test_loss_of_samples_that_are_read_in_blocks(name, data):
    model = Words(LOSSES[name]).double()
    assert evaluate(make_task(model, data, loss=second))["loss"] == pytest.approx(model(X, Y)[1].item())


@pytest.mark.parametrize("name", ["sum", "masked"])
def test_loss_of_a_recurrent_model_that_also_returns_its_state(name):
    model = nn.Sequential(nn.Embedding(7, 4), nn.LSTM(4, 7, batch_first=True)).double()
    task = make_task(model, (X, Y), loss=lambda outputs, y: LOSSES[name](outputs[0], y))
    assert evaluate(task)["loss"] == pytest.approx(task.loss(model(X), Y).item())


@pytest.mark.integration
def test_loss_that_is_compiled_without_graph_breaks():
    model = Words(torch.compile(LOSSES["sum"], backend="eager", fullgraph=True)).double()
    assert evaluate(make_task(model, loss=second))["loss"] == pytest.approx(LOSSES["sum"](model(X)[0], Y).item())


def test_loss_of_text_tasks_names_the_task_that_takes_tuples():
    with pytest.raises(ValueError, match="Use task=python"):
        text.entropy(Words(LOSSES["mean"])(X), X)


def test_loss_that_no_rule_combines_gets_a_caveat_if_there_are_several_blocks():
    model = Words(lambda scores, y: each_token(scores, y).square().mean().sqrt()).double()
    task = make_task(model, loss=second)
    assert evaluate(task, 100)["loss"] == pytest.approx(model(X, Y)[1].item())
    with pytest.warns(UserWarning, match="an average over blocks"):
        evaluate(task)


@pytest.mark.parametrize("name", ["sum", "masked"])
def test_random_loss_keeps_its_reduction(name):
    model = Words(lambda scores, y: LOSSES[name](scores + 0.1 * torch.randn_like(scores), y)).double()
    assert evaluate(make_task(model, loss=second))["loss"] == pytest.approx(model(X, Y)[1].item(), rel=0.05)


@pytest.mark.parametrize("name", ["mean", "sum", "masked"])
def test_heterogeneity_has_the_gradient_of_all_samples(name, monkeypatch):
    task = make_task(Words(LOSSES[name], FORMS["scalar"][0]), batch=None)
    gradients = task.gradient(task.initial().repeat(2, 1), torch.arange(2), 0)[0].clone()
    monkeypatch.setattr(heterogeneity, "BATCH", 4)
    assert heterogeneity.heterogeneity(task).norm2 == pytest.approx(float(gradients.mean(0).square().sum()))


@pytest.mark.parametrize("name", ["mean", "sum"])
@pytest.mark.parametrize(
    ("pack", "unpack"),
    [
        (FORMS["tuple"][0], tuple),
        (FORMS["dict"][0], lambda outputs: [*outputs.values()]),
        (namedtuple("Output", "logits loss"), tuple),
        (make_dataclass("Output", ["logits", "loss"]), lambda outputs: (outputs.logits, outputs.loss)),
    ],
    ids=["tuple", "dict", "namedtuple", "dataclass"],
)
def test_metrics_get_the_outputs_that_the_loss_gets(name, pack, unpack):
    def loss(outputs, y):
        return unpack(outputs)[1]

    def recomputed(outputs, y):
        scores, _ = unpack(outputs)
        return LOSSES[name](scores, y)

    model = Words(LOSSES[name], pack).double()
    found = evaluate(make_task(model, loss=loss, metrics={"picked": loss, "recomputed": recomputed}))
    assert found == pytest.approx(dict.fromkeys(["loss", "picked", "recomputed"], loss(model(X, Y), Y).item()))


def test_metric_that_accepts_the_logits_gets_them_and_a_mean_follows_the_models_mask():
    metrics = {"rows": lambda outputs, y: len(outputs), "half": (lambda outputs, y: outputs["loss"] / 2, torch.abs)}
    found = evaluate(make_task(Words(LOSSES["masked"], FORMS["dict"][0]), metrics=metrics))
    assert (found["rows"], found["half"]) == pytest.approx((len(X), found["loss"] / 2))


@pytest.mark.parametrize("form", ["scalar", "tuple"])
@pytest.mark.parametrize("arrange", [lambda y: (X, y), lambda y: {"following": y, "tokens": X}])
@pytest.mark.parametrize("y", [X, Y], ids=["equal to the tokens", "padded"])
def test_label_flip_reaches_the_targets_among_the_inputs(form, arrange, y):
    model = Words(LOSSES["mean"], FORMS[form][0])
    honest, flipped = (
        make_task(model, (arrange(t), t), loss=FORMS[form][1]) for t in (y, torch.where(y < 0, y, 6 - y))
    )
    at = honest.initial().repeat(2, 1), torch.arange(2), 0
    found = honest.with_flipped_labels([1]).gradient(*at)[0].clone()
    assert_close(found, torch.stack((honest.gradient(*at)[0][0], flipped.gradient(*at)[0][1])))


def test_label_flip_without_effect_gets_a_caveat():
    with pytest.warns(UserWarning, match="may have no effect") as caught:
        make_task(Words(LOSSES["mean"]), ((X, Y), X), loss=second).flip_labels([0])
    assert caught[0].message.args[0].caveat


@pytest.mark.filterwarnings("ignore:attack=label_flip")
def test_label_flip_reaches_a_loss_whose_targets_are_optional():
    def loss(outputs, y):
        return outputs[0].square().mean() + (0 if y is None else LOSSES["mean"](outputs[0], y))

    model = Words(None)
    honest, flipped = (make_task(model, (X, y), loss=loss) for y in (X, 6 - X))
    at = honest.initial().repeat(2, 1), torch.arange(2), 0
    assert_close(honest.with_flipped_labels([0, 1]).gradient(*at)[0], flipped.gradient(*at)[0])


def test_further_input_may_have_a_dtype_that_torch_cannot_compare_with_the_targets():
    model = Words(lambda scores, y: LOSSES["mean"](scores, y.long())).double()
    task = make_task(model, ((X, X.to(torch.uint16)), X), loss=second)
    assert evaluate(task)["loss"] == pytest.approx(model(X, X)[1].item())


@pytest.mark.parametrize(
    ("pack", "data", "call"),
    [
        (FORMS["tuple"][0], DATA, "model(int64[8, 5], int64[8, 5]) returned (float64[8, 5, 7], float64[])"),
        (FORMS["tuple"][0], (X, X), "model(int64[8, 5]) returned (float64[8, 5, 7], None)"),
        (lambda scores, _: (scores[..., :2], scores), (X, X), "(float64[8, 5, 2], float64[8, 5, 7])"),
        (lambda scores, _: (scores, scores.repeat(1, 1, 2)), (X, X), "(float64[8, 5, 7], float64[8, 5, 14])"),
        (lambda scores, _: {"out": scores}, (X, X), "{out: float64[8, 5, 7]}"),
    ],
)
def test_error_shows_the_call_and_a_line_that_works(pack, data, call):
    model = Words(LOSSES["mean"]).double()
    y = data[1]
    expected = model(X, y)[1].item()
    model.pack = pack
    with pytest.raises(ValueError, match=re.escape(call)) as error:
        make_task(model, data)
    names = {"torch": torch, "gossip": gossip}
    exec(str(error.value).partition("add: ")[2], names)
    data = ((X, y), y) if "((x, y), y)" in str(error.value) else data
    assert evaluate(make_task(model, data, loss=names["loss"]))["loss"] == pytest.approx(expected)


@pytest.mark.parametrize(
    ("name", "attack", "count"), [("mean", "sign_flip", 0), ("sum", "sign_flip", 1), ("mean", "label_flip", 1)]
)
def test_earlier_run_counts_as_affected_once_a_new_one_has_found_the_trait(name, attack, count):
    stored = config(f"attack={attack}")
    old = {"config": stored, "data_traits": []}
    new = old | {"data_traits": get_traits(make_task(Words(LOSSES[name], FORMS["scalar"][0])))}
    assert not find_corrections(stored, 6)
    assert len(find_corrections(stored, 6, read_traits([old, new])[0])) == count


class TakesTwo(nn.Embedding):
    def forward(self, x, hidden):
        return super().forward(x + 0 * hidden)


class TakesPair(nn.Embedding):
    def forward(self, pair, mask=None):
        assert mask is None
        return super().forward(pair[0])


@pytest.mark.parametrize(
    ("model", "wrong", "form", "right"),
    [(TakesTwo, X, "((x, hidden), y)", (X, X)), (TakesPair, (X, X), '({"pair": (a, b)}, y)', {"pair": (X, X)})],
)
def test_error_shows_the_form_of_data_that_fits(model, wrong, form, right):
    with pytest.raises(ValueError, match=r"call was model\(int64\[8, 5\].*" + re.escape(form)):
        make_task(model(7, 7), (wrong, X))
    assert evaluate(make_task(model(7, 7), (right, X)))["loss"] > 0


def test_failed_assertion_of_the_model_is_still_an_assertion_error():
    with pytest.raises(AssertionError, match="The call was"):
        make_task(TakesPair(7, 7), ((X, X), X))


@pytest.mark.integration
@pytest.mark.parametrize(("name", "algorithm"), [("sum", "dpsgd"), ("mean", "choco"), ("masked", "adpsgd")])
def test_recorded_loss_is_that_of_the_results_model(name, algorithm):
    x, y = (t.repeat_interleave(100, 0) for t in (X, Y))  # more than one block
    options = {"n": 4, "rounds": 3, "lr": 0.001, "algorithm": algorithm, "folder": None, "progress": False}
    result = experiments.run(Words(LOSSES[name]), DATA, ((x, y), y), data={"loss": second}, **options)
    assert result["eval/average/loss"] == pytest.approx(result.model(x, y)[1].item(), rel=1e-5)
