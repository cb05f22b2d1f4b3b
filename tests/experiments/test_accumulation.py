"""`batch=B accumulate=K` is `batch=K·B`, and label smoothing is torch's, for every task and at every entry point."""

import copy
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.nn.utils.rnn import pack_sequence

import gossip
import graphs
from experiments import train
from experiments.config.options import make_config
from experiments.data.partition import iid, reshuffled
from experiments.data.supervised.task import Supervised
from experiments.planning import planner
from experiments.planning.pilot import Target
from experiments.record import records
from experiments.runners import trainer
from experiments.runners.building import build
from experiments.runners.processes import launch
from gossip.accumulation import with_accumulation, with_label_smoothing

COMMON = ["n=3", "rounds=4", "dtype=float64", "track=off", "progress=false", "evaluate_every=4", "launch.threads=1"]
SMALL, LARGE = ["batch=50", "accumulate=3"], ["batch=150"]  # an epoch ends within the fourth step
same = partial(torch.testing.assert_close, rtol=0, atol=1e-11, equal_nan=True)
slow = partial(pytest.param, marks=pytest.mark.slow)


def commanded(folder, *words):
    return train.run(make_config([*COMMON, *words]), folder, keep=1), records.read(folder).rows[-1] | {"seconds": 0}


@pytest.mark.integration
@pytest.mark.parametrize(
    "options",
    [
        "partition=reshuffled clip=0.1 epochs=1.2 validation=0.1 label_smoothing=0.1",
        "algorithm=dfedsam local_steps=2",
        "algorithm=private_sgd algorithm.clip=0.5 algorithm.sigma=0 algorithm.batch=${batch}",
        "task=logistic clock=asynchronous",
        slow("algorithm=gt_hsgd objective=samples"),
        slow("algorithm=private_sgd algorithm.clip=0.5 algorithm.sigma=1 algorithm.batch=${batch}"),
        slow("task.model=cnn launch=blocks"),
        slow("launch=workers"),
    ],
)
def test_cli_accumulation_matches_large_batch(tmp_path, options):
    small, row = commanded(tmp_path / "small", *options.split(), *SMALL)
    large, expected = commanded(tmp_path / "large", *options.split(), *LARGE)
    same(small, large)
    assert row == pytest.approx(expected, abs=1e-10)


def masked(outputs, targets):
    mask = targets != -100
    return (F.cross_entropy(outputs, targets, reduction="none") * mask).sum() / mask.sum().clamp(min=1)


LOSSES = {
    "closed form": F.cross_entropy,
    "class weights": nn.CrossEntropyLoss(torch.tensor([1.0, 5.0, 0.1]).double()),
    "mask": masked,
    "selection": lambda y, t: -y.log_softmax(1)[t >= 0].gather(1, t[t >= 0, None]).mean(),
    "penalty": lambda y, t: y.new_ones(3).mean() + 0.5 * F.nll_loss(y.log_softmax(1), t),
}


def samples(count=24):
    generator = torch.Generator().manual_seed(0)
    return torch.randn(count, 4, generator=generator).double(), torch.randint(3, (count,), generator=generator)


@pytest.mark.parametrize("name", LOSSES)
@pytest.mark.parametrize("smoothing", [0.0, 0.2])
def test_microbatches_are_weighted_by_target_count(name, smoothing):
    model, (inputs, targets) = nn.Linear(4, 3).double(), samples(14)
    targets[[0, 1, 3, 8]] = -100  # the first part of worker 0 has no target
    x, batch = samples(30)[0][:, 0].view(2, 15), (inputs.view(2, 7, 4), targets.view(2, 7))
    whole, parts = (gossip.Oracle(model, LOSSES[name], accumulate=k, label_smoothing=smoothing) for k in (1, 3))
    same(parts(x, *batch), whole(x, *batch))
    ragged = [(inputs[:12], targets[:12]), (inputs[12:], targets[12:])]
    same(parts.each(x, ragged), whole.each(x, ragged))


