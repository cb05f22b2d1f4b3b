"""Random models, optimizers and loop habits under `wrap`, against n plain models with their own optimizers and x ← W x.

The result is equal, or there is an error that the manual announces. Three ranks are on a path, so that W x is not the average.
"""

import copy
import random
import re
from collections import defaultdict
from functools import cache, partial
from typing import NamedTuple

import pytest
import torch
from torch import nn, optim

import gossip
import graphs
from tests.support import launch, made_once, slow_unless, values

N, STEPS, LATE, SEEDS = 3, 14, 11, 120
QUICK_SEEDS = 40  # the others are slow
W = graphs.metropolis(graphs.path(N)).to_dense()


class Model(nn.Module):
    def __init__(self, traits):
        super().__init__()
        self.first, self.second, self.branch = (nn.Linear(3, 3) for _ in range(3))
        self.spare, self.traits = nn.Parameter(torch.ones(2)), traits
        self.double()
        if "tied" in traits:
            self.second.weight = self.first.weight
        if "frozen" in traits:
            self.first.bias.requires_grad_(False)
        if "two precisions" in traits:  # these are then copies of the row, as half-precision parameters are
            self.first.float(), self.second.float()
        self.second.bias.lr_scale = 0.0

    def forward(self, worker, step, part=0):
        x = torch.randn(4, 3, generator=torch.Generator().manual_seed(1000 * worker + 10 * step + part))
        y = self.second(self.first(x.to(self.first.weight.dtype)).tanh()).double()
        if "branch" not in self.traits or step % 4 == worker:
            y = y + self.branch(y) * (step != 5)  # once it is used, with a gradient of zero
        return (y - x).square().mean()


class Custom(optim.Optimizer):
    """SGD, written in the ways that optimizers in the wild are."""

    def __init__(self, params, way):
        super().__init__(params, {"lr": 0.05})
        self.way, self.kept, self.boost = way, list(params), 1.0
        self.factors = {id(p): 1 / (1 + i) for i, p in enumerate(params)}
        self.memory = [p.data for p in params] if way == "kept memory" else None

    def step(self, closure=None):
        (group,) = self.param_groups
        for i, p in enumerate(self.kept if self.way == "kept list" else group["params"]):
            if p.grad is None:
                continue
            change = self.boost * group["lr"] * getattr(p, "lr_scale", 1) * self.factors.get(id(p), 1) * p.grad
            if self.way == "assigns":
                p.data = p.data - change
            else:
                (self.memory[i] if self.memory else p.data).sub_(change)


OPTIMIZERS = {
    "nesterov": partial(optim.SGD, lr=0.05, momentum=0.9, nesterov=True, weight_decay=0.1, foreach=True),
    "adamw": partial(optim.AdamW, lr=0.02, weight_decay=0.5, eps=1e-3),
    "fused": partial(optim.Adam, lr=0.02, eps=1e-3, fused=True),
    "groups": lambda ps: optim.RMSprop([{"params": ps[3:], "lr": 0.001}, {"params": ps[:3]}], eps=1e-2),
} | {way: partial(Custom, way=way) for way in ("attributes", "kept list", "kept memory", "assigns")}
ALGORITHMS = {
    "dpsgd": gossip.DPSGD(),
    "sgp": gossip.SGP(),
    "choco": gossip.Choco(compressor=gossip.Identity(), gamma=1.0),
    "allreduce": gossip.AllReduce(),
}
# Habits between backward and step, and after the step. Each takes the model and the optimizer.
BEFORE = {
    "clip": lambda m, o: nn.utils.clip_grad_norm_(m.parameters(), 0.01),
    "clamp gradients": lambda m, o: m.second.weight.grad.data.clamp_(-0.001, 0.001),
    "assign gradients": lambda m, o: setattr(m.second.weight.grad, "data", -m.second.weight.grad),
    "set the rate late": lambda m, o: o.param_groups[0].update(lr=o.param_groups[0]["lr"] / 2),
    "write a decay": lambda m, o: m.second.weight.data.mul_(0.9),
}
AFTER = {
    "write a clamp": lambda m, o: m.first.weight.data.clamp_(-0.05, 0.05),
    "write a model": lambda m, o: m.load_state_dict({k: torch.full_like(v, 0.3) for k, v in m.state_dict().items()}),
    "there and back": lambda m, o: m.branch.weight.data.add_(0.01).sub_(0.01),
    "set the rate": lambda m, o: o.param_groups[0].update(lr=o.param_groups[0]["lr"] * 0.9),
    "set an attribute": lambda m, o: setattr(o, "boost", 0.5),
    "reset moments": lambda m, o: setattr(o, "state", defaultdict(dict)),
    "reload": lambda m, o: o.load_state_dict(copy.deepcopy(o.state_dict())),
    "evaluate": lambda m, o: hasattr(o, "average_model") and o.average_model()(lambda: m(0, 0))(),
}


class Case(NamedTuple):
    traits: list
    optimizer: str
    algorithm: str
    options: dict
    habits: dict  # → the step from which the loop has it


