"""A `Method` gives what a plain interpreter of its formulas gives, wherever it runs.

Five methods together use every member of `run`. Simulations are compared with the interpreter, and `wrap`, real processes,
resumed runs and autocast with simulations. `EXCEPTIONS` lists where the law does not hold.
"""

import contextlib
import copy
import inspect
from functools import cache, partial

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.nn.utils import parameters_to_vector
from torch.optim.lr_scheduler import LambdaLR

import experiments
import gossip
import graphs
from experiments.config.options import make_config
from experiments.data.supervised.task import Supervised
from experiments.jobs import job
from gossip.faults import Cut, Kill
from tests.support import plain_method, short_runs
from tests.support.plain_method import Outcome, interpret
from tests.support.wrapped_threads import wrapped_in_threads

N, ROUNDS, SEED, LR = 4, 5, 3, 0.05


class Tracking(gossip.Method):
    """Exchanges in `start`, and has several gradients and all kinds of exchanges in a round."""

    compressor: gossip.Compressor = gossip.RandK(0.5)

    def start(self, s, run):
        s.g = run.grad(s.x)
        s.y = run.mix(s.g)
        s.heads = 0
        s.x = s.x + 0.1 * run.randn_like(s.x)

    def round(self, s, run):
        x, y = run.mix(s.x, s.y)
        x = x - run.lr * torch.cat([(p / (1 + p.norm())).flatten() for p in run.layers(y)])
        g = run.grad(x)
        s.y, s.g = y + g - s.g, g
        differences = run.neighbours(run.compress(x)) - x
        x = x + 0.1 * run.weights @ differences.tanh()
        x = x + 0.01 * run.edges @ run.exchange(differences * run.rand_like(run.edges)[:, None])
        x = x + 0.01 * run.edges @ run.exchange(torch.stack([run.compress(row) for row in differences]))
        if run.first or run.coin(0.5):
            s.heads = s.heads + 1
            x = (x + run.average(x)) / 2
        s.x = x - run.lr * run.loss(s.x).tanh() * run.grad(s.x) * (run.i + 1) / (run.n + run.k)

    def metrics(self, s):
        return {"error": (s.y - s.g.mean(0)).square().sum(1).mean(), "heads": s.heads.mean()}


class Sleepy(gossip.Method):
    """Takes local steps with the run's optimizer. Its workers sleep, and choose whom they send to."""

    compressor: gossip.Compressor = gossip.TopK(0.25)
    uses_optimizer = True

    def start(self, s, run):
        s.anchor = s.x
        s.awake = True

    def local_step(self, s, run):
        g = run.grad(s.x) + 0.1 * run.randn_like(s.x, shared=True) + 0.1 * run.edges.sum() * (s.x - s.anchor)
        s.awake = run.rand_like(s.x[0]) < 0.7
        s.x = run.step(s.x, g) if run.first else run.step(s.x, g, where=s.awake)

    def round(self, s, run):
        is_called = run.i == run.pick(run.n)
        xs, heard = run.neighbours(s.x, to=s.awake)
        x = s.x + (run.weights * heard) @ (xs - s.x)
        wanted = (run.ids + run.i + run.k) % 3 > 0
        asked, _ = run.exchange(wanted, to=wanted)
        qs, heard = run.neighbours(run.compress(x - s.anchor), to=asked)
        x = x + 0.1 * (heard * run.rand_like(heard, shared=True)) @ qs
        replies, heard = run.exchange(torch.stack([run.compress(row - x) for row in xs]), to=wanted)
        x = x + 0.01 * heard @ replies
        change, scale = run.mix(run.compress(x - s.anchor), x[0], to=~is_called, partial=True)
        s.anchor = s.anchor + change / (1 + scale.abs())
        if run.k == 2:
            run.reset_optimizer()
        s.x = run.step(x, run.grad(x), where=is_called)

    def metrics(self, s):
        return {"awake": s.awake.sum()}


