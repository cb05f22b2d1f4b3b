"""Local steps with outer optimizers, random walks, and the cost of noise, against values worked out from the papers' rules."""

import warnings
from functools import partial

import torch
from torch import Tensor

import gossip
import graphs
from experiments.studies.published.claim import FORMULA, SPECIFICATION, Claim, each
from experiments.studies.published.quadratics import _select_rows, sgd

DELTA = torch.tensor([[4.0, 3.0, 2.0, 1.0], [1.0, 2.0, 3.0, 4.0]], dtype=torch.float64)


def two_quadratics(x: Tensor, workers: object = None, *_: object) -> Tensor:
    """Return the gradients h_i (x − b_i) of two workers, with h = (1, 3) and b = (1, −1). A second coordinate has 2b."""
    h = torch.tensor([[1.0], [3.0]]).to(x)
    b = torch.tensor([[1.0, 2.0], [-1.0, -2.0]]).to(x)
    rows = _select_rows(workers)
    return h[rows] * (x - b[rows, : x.shape[1]])


def streaming(overlap: int) -> float:
    """Return the first outer parameter φ₁ after 8 steps of Streaming DiLoCo, with two fragments of one coordinate each."""
    net = gossip.Network(graphs.as_schedule(graphs.complete(2)))
    algorithm = gossip.DiLoCo(sgd(0.1), fragments=2, alpha=0.0)
    initial_state = algorithm.init(torch.tensor([[5.0, -2.0]], dtype=torch.float64).repeat(2, 1), net)
    run = gossip.lockstep(
        algorithm, lambda x, t: two_quadratics(x), net, initial_state, 4, local_steps=2, overlap=overlap
    )
    return float([state.phi[0, 0].clone() for _, state in run][-1])


def overlapped_limit() -> float:
    """Return the limit of Streaming DiLoCo with 4 local steps per round, one of which overlaps with communication."""
    algorithm = gossip.DiLoCo(sgd(0.1), alpha=0.0)
    x0 = torch.tensor([5.0], dtype=torch.float64)
    run = gossip.simulate(
        two_quadratics, algorithm, graphs.complete(2), 200, x0=x0, every=200, local_steps=4, overlap=1
    )
    return float(next(run).x[0])


def pairs(n: int, k: int) -> Tensor:
    """Return the mixing matrix of round k, in which all n workers average in random pairs."""
    order = torch.randperm(n, generator=torch.Generator().manual_seed(k)).view(2, -1)
    i = torch.cat([order[0], order[1]]).repeat(2)
    j = torch.cat([order[0], order[1], order[1], order[0]])
    half = torch.full((2 * n,), 0.5, dtype=torch.float64)
    return torch.sparse_coo_tensor(torch.stack([i, j]), half, (n, n), check_invariants=True)


