"""With exempt parameters, groups or a schedule of the decay, a run equals a plain loop or is refused."""

import copy
from functools import partial

import pytest
import torch
from torch import nn, optim
from torch.optim.lr_scheduler import CosineAnnealingLR, LambdaLR, LRScheduler, OneCycleLR

import experiments
import gossip
import graphs
from experiments._migrations.optimizer_revision import read_optimizer_revisions
from experiments.record import records
from gossip.state.by_parameter import step_by_parameter
from gossip.state.by_shape import ByShape
from gossip.state.decay import WithoutDecay
from gossip.utils.once import forget_warnings

COSINE = partial(CosineAnnealingLR, T_max=8, eta_min=0.001)


class Lion(optim.Optimizer):
    def __init__(self, params, lr=0.02, weight_decay=0.5, kind="decoupled"):
        super().__init__(params, {"lr": lr, "weight_decay": weight_decay, "kind": kind})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            lr, decay, kind = group["lr"], group["weight_decay"], group["kind"]
            for p in group["params"]:
                g = p.grad + decay * p if kind == "coupled" else p.grad
                mean = self.state[p].setdefault("mean", torch.zeros_like(p))
                p *= 1 - decay * {"decoupled": lr, "fixed": 0.1}.get(kind, 0)
                p -= lr * (0.9 * mean + 0.1 * g).sign()
                p /= 1 + lr * decay * (kind == "proximal")
                mean.lerp_(g, 0.01)


class Task:
    n = 3

    def __init__(self):
        torch.manual_seed(0)
        self.model = nn.Linear(4, 3).double()
        self.layout = gossip.Layout.of(self.model)

    def initial(self):
        return self.layout.flatten(self.model)

    def gradient(self, x, workers, step):
        return (x - 0.1).sin()


def simulate(factory, algorithm=gossip.DPSGD, rounds=8):
    forget_warnings()
    *_, last = gossip.simulate(Task(), algorithm(factory), graphs.ring(3), rounds)
    return last.x


def run_plain_loop(make, schedule=COSINE, steps=8):
    task = Task()
    model = copy.deepcopy(task.model)
    optimizer = make(model)
    scheduler = schedule(optimizer)
    for _ in range(steps):
        for p in model.parameters():
            p.grad = task.gradient(p.detach(), None, None)
        optimizer.step()
        scheduler.step()
    return task.layout.flatten(model).expand(3, -1)


def two_groups(model):
    return [{"params": [model.weight]}, {"params": [model.bias], "weight_decay": 0.0}]


def exempting(factory, scheduler=COSINE):
    return gossip.scheduled(WithoutDecay(factory, {"bias"}), scheduler)


def stating(factory, row_wise):
    factory = partial(factory)
    factory.row_wise = row_wise
    return factory


def caveats(caplog):
    return " ".join(getattr(each, "caveat", "") for record in caplog.records for each in record.args)


@pytest.mark.parametrize("decay", [0.5, 1e-5])
@pytest.mark.parametrize("kind", ["decoupled", "coupled", "fixed", "proximal"])
@pytest.mark.parametrize("row_wise", [None, True])
def test_any_decay_equals_a_plain_loop_with_two_groups(kind, decay, row_wise, caplog):
    factory = stating(partial(Lion, kind=kind, weight_decay=decay), row_wise)
    expected = run_plain_loop(lambda model: factory(two_groups(model)))
    torch.testing.assert_close(simulate(exempting(factory)), expected, rtol=0, atol=1e-12)
    assert not caveats(caplog).strip()
    algorithm = gossip.DPSGD(exempting(factory))
    assert (step_by_parameter(algorithm, Task().layout, 15) is algorithm) == (kind == "coupled")


def test_a_factory_may_filter_its_parameters():
    x = simulate(exempting(lambda params: Lion([p for p in params if p.requires_grad])))
    torch.testing.assert_close(x, run_plain_loop(lambda model: Lion(two_groups(model))))


def test_an_exemption_that_names_nothing_changes_nothing():
    torch.testing.assert_close(simulate(WithoutDecay(Lion, ())), simulate(Lion))


@pytest.mark.parametrize("algorithm", [partial(gossip.Choco, compressor=gossip.Sign(), gamma=0.3), gossip.ADPSGD])
def test_other_methods_equal_an_optimizer_for_each_shape(algorithm):
    halving = partial(LambdaLR, lr_lambda=lambda step: 0.5**step)
    by_shape = gossip.scheduled(gossip.state.by_shape.ByShape(Lion, partial(Lion, weight_decay=0.0)), halving)
    torch.testing.assert_close(simulate(exempting(Lion, halving), algorithm), simulate(by_shape, algorithm))


def test_an_optimizer_for_rows_keeps_them_with_a_caveat(caplog):
    def factory(params):
        (rows,) = params
        return Lion([rows])

    simulate(exempting(stating(factory, True)))
    assert "not the optimizer's own" in caveats(caplog)


