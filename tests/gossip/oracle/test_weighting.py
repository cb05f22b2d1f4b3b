"""With `accumulate`, any loss gives the gradient of the whole batch by plain autograd, or a warning."""

import copy
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import gossip
from gossip.oracle.accumulation import weighting

pytestmark = pytest.mark.filterwarnings("error")
same = partial(torch.testing.assert_close, rtol=1e-6, atol=1e-7)


def of_tokens(reduce):
    """A loss from the cross-entropies l (b, T) and the mask m of the targets that count."""
    return lambda y, t: reduce(F.cross_entropy(y.transpose(1, 2), t, reduction="none"), (t >= 0).to(y.dtype))


SEPARABLE = {
    "weights": of_tokens(lambda ce, m: (ce * (m / m.sum().clamp(min=1))).sum()),
    "each divided": of_tokens(lambda ce, m: (ce / m.sum().clamp(min=1)).sum()),
    "reciprocal": of_tokens(lambda ce, m: ce.sum() * (1 / m.sum().clamp(min=1))),
    "nanmean": of_tokens(lambda ce, m: ce.masked_fill(m == 0, torch.nan).nanmean()),
    "item": of_tokens(lambda ce, m: ce.sum() / max(1, m.sum().item())),
    "epsilon": of_tokens(lambda ce, m: ce.sum() / (m.sum() + 1e-8)),
    "sum": of_tokens(lambda ce, m: ce.sum()),
    "torch's sum": lambda y, t: F.cross_entropy(y.transpose(1, 2), t, reduction="sum"),
    "constant divisor": of_tokens(lambda ce, m: ce.sum() / 512),
    "by rows": of_tokens(lambda ce, m: ce.sum() / len(ce)),
    "mean of rows": of_tokens(lambda ce, m: (ce.sum(1) / m.sum(1).clamp(min=1)).mean()),
}
COUPLED = {
    "two means": lambda y, t: SEPARABLE["weights"](y, t) + 0.1 * y.logsumexp(2).square().mean(),
    "root": of_tokens(lambda ce, m: (ce.square().mean() + 0.1).sqrt()),
    "plus one": of_tokens(lambda ce, m: ce.sum() / (m.sum() + 1)),
    "factor in Python": of_tokens(lambda ce, m: ce.sum() * (1 / max(1, int(m.sum())))),
    "contrastive": lambda y, t: F.cross_entropy(y[:, 0] @ y[:, 1].T, torch.arange(len(y))),
}


class Model(nn.Module):
    """It notes its largest batch. With a `loss` it returns that."""

    largest = 0

    def __init__(self, loss=None, dropout=0.0, time_first=False, noise=0.0):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.Sequential(nn.Embedding(11, 6), nn.Dropout(dropout), nn.Linear(6, 11)).double()
        self.loss, self.time_first, self.noise = loss, time_first, noise
        Model.largest = 0

    def forward(self, tokens, labels=None):
        Model.largest = max(Model.largest, len(tokens))
        y = self.layers(tokens)
        if self.noise:
            y = y + self.noise * torch.randn_like(y)
        if self.loss is not None:
            return {"loss": self.loss(y, labels), "logits": y}
        return y.transpose(0, 1) if self.time_first else y


def batch(lengths=(9, 8, 1, 1, 0, 0, 3, 9), width=9):
    tokens, targets = torch.randint(11, (2, len(lengths), width), generator=torch.Generator().manual_seed(1))
    return tokens, targets.masked_fill(torch.arange(width) >= torch.tensor(lengths)[:, None], -100)


def by_autograd(model, loss, tokens, targets):
    model = copy.deepcopy(model)
    value = loss(model.layers(tokens), targets)
    value.backward()
    return torch.cat([p.grad.flatten() for p in model.parameters()])[None], value.detach()[None]


def by_oracle(oracle, model, tokens, targets, keys=None):
    inputs = tokens[None] if model.loss is None else {"tokens": tokens[None], "labels": targets[None]}
    return oracle(oracle.layout.flatten(model)[None].detach(), inputs, targets[None], keys)


