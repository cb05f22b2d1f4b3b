"""When the learning rate drops a thousandfold at the optimum, an exact method stays there, unless it is listed here
or has `rescale=False`."""

import functools

import pytest
import torch

import gossip
from tests.support import slow_unless
from tests.support.placed import D, Problem, sgd
from tests.support.variants import VARIANTS, lossy, schedule_for, walks, with_optimizer

LEAVES = {
    "ExactDiffusion": "its correction is kept in the units of a step, unless rescale=True",
    "RelaySGD": "the models that are still being relayed have taken their steps at the earlier rate",
    "Walkman": "its dual variables, or its copies y, hold η times a gradient",
}
PROBLEM = Problem.drawn(noise=0.0)
REACHED = 1e-7


def list_cases():
    """Return the exact variants. Walks, and those with a lossy compressor, converge slowly."""
    return [slow_unless(not (lossy(each) or walks(each)), name) for name, each in VARIANTS.items() if each.exact]


@pytest.mark.parametrize("name", list_cases())
def test_an_exact_method_stays_at_the_optimum_when_the_rate_drops(name):
    factor = 1.0  # the scheduler reads it after each step
    algorithm = VARIANTS[name]
    scheduler = functools.partial(torch.optim.lr_scheduler.LambdaLR, lr_lambda=lambda _: factor)
    algorithm = with_optimizer(algorithm, gossip.scheduled(sgd(0.3 if walks(algorithm) else 0.1), scheduler))
    x0 = torch.zeros(D, dtype=torch.float64)
    records = gossip.simulate(
        PROBLEM.gradient, algorithm, schedule_for(algorithm, "ring", "dense"), 3000, x0=x0, every=10
    )
    errors = (float((record.x - PROBLEM.optimum).abs().max()) for record in records)
    assert any(error < REACHED for error in errors)
    factor = 1e-3
    worst = max(next(errors) for _ in range(3))
    rescale = getattr(algorithm, "rescale", None)
    is_unscaled = rescale is False and not isinstance(
        algorithm, gossip.SlowMo
    )  # whose momentum vanishes at the optimum
    if is_unscaled or (type(algorithm).__name__ in LEAVES and not rescale):
        assert worst > 1e-3
    else:
        assert worst < 100 * REACHED
