"""Push-Pull, RelaySGD on two trees and local Epidemic Learning against plain loops, through all entry points."""

import networkx
import pytest
import torch

import experiments
import gossip
import graphs
from experiments.config.options import make_config
from experiments.runners.trainer import build, train
from gossip.faults import Cut, Drop, Faults, Kill
from gossip.testing import check_algorithm
from gossip.utils.once import forget_warnings
from tests.support.placed import Problem, sgd
from tests.support.wrapped_threads import wrapped_in_threads

N, D, LR, ROUNDS = 7, 5, 0.05, 8
PROBLEM, WORKERS = Problem.drawn(N, D), torch.arange(N)
X0 = torch.linspace(-1, 1, D, dtype=torch.float64)
EDGES = [[i, (i + 1) % N] for i in range(N)] + [[0, 2], [0, 3], [0, 5], [4, 2]]
UNBALANCED = graphs.from_edges(EDGES, directed=True)
R, C = graphs.pull(UNBALANCED).to_dense(), graphs.push(UNBALANCED).to_dense()
LAZY_R, LAZY_C = ((M + torch.eye(N)) / 2 for M in (R, C))
EPIDEMIC = graphs.epidemic(N, 2, local=True)


def push_pull(gradient, x, R=R, C=C):
    y = g = gradient(x, 0)
    for k in range(ROUNDS):
        x = R @ (x - LR * y)
        new = gradient(x, k + 1)
        y, g = C @ y + new - g, new
    return x


