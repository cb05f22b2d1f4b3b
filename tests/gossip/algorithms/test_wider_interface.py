"""Closed forms and identities of the methods that change their mixing, skip it, repeat it, or evaluate a batch again."""

import copy
import dataclasses
from functools import partial

import pytest
import torch
from torch import nn
from torch.testing import assert_close

import gossip
import graphs
from experiments.runners.trainer import build, train
from tests.support import configs, launch, values
from tests.support.placed import D, N, Problem, sgd, start
from tests.support.variants import RING, final

W, ALL, PROBLEM = RING(0).to_dense(), torch.arange(N), Problem.drawn()
close = partial(assert_close, rtol=0, atol=1e-12)


def g(x, step):
    return PROBLEM.gradient(x, ALL, step)


def last_row(*options):
    config, rows = configs.config("n=4", "dtype=float64", *options), []
    train(config, build(config), rows.append)
    return rows[-1]


# -- a changing strength of mixing -----------------------------------------------------------------------------------

RATES = [0.0, 0.05, 0.1, 0.08, 0.04, 0.02, 0.01]
WARM = gossip.scheduled(sgd(1.0), partial(torch.optim.lr_scheduler.LambdaLR, lr_lambda=lambda t: RATES[t]))


@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.parametrize(("first", "ratios"), [(0, [1, 1, 1, 0.8, 0.4, 0.2]), (3, [1, 1, 1, 1, 0.5, 0.25])])
def test_dsgd_ac_mixes_by_the_cube_of_the_learning_rate(first, ratios, overlap):
    x = start()
    for t, ratio in enumerate(ratios):
        x = x + ratio**3 * (W @ x - x) - RATES[t] * g(x, t)
    close(final(gossip.DSGDAC(WARM, start=first), RING, PROBLEM, 6, start(), overlap=overlap), x)


def test_dsgd_ac_keeps_peak_learning_rate_after_worker_failure():
    algorithm, net = gossip.DSGDAC(WARM), gossip.Network(RING)
    *_, (_, state) = gossip.lockstep(algorithm, g, net, algorithm.init(start(), net), 5)
    smaller = gossip.Network(graphs.as_schedule(graphs.ring(3)))
    assert algorithm.restart(state, start(3), ALL[:3], smaller).peak == 0.1


def test_adagossip_follows_its_formula():
    x, compressor = torch.zeros(N, D).double(), gossip.TopK(0.3)
    hat, u = x.clone(), x.clone()
    for t in range(8):
        x = x - 0.1 * g(x, t)
        hat = hat + compressor(x - hat).dense()
        e = W @ hat - hat
        u = 0.9 * u + 0.1 * e**2
        step = (0.05 / ((u / (1 - 0.9 ** (t + 1))).sqrt() + 1e-8)).clamp(max=1)
        x = x + step * e
    assert step.min() < step.max() == 1
    close(final(gossip.AdaGossip(compressor=compressor, gamma=0.05, beta=0.9), RING, PROBLEM, 8), x)


# -- several exchanges -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("accelerated", "rounds"), [(False, 1072), (True, 104)])
def test_consensus_on_ring_takes_the_predicted_mixing_time(accelerated, rounds):
    ring = graphs.metropolis(graphs.ring(32))
    x = torch.cos(2 * torch.pi * torch.arange(32).double() / 32)  # the slowest mode
    y, distance = gossip.consensus(x + 5, ring, rounds, accelerated=accelerated, history=True)
    predicted = graphs.predict_consensus(ring, x, rounds, accelerated=accelerated)
    assert graphs.mixing_time(ring, 1e-6, accelerated=accelerated) == rounds
    assert distance[-1] <= 1e-12 * predicted[0] < distance[-2]
    assert_close(distance, predicted[1:], rtol=1e-6, atol=0)
    assert float(y.mean()) == pytest.approx(5, abs=1e-11)


@pytest.mark.parametrize("cls", [gossip.DPSGD, gossip.GradientTracking])
@pytest.mark.parametrize("accelerated", [False, True])
def test_multiple_gossip_steps_equal_mixing_with_a_polynomial_of_w(cls, accelerated):
    theta = graphs.gossip_momentum(W) * accelerated
    P = previous = torch.eye(N).double()
    for _ in range(3):
        P, previous = (1 + theta) * W @ P - theta * previous, P
    algorithm = cls(gossip_steps=3, accelerated=accelerated)
    close(final(algorithm, RING, PROBLEM, 5), final(cls(), P, PROBLEM, 5))
    assert algorithm.rate(W) == pytest.approx(graphs.slem(P))
    once, thrice = (next(gossip.simulate(PROBLEM.gradient, a, RING, 1, x0=start())).bits for a in (cls(), algorithm))
    assert thrice == 3 * once