class Recurrent(nn.Module):
    """It takes packed sequences, and refuses more than the small batch."""

    most = 8

    def __init__(self):
        super().__init__()
        self.gru = nn.GRU(1, 3)

    def forward(self, packed):
        assert packed.batch_sizes[0] <= Recurrent.most
        return self.gru(packed)[1][0]


def packed(items):
    return (pack_sequence([x for x, _ in items], enforce_sorted=False),), torch.tensor([y for _, y in items])


@pytest.mark.parametrize("kind", ["dataset", "stream"])
def test_unsliceable_batches_are_collated_as_microbatches(kind, monkeypatch):
    items = [(x[: 2 + k % 3, None], int(y)) for k, (x, y) in enumerate(zip(*samples()))]
    source, split = (items, reshuffled) if kind == "dataset" else (lambda: iter(items), iid)
    make = partial(Supervised, Recurrent, source, items, split, 2, collate_fn=packed, dtype="float64")
    small, large = make(batch=2), make(batch=6)
    run = partial(gossip.simulate, algorithm=gossip.DPSGD(), mixing=graphs.complete(2), rounds=3, every=3)
    (expected,) = run(large)
    monkeypatch.setattr(Recurrent, "most", 2)
    (found,) = run(small, accumulate=3)
    same(found.x, expected.x)
    assert small.batch_size == 2


def test_model_that_computes_its_loss_sees_only_microbatches():
    class Own(nn.Linear):
        def forward(self, x, labels):
            sizes.append(len(x))
            return {"loss": F.cross_entropy(super().forward(x), labels)}

    sizes, model, (inputs, targets) = [], Own(4, 3).double(), samples(12)
    targets[:3] = -100
    x = gossip.Layout.of(model).flatten(model)[None].detach()
    g, _ = gossip.Oracle(model, accumulate=3, label_smoothing=0.1)(x, {"x": inputs[None], "labels": targets[None]})
    assert set(sizes) == {4}
    F.cross_entropy(F.linear(inputs, model.weight, model.bias), targets, label_smoothing=0.1).backward()
    same(g[0], torch.cat([p.grad.flatten() for p in model.parameters()]))


def test_any_task_accumulates_the_gradients_of_successive_steps():
    task = build(make_config([*COMMON, "task=quadratic", "task.sigma=1"])).task
    x, workers = torch.zeros(3, 10).double(), torch.arange(3)
    expected = (task.gradient(x, workers, 4)[0].clone() + task.gradient(x, workers, 5)[0]) / 2
    accumulated = build(make_config([*COMMON, "task=quadratic", "task.sigma=1", "accumulate=2", "epochs=4"])).task
    same(accumulated.gradient(x, workers, 2)[0], expected)
    assert make_config([*COMMON, "task=quadratic", "accumulate=2", "epochs=4"])["rounds"] == 2


def test_simulated_time_and_the_planner_count_every_batch(monkeypatch):
    cost, setup = gossip.Cost(gossip.work.Constant(0.01)), build(make_config([*COMMON, "cost=compute", *SMALL]))
    assert setup.cost.first_steps(3).tolist() == pytest.approx([0.03] * 3)
    task = build(make_config(COMMON)).task
    (last,) = gossip.simulate(task, gossip.DPSGD(), graphs.ring(3), 2, every=2, cost=cost, accumulate=3)
    assert last.seconds == pytest.approx(0.06)
    full = build(make_config([*COMMON, "cost=compute", "batch=null", "accumulate=3"]))
    assert full.cost.first_steps(3).tolist() == pytest.approx([0.01] * 3)

    def search(cost, *args, **options):
        raise LookupError(round(float(cost.first_steps(3)[0]), 9))

    monkeypatch.setattr(planner, "Search", search)
    with pytest.raises(LookupError, match="0.03"):
        planner.plan(["n=3", *SMALL], cost, Target(0.9))


@pytest.mark.parametrize("task", ["digits", "logistic"])
def test_accumulated_full_batch_gradient_matches_single_pass(task):
    whole = build(make_config([*COMMON, f"task={task}", "batch=null"])).task
    x = whole.initial().expand(3, -1) + 0.01
    found = [t.clone() for t in with_accumulation(whole, 7).gradient(x, torch.arange(3), 0)]
    same(found, list(whole.gradient(x, torch.arange(3), 0)))