@pytest.mark.integration
@pytest.mark.parametrize("is_former", [False, True])
def test_a_resumed_run_decays_as_it_began(is_former, tmp_path, monkeypatch):
    x = torch.randn(32, 4)
    data = x, x.argmax(1)
    options = {"n": 2, "batch": 4, "optimizer": Lion, "decay_biases": False, "progress": False, "track": "off"}
    run = partial(experiments.run, nn.Linear(4, 4), data, data, folder=tmp_path, **options)
    with monkeypatch.context() as patch:
        if is_former:
            patch.setattr("gossip.state.by_parameter.decays_otherwise", lambda _: False)
        first, whole = run(rounds=2, checkpoint_every=2), run(rounds=4)
    resumed = run(rounds=4, resume=str(first.folder))
    assert torch.equal(resumed.models, whole.models)
    record = records.read(resumed.folder)
    assert any("goes on as it began" in note.text for note in record.notes) == is_former
    assert record.header["optimizer_revision"] == (0 if is_former else 11)


def test_a_new_record_shows_that_an_older_one_needed_the_correction():
    headers = [
        {"revisions": [revision], "optimizer_revision": stated} for revision, stated in [(10, 0), (11, 0), (11, 11)]
    ]
    assert read_optimizer_revisions(headers) == [11, 0, 11]
    assert read_optimizer_revisions(headers[:2]) == [0, 0]
    assert read_optimizer_revisions([headers[0], headers[2] | {"optimizer_revision": 16}]) == [16, 16]


def by_axes(params, rates=(0.1, 0.1)):
    params = list(params)
    matrices = {"params": [p for p in params if p.ndim > 1], "lr": rates[0], "weight_decay": 0.3}
    return optim.SGD([matrices, {"params": [p for p in params if p.ndim < 2], "lr": rates[1]}])


def without_empty_groups(params):
    return optim.AdamW([{"params": [p], "weight_decay": 0.3 * (p.ndim > 1)} for p in params], lr=0.03)


def keep_rates(optimizer):
    return LambdaLR(optimizer, lambda k: 1)


@pytest.mark.parametrize("algorithm", [gossip.DPSGD, gossip.Choco])
@pytest.mark.parametrize("factory", [by_axes, without_empty_groups, partial(by_axes, rates=(0.0, 0.1))])
def test_groups_equal_a_plain_loop(factory, algorithm, caplog):
    expected = run_plain_loop(lambda model: factory(model.parameters()), keep_rates)
    torch.testing.assert_close(simulate(factory, algorithm), expected)
    assert not caplog.records


@pytest.mark.parametrize(
    "schedule",
    [
        COSINE,
        partial(LambdaLR, lr_lambda=[lambda k: k / 8, lambda k: 0.5**k]),
        partial(OneCycleLR, max_lr=[0.3, 0.02], total_steps=9),
    ],
)
def test_each_group_follows_its_schedule(schedule, caplog):
    factory = partial(by_axes, rates=(0.1, 0.01))
    expected = run_plain_loop(lambda model: factory(model.parameters()), schedule)
    scheduled = gossip.scheduled(factory, schedule)
    torch.testing.assert_close(simulate(scheduled), expected)
    torch.testing.assert_close(simulate(lambda params: (made := factory(params), schedule(made))), expected)
    task = Task()
    task.n = 1
    *_, alone = gossip.simulate(task, gossip.ADPSGD(scheduled), graphs.complete(1), 8)
    torch.testing.assert_close(alone.x, expected[:1])
    assert not caplog.records


def test_an_exempt_parameter_keeps_the_schedule_of_its_group():
    def decayed(params, bias_decay=0.2):
        return optim.SGD(
            [{"params": params[:1]}, {"params": params[1:], "lr": 0.01, "weight_decay": bias_decay}],
            0.1,
            weight_decay=0.3,
        )

    expected = run_plain_loop(lambda model: decayed(list(model.parameters()), 0.0))
    torch.testing.assert_close(simulate(gossip.scheduled(WithoutDecay(decayed, {"bias"}), COSINE)), expected)


class Rising(LRScheduler):
    def get_lr(self):
        for group in self.optimizer.param_groups:
            if group.get("weight_decay"):
                group["weight_decay"] *= 1.1
        return self.base_lrs


class Late(LRScheduler):
    def get_lr(self):
        if self.last_epoch == 18:
            self.optimizer.param_groups[0]["weight_decay"] = 0.7
        return self.base_lrs


@pytest.mark.parametrize(
    ("factory", "make", "schedule"),
    [
        (WithoutDecay(optim.AdamW, {"bias"}), lambda model: optim.AdamW(two_groups(model)), Rising),
        (stating(Lion, False), lambda model: Lion(model.parameters()), Rising),
        (stating(Lion, False), lambda model: Lion(model.parameters()), Late),
        (by_axes, lambda model: by_axes(model.parameters()), Late),
        (WithoutDecay(stating(optim.AdamW, False), {"bias"}), lambda model: optim.AdamW(two_groups(model)), Late),
    ],
)
def test_a_schedule_of_the_decay_equals_a_plain_loop(factory, make, schedule):
    torch.testing.assert_close(
        simulate(gossip.scheduled(factory, schedule), rounds=20), run_plain_loop(make, schedule, 20)
    )


@pytest.mark.parametrize("factory", [WithoutDecay(optim.AdamW, {"bias"}), ByShape(optim.AdamW, optim.AdamW)])
def test_a_schedule_of_the_decay_that_cannot_act_ends_the_run(factory):
    with pytest.raises(ValueError, match="scheduler changes weight_decay"):
        simulate(gossip.scheduled(factory, Late), rounds=20)


def test_the_error_for_a_factory_without_lr_names_both_ways():
    with pytest.raises(ValueError, match="Leave out lr=, or accept it"):
        simulate(partial(lambda params: optim.SGD(params, 0.1), lr=0.1))