def test_accelerated_gossip_rejects_unstable_or_unsupported_mixing():
    with pytest.raises(gossip.Incompatible, match=r"by 1\.3 .*Set gossip_steps=\d+"):
        gossip.check(gossip.DPSGD(accelerated=True), graphs.as_schedule(graphs.ring(32)))
    with pytest.raises(gossip.Incompatible, match="DPSGD with these options has no overlapped"):
        gossip.check(gossip.DPSGD(gossip_steps=2), RING, overlap=True)
    for mixing in (graphs.one_peer_exponential(N), graphs.as_schedule(graphs.ring(N, directed=True))):
        with pytest.raises(gossip.Incompatible, match="Accelerated gossip needs"):
            gossip.consensus(start(), mixing, 3, accelerated=True)
        with pytest.raises(gossip.Incompatible, match="static|symmetric"):
            gossip.check(gossip.DPSGD(gossip_steps=3, accelerated=True), mixing)


# -- a batch that is evaluated again ---------------------------------------------------------------------------------


def test_dfedsam_follows_its_formula():
    x = start()
    for t in range(6):
        x = x - 0.1 * g(x + 0.3 * nn.functional.normalize(g(x, t)), t)
        x = W @ x if t % 2 else x
    close(final(gossip.DFedSAM(rho=0.3), RING, PROBLEM, 3, start(), local_steps=2), x)


def test_gt_hsgd_follows_its_formula():
    x, former, v, y = start(), None, 0, 0
    for t in range(6):
        new = g(x, t) + (0.7 * (v - g(former, t)) if t else 0)
        y, v = W @ (y + new - v), new
        x, former = W @ (x - 0.1 * y), x
    close(final(gossip.GTHSGD(beta=0.3), RING, PROBLEM, 6, start()), x)


@dataclasses.dataclass(frozen=True)
class Curious(gossip.DPSGD):
    """Uses the loss at another model, before and after its gradient, and does not say so."""

    reads_gradient = True

    def compute(self, state, grad):
        before = grad.loss(state.x / 2)
        own = grad(state.x).clone()
        state.opt.step(state.x, own * (before / grad.loss(state.x))[:, None])
        return state


class Undeclared(gossip.DFedSAM):
    reevaluates = False


@pytest.mark.parametrize("algorithm", [gossip.DFedSAM(), Undeclared(), Curious()], ids=lambda a: type(a).__name__)
def test_asynchronous_clock_rejects_algorithms_with_extra_gradient_evaluations(algorithm):
    with pytest.raises(gossip.Incompatible, match="at other models.*clock=lockstep"):
        final(algorithm, RING, PROBLEM, 2, clock=gossip.Asynchronous())


def test_dfedsam_logs_loss_at_unperturbed_weights():
    sam, plain = last_row("algorithm=dfedsam", "algorithm.rho=2", "rounds=1"), last_row("rounds=1")
    assert sam["train/loss"] == plain["train/loss"]
    assert sam["consensus/distance"] != plain["consensus/distance"]


class Normalized:
    """A task with BatchNorm, for three workers."""

    def __init__(self):
        torch.manual_seed(0)
        self.model = nn.Sequential(nn.Linear(2, 3), nn.BatchNorm1d(3), nn.Linear(3, 1)).double()
        self.inputs, self.targets = torch.randn(4, 3, 5, 3).double().split(2, -1)
        self.oracle = gossip.Oracle(copy.deepcopy(self.model), nn.functional.mse_loss)
        self.layout = self.oracle.layout

    def initial(self):
        return self.layout.flatten(self.model)

    def gradient(self, x, workers, step):
        return self.oracle(x, self.inputs[step], self.targets[step])

    def backward(self, step, rank):
        self.model.zero_grad()
        loss = nn.functional.mse_loss(self.model(self.inputs[step, rank]), self.targets[step, rank])
        loss.backward()
        return loss