def two_trees(gradient, x, parent=lambda i: (i - 1) // 2):
    """Each element is the mean of the workers' stepped elements, one round late for each worker between them in its tree."""
    hops = dict(networkx.shortest_path_length(networkx.Graph([(parent(i), i) for i in range(1, N)])))
    history = [x] * N
    for k in range(ROUNDS):
        history.append(x - LR * gradient(x, k))
        x = torch.zeros_like(x)
        for i in range(N):
            for j in range(N):
                for half, distance in enumerate((hops[i][j], hops[N - 1 - i][N - 1 - j])):
                    x[i, half::2] += history[-max(1, distance)][j, half::2] / N
    return x


def epidemic(gradient, x):
    for k in range(ROUNDS):
        stepped = x - LR * gradient(x, k)
        x = torch.stack([stepped[row != 0].mean(0) for row in EPIDEMIC(k).to_dense()])
    return x


DIRECTED = f"algorithm=push_pull topology=edges topology.directed=true topology.edges={EDGES}".replace(", ", ",")
DOUBLE = "algorithm=relay_sgd topology=double_tree"
CASES = {
    "push-pull": (gossip.PushPull(sgd(LR)), UNBALANCED, DIRECTED, push_pull),
    "push weights": (gossip.PushPull(sgd(LR)), C, f"{DIRECTED} weights=push", push_pull),
    "given matrices": (
        gossip.PushPull(sgd(LR), LAZY_R, LAZY_C),
        UNBALANCED,
        f"{DIRECTED} algorithm.pull={LAZY_R.tolist()} algorithm.push={LAZY_C.tolist()}".replace(", ", ","),
        lambda *given: push_pull(*given, LAZY_R, LAZY_C),
    ),
    "two trees": (gossip.RelaySGD(sgd(LR)), graphs.double_tree(N), DOUBLE, two_trees),
    "the paper's trees": (
        gossip.RelaySGD(sgd(LR)),
        graphs.double_tree(N, relay=True),
        f"{DOUBLE} topology.relay=true",
        lambda *given: two_trees(*given, lambda i: i // 2),
    ),
    "epidemic": (gossip.DPSGD(sgd(LR)), EPIDEMIC, "recipe=epidemic schedule.local=true", epidemic),
}


def final(algorithm, mixing, rounds=ROUNDS, problem=PROBLEM, **options):
    *_, last = gossip.simulate(problem.gradient, algorithm, mixing, rounds, x0=X0, every=rounds, **options)
    return last.x


@pytest.mark.parametrize("name", CASES)
def test_simulate_wrap_and_command_match_a_plain_loop(name):
    algorithm, mixing, command, loop = CASES[name]
    wanted = loop(lambda x, k: PROBLEM.gradient(x, WORKERS, k).clone(), X0.repeat(N, 1))
    assert (final(algorithm, mixing) - wanted).abs().max() < 1e-12

    def work(transport):
        x = torch.nn.Parameter(X0.clone())
        plain = algorithm._copy_with(optimizer=gossip.sgd)
        optimizer = gossip.wrap(torch.optim.SGD([x], lr=LR), plain, mixing, transport=transport)
        for step in range(ROUNDS):
            x.grad = PROBLEM.gradient(x.detach()[None], WORKERS[[transport.rank]], step)[0]
            optimizer.step()
        return x.detach().clone()

    assert (torch.stack(wrapped_in_threads(N, work)) - wanted).abs().max() < 1e-12

    common = f"task=random_quadratic dtype=float64 n={N} rounds={ROUNDS} optimizer.lr={LR} cost=wan"
    config = make_config(f"{command} {common}".split())
    setup = build(config)
    wanted = loop(lambda x, k: setup.task.gradient(x, WORKERS, k)[0].clone(), setup.task.initial().repeat(N, 1))
    assert (train(config, setup, lambda _: None, keep=1) - wanted).abs().max() < 1e-12


@pytest.mark.integration
def test_run_takes_an_unbalanced_topology_for_push_pull(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    data = (torch.linspace(0, 1, 56).view(28, 2), torch.arange(28) % 2)
    options = {"algorithm": "push_pull", "rounds": 2, "batch": 2, "track": "off"}
    results = [experiments.run("logreg", data, data, graph=graph, **options) for graph in (UNBALANCED, C)]
    assert torch.allclose(results[0].models, results[1].models)


@pytest.mark.parametrize("faults", [None, Faults([Drop(0.2)]), Faults([Kill(6, 5)])], ids=["none", "drop", "kill"])
def test_push_pull_reaches_the_optimum_of_skewed_quadratics(faults):
    x = final(gossip.PushPull(sgd(0.1)), UNBALANCED, 350, Problem(PROBLEM.h, PROBLEM.b), faults=faults)
    alive = N - 1 if faults and isinstance(faults.events[0], Kill) else N
    x, h, b = x[:alive], PROBLEM.h[:alive], PROBLEM.b[:alive]
    assert (x - (h * b).sum(0) / h.sum(0)).abs().max() < 1e-9


@pytest.mark.parametrize("name", ["push-pull", "two trees"])
def test_conformance_on_the_special_graph(name):
    algorithm, mixing, *_ = CASES[name]
    assert check_algorithm(algorithm, mixing=R if name == "push-pull" else mixing)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"pull": C}, "pull must be row stochastic"),
        ({"push": R}, "push must be column stochastic"),
        ({"pull": [[1]]}, "for 1 workers, but the graph has 7"),
        ({"pull": C.T}, "no edge 1 → 0"),
    ],
)
def test_push_pull_rejects_unsuitable_matrices(options, message):
    with pytest.raises(ValueError, match=message):
        final(gossip.PushPull(**options), UNBALANCED)


@pytest.mark.parametrize(("n", "d"), [(3, 2), (16, 1), (16, 9)])
def test_two_trees_send_the_elements_of_one_tree(n, d):
    net, algorithm = gossip.Network(graphs.as_schedule(graphs.double_tree(n))), gossip.RelaySGD()
    algorithm.communicate(algorithm.init(torch.zeros(n, d), net), net)
    assert net.meter.bits.sum() == 2 * (n - 1) * 32 * (d + min(2, d))


@pytest.mark.parametrize("fault", [Kill(3, 2), Cut((0, 1), 2, 5)], ids=["kill", "cut"])
def test_two_trees_do_not_relay_in_the_cycles_that_a_failure_leaves(fault):
    with pytest.raises(gossip.Incompatible, match="tree"):
        final(gossip.RelaySGD(), graphs.double_tree(N), faults=Faults([fault]))


def test_drift_gets_a_note_and_other_refusals_name_force(caplog):
    forget_warnings()
    final(gossip.DPSGD(), EPIDEMIC)
    assert caplog.text.count("the mean of the models drifts") == 1
    for algorithm, mixing in ((gossip.DPSGD(), R), (gossip.GradientTracking(), EPIDEMIC)):
        with pytest.raises(gossip.Incompatible, match="drifts, set force=True"):
            final(algorithm, mixing)