def noloco(momentum: float, n: int = 600) -> float:
    """Return the factor by which NoLoCo changes the consensus distance per round, with random pairs and zero gradients."""
    outer = partial(torch.optim.SGD, lr=0.7, momentum=momentum)
    x0 = torch.randn(n, 20, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    schedule = graphs.Schedule(n, partial(pairs, n), None)
    with warnings.catch_warnings(action="ignore"):  # one of the tested momenta is beyond the limit that NoLoCo accepts
        run = gossip.simulate(
            lambda x, *_: torch.zeros_like(x), gossip.NoLoCo(outer=outer), schedule, 40, x0=x0, force=True
        )
        distance = [r.consensus for r in run]
    return (distance[-1] / distance[9]) ** (1 / 30)


def third_round(algorithm: gossip.Algorithm, g: Tensor, coordinate: int) -> float:
    """Return one coordinate of worker 0's model after two workers have run three rounds with the constant gradients `g`."""
    run = gossip.simulate(
        lambda x, workers, _: g[workers], algorithm, graphs.complete(2), 3, x0=torch.zeros(4, dtype=torch.float64)
    )
    return float(list(run)[-1].x[0, coordinate])


def walking(algorithm: gossip.Algorithm, rounds: int, mixing: Tensor, worker: int = 0) -> float:
    """Run a random-walk algorithm on four scalar quadratics, and return the model of `worker`.

    The curvatures are h = (1, 3, 2, 5), and the optima are b = (1, −1, 2, 0).
    """
    h, b = (torch.tensor(v, dtype=torch.float64)[:, None] for v in ([1, 3, 2, 5], [1, -1, 2, 0]))
    net = gossip.Network(graphs.static(mixing))
    initial_state = algorithm.init(torch.zeros(4, 1, dtype=torch.float64), net)
    *_, (_, state) = gossip.lockstep(algorithm, lambda x, t: h * (x - b), net, initial_state, rounds)
    return float(algorithm.params(state)[worker])


ROUND = torch.eye(4, dtype=torch.float64).roll(1, 0)  # from worker i to i + 1
COMPLETE = torch.full((4, 4), 0.25, dtype=torch.float64)
REST = sum(h * b / (h + 1) for h, b in ((1, 1), (3, -1), (2, 2), (5, 0))) / sum(h / (h + 1) for h in (1, 3, 2, 5))
DEMO = torch.tensor([[1.0, 2.0, 3.0, 4.0], [4.0, 3.0, 2.0, 2.0]], dtype=torch.float64)

CLAIMS: list[Claim] = [
    *each(
        "Streaming DiLoCo, arXiv 2501.18512",
        "φ₁ after 8 steps",
        {"2 fragments, 4 steps each": -0.7053962119, "the same, a message in flight for a step": 0.47385656},
        lambda setting: streaming(int("flight" in setting)),
        within=1e-7,
        origin=SPECIFICATION,
    ),
    Claim(
        "Streaming DiLoCo, arXiv 2501.18512",
        "4 steps, a message in flight for one",
        "limit, that of 3 steps",
        -0.386 / 0.928,
        overlapped_limit,
        origin=FORMULA,
    ),
    *each(
        "NoLoCo, arXiv 2506.10911",
        "mean square of disagreement, a round",
        {"random pairs, momentum 0.5": 0.700101, "random pairs, momentum 0.9": 1.098494},
        lambda setting: noloco(float(setting.split()[-1])),
        within=0.01,
        remark="above 1 the models drift apart",
        origin=SPECIFICATION,
    ),
    Claim(
        "SparseLoCo, arXiv 2508.15706",
        "2 workers, 1 of 4 coordinates sent",
        "x₁ after 3 rounds",
        -11.8,
        lambda: third_round(gossip.SparseLoCo(sgd(1.0), gossip.TopK(0.25)), DELTA, 0),
        origin=SPECIFICATION,
    ),
    Claim(
        "DeMo, arXiv 2411.19870",
        "2 workers, 1 of 4 frequencies sent",
        "x₂ after 3 rounds",
        -0.3,
        lambda: third_round(gossip.DeMo(sgd(0.1), gossip.TopK(0.25), chunk=4), DEMO, 1),
        origin=SPECIFICATION,
    ),
    *each(
        "Walk Proximal Gradient, Mao et al. 2019",
        "the model after some visits, η = 0.05",
        {"4 workers in turn, 4 visits": 0.0268718262, "4 workers in turn, 8 visits": 0.0565165250},
        lambda setting: walking(gossip.Walkman(sgd(0.05), dual=False), int(setting.split()[-2]), ROUND),
        within=1e-8,
        origin=SPECIFICATION,
    ),
    Claim(
        "Walkman, arXiv 1804.06568",
        "4 workers, random walk",
        "limit, the optimum 2/11",
        2 / 11,
        lambda: walking(gossip.Walkman(sgd(0.05)), 1000, COMPLETE),
        origin=FORMULA,
    ),
    Claim(
        "API-BCD, arXiv 2202.03263",
        "4 workers, one token, τ = 1",
        "limit of worker 0, (h b + z)/(h + 1)",
        (1 + REST) / 2,
        lambda: walking(gossip.APIBCD(sgd(0.1)), 800, COMPLETE),
        origin=FORMULA,
    ),
]