@pytest.mark.parametrize("parts", [2, 3, 4, 8])
@pytest.mark.parametrize("name", SEPARABLE | COUPLED)
def test_accumulated_gradient_matches_full_batch_for_any_loss(name, parts):
    model, loss = Model(), (SEPARABLE | COUPLED)[name]
    oracle = gossip.Oracle(model, loss, accumulate=parts)
    same(by_oracle(oracle, model, *batch()), by_autograd(model, loss, *batch()))
    assert Model.largest == -(-8 // parts)
    assert (oracle._accumulator.weighting.axes is None) == (
        name in SEPARABLE
    )  # which need neither memory nor a second pass


@pytest.mark.parametrize("name", SEPARABLE | COUPLED)
def test_accumulation_stays_correct_when_padding_first_appears_late(name):
    model, loss = Model(), (SEPARABLE | COUPLED)[name]
    oracle = gossip.Oracle(model, loss, accumulate=4)
    for data in [batch([9] * 8)] * 4 + [batch((9, 8, 1, 1, 2, 2, 3, 9)), batch()]:
        same(by_oracle(oracle, model, *data), by_autograd(model, loss, *data))


@pytest.mark.parametrize("name", SEPARABLE)
def test_model_computed_loss_accumulates_correctly_and_tolerates_dropout(name):
    model = Model(SEPARABLE[name])
    found = by_oracle(gossip.Oracle(model, accumulate=4), model, *batch())
    same(found, by_autograd(model, SEPARABLE[name], *batch()))
    assert Model.largest == 2
    model = Model(SEPARABLE[name], dropout=0.5)
    assert by_oracle(gossip.Oracle(model, accumulate=4), model, *batch())[0].isfinite().all()


def test_model_computed_per_sample_loss_is_weighted_by_sample_count():
    def loss(y, t):
        return sum(F.cross_entropy(*pair) for pair in zip(y, t)) / len(y)

    model, data = Model(loss), batch((9, 8, 1, 1, 2, 5, 3, 9))
    same(by_oracle(gossip.Oracle(model, accumulate=3), model, *data), by_autograd(model, loss, *data))


@pytest.mark.parametrize("name", ["two means", "root", "factor in Python"])
def test_non_separable_model_computed_loss_warns(name):
    model = Model(COUPLED[name])
    with pytest.warns(UserWarning, match="not that of the whole batch"):
        by_oracle(gossip.Oracle(model, accumulate=4), model, *batch())


def test_stochastic_model_with_sum_loss_is_detected_with_warning():
    model = Model(SEPARABLE["sum"], noise=0.01)
    with pytest.warns(UserWarning, match="counts as a sum. That cannot be checked"):
        g, _ = by_oracle(gossip.Oracle(model, accumulate=4), model, *batch())
    same(g, by_autograd(model, model.loss, *batch())[0], rtol=0, atol=0.1)


def test_two_pass_accumulation_reuses_dropout_masks():
    model, keys = Model(dropout=0.5), torch.tensor([7])
    expected = by_oracle(gossip.Oracle(model, SEPARABLE["weights"], accumulate=4), model, *batch(), keys)
    oracle = gossip.Oracle(model, COUPLED["factor in Python"], accumulate=4)
    same(by_oracle(oracle, model, *batch(), keys), expected)


def test_batch_dimension_is_found_in_square_time_first_outputs():
    model, data = Model(time_first=True), batch((4, 3, 1, 1, 0, 0, 2, 4), width=4)
    oracle = gossip.Oracle(model, lambda y, t: COUPLED["two means"](y.transpose(0, 1), t), accumulate=2)
    same(by_oracle(oracle, model, *data), by_autograd(model, COUPLED["two means"], *data))


@pytest.mark.parametrize("name", ["sum", "root"])
def test_recomputed_forward_updates_batchnorm_once(name):
    model = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3))
    loss = {"sum": lambda y, t: (y - t).square().sum(), "root": lambda y, t: F.mse_loss(y, t).sqrt()}[name]
    oracles = [gossip.Oracle(model, each, accumulate=2) for each in (loss, F.mse_loss)]
    x, data = torch.randn(2, oracles[0].layout.d), torch.randn(2, 2, 4, 3)
    for oracle in oracles:
        oracle(x, *data)
    same(*(oracle.buffers.of([0, 1]) for oracle in oracles), rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize("name", ["sum", "nanmean", "two means"])
def test_ragged_batches_and_explicit_microbatches_match_autograd(name):
    model, loss, (tokens, targets) = Model(), (SEPARABLE | COUPLED)[name], batch()
    x = gossip.Layout.of(model).flatten(model).detach().expand(2, -1)
    batches = [(tokens, targets), (tokens[:3], targets[:3])]
    expected = tuple(map(torch.cat, zip(*(by_autograd(model, loss, *own) for own in batches))))
    same(gossip.Oracle(model, loss, accumulate=4).each(x, batches), expected)
    parts = [list(zip(tokens.split(2), targets.split(2))) for tokens, targets in batches]
    same(gossip.Oracle(model, loss, accumulate=4).each_in_parts(x, parts), expected)


def test_large_outputs_are_concatenated_only_for_non_separable_loss(monkeypatch):
    monkeypatch.setattr(weighting, "LARGE_OUTPUTS", 100)
    model, loss = Model(), of_tokens(lambda ce, m: ce.mean(0).sum())
    oracle = gossip.Oracle(model, loss, accumulate=4)
    same(by_oracle(oracle, model, *batch()), by_autograd(model, loss, *batch()))
    with pytest.warns(UserWarning, match="outputs of the whole batch"):
        by_oracle(gossip.Oracle(model, COUPLED["root"], accumulate=4), model, *batch())