class Distilling(gossip.Method):
    """Reads its batch, the outputs of other models and all of its data. Only odd rounds take plain gradients."""

    def start(self, s, run):
        s.teacher = s.x
        s.full = run.grad(s.x, full=True)

    def local_step(self, s, run):
        if run.k == 2:  # these steps read no data
            return
        inputs, targets = run.batch
        soft = run.outputs(s.teacher, inputs).softmax(1)
        g = torch.func.grad(lambda x: F.cross_entropy(run.outputs(x, inputs), soft))(s.x) + s.full
        if run.k % 2:
            g = g + run.grad(s.x) - run.grad(s.teacher)
        s.x = s.x - run.lr * g * F.cross_entropy(run.outputs(s.x, inputs), targets)

    def round(self, s, run):
        inputs, targets = run.batch
        xs = run.neighbours(s.x)
        trust = run.edges * torch.vmap(lambda x: (-F.cross_entropy(run.outputs(x, inputs), targets)).exp())(xs)
        s.teacher = (s.x + trust @ xs) / (1 + trust.sum())
        weighted, samples = run.mix(run.samples * s.x, run.samples)
        s.x = weighted / samples
        s.full = run.grad(s.x, full=True) / (1 + run.loss(s.teacher, full=True))

    def metrics(self, s):
        return {"full": s.full.mean(0).norm()}


