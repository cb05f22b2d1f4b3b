"""D-PSGD, local SGD, gradient tracking and CHOCO-SGD, each written as a `Method`, give the built-in's models, bytes and seconds.

The law is tested over the options of `simulate`, of the command and of `wrap`. `EXCEPTIONS` lists where it does not hold.
"""

import copy
import inspect
from functools import partial

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import CosineAnnealingLR, OneCycleLR

import gossip
import graphs
from experiments.config.options import make_config
from experiments.data.partition import iid
from experiments.data.supervised.task import Supervised
from experiments.data.tasks.quadratic import quadratic
from experiments.jobs import job
from gossip.faults import Cut, Drop, Kill
from tests.support import methods, short_runs, slow_unless
from tests.support.replay import collect_warnings, needs_compiler
from tests.support.variants import COMPRESSORS, coarse
from tests.support.wrapped_threads import wrapped_in_threads

N, ROUNDS = 5, 6
SGD = partial(torch.optim.SGD, lr=0.05)
DECAYING = gossip.scheduled(partial(SGD, weight_decay=0.1), partial(CosineAnnealingLR, T_max=40))
PAIRS = {
    "D-PSGD": (methods.SteppedDPSGD, gossip.DPSGD),
    "local SGD": (methods.SteppedLocalSGD, gossip.DPSGD),
    "own step": (methods.LocalSGD, gossip.DPSGD),  # without `uses_optimizer`
    "tracking": (methods.SteppedTracking, gossip.GradientTracking),
    "CHOCO": (methods.SteppedChoco, partial(gossip.Choco, compressor=gossip.TopK(0.25), gamma=0.3)),
}
COST = gossip.Cost(gossip.work.Slow(gossip.work.Constant(0.01), 3, [1]), gossip.Links(0.005, 1e5))
GENERATOR = torch.Generator().manual_seed(0)
X = torch.randn(60, 4, generator=GENERATOR, dtype=torch.float64)
Y = (X[:, 0] > 0).long()
APART = torch.randn(N, 12, generator=GENERATOR, dtype=torch.float64)


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 6), nn.BatchNorm1d(6), nn.Dropout(0.3), nn.Tanh(), nn.Linear(6, 2))
        self.unused = nn.Parameter(torch.ones(3))

    def forward(self, x):
        return self.layers(x)


def make_neural_task(model=Net):
    return Supervised(model, (X, Y), (X, Y), iid, N, batch=4, dtype="float64")


