"""A simulated round of D-PSGD, AD-PSGD and CHOCO-SGD, in processor time on one thread, against plain scripts.

The scripts are the loops of `experiments/examples/from_scratch.py`, with the gradients and compressors of `plain_gossip.py`.
The workers form a ring, and in AD-PSGD one of them is ten times slower. Logistic regression takes one sample per step, from
a9a if it is on this machine, and otherwise from the digits. The MLP is that of the README's first command.

A ratio is the toolkit's time over the script's, as the median of alternating turns. A turn is a whole call of
`gossip.simulate` without evaluations. The group fails unless all sides reach the same models in a short run. In a long one,
compression would amplify their rounding errors.
"""

import copy
import time
from collections.abc import Callable, Iterator
from functools import partial
from statistics import median
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.utils._python_dispatch import TorchDispatchMode

import gossip
import graphs
from experiments.data.tasks import beer, digits, linear, quadratic
from experiments.examples import from_scratch
from gossip import rng

from . import plain_gossip as plain
from .harness import Row, reported

DPSGD, ADPSGD, SIGNS, TOP_K = METHODS = ("D-PSGD", "AD-PSGD", "CHOCO, signs", "CHOCO, top-k")
OURS, NUMPY, TORCH = "the toolkit", "NumPy", "plain torch"
LR = 0.02
GAMMA = {SIGNS: 0.5, TOP_K: 0.02}
KEPT = 0.01  # the fraction that top-k sends, but at least one entry
STEP_SECONDS, SLOWDOWN = 0.01, 10.0
CHECKED_ROUNDS = 12  # enough for a step of the straggler
# Relative to the distance from the start. In float32, rounding can flip a sign, so each task is also checked in float64.
TOLERANCE = {torch.float32: 1e-2, torch.float64: 1e-10}


class Problem(NamedTuple):
    """A task, and the scripts' gradient functions for up to `rounds` rounds."""

    name: str
    task: Any
    gradients: dict[str, Callable]
    rounds: int