class Choosing(gossip.Method):
    """Chooses samples, leaves out workers and empty slots, and lets each worker take its own number of gradients."""

    def local_step(self, s, run):
        def descend(x, steps):
            for _ in range(int(steps)):
                x = x - run.lr * run.grad(x)
            return x

        j = (run.rand_like(torch.zeros(7)) * run.samples).long()
        g = run.grad(s.x, samples=j) / (1 + run.loss(s.x, samples=j[:3], where=run.i > 0))
        g = g + run.grad(0.9 * s.x, where=run.i == run.k % run.n)
        g = g + run.grad(s.x, where=run.i % 2 == run.k // 2 % 2)
        s.x = run.call(descend, s.x - run.lr * g, run.i % 3)

    def round(self, s, run):
        cross = sum(run.grad(x, where=edge > 0) for x, edge in zip(run.neighbours(s.x), run.edges))
        cross = cross + run.grad(s.x, where=run.i % 2 == run.k % 2)
        s.x = run.mix(s.x - run.lr * cross)


class ZerothOrder(gossip.Method):
    """Takes no gradient."""

    uses_optimizer = True

    def round(self, s, run):
        u = run.randn_like(s.x)
        s.x = run.step(s.x, u * (run.loss(s.x + 0.1 * u) - run.loss(s.x - 0.1 * u)) / 0.2)
        s.x = run.mix(s.x)


SGD = partial(torch.optim.SGD, lr=LR, weight_decay=0.1)
OPTIMIZERS = {
    Tracking: SGD,
    Sleepy: partial(torch.optim.Adam, lr=LR, weight_decay=0.1),
    Distilling: SGD,
    Choosing: SGD,
    ZerothOrder: partial(SGD, momentum=0.5),
}
METHODS = list(OPTIMIZERS)
GRAPH = graphs.from_edges([(0, 1), (1, 2), (1, 3), (2, 3)])  # the degrees are 1, 3, 2 and 2
GENERATOR = torch.Generator().manual_seed(0)
X = torch.randn(44, 3, generator=GENERATOR, dtype=torch.float64) + 1
Y = (X[:, 0] > 1).long()


def decay(step):
    return 1 / (1 + 0.2 * step)


SCHEDULER = partial(LambdaLR, lr_lambda=decay)


def make_model():
    return nn.Sequential(nn.Linear(3, 4, bias=False), nn.BatchNorm1d(4), nn.Tanh(), nn.Linear(4, 2))


def split_unequally(labels, n):
    return torch.arange(len(labels)).split([8, 10, 12, 14])


def make_task(dtype="float64"):
    return Supervised(make_model, (X, Y), (X, Y), split_unequally, N, batch=4, seed=SEED, dtype=dtype)


def make_algorithm(method):
    return method(optimizer=gossip.scheduled(OPTIMIZERS[method], SCHEDULER))


def count_local_steps(method):
    return 3 if method.steps_locally else 1


def weigh(*edges, absent=None):
    """Return the Metropolis weights of these edges."""
    W = graphs.metropolis(graphs.from_edges(edges, N)).to_dense()
    if absent is not None:
        W[absent] = 0
    return W


WHOLE = graphs.metropolis(GRAPH).to_dense()
CHANGING = [WHOLE, weigh((0, 2), (2, 3)), weigh((0, 1), (0, 3), (0, 2))]
DIRECTED = 0.7 * torch.eye(N, dtype=torch.float64) + 0.3 * torch.eye(N, dtype=torch.float64).roll(1, 0)
SPEEDS = gossip.Cost(gossip.work.Constant((2.0, 3.0, 6.0, 2.0)), gossip.Links(0.005, 1e5), all_gradients=True)
# The options of `simulate`, and the same in the terms of `interpret`.
SETTINGS = {
    "unequal degrees": ({}, {}),
    "a changing graph": ({"mixing": graphs.as_schedule(CHANGING)}, {"mixing": lambda k: CHANGING[k % 3]}),
    "a directed graph": ({"mixing": DIRECTED}, {"mixing": lambda k: DIRECTED}),
    "an interval": ({"local_steps": 1, "interval": 6.0, "cost": SPEEDS}, {"local_steps": [3, 2, 1, 3]}),
    "a cut link": (
        {"faults": Cut((1, 2), round=1, until=3)},
        {"mixing": lambda k: weigh((0, 1), (1, 3), (2, 3)) if 1 <= k < 3 else WHOLE, "restarts": {1: {}, 3: {}}},
    ),
    "a worker that returns": (
        {"faults": Kill(2, round=1, back=3)},
        {"mixing": lambda k: weigh((0, 1), (1, 3), absent=2) if 1 <= k < 3 else WHOLE, "restarts": {1: {}, 3: {2: 1}}},
    ),
}
# (case, methods, the refusal, the reason)
EXCEPTIONS = [
    ("a directed graph", [Tracking, Sleepy], "undirected graph", "a slot's neighbour does not hear this worker"),
    ("an interval", [Tracking, ZerothOrder], "defines no local_step", "their one step is inside the round"),
    ("wrap", [Distilling, Choosing], "[Uu]nder wrap", "the user's loop has the data"),
]
each_method = pytest.mark.parametrize("method", METHODS)


def expect_listed_refusal(case, method):
    for listed, methods, refusal, _ in EXCEPTIONS:
        if case == listed and method in methods:
            return pytest.raises(gossip.Incompatible, match=refusal)
    return contextlib.nullcontext()


def run_plainly(method, **options):
    defaults = {"mixing": lambda k: WHOLE, "rounds": ROUNDS, "local_steps": count_local_steps(method), "seed": SEED}
    rate = lambda step: LR * decay(step)  # noqa: E731
    return interpret(make_task(), method(), optimizer=OPTIMIZERS[method], rate=rate, **defaults | options)


def simulate(method, **options):
    defaults = {"mixing": GRAPH, "rounds": ROUNDS, "local_steps": count_local_steps(method), "seed": SEED}
    task = make_task()
    outcomes = []
    for record in gossip.simulate(task, make_algorithm(method), audit=False, **defaults | options):
        present = [i for i in range(N) if not record.x[i].isnan().all()]
        statistics = {i: copy.deepcopy(task.oracle.buffers[i]) for i in present}
        outcomes.append(Outcome(record.x, statistics, record.loss, record.bits, record.messages, record.metrics))
    return outcomes


simulate_once = cache(simulate)
assert_close = partial(torch.testing.assert_close, rtol=0, atol=1e-10, equal_nan=True)


def assert_same(found, expected):
    by_round = [{k: outcome._asdict() for k, outcome in enumerate(each, 1)} for each in (found, expected)]
    assert_close(*by_round)


def list_members(cls):
    """Return the public members of a class, and the keywords of its methods, as "grad" and "grad(full=)"."""
    names = {name for name in dir(cls) if not name.startswith("_")}
    return names | {
        f"{name}({parameter.name}=)"
        for name in names
        if inspect.isfunction(member := getattr(cls, name))
        for parameter in inspect.signature(member).parameters.values()
        if parameter.kind is parameter.KEYWORD_ONLY or parameter.default is not parameter.empty
    }


def test_interpreter_has_every_member_and_keyword():
    assert list_members(plain_method.Step) == list_members(gossip.Step)
    assert list_members(plain_method.Round) == list_members(gossip.Round)


def test_methods_use_every_member_and_keyword(monkeypatch):
    used = set()

    def read(run, name):
        member = object.__getattribute__(run, name)
        if name.startswith("_") or inspect.currentframe().f_back.f_globals is not globals():
            return member
        used.add(name)

        def call(*arguments, **keywords):
            used.update(f"{name}({keyword}=)" for keyword in keywords)
            return member(*arguments, **keywords)

        return call if inspect.ismethod(member) else member

    monkeypatch.setattr(plain_method.Step, "__getattribute__", read)
    for method in METHODS:
        run_plainly(method, rounds=3)
    assert used == list_members(gossip.Round)


def test_interpreter_raises_the_error_of_one_worker():
    class Failing(gossip.Method):
        def round(self, s, run):
            s.x = run.mix(s.x * (1 / (int(run.i) - 2)))

    with pytest.raises(ZeroDivisionError):
        interpret(make_task(), Failing(), lambda k: WHOLE, 1, SGD, decay)


@each_method
@pytest.mark.parametrize("setting", SETTINGS)
def test_simulation_equals_the_interpreter(setting, method):
    options, plain_options = SETTINGS[setting]
    with expect_listed_refusal(setting, method):
        found = simulate(method, **options)
        assert_same(found, run_plainly(method, **plain_options))


def train(transport, task, method, stops=(), around_step=contextlib.nullcontext, around_loss=contextlib.nullcontext):
    """Return the model, its statistics and the traffic of a loop that is built anew from its state at each of the `stops`."""
    local_steps = count_local_steps(method)
    state = None
    for first, stop in zip((0, *stops), (*stops, ROUNDS * local_steps)):
        model = copy.deepcopy(task.oracle.model)
        options = {"model": model, "transport": transport, "local_steps": local_steps, "seed": SEED}
        optimizer = gossip.wrap(OPTIMIZERS[method](model.parameters()), method(), GRAPH, **options)
        scheduler = SCHEDULER(optimizer)
        if state is not None:
            for part, saved in zip((model, optimizer, scheduler), state):
                part.load_state_dict(saved)
        for step in range(first, stop):

            def closure(model=model, optimizer=optimizer, index=task.indices[step][transport.rank]):
                optimizer.zero_grad()
                with around_loss():
                    loss = F.cross_entropy(model(task.inputs[index]), task.targets[index])
                loss.backward()
                return loss

            with around_step():
                optimizer.step(closure)
            scheduler.step()
        state = copy.deepcopy([part.state_dict() for part in (model, optimizer, scheduler)])
    optimizer.finish()
    meter = optimizer.net.meter
    x = parameters_to_vector(model.parameters()).detach()
    return x, dict(model.named_buffers()), int(meter.bits.sum()), int(meter.messages.sum())


def wrap(method, dtype="float64", **options):
    task = make_task(dtype)
    task.indices = [task.batches(torch.arange(N), step).clone() for step in range(3 * ROUNDS)]
    x, statistics, bits, messages = zip(*wrapped_in_threads(N, partial(train, task=task, method=method, **options)))
    return {
        "x": torch.stack(x),
        "statistics": dict(enumerate(statistics)),
        "bits": sum(bits),
        "messages": sum(messages),
    }


@each_method
@pytest.mark.parametrize("stops", [(), (0, 1, 2, 3, 4)], ids=["uninterrupted", "resumed at each early step"])
def test_wrapped_loop_equals_the_simulation(stops, method):
    with expect_listed_refusal("wrap", method):
        found = wrap(method, stops=stops)
        expected = simulate_once(method)[-1]
        assert_close(found, {name: getattr(expected, name) for name in found})


AUTOCAST = partial(torch.autocast, "cpu", torch.bfloat16)


@pytest.mark.parametrize("method", [Tracking, Sleepy, ZerothOrder])
def test_autocast_around_a_wrapped_step_reaches_only_the_closure(method):
    found = wrap(method, "float32", around_step=AUTOCAST)
    assert_close(found, wrap(method, "float32", around_loss=AUTOCAST), atol=1e-6)
    assert (found["x"] - simulate_once(method)[-1].x).abs().max() > 1e-4, "the closure has lost the autocast"


@pytest.mark.parametrize("method", [Tracking, Sleepy, ZerothOrder])
def test_autocast_around_a_simulation_reaches_only_the_gradient(method):
    A = X[:12].float().view(N, 3, 3)

    def simulate_within(around_run, around_loss):
        def gradient(x, workers, step):
            with around_loss():
                residuals = (A[workers] @ x[..., None])[..., 0].float() - 1
            return residuals, residuals.square().sum(1)

        with around_run():
            options = {"x0": torch.ones(3), "local_steps": count_local_steps(method)}
            return [record.x for record in gossip.simulate(gradient, make_algorithm(method), GRAPH, ROUNDS, **options)]

    nothing = contextlib.nullcontext
    assert_close(simulate_within(AUTOCAST, nothing), simulate_within(nothing, AUTOCAST), atol=1e-6)


def record(method, rounds, folder, **options):
    options |= {"local_steps": count_local_steps(method), "seed": SEED, "evaluate_every": 1, "progress": False}
    options |= {"algorithm": method(), "optimizer": OPTIMIZERS[method], "scheduler": SCHEDULER}
    return experiments.run(make_task(), graph=GRAPH, rounds=rounds, folder=folder, **options)


def select_metrics(row):
    return {key: value for key, value in row.items() if key.startswith("algorithm/")}


@pytest.mark.integration
@each_method
def test_resumed_run_equals_the_simulation(method, tmp_path):
    first = record(method, 1, tmp_path, checkpoint_every=1)
    resumed = record(method, ROUNDS, tmp_path, resume=str(first.folder))
    before_start, *rows = short_runs.rows(resumed.folder)
    expected = simulate_once(method)
    assert_close(resumed.models, expected[-1].x)
    assert_close(
        [(row["train/loss"], N * row["bits"], select_metrics(row)) for row in rows],
        [(outcome.loss, float(outcome.bits), outcome.metrics) for outcome in expected],
    )
    true_values = {"algorithm/awake": N}  # the other metrics need the data of `start`
    assert select_metrics(before_start).items() <= true_values.items()


COMMANDS = {
    Tracking: "compressor=randk",
    Sleepy: "compressor=topk optimizer=adam interval=0.035",
    Distilling: "interval=0.035",
    Choosing: "interval=0.035",
    ZerothOrder: "optimizer=momentum",
}
LAUNCHES = {"blocks": "", "workers": "faults=rejoin faults.worker=3 faults.round=1 faults.back=3"}


@pytest.mark.slow
@each_method
@pytest.mark.parametrize("launch", LAUNCHES)
def test_processes_record_what_a_simulation_does(launch, method, tmp_path):
    options = f"algorithm={__file__}:{method.__name__} {COMMANDS[method]} {LAUNCHES[launch]} n={N} topology=path"
    options += " task=digits task.model.hidden=[4] batch=128 partition=iid dtype=float64 track=off progress=false"
    options += f" rounds={ROUNDS} evaluate_every=1 scheduler=cosine optimizer.lr={LR} optimizer.weight_decay=0.1"
    options += " cost=stragglers"
    for each in "here", launch:
        job.run(make_config([*options.split(), f"launch={each}"]), tmp_path / each)
    short_runs.assert_same(short_runs.rows(tmp_path / launch), short_runs.rows(tmp_path / "here"))


class Extra(gossip.Method):
    """EXTRA (Shi et al. 2015, arXiv 1404.6264), whose first step differs from the others."""

    def start(self, s, run):
        s.old = s.g = s.mixed = torch.zeros_like(s.x)

    def round(self, s, run):
        g, mixed = run.grad(s.x), run.mix(s.x)
        x = mixed - run.lr * g if run.first else s.x + mixed - (s.old + s.mixed) / 2 - run.lr * (g - s.g)
        s.x, s.old, s.mixed, s.g = x, s.x, mixed, g


B = X[:N] * 4
FAST = partial(torch.optim.SGD, lr=0.4)


@pytest.mark.parametrize(
    ("faults", "present"),
    [
        (Cut((1, 2), round=3, until=5), [0, 1, 2, 3]),
        (Kill(2, round=3, back=6), [0, 1, 2, 3]),
        (Kill(2, round=3), [0, 1, 3]),
    ],
    ids=["a cut link", "a worker that returns", "a lost worker"],
)
def test_extra_reaches_the_optimum_after_a_failure(faults, present):
    gradient = lambda x, workers, step: x - B[workers]  # noqa: E731
    (last,) = gossip.simulate(gradient, Extra(optimizer=FAST), GRAPH, 100, x0=B[0], every=100, faults=faults)
    assert_close(last.x[present], B[present].mean(0).expand(len(present), -1), atol=1e-6)


def test_wrapped_extra_reaches_the_optimum_after_an_average():
    def descend(transport):
        x = nn.Parameter(B[0].clone())
        optimizer = gossip.wrap(FAST([x]), Extra(), GRAPH, transport=transport)
        for step in range(100):
            if step == 3:
                gossip.average_(optimizer)
            x.grad = x.detach() - B[transport.rank]
            optimizer.step()
        return x.detach()

    assert_close(torch.stack(wrapped_in_threads(N, descend)), B.mean(0).expand(N, -1), atol=1e-6)