def drawn(seed):
    draw = random.Random(seed)
    algorithm = draw.choice(["dpsgd", *ALGORITHMS])
    options = draw.choice([{}, {"local_steps": 2}, {"buckets": 2}][: {"allreduce": 1, "choco": 2}.get(algorithm, 3)])
    traits = ["tied", "frozen", "two precisions", "closure", "keep zeros"]
    traits += [] if "buckets" in options else ["branch", "accumulate"]
    habits = {name: draw.choice([0, LATE]) for name in draw.sample([*BEFORE, *AFTER], draw.randint(0, 3))}
    return Case([t for t in traits if draw.random() < 0.4], draw.choice(list(OPTIMIZERS)), algorithm, options, habits)


def announced(case):
    """Patterns of the errors that the case may end with."""
    return ["steps tensors that it kept"] * (case.optimizer == "kept memory") + [
        "was changed after the backward pass"
    ] * ("buckets" in case.options and bool(BEFORE.keys() & case.habits))


def made(case, seed):
    torch.manual_seed(seed)
    model = Model(case.traits)
    return model, OPTIMIZERS[case.optimizer](list(model.parameters()))


def practise(habits, case, model, optimizer, step):
    for name, since in case.habits.items():
        if name in habits and step >= since:
            habits[name](model, optimizer)


def backward(case, model, optimizer, worker, step):
    optimizer.zero_grad(set_to_none="keep zeros" not in case.traits)
    for part in range(1 + ("accumulate" in case.traits)):
        model(worker, step, part).backward()
    practise(BEFORE, case, model, optimizer, step)


def plain(case, seed):
    models, optimizers = zip(*(made(case, seed) for _ in range(N)))
    shared = [ps for ps in zip(*(model.parameters() for model in models)) if ps[0].requires_grad]
    for step in range(STEPS):
        for worker in range(N):
            backward(case, models[worker], optimizers[worker], worker, step)
        for ps in shared if case.algorithm == "allreduce" else ():
            grads = [p.grad for p in ps if p.grad is not None]
            for p in ps if grads else ():
                p.grad = sum(grads) / N
        for optimizer in optimizers:
            optimizer.step()
        for ps in shared if (step + 1) % case.options.get("local_steps", 1) == 0 else ():
            for p, mixed in zip(ps, torch.tensordot(W, torch.stack(ps).detach().double(), 1)):
                p.data.copy_(mixed)
        for model, optimizer in zip(models, optimizers) if step < STEPS - 1 else ():
            practise(AFTER, case, model, optimizer, step)
    return [model.state_dict() for model in models]


def wrapped(case, seed, transport):
    model, inner = made(case, seed)
    optimizer = gossip.wrap(
        inner, ALGORITHMS[case.algorithm], W, transport=transport, model=model, force=True, **case.options
    )
    try:
        loop(case, model, optimizer, transport.rank)
    except RuntimeError as error:
        if "buckets" in case.options:
            optimizer.run.buckets.exchange(
                0
            )  # receives the buckets in flight, so that the next case can use the transport
        return str(error)
    return model.state_dict()


def loop(case, model, optimizer, worker):
    for step in range(STEPS):
        closure = partial(backward, case, model, optimizer, worker, step)
        if "closure" in case.traits:
            optimizer.step(closure)
        else:
            closure()
            optimizer.step()
        if step < STEPS - 1:
            practise(AFTER, case, model, optimizer, step)


def _all(rank, size, store, seeds):
    transport = gossip.connect(rank, size, store)
    return [wrapped(drawn(seed), seed, transport) for seed in seeds]


@pytest.fixture(scope="module")
def results_of(tmp_path_factory):
    """A function that returns a seed's results by rank. The quick seeds share one launch, and the slow ones another."""

    @cache
    def results(seeds):
        run = partial(launch, _all, N, tmp_path_factory.mktemp("differential"), seeds)
        return dict(zip(seeds, zip(*values(made_once(tmp_path_factory, f"{__name__} {seeds}", run)))))

    return lambda seed: results(range(QUICK_SEEDS) if seed < QUICK_SEEDS else range(QUICK_SEEDS, SEEDS))[seed]


@pytest.mark.integration
@pytest.mark.parametrize("seed", [slow_unless(seed < QUICK_SEEDS, seed) for seed in range(SEEDS)])
def test_wrap_matches_reference_loop_or_raises_expected_error(results_of, seed):
    case = drawn(seed)
    for found, expected in zip(results_of(seed), plain(case, seed)):
        if isinstance(found, str):
            assert any(re.search(pattern, found) for pattern in announced(case)), f"{case}: {found}"
        else:
            error = 1e-5 if "two precisions" in case.traits else 1e-10
            torch.testing.assert_close(found, expected, rtol=0, atol=error, msg=lambda text: f"{case}: {text}")


@pytest.mark.integration
def test_random_cases_cover_all_loop_patterns_and_optimizers(results_of):
    compared = [drawn(seed) for seed in range(QUICK_SEEDS) if not isinstance(results_of(seed)[0], str)]
    assert {name for case in compared for name in case.habits} == {*BEFORE, *AFTER}
    assert {case.optimizer for case in compared} == OPTIMIZERS.keys() - {"kept memory"}
