"""FedProx, DFedProx and SCAFFOLD against plain loops, and against the methods that they generalize."""

from functools import partial

import pytest
import torch

import gossip
import graphs
from gossip import SCAFFOLD, DFedProx, FedAvg, FedProx
from gossip.utils.once import forget_warnings
from tests.support.wrapped_threads import wrapped_in_threads

N, K, LR = 4, 5, 0.1
H, B = torch.tensor([[1, 2, 3, 4], [4, -1, 2, 0]], dtype=torch.float64)[:, :, None]  # f_i(x) = h_i (x − b_i)² / 2
SIZES = torch.tensor([5, 1, 2, 3], dtype=torch.float64)
X0, RING = torch.zeros(1, dtype=torch.float64), graphs.ring(N)
MOMENTUM = partial(torch.optim.SGD, lr=0.05, momentum=0.5)
assert_close = partial(torch.testing.assert_close, rtol=0, atol=1e-12)


def gradient(x, workers, step):
    return H[workers] * (x - B[workers])


def run(algorithm, graph=RING, rounds=8, task=gradient, **options):
    return list(gossip.simulate(task, algorithm, graph, rounds, x0=X0, **{"local_steps": K} | options))


def list_models_and_samples(algorithm):
    asked = []

    def noting(x, workers, step):
        asked.append(workers.tolist())
        return gradient(x, workers, step)

    models = [record.model for record in run(algorithm, task=noting)]
    assert {0 in sample for sample in asked} == {True, False}  # the server is idle in some rounds
    return zip(models, asked[::K], strict=True)


def test_fedprox_follows_its_formula():
    x = X0
    for model, sample in list_models_and_samples(FedProx(count=2, samples=SIZES, mu=0.7)):
        y = x
        for _ in range(K):
            y = y - LR * (gradient(y, sample, 0) + 0.7 * (y - x))
        x = SIZES[sample] @ y / SIZES[sample].sum()
        assert_close(model, x)


def test_dfedprox_follows_its_formula():
    x = X0
    for record in run(DFedProx(mu=0.7)):
        y = x
        for _ in range(K):
            y = y - LR * (H * (y - B) + 0.7 * (y - x))
        x = (y.roll(1, 0) + y + y.roll(-1, 0)) / 3
        assert_close(record.x, x)


def test_scaffold_is_option_2_of_its_paper():
    x, variates = X0, torch.zeros_like(B)
    for model, sample in list_models_and_samples(SCAFFOLD(count=2, samples=SIZES)):
        y, c = x, SIZES @ variates / SIZES.sum()
        for _ in range(K):
            y = y - LR * (gradient(y, sample, 0) - variates[sample] + c)
        variates[sample] += (x - y) / (K * LR) - c
        x = SIZES[sample] @ y / SIZES[sample].sum()
        assert_close(model, x)


@pytest.mark.parametrize(
    ("algorithm", "same", "options"),
    [
        (FedProx(MOMENTUM, 2, mu=0), FedAvg(MOMENTUM, 2), {}),
        (FedProx(MOMENTUM, 2, mu=1), FedAvg(MOMENTUM, 2), {"local_steps": 1}),
        (DFedProx(MOMENTUM, mu=0), gossip.DPSGD(MOMENTUM), {}),
        (DFedProx(MOMENTUM, mu=1), gossip.DPSGD(MOMENTUM), {"local_steps": 1}),
        (DFedProx(mu=1), DFedProx(mu=0), {"local_steps": 1, "clock": gossip.Asynchronous()}),
        (DFedProx(mu=1), FedProx(mu=1), {"graph": graphs.complete(N)}),
        (SCAFFOLD(), gossip.KGT(), {"graph": graphs.complete(N)}),
    ],
)
def test_special_cases_are_known_methods(algorithm, same, options):
    assert_close(run(algorithm, **options)[-1].x, run(same, **options)[-1].x)


@pytest.mark.parametrize("lost", [None, 0, 2])
def test_scaffold_reaches_the_weighted_optimum_of_the_living_workers(lost):
    faults = None if lost is None else [gossip.faults.Kill(lost, round=3)]
    last = run(SCAFFOLD(MOMENTUM, 2, SIZES), rounds=100, every=100, faults=faults)[-1]
    weights = SIZES * torch.tensor([worker != lost for worker in range(N)])
    assert_close(last.model, weights @ (H * B) / (weights @ H), atol=1e-7)


def test_only_scaffold_sends_more_than_fedavg():
    fedavg, fedprox, scaffold = (run(cls(count=2))[-1].bits for cls in (FedAvg, FedProx, SCAFFOLD))
    assert 2 * fedavg == 2 * fedprox == scaffold > 0


@pytest.mark.parametrize(
    "algorithm", [FedProx(MOMENTUM, 2, SIZES, mu=1), DFedProx(MOMENTUM, mu=1), SCAFFOLD(MOMENTUM, 2, SIZES)]
)
def test_wrap_follows_the_simulation_when_resumed_within_a_round(algorithm):
    def train(transport):
        x, saved = X0, None
        for steps in (3 * K + 2, 5 * K - 2):
            x = torch.nn.Parameter(x.detach().clone())
            weights = x.detach().clone()
            optimizer = gossip.wrap(MOMENTUM([x]), algorithm, RING, transport=transport, local_steps=K)
            if saved:
                x.data.copy_(weights)
                optimizer.load_state_dict(saved)
            for _ in range(steps):
                x.grad = gradient(x.detach(), transport.rank, 0) if gossip.is_active(optimizer) else None
                optimizer.step()
            saved = optimizer.state_dict()
        return x.detach()

    assert_close(torch.stack(wrapped_in_threads(N, train)), run(algorithm)[-1].x)


@pytest.mark.parametrize("cls", [FedProx, DFedProx])
def test_mu_without_effect_is_logged(cls, caplog):
    def wrap(transport):
        gossip.wrap(MOMENTUM([torch.nn.Parameter(X0.clone())]), cls(), RING, transport=transport)

    forget_warnings()
    run(cls(), rounds=1)
    run(cls(mu=0), rounds=1, local_steps=1)
    run(cls(), rounds=1, local_steps=1, interval=3, cost=gossip.Cost(gossip.work.Constant(1.0)))
    assert "mu has no effect" not in caplog.text
    run(cls(), rounds=2, local_steps=1)
    assert caplog.text.count("mu has no effect") == 1
    forget_warnings()
    wrapped_in_threads(N, wrap)
    assert caplog.text.count("mu has no effect") > 1


@pytest.mark.parametrize("cls", [FedProx, DFedProx])
@pytest.mark.parametrize("mu", [-1, float("inf"), None, "0.1"])
def test_invalid_mu_raises(cls, mu):
    with pytest.raises(ValueError, match="mu must be a finite number >= 0"):
        cls(mu=mu)