EXEMPT = gossip.state.decay.WithoutDecay(partial(SGD, weight_decay=0.1), {"layers.0.bias", "layers.1.weight"})
OPTIONS = {
    "nothing": {"optimizer": SGD},
    "seed": {"seed": 3},
    "every": {"every": 4},
    "different starts": {"x0": APART},
    "float32": {"task": partial(quadratic, N, 12, sigma=0.1, dtype="float32")},
    "a star": {"mixing": graphs.star(N)},
    "a changing graph": {"mixing": graphs.pairwise(graphs.ring(N))},
    "a directed graph": {"mixing": graphs.exponential(N)},
    "no edges": {"mixing": graphs.solo(N)},
    "force": {"mixing": torch.eye(N, dtype=torch.float64), "force": True},
    "local steps": {"local_steps": 3, "cost": COST},
    "a function for local steps": {"local_steps": lambda round, x: 1 + round % 3, "cost": COST},
    "interval": {"interval": 0.035, "cost": COST},
    "cost": {"cost": COST},
    "one gradient in the time": {"cost": gossip.Cost(COST.work, COST.links, all_gradients=False)},
    "budget of bytes": {"rounds": None, "budget": "megabytes:0.001"},
    "budget of time": {"rounds": None, "budget": "simulated:0.3", "cost": COST},
    "kill and return": {"faults": Kill(2, round=2, back=4), "cost": COST},
    "a return with Adam": {"faults": Kill(2, round=2, back=4), "optimizer": torch.optim.Adam},
    "an interval with Adam": {"interval": 0.035, "cost": COST, "optimizer": torch.optim.Adam},
    "compiled momentum": {
        "compile": True,
        "optimizer": gossip.scheduled(partial(SGD, momentum=0.9), partial(CosineAnnealingLR, T_max=9)),
    },
    "cut": {"faults": Cut((0, 1), round=2, until=4), "mixing": graphs.complete(N)},
    "lost messages": {"faults": Drop(0.3)},
    "attack": {"attack": gossip.attacks.SignFlip((0,))},
    "wrong labels": {"attack": gossip.attacks.LabelFlip((0,)), "task": make_neural_task},
    "BatchNorm, dropout and an unused parameter": {"task": make_neural_task, "audit": False},
    "mixed buffers": {"task": make_neural_task, "buffers": "mix", "cost": COST},
    "accumulation": {"task": make_neural_task, "accumulate": 2, "label_smoothing": 0.1, "cost": COST},
    "exempt parameters": {"task": make_neural_task, "optimizer": EXEMPT},
    "compile": {"compile": True, "cost": COST, "every": 3},
    "momentum": {"optimizer": partial(SGD, momentum=0.9)},
    "Adam": {
        "optimizer": gossip.scheduled(
            partial(torch.optim.AdamW, lr=0.05), partial(OneCycleLR, max_lr=0.1, total_steps=9)
        )
    },
    "Adafactor": {"optimizer": torch.optim.Adafactor, "task": partial(make_neural_task, partial(nn.Linear, 4, 3))},
    "clipping": {"optimizer": gossip.clipped(SGD, 0.1)},
    "overlap": {"overlap": True},
    "asynchronous": {"clock": gossip.Asynchronous()},
    "live": {"clock": "live", "eager_bytes": 1000},
    "nonfinite": {"nonfinite": "skip"},
}
STEPS = "local steps", "a function for local steps", "interval", "an interval with Adam"
RESTARTS = "kill and return", "a return with Adam", "cut"
OPTIMIZERS = (
    "momentum",
    "compiled momentum",
    "Adam",
    "a return with Adam",
    "an interval with Adam",
    "Adafactor",
    "clipping",
)
# (options, methods, the refusal or None if the results differ, the reason)
EXCEPTIONS = [
    (OPTIMIZERS, ["own step"], "plain SGD", "the formulas hold the whole update"),
    (("overlap",), PAIRS, "no overlapped form", "a round has its own order of gradients and exchanges"),
    (("asynchronous", "live"), PAIRS, "has synchronous rounds", "these clocks have no rounds"),
    (("nonfinite",), PAIRS, "is not supported", "any variable may remember the NaN"),
    (("no edges",), PAIRS, "contractive", "only the built-in D-PSGD is the baseline without communication"),
    (STEPS, ["D-PSGD"], "defines no local_step", "this form has its step inside the round"),
    (
        ("different starts", *RESTARTS),
        ["CHOCO"],
        None,
        "the built-in asks whether the models are equal, without a message",
    ),
]


def simulate(make, options):
    options = {"mixing": graphs.ring(N), "rounds": ROUNDS, "optimizer": DECAYING} | options
    task = options.pop("task", partial(quadratic, N, 12, sigma=0.1, dtype="float64"))()
    records = list(gossip.simulate(task, make(optimizer=options.pop("optimizer")), **options))
    return records, {i: task.oracle.buffers[i] for i in task.oracle.buffers.workers} if hasattr(task, "oracle") else {}


def assert_same(ours, theirs):
    for one, other in zip(ours[0], theirs[0], strict=True):
        tolerance = 1e-12 if one.x.dtype == torch.float64 else 1e-5
        torch.testing.assert_close(one.x, other.x, rtol=0, atol=tolerance, equal_nan=True)
        assert (one.round, one.bits, one.messages) == (other.round, other.bits, other.messages)
        assert (one.seconds, one.loss) == pytest.approx((other.seconds, other.loss), abs=tolerance, nan_ok=True)
    torch.testing.assert_close(ours[1], theirs[1])


def test_every_option_of_simulate_is_tested():
    given = {name for options in OPTIONS.values() for name in options}
    assert inspect.signature(gossip.simulate).parameters.keys() - given == {"algorithm"}


@pytest.mark.filterwarnings("ignore:forced although incompatible")
@pytest.mark.parametrize("pair", PAIRS)
@pytest.mark.parametrize("option", [pytest.param(x, marks=needs_compiler) if "compile" in x else x for x in OPTIONS])
def test_simulation_equals_that_of_the_built_in(option, pair):
    ours, theirs = (partial(simulate, make, OPTIONS[option]) for make in PAIRS[pair])
    listed = [refusal for options, pairs, refusal, _ in EXCEPTIONS if option in options and pair in pairs]
    if listed and listed[0]:
        with pytest.raises(gossip.Incompatible, match=listed[0]):
            ours()
        return
    try:
        with collect_warnings() as expected_warnings:
            expected = theirs()
    except gossip.Incompatible:
        with pytest.raises(gossip.Incompatible):
            ours()
        return
    with collect_warnings() as warnings:
        found = ours()
    if listed:
        assert not torch.allclose(found[0][-1].x, expected[0][-1].x), "this exception is no longer needed"
        return
    assert_same(found, expected)
    assert len([text for text in warnings if " restarts, " not in text]) == len(expected_warnings)