WRAPPED = [gossip.DFedSAM(rho=0.5), gossip.GTHSGD(), Curious(), gossip.PrivateHeads(), gossip.DSGDAC(WARM)]
WRAPPED += [cls(gossip_steps=3, accelerated=True) for cls in (gossip.DPSGD, gossip.GradientTracking)]


def _wrapped(rank, size, store):
    transport, ends = gossip.connect(rank, size, store), []
    for algorithm in WRAPPED:
        task, scheduled = Normalized(), isinstance(algorithm, gossip.DSGDAC)
        inner = gossip.sgd(task.model.parameters())
        optimizer = gossip.wrap(
            inner, algorithm, graphs.path(3), model=task.model, transport=transport, overlap=scheduled
        )
        for step in range(4):
            optimizer.param_groups[0]["lr"] = RATES[step] if scheduled else 0.1
            loss = optimizer.step(partial(task.backward, step, rank))
        ends.append((task.initial(), task.model[1].running_mean.clone(), loss.detach()))
        optimizer.finish()
    gossip.disconnect()
    return ends


@pytest.mark.integration
def test_wrap_matches_simulated_weights_batchnorm_statistics_and_losses(tmp_path):
    for algorithm, *ends in zip(WRAPPED, *values(launch(_wrapped, 3, tmp_path))):
        task, (x, means, losses) = Normalized(), map(torch.stack, zip(*ends))
        *_, last = gossip.simulate(task, algorithm, graphs.path(3), 4)
        close(x, last.x)
        close(means, torch.stack([task.oracle.buffers[i]["1.running_mean"] for i in range(3)]))
        assert float(losses.mean()) == pytest.approx(last.loss)


# -- a common coin ---------------------------------------------------------------------------------------------------


def test_proxskip_that_never_skips_is_exact_diffusion():
    close(final(gossip.ProxSkip(p=1), RING, PROBLEM, 9), final(gossip.ExactDiffusion(), RING, PROBLEM, 9))


def test_proxskip_follows_its_formula_and_pays_only_for_its_exchanges():
    x, y, exchanges = start(), 0, 0
    cost = gossip.Cost(links=gossip.Links(latency=10.0))
    records = gossip.simulate(PROBLEM.gradient, gossip.ProxSkip(p=0.25, chi=2), RING, 200, x0=x, cost=cost)
    for t, record in enumerate(records):
        x = z = x - 0.1 * g(x, t) - y
        if record.messages > 2 * N * exchanges:
            x, exchanges = z - (z - W @ z) / 4, exchanges + 1
            y = y + 0.25 * (z - x)
        close(record.x, x)
    assert 35 < exchanges < 65
    assert record.seconds == pytest.approx(200 + 10 * exchanges)


# -- private parameters ----------------------------------------------------------------------------------------------

LAYOUT = gossip.Layout.of(nn.Sequential(nn.Linear(2, 3), nn.Linear(3, 1)))


@pytest.mark.parametrize(
    ("private", "columns"), [(None, [9, 10, 11, 12]), ("*.bias", [6, 7, 8, 12]), ([0], [*range(9)])]
)
def test_private_heads_train_locally_while_other_parameters_follow_dpsgd(private, columns):
    algorithm, alone = gossip.PrivateHeads(private=private).bind(LAYOUT), start()
    for t in range(4):
        alone = alone - 0.1 * g(alone, t)
    wanted = final(gossip.DPSGD(), RING, PROBLEM, 4, start())
    wanted[:, columns] = alone[:, columns]
    *_, last = gossip.simulate(PROBLEM.gradient, algorithm, RING, 4, x0=start())
    close(last.x, wanted)
    assert last.bits == last.messages * 64 * (D - len(columns))


@pytest.mark.parametrize(("private", "error"), [("head", "matches no.*1.weight"), ("*", "whole model")])
def test_invalid_private_parameter_names_raise(private, error):
    with pytest.raises(ValueError, match=error):
        gossip.PrivateHeads(private=private).bind(LAYOUT)


def test_private_heads_improve_local_accuracy_with_fewer_bits():
    options = "n=5", "partition=by_label", "worker_tests=0.2", "rounds=30"
    private, shared = last_row("algorithm=private_heads", *options), last_row(*options)
    assert private["eval/mean/local_accuracy"] > shared["eval/mean/local_accuracy"]
    assert private["bits"] < shared["bits"]