@pytest.mark.integration
def test_a_run_resumes_exactly(tmp_path):
    words = [*COMMON, *SMALL, "checkpoint_every=2", "optimizer=momentum"]
    trainer.train(make_config([*words, "rounds=2"]), build(make_config(words)), lambda row: None, folder=tmp_path)
    resumed = train.run(make_config(words, resume=str(tmp_path)), tmp_path / "rest", keep=1)
    assert torch.equal(resumed[-1], train.run(make_config(words), tmp_path / "whole", keep=1)[-1])


def _loop(rank, transport, send):
    task, models = build(make_config([*COMMON, *LARGE])).task, []
    for algorithm, buckets in ((gossip.DPSGD(), 1), (gossip.DPSGD(), 2), (gossip.DIGing(), 2)):
        model = copy.deepcopy(task.oracle.model)
        sgd = torch.optim.SGD(model.parameters(), lr=0.1)
        optimizer = gossip.wrap(sgd, algorithm, graphs.ring(3), transport=transport, buckets=buckets)
        for step in range(4):
            ((inputs, targets),) = task.each_batch(torch.tensor([rank]), step)
            parts = [
                F.cross_entropy(model(x), y, label_smoothing=0.1) / 3 for x, y in zip(inputs.chunk(3), targets.chunk(3))
            ]
            optimizer.zero_grad()
            with optimizer.no_sync():
                parts[0].backward()
                parts[1].backward()
            parts[2].backward()
            optimizer.step()
        models.append(task.layout.flatten(model).tolist())
    return models


@pytest.mark.integration
def test_simulate_cli_and_wrap_agree(tmp_path):
    task = build(make_config([*COMMON, "batch=50"])).task
    *_, last = gossip.simulate(task, gossip.DPSGD(), graphs.ring(3), 4, accumulate=3, label_smoothing=0.1)
    same(commanded(tmp_path, *SMALL, "label_smoothing=0.1")[0][-1], last.x)
    *_, tracked = gossip.simulate(task, gossip.DIGing(), graphs.ring(3), 4, accumulate=3, label_smoothing=0.1)
    models = torch.tensor(launch.run_processes(_loop, (), 3, timeout=300), dtype=torch.float64)
    same(models, torch.stack((last.x, last.x, tracked.x), 1))


@pytest.mark.parametrize("name", ["digits", "logistic", slow("karate")])
def test_label_smoothing_affects_training_but_not_evaluation(name):
    plain = build(make_config([*COMMON, f"task={name}"])).task
    smoothed, workers = with_label_smoothing(plain, 0.2), torch.arange(3)
    x = plain.initial().expand(3, -1) + 0.1 * torch.linspace(-1, 1, len(plain.initial())).double()
    g, loss = (t.clone() for t in smoothed.gradient(x, workers, 0))
    assert not torch.allclose(loss, plain.gradient(x, workers, 0)[1])
    slope = (smoothed.gradient(x + 1e-8 * g, workers, 0)[1] - loss) / 1e-8
    assert slope.tolist() == pytest.approx(g.square().sum(1).tolist(), rel=1e-3)
    same(smoothed.evaluate(x), plain.evaluate(x))


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ("accumulate=0", "accumulate must be >= 1, got 0"),
        ("label_smoothing=2", "must be a number between 0 and 1"),
        ("label_smoothing=0.1 task=least_squares", "needs class labels"),
        ("label_smoothing=0.1 task=quadratic", "Only classes can be smoothed"),
    ],
)
def test_invalid_options_raise(tmp_path, options, words):
    with pytest.raises(ValueError, match=words):
        commanded(tmp_path, *options.split())


def test_an_accumulated_gradient_can_be_differentiated():
    x = torch.full((1, 1), 2.0, requires_grad=True)
    task = with_accumulation(lambda x, workers, step: x**3 + step, 2)
    assert torch.autograd.grad(task.gradient(x, torch.arange(1), 0), x)[0] == 12