@pytest.mark.parametrize("compressor", list(map(coarse, COMPRESSORS)), ids=lambda each: type(each).__name__)
def test_choco_equals_the_built_in_with_each_compressor(compressor):
    options = {"task": make_neural_task, "rounds": 4, "cost": COST}
    ours, theirs = (partial(make, compressor=compressor, gamma=0.1) for make in (methods.Choco, gossip.Choco))
    try:
        expected = simulate(theirs, options)
    except ValueError as error:
        pytest.skip(f"the built-in refuses it: {error}")
    assert_same(simulate(ours, options), expected)


def test_choco_gets_the_default_gamma_of_its_compressor():
    assert_same(*(simulate(partial(make, gamma=None), {}) for make in PAIRS["CHOCO"]))


COMMANDS = {
    "schedule and decay": "task=digits scheduler=cosine optimizer.weight_decay=0.1 decay_biases=false cost=wan",
    "warm-up and a final average": "task=digits warmup_steps=3 final_average=true",
    "blocks": "task=quadratic launch=blocks scheduler=cosine cost=stragglers",
    "processes with a failure": "task=quadratic launch=workers faults=rejoin faults.round=2 faults.back=4",
}
CHOICES = {
    "D-PSGD": ("SteppedDPSGD", "dpsgd", "optimizer=adamw clip=0.5"),
    "local SGD": ("SteppedLocalSGD", "dpsgd", "local_steps=2 optimizer=adam"),
    "own step": ("DPSGD", "dpsgd", ""),
    "tracking": ("SteppedTracking", "gradient_tracking", "optimizer.momentum=0.5"),
    "CHOCO": ("SteppedChoco", "choco", "compressor=sign algorithm.gamma=0.1"),
}
IN_CI = {("schedule and decay", "D-PSGD"), ("blocks", "CHOCO"), ("processes with a failure", "tracking")}


@pytest.mark.integration
@pytest.mark.parametrize(
    ("command", "pair"),
    [
        slow_unless((command, pair) in IN_CI, command, pair)
        for command in COMMANDS
        for pair in PAIRS
        if (command, pair) != ("processes with a failure", "CHOCO")  # see EXCEPTIONS
    ],
)
def test_command_records_what_it_does_for_the_built_in(command, pair, tmp_path):
    ours, theirs, options = CHOICES[pair]
    options += f" {COMMANDS[command]} n=4 rounds={ROUNDS} evaluate_every=2 dtype=float64 track=off progress=false"
    for name, choice in ("ours", f"{methods.__file__}:{ours}"), ("theirs", theirs):
        job.run(make_config([f"algorithm={choice}", *options.split()]), tmp_path / name)
    short_runs.assert_same(short_runs.rows(tmp_path / "ours"), short_runs.rows(tmp_path / "theirs"))


def train(transport, make, start, steps=ROUNDS, freezes=False, inner=SGD, **options):
    """An ordinary loop without a closure, with two parameter groups, a scheduler and clipping."""
    model = copy.deepcopy(start)
    groups = [{"params": [model[0].weight], "weight_decay": 0.1}, {"params": [model[0].bias, *model[1].parameters()]}]
    optimizer = gossip.wrap(inner(groups), make(), graphs.path(3), model=model, transport=transport, **options)
    scheduler = CosineAnnealingLR(optimizer, 10)
    for step in range(steps):
        model[0].weight.requires_grad_(not (freezes and step >= 2))
        batch = slice(10 * transport.rank + step, 10 * transport.rank + step + 4)
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(X[batch]), Y[batch]).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        optimizer.step()
        scheduler.step()
    optimizer.finish()
    return nn.utils.parameters_to_vector(model.parameters()).detach(), int(optimizer.net.meter.bits.sum())


LOOPS = {
    "plain": {},
    "local steps": {"local_steps": 4},
    "frozen later": {"freezes": True},
    "Adam": {"inner": torch.optim.AdamW, "freezes": True},
}
LOOP_EXCEPTIONS = {
    ("local steps", "D-PSGD"): "this form has no local steps",
    ("Adam", "own step"): "the formulas hold the whole update",
}


@pytest.mark.parametrize(("loop", "pair"), [(a, b) for a in LOOPS for b in PAIRS if (a, b) not in LOOP_EXCEPTIONS])
def test_wrapped_loop_equals_that_of_the_built_in(loop, pair):
    start = nn.Sequential(nn.Linear(4, 3), nn.Linear(3, 2)).double()
    ours, theirs = (
        wrapped_in_threads(3, partial(train, make=make, start=start, **LOOPS[loop])) for make in PAIRS[pair]
    )
    torch.testing.assert_close(ours, theirs, rtol=0, atol=1e-12)
