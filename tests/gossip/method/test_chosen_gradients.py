"""`samples=` and `where=` of `run.grad` and `run.loss` equal plain loops, and their counts and seconds equal closed forms."""

import logging
import math
from collections import namedtuple
from functools import partial

import pytest
import torch
from torch import nn

import experiments
import gossip
import graphs
from experiments.data.partition import dirichlet
from experiments.data.supervised.task import Supervised
from experiments.data.tasks.linear import Linear
from gossip.byzantine.attacks import LabelFlip
from tests.support import papers
from tests.support.papers import COUNTS, PROBLEM, QUIET, RATES, SCHEDULED, D, N, make, simulate
from tests.support.replay import needs_compiler
from tests.support.wrapped_threads import wrapped_in_threads

X = torch.randn(50, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()
TurnsState = namedtuple("TurnsState", "x opt turn")
SECOND = gossip.Cost(gossip.work.Constant(1.0))
SKEWED = partial(dirichlet, alpha=3.0)


def make_task(model=lambda: nn.Linear(4, 2), **options):
    return Supervised(model, (X, Y), (X, Y), SKEWED, N, **{"batch": 4, "dtype": "float64"} | options)


def ask(question, task, **options):
    """Return each worker's answer (n, d) at the initial model."""

    def round(self, s, run):
        s.x = question(s, run) + 0 * s.x

    return simulate(make(round)(), 1, task, **options).x


# -- chosen samples ----------------------------------------------------------------------------------------------------


def test_push_saga_equals_a_plain_loop_and_takes_the_time_of_its_samples(caplog):
    with caplog.at_level(logging.WARNING):
        last = simulate(papers.PushSAGA(SCHEDULED), len(RATES), graph=papers.DIRECTED, cost=SECOND)
    torch.testing.assert_close(last.x, papers.run_push_saga(), rtol=0, atol=1e-13)
    assert last.seconds == pytest.approx((max(COUNTS) + len(RATES)) / papers.BATCH)
    assert math.isfinite(last.loss)
    assert not caplog.messages


@pytest.mark.integration
@pytest.mark.parametrize("launch", ["here", "blocks"])
def test_command_runs_push_saga_and_a_solver_as_plain_loops(launch, tmp_path):
    run = partial(papers.run_command, tmp_path, launch)
    models, row = run("PushSAGA", "topology=ring")
    torch.testing.assert_close(models, papers.run_push_saga(graphs.ring(N)), rtol=0, atol=1e-13)
    assert row["gradients"] == pytest.approx(sum(COUNTS) / N + len(RATES))
    assert row["samples"] == papers.BATCH * len(RATES)
    assert row["simulated"] == pytest.approx((max(COUNTS) + len(RATES)) / papers.BATCH)

    models, row = run("Solving", "topology=star")
    expected, calls = papers.run_solving(graphs.star(N))
    torch.testing.assert_close(models, expected, rtol=0, atol=1e-12)
    assert row["gradients"] == pytest.approx(papers.BATCH * float(calls.sum()) / N)


@pytest.mark.parametrize(
    ("options", "j"),
    [({}, [2, 0, 2]), ({}, [1]), ({}, [0, 1, 2] * 4 + [1]), ({"batch": None}, [2, 0, 2])],
)
@pytest.mark.parametrize("model", [lambda: nn.Linear(4, 2), lambda: nn.Sequential(nn.Linear(4, 2), nn.Softsign())])
def test_model_gets_the_chosen_samples_with_smoothing_and_an_attackers_labels(model, options, j):
    task = make_task(model, **options)
    settings = {"attack": LabelFlip(workers=(1,)), "label_smoothing": 0.1, "accumulate": 2}
    gradients = ask(lambda s, run: run.grad(s.x, samples=j), task, **settings)
    losses = ask(lambda s, run: run.loss(s.x, samples=j), task, **settings)
    module = model().double()
    nn.utils.vector_to_parameters(task.initial(), module.parameters())
    for worker in range(N):
        index = task.partition[worker][j]
        loss = nn.functional.cross_entropy(module(X[index]), Y[index] ^ (worker == 1), label_smoothing=0.1)
        torch.testing.assert_close(losses[worker, 0], loss.detach())
        expected = nn.utils.parameters_to_vector(torch.autograd.grad(loss, list(module.parameters())))
        torch.testing.assert_close(gradients[worker], expected)


def make_weighted(task):
    task.weigh_by_samples()
    return task


def make_nodes():
    from experiments.data.models.graph_models import gcn
    from experiments.data.tasks.named_graphs import load
    from experiments.data.tasks.nodes import Nodes

    club = load("KarateClub")
    club.train_mask = torch.arange(34) % 3 == 0
    return Nodes(club, N, partial(gcn, dropout=0.0), part=torch.arange(34) // 9, dtype="float64")


TASKS = {
    "a problem": lambda: PROBLEM,
    "a weighted model": lambda: make_weighted(make_task()),
    "a summed loss": lambda: make_task(loss=nn.CrossEntropyLoss(reduction="sum")),
    "a summed loss in full batches": lambda: make_task(loss=nn.CrossEntropyLoss(reduction="sum"), batch=None),
    "a linear task": lambda: make_weighted(Linear(X.numpy(), 2.0 * Y.numpy() - 1, N, partition=SKEWED, batch=4)),
    "nodes": make_nodes,
}


@pytest.mark.parametrize("name", [*list(TASKS)[:-1], pytest.param("nodes", marks=pytest.mark.integration)])
def test_mean_over_each_sample_is_the_full_gradient(name):
    task = TASKS[name]()
    most = int(ask(lambda s, run: run.samples, task).max())

    def average(s, run):
        return sum(run.grad(s.x + 1, samples=j, where=j < run.samples) for j in range(most)) / run.samples

    torch.testing.assert_close(ask(average, task), ask(lambda s, run: run.grad(s.x + 1, full=True), task))


def test_chosen_samples_share_their_dropout_only_within_a_step():
    def round(self, s, run):
        first, second = (run.loss(0 * s.x + 1, samples=range(3)) for _ in range(2))
        s.x = torch.cat([torch.stack([first, second]), s.x[2:]])

    task = make_task(lambda: nn.Sequential(nn.Linear(4, 2), nn.Dropout()))
    one, two = (simulate(make(round)(), rounds, task).x for rounds in (1, 2))
    assert torch.equal(one[:, 0], one[:, 1])
    assert not torch.equal(one[:, 0], two[:, 0])


@pytest.mark.parametrize(
    ("options", "error", "text"),
    [
        ({"samples": [0, 3]}, IndexError, "sample 3 at worker 0, which has 3 samples"),
        ({"samples": -1}, IndexError, "sample -1 at worker 0"),
        ({"samples": 0.5}, TypeError, "needs indices"),
        ({"samples": [True]}, TypeError, "needs indices"),
        ({"samples": []}, TypeError, "at least one"),
        ({"samples": [[0]]}, TypeError, r"shape \(1, 1\)"),
        ({"samples": 0, "full": True}, TypeError, "both full=True and samples="),
        ({"where": 1.0}, TypeError, "one truth value as where="),
    ],
)
def test_bad_options_are_refused(options, error, text):
    with pytest.raises(error, match=text):
        ask(lambda s, run: run.grad(s.x, **options), PROBLEM)


def test_samples_are_refused_without_data_and_for_a_private_method():
    def round(self, s, run):
        s.x = s.x + 1
        s.x = run.grad(s.x, samples=0, where=False)

    with pytest.raises(gossip.Incompatible, match="needs a Problem with samples="):
        simulate(make(round)(), 1, gossip.Problem(lambda x, i: x.sum(), N, [0.0]))
    with pytest.raises(gossip.Incompatible, match="counts only the examples in the run's batches"):
        simulate(make(round, adds_noise=True, clip=1.0, sigma=1.0)(), 1)

    def work(transport):
        x = nn.Parameter(torch.zeros(2))
        optimizer = gossip.wrap(torch.optim.SGD([x], lr=0.1), make(round)(), graphs.path(2), transport=transport)
        x.sum().backward()
        with pytest.raises(gossip.Incompatible, match="samples=, but under wrap"):
            optimizer.step()
        return x.tolist()

    assert wrapped_in_threads(2, work) == [[0, 0]] * 2


# -- workers that are left out -----------------------------------------------------------------------------------------


def test_empty_slots_are_not_evaluated_and_cost_nothing(caplog):
    calls = []

    def task(x, workers, step):
        calls.extend(workers.tolist())
        return papers.differentiate(x, workers, step)

    cost = gossip.Cost(gossip.work.Constant((1.0, 3.0, 3.0, 3.0)))
    with caplog.at_level(logging.WARNING):
        last = simulate(papers.Cross(SCHEDULED), len(RATES), task, graph=graphs.star(N), x0=papers.X0, cost=cost)
    torch.testing.assert_close(last.x, papers.run_cross(graphs.star(N)), rtol=0, atol=1e-13)
    assert [calls.count(worker) / len(RATES) for worker in range(N)] == [4, 2, 2, 2]
    assert last.seconds == pytest.approx(len(RATES) * 2 * 3.0)
    assert not caplog.messages


def test_wrapped_loop_leaves_out_empty_slots():
    results = wrapped_in_threads(N, partial(papers.train_wrapped, papers.Cross(), graphs.star(N)))
    models, calls = zip(*results)
    torch.testing.assert_close(torch.stack(models), papers.run_cross(graphs.star(N)), rtol=0, atol=1e-13)
    assert calls[0] > 3 * len(RATES) >= max(calls[1:])


def test_worker_that_is_left_out_keeps_its_statistics_and_has_no_part_in_the_loss():
    def round(self, s, run):
        s.x = s.x - run.lr * run.grad(s.x, where=run.i == 2)

    def both(self, s, run):
        run.grad(s.x, where=run.i == 2)
        s.x = s.x - run.lr * run.grad(s.x)

    def train(method):
        task = make_task(lambda: nn.Sequential(nn.Linear(4, 2), nn.BatchNorm1d(2)))
        last = simulate(method, 1, task)
        return last, [int(task.oracle.buffers[worker]["1.num_batches_tracked"]) for worker in range(N)], task

    last, tracked, task = train(make(round)())
    assert tracked == [0, 0, 1, 0]
    assert last.loss == pytest.approx(float(task.gradient(task.initial()[None], torch.tensor([2]), 0)[1]))
    last, tracked, _ = train(make(both)())
    assert tracked == [1] * N
    assert last.loss == pytest.approx(train(gossip.DPSGD())[0].loss)


@pytest.mark.parametrize(
    ("options", "batches"), [({}, 1), ({"full": True}, COUNTS[0] / 2), ({"samples": [0] * 5}, 5 / 2)]
)
@pytest.mark.parametrize("member", ["grad", "loss"])
def test_steps_take_the_time_of_the_workers_that_are_not_left_out(member, options, batches, caplog):
    def local_step(self, s, run):
        is_awake = (run.i == 0) & (run.k != 1)
        answer = getattr(run, member)(s.x.where(is_awake, math.nan), where=is_awake, **options)
        s.x = s.x - run.lr * answer

    method = make(lambda self, s, run: None, local_step=local_step)(partial(torch.optim.SGD, lr=0.1, weight_decay=1))
    cost = gossip.Cost(gossip.work.Constant((1.0, 9.0, 9.0, 9.0)))
    with caplog.at_level(logging.WARNING):
        last = simulate(method, 3, cost=cost, local_steps=2)
    assert last.seconds == pytest.approx(2 * 2 * batches)
    assert torch.equal(last.x[1:], papers.X0.expand(N - 1, D))
    assert ["weight decay" in text for text in caplog.messages] == [True] * (member == "loss")


@pytest.mark.integration
def test_record_has_the_gradients_that_were_counted_and_no_value_without_any():
    def round(self, s, run):
        s.x = run.mix(s.x - run.lr * run.grad(s.x, where=(run.i == 0) & (run.k >= 1)))

    def own(self, s, run):
        s.x = run.mix(s.x - run.lr * s.x)

    train = partial(experiments.run, PROBLEM, rounds=3, evaluate_every=1, **QUIET)
    run = train(algorithm=make(round)())
    assert [row.get("gradients") for row in run.rows] == [0, None, 2 / N, 4 / N]
    assert math.isfinite(run["train/loss"])
    assert [row.get("gradients") for row in train(algorithm=make(own)()).rows] == [0, None, None, None]


@needs_compiler
@pytest.mark.parametrize("method", [papers.PushSAGA, papers.Cross, papers.Solving])
def test_compiled_run_takes_ordinary_rounds_with_their_seconds(method, caplog):
    train = partial(simulate, method(SCHEDULED), 3, graph=graphs.star(N), cost=SECOND)
    with caplog.at_level(logging.WARNING):
        compiled = train(compile=True)
    assert "a round uses" in caplog.text
    ordinary = train()
    assert torch.equal(compiled.x, ordinary.x)
    assert compiled.seconds == ordinary.seconds


# -- workers that take turns, and cyclic batches -------------------------------------------------------------------------


def visit(algorithm, batch=1):
    """Return the pairs of a worker and a sample that 4 workers use in 16 rounds."""
    used = set()

    def gradient(x, i, j):
        used.update((int(i), int(k)) for k in j)
        return x.expand(len(j), 1)

    problem = gossip.Problem(None, 4, torch.ones(1), gradient=gradient, samples=4, batch=batch, sampling="cyclic")
    list(gossip.simulate(problem, algorithm, graphs.path(4), 16))
    return used


def test_cyclic_sampling_is_refused_only_if_where_leaves_out_a_whole_step():
    def take_turns(self, s, run):
        s.x = run.mix(s.x - run.lr * run.grad(s.x, where=run.i == run.k % run.n))

    def skip_empty_slots(self, s, run):
        cross = sum(run.grad(x, where=e > 0) for x, e in zip(run.neighbours(s.x), run.edges))
        s.x = run.mix(s.x - run.lr * cross)

    with pytest.raises(gossip.Incompatible, match="sampling=cyclic.*sampling=reshuffle"):
        visit(make(take_turns)())
    assert len(visit(make(take_turns)(), batch=4)) == len(visit(make(skip_empty_slots)())) == 16


def test_an_algorithm_whose_workers_take_turns_visits_all_cyclic_batches():
    class Turns(gossip.DPSGD):
        def init(self, x, net):
            state = super().init(x, net)
            return TurnsState(*state, torch.arange(len(x)) == 0)

        def select_active_rows(self, state):
            return state.turn

        def communicate(self, state, net):
            state.turn.copy_(state.turn.roll(1))
            return state

    assert len(visit(Turns())) == 16
