"""The shortcuts of small rounds give the bits of the general path."""

from functools import partial, wraps
from unittest import mock

import pytest
import torch

import gossip
import graphs
from gossip import rng
from gossip.clocks.asynchronous.run import AsynchronousRun
from gossip.faults import Kill

STRAGGLER = gossip.work.Slow(gossip.work.Constant(0.01), 10.0, [0])
SGD = partial(torch.optim.SGD, lr=0.1)


class CustomADPSGD(gossip.ADPSGD):
    pass


class SignSGD(torch.optim.Optimizer):
    def __init__(self, params):
        super().__init__(params, {"lr": 0.01})

    def step(self):
        for parameter in self.param_groups[0]["params"]:
            parameter.data.sub_(parameter.grad.sign(), alpha=self.param_groups[0]["lr"])


def run_pairs(algorithm, dtype=torch.float32, **options):
    """Return the records of a run with a straggler, and whether it has averaged pairs in place."""

    def gradient(x, workers, steps):
        difference = x - rng.normal(rng.key(0, "targets", workers, steps), 37, dtype)
        return difference, difference.square().sum(1)

    options = {"cost": gossip.Cost(STRAGGLER), "x0": torch.ones(37, dtype=dtype), "every": 4} | options
    with mock.patch.object(AsynchronousRun, "_run_pairs", autospec=True, side_effect=AsynchronousRun._run_pairs) as spy:
        records = gossip.simulate(gradient, algorithm, graphs.ring(12), 12, **options)
        return [(each.x.clone(), each.loss, each.messages, each.bits, each.seconds) for each in records], spy.called


@pytest.mark.parametrize(
    "optimizer",
    [
        SGD,
        partial(torch.optim.Adam, lr=0.1),
        SignSGD,
        gossip.scheduled(partial(SGD, momentum=0.9), partial(torch.optim.lr_scheduler.ExponentialLR, gamma=0.9)),
    ],
    ids=["sgd", "adam", "custom", "scheduled"],
)
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"dtype": torch.float64, "local_steps": 2},
        {"cost": gossip.Cost(STRAGGLER, gossip.Links(latency=0.003))},
        {"clock": gossip.Asynchronous(bound=2)},
        {"clock": gossip.Asynchronous(phases=[[0, "synchronous"], [3, "asynchronous"]])},
        {"faults": Kill(1, round=3, back=7)},
    ],
    ids=["plain", "local_steps", "latency", "bound", "phases", "rejoin"],
)
def test_adpsgd_equals_its_subclass(optimizer, options):
    records, in_place = run_pairs(gossip.ADPSGD(optimizer), **options)
    general, subclass_in_place = run_pairs(CustomADPSGD(optimizer), **options)
    assert (in_place, subclass_in_place) == (True, False)
    torch.testing.assert_close(records, general, rtol=0, atol=0, equal_nan=True)


def test_adpsgd_charges_each_worker_as_its_subclass_does():
    sent = []
    for algorithm in gossip.ADPSGD(SGD), CustomADPSGD(SGD):
        with mock.patch.object(AsynchronousRun, "advance", autospec=True, side_effect=AsynchronousRun.advance) as spy:
            run_pairs(algorithm)
        sent.append(spy.call_args.args[0].bits.tolist())
    assert sent[0] == sent[1]


def test_other_exchanges_and_steps_take_the_general_path():
    assert not run_pairs(gossip.ADPSGD(SGD, message_dtype="bfloat16"))[1]
    for options in {"reweight": True}, {"adapt_first": True}, {"wait": False}:
        assert not run_pairs(gossip.ADPSGD(SGD), clock=gossip.Asynchronous(**options))[1]


def by_sign(self, state, grad):
    state.opt.step(state.x, grad(state.x).sign())
    return state


@pytest.mark.parametrize("name", ["compute", "communicate", "send", "receive"])
@pytest.mark.parametrize("how", ["plain", "wraps", "no_grad", "mock", "base", "instance"])
def test_adpsgd_calls_a_replaced_method(name, how, monkeypatch):
    algorithm = gossip.ADPSGD(SGD)
    owner = gossip.Algorithm if how == "base" and name != "compute" else gossip.DPSGD
    original = getattr(owner, name)
    calls = []

    def counted(*arguments):
        calls.append(name)
        return original(*arguments)

    method = counted if how == "plain" else wraps(original)(counted)
    if how == "no_grad":
        method = torch.no_grad()(method)
    elif how == "mock":
        method = mock.create_autospec(original, side_effect=counted)
    run = gossip.Asynchronous().start(algorithm, lambda x, *_: x, graphs.as_schedule(graphs.ring(4)), torch.ones(4, 2))
    run.advance(updates=4)
    if how == "instance":
        vars(algorithm)[name] = partial(method, algorithm)
    else:
        monkeypatch.setattr(owner, name, method)
    run.advance(updates=8)
    assert calls


def test_adpsgd_takes_the_steps_of_a_replaced_compute(monkeypatch):
    monkeypatch.setattr(gossip.DPSGD, "compute", by_sign)
    *_, last = gossip.simulate(lambda x, *_: x - 50, gossip.ADPSGD(SGD), graphs.ring(4), 5, x0=torch.zeros(2))
    assert float(last.x.mean()) == pytest.approx(5 * 0.1)


def test_wrapper_of_compute_may_keep_its_gradients(monkeypatch):
    kept = []
    buffer = torch.zeros(4, 1)

    @wraps(gossip.DPSGD.compute)
    def compute(self, state, grad):
        kept.append(grad(state.x))
        return state

    monkeypatch.setattr(gossip.DPSGD, "compute", compute)
    list(gossip.simulate(lambda x, _, step: buffer.fill_(step), gossip.DPSGD(), graphs.ring(4), 3, x0=torch.zeros(1)))
    assert [float(g[0]) for g in kept] == [0, 1, 2]


@pytest.mark.parametrize("n", [3, 4, 128, 129])
def test_keys_depend_only_on_seed_round_draw_and_worker(n):
    for seed in 0, 1:
        net = gossip.Network(graphs.as_schedule(graphs.ring(n)), seed=seed)
        for round in 0, 31, 32, 1000, 31:
            net.begin(round)
            for draw, shared in enumerate([False, False, True], 1):
                keys = net.keys(shared)
                workers = torch.full((n,), -1) if shared else torch.arange(n)
                assert torch.equal(keys, rng.key(seed, "network", round, draw, workers))
                keys.zero_()  # They belong to the caller.


def test_gather_in_one_process_returns_a_copy():
    net = gossip.Network(graphs.as_schedule(graphs.ring(3)))
    values = torch.arange(6).view(2, 3).T
    gathered = net.gather(values)
    values.zero_()
    assert gathered.view(-1).tolist() == [0, 3, 1, 4, 2, 5]