def tabulate(draw: Callable, n: int, rounds: int) -> torch.Tensor:
    """Stack `draw(workers, step)` for all steps, including those that fast workers take in the straggler's place."""
    return torch.stack([draw(torch.arange(n), step).clone() for step in range(rounds * n // (n - 1) + 2)])


def make_logistic(n: int, dtype: str, rounds: int, data: str = "digits") -> Problem:
    task = linear.logistic(data, n=n, dtype=dtype)
    features = task.rows.all_products(torch.eye(len(task.optimum), dtype=task.dtype)).T.contiguous()
    tables = features, task.y, tabulate(task.batches, n, rounds)[..., 0]
    gradients = {
        NUMPY: partial(plain.logistic_gradient, *(table.numpy() for table in tables)),
        TORCH: partial(plain.logistic_gradient, *tables),
    }
    return Problem(f"logistic, {data}, n={n}, {dtype}", task, gradients, rounds)


def make_quadratics(n: int, dtype: str, rounds: int, d: int = 10, sigma: float = 0.1) -> Problem:
    task = quadratic.quadratic(n, d, sigma=sigma, dtype=dtype)
    noise = tabulate(lambda workers, step: rng.normal(rng.key(0, "noise", workers, step), d, task.b.dtype), n, rounds)
    draw = partial(np.random.default_rng(0).standard_normal, dtype=np.dtype(dtype))
    gradients = {
        NUMPY: partial(plain.quadratic_gradient, task.b.numpy(), sigma, noise.numpy(), draw),
        TORCH: partial(plain.quadratic_gradient, task.b, sigma, noise, partial(torch.randn, dtype=noise.dtype)),
    }
    return Problem(f"quadratics, n={n}, {dtype}", task, gradients, rounds)


def make_mlp(n: int, dtype: str, rounds: int) -> Problem:
    task = digits.digits(n, dtype=dtype)
    inputs = task.inputs.to(getattr(torch, dtype)) * task.scale
    samples = tabulate(task.batches, n, rounds)
    gradient = partial(plain.mlp_gradient, copy.deepcopy(task.oracle.model), inputs, task.targets, samples)
    return Problem(f"MLP, digits, n={n}, {dtype}", task, {TORCH: gradient}, rounds)


def simulate(task: Any, method: str, rounds: int) -> torch.Tensor:
    optimizer = partial(torch.optim.SGD, lr=LR)
    cost = None
    if method == DPSGD:
        algorithm = gossip.DPSGD(optimizer=optimizer)
    elif method == ADPSGD:
        algorithm = gossip.ADPSGD(optimizer=optimizer)
        cost = gossip.Cost(gossip.work.Slow(gossip.work.Constant(STEP_SECONDS), SLOWDOWN, [0]))
    else:
        compressor = gossip.Sign() if method == SIGNS else gossip.TopK(KEPT)
        algorithm = gossip.Choco(optimizer=optimizer, compressor=compressor, gamma=GAMMA[method])
    return next(gossip.simulate(task, algorithm, graphs.ring(task.n), rounds, every=rounds, cost=cost)).x


def draw_partners(workers: torch.Tensor, step: int) -> torch.Tensor:
    """Return the neighbour on the ring that each worker meets in the toolkit's AD-PSGD."""
    left, right = workers.roll(1), workers.roll(-1)
    coins = rng.uniform(rng.key(0, "meeting", workers, step), 2)[:, 0]
    return torch.where(coins < 0.5, left.minimum(right), left.maximum(right))


def make_script(problem: Problem, method: str, side: str) -> Callable[[int], Any]:
    n = problem.task.n
    start = problem.task.initial().repeat(n, 1)
    W = sum(torch.eye(n, dtype=start.dtype).roll(shift, 0) for shift in (-1, 0, 1)) / 3
    if side == NUMPY:
        start, W = start.numpy(), W.numpy()
    seconds = [SLOWDOWN * STEP_SECONDS] + [STEP_SECONDS] * (n - 1)
    if method == DPSGD:
        train = partial(from_scratch.dpsgd, W=W)
    elif method == ADPSGD:
        train = partial(from_scratch.adpsgd, partners=tabulate(draw_partners, n, problem.rounds).tolist())
    else:
        compress = plain.signs if method == SIGNS else partial(plain.top_k, k=max(1, round(KEPT * start.shape[1])))
        train = partial(from_scratch.choco, W=W, compress=lambda rows: (compress(rows), 0), gamma=GAMMA[method])
    return lambda rounds: train(problem.gradients[side], copy.deepcopy(start), LR, rounds, step_seconds=seconds).x


def check_models(problem: Problem, method: str) -> None:
    """Raise an AssertionError unless each script reaches the toolkit's models."""
    ours = simulate(problem.task, method, CHECKED_ROUNDS)
    for side in problem.gradients:
        theirs = torch.as_tensor(make_script(problem, method, side)(CHECKED_ROUNDS))
        assert theirs.dtype == ours.dtype, f"{problem.name}: {method} in {side} computes in {theirs.dtype}"
        error = (theirs - ours).norm() / (ours - problem.task.initial()).norm()
        assert error <= TOLERANCE[ours.dtype], f"{problem.name}: the models of {method} in {side} differ by {error:.1e}"


class OperatorCounter(TorchDispatchMode):
    """Counts torch's operators, including views. It does not see the work of NumPy or of the compiled kernels."""

    count = 0

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        self.count += 1
        return operator(*args, **(kwargs or {}))


def count_operators(run: Callable[[int], Any], rounds: int) -> float:
    """Return the operators per round. Those of a shorter run are subtracted, so that the set-up does not count."""
    run(2)
    with OperatorCounter() as short:
        run(2)
    with OperatorCounter() as long:
        run(2 + rounds)
    return (long.count - short.count) / rounds


def measure(problem: Problem, method: str, turns: int) -> Iterator[Row]:
    check_models(problem, method)
    sides = {side: make_script(problem, method, side) for side in problem.gradients}
    sides[OURS] = partial(simulate, problem.task, method)
    rounds = problem.rounds // 5 if method == ADPSGD else problem.rounds  # whose round has n separate steps
    micros = {side: [] for side in sides}
    for _ in range(turns):
        for side, run in sides.items():
            start = time.process_time()
            run(rounds)
            micros[side].append(1e6 * (time.process_time() - start) / rounds)
    for side in problem.gradients:
        ratios = [ours / theirs for ours, theirs in zip(micros[OURS], micros[side])]
        times = f"{median(micros[OURS]):.0f} against {median(micros[side]):.0f} µs a round"
        detail = f"{min(ratios):.3g} to {max(ratios):.3g}; {times}"
        yield reported(f"{problem.name}: {method}", side, median(ratios), detail)
    if problem.task.n == 9:
        ours, theirs = (count_operators(sides[side], 64) for side in (OURS, TORCH))
        detail = f"{ours:.1f} against {theirs:.1f} operators a round"
        yield reported(f"{problem.name}: {method}", f"the operators of {TORCH}", ours / theirs, detail)


def make_problems() -> Iterator[Problem]:
    for n, dtype, rounds in ((9, "float32", 500), (9, "float64", 500), (64, "float32", 250)):
        yield make_logistic(n, dtype, rounds, "a9a" if beer.A9A.find() else "digits")
        yield make_quadratics(n, dtype, rounds)
    yield make_mlp(16, "float32", 100)


def rows(turns: int = 3) -> Iterator[Row]:
    torch.set_num_threads(1)
    for method in METHODS:
        check_models(make_mlp(16, "float64", CHECKED_ROUNDS), method)
    for problem in make_problems():
        for method in METHODS:
            yield from measure(problem, method, turns)
