"""Checks the laws (conformance tests) for every algorithm, with every compressor and schedule that it accepts.

tests/support/variants.py discovers the algorithms, and each one declares what it requires and guarantees. The quick suite runs
each algorithm once or twice per law. The slow cases add every pair of values of class, compressor, flags, schedule, optimizer,
local steps, overlap and placement.
"""

import dataclasses
import functools
import itertools
import re
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest
import torch

import gossip
import graphs
from gossip import Algorithm, Incompatible, Network, Placement, checkpoint, lockstep, rng
from gossip.clocks.rounds import Rounds
from gossip.testing import check_algorithm
from tests.support import launch, slow_unless, values
from tests.support.pairwise import cover
from tests.support.placed import (
    MIDDLE,
    ROUNDS,
    SCHEDULES,
    Case,
    D,
    N,
    Pairwise,
    Problem,
    advance,
    all_cases,
    begun,
    in_a_process,
    local,
    needed,
    pairs,
    sgd,
    start,
    written,
)
from tests.support.variants import (
    ALGORITHMS,
    COMPRESSORS,
    OPTIMIZERS,
    ORDERS,
    RING,
    VARIANTS,
    WITH_ALL,
    J,
    accepts,
    adaptive,
    coarse,
    draws,
    early,
    fields,
    final,
    interchangeable,
    is_mini_batch_sgd,
    keeps_its_mean,
    lossy,
    name_for,
    on,
    on_schedules,
    options_of,
    plain,
    quick,
    schedule_for,
    settles,
    variants,
    walks,
    with_optimizer,
)

CONF = Path(__file__).parents[2] / "experiments" / "conf" / "algorithm"
each_algorithm = pytest.mark.parametrize("cls", ALGORITHMS, ids=lambda c: c.__name__)
each_variant = pytest.mark.parametrize("name", quick(VARIANTS))


def obeys(law: str, algorithm: Algorithm, schedule=None) -> bool:
    """Check a law of `gossip.testing` on eight workers, and return whether it applies. Raise if it is violated."""
    return law in check_algorithm(algorithm, schedule or schedule_for(algorithm), only=law).passed


# -- law 1 and law 8: one launch per placement runs all cases ------------------------------------------------------------


# The placement of the quick suite. tests/gossip/wrapping/test_wrap.py has each algorithm with one row per process, too.
QUICK_PLACEMENT = "3+5"
PLACEMENTS = {
    "3+5": ((6, 0, 3), (4, 1, 2, 5, 7)),
    "2×4": ((0, 1, 2, 3), (4, 5, 6, 7)),
    "8×1": tuple((i,) for i in range(N)),
    "uneven": ((6,), (0, 3, 5, 7), (4, 1, 2)),
}


def cover_pairs(factors: dict[str, list]) -> list[dict[str, Any]]:
    """Greedily choose combinations that contain every pair of values of any two factors."""
    names = list(factors)
    rows = list(itertools.product(*(range(len(factors[k])) for k in names)))

    def pairs_in(row):
        return {(a, row[a], b, row[b]) for a, b in itertools.combinations(range(len(names)), 2)}

    uncovered = set().union(*map(pairs_in, rows))
    chosen = []
    while uncovered:
        row = max(rows, key=lambda r: len(pairs_in(r) & uncovered))
        uncovered -= pairs_in(row)
        chosen.append({k: factors[k][i] for k, i in zip(names, row)})
    return chosen


@functools.cache
def cases() -> list[Case]:
    """Return all cases. The quick ones come first: two for each algorithm, and one for each compressor."""
    quick_suite = []
    slow_suite = []
    for cls in (*ALGORITHMS, Pairwise):
        algorithms = variants(cls, cls is WITH_ALL)
        seen_compressors = set()
        factors = {
            "variant": list(algorithms),
            "schedule": sorted({s for s in SCHEDULES for a in algorithms.values() if accepts(a, SCHEDULES[s])}),
            "optimizer": [name for name in OPTIMIZERS if name != "sgd"],
            "local_steps": [1, 2] if cls.steps_locally else [1],
            "overlap": [False, True] if cls.overlaps else [False],
        }
        rows = cover_pairs(factors)
        for index, row in enumerate(rows):
            algorithm = with_optimizer(algorithms[row["variant"]], OPTIMIZERS[row["optimizer"]])
            schedule = row["schedule"]
            if not accepts(algorithm, SCHEDULES[schedule]):  # D² accepts fewer graphs than exact diffusion
                schedule = name_for(algorithm)
            name = f"{row['variant']} {schedule} {row['optimizer']} steps={row['local_steps']} overlap={row['overlap']}"
            has_new_compressor = cls is WITH_ALL and type(algorithm.compressor) not in seen_compressors
            seen_compressors.add(type(getattr(algorithm, "compressor", None)))
            case = Case(name, algorithm, schedule, row["local_steps"], row["overlap"], optimizer=row["optimizer"])
            is_second = index == min(1, len(rows) - 1)  # the first has the defaults, like the float32 case
            if is_second or has_new_compressor:
                quick_suite.append(case)
            else:
                slow_suite.append(case)
        default = cls(**needed(cls))
        quick_suite.append(
            Case(f"{cls.__name__} float32", default, name_for(default, "directed", "ring"), dtype=torch.float32)
        )
    return quick_suite + slow_suite


def quick_cases() -> range:
    """Return the indices of the cases in the quick suite."""
    return range(max(index for index, case in enumerate(cases()) if case.dtype == torch.float32) + 1)


@functools.cache
def slow_cases() -> dict[str, list[int]]:
    """Return the indices of each placement's slow cases. Together with the quick ones, they cover all pairs of options."""

    def describe(run: tuple[str, int]) -> dict[str, Any]:
        placement, index = run
        case = cases()[index]
        return options_of(case.algorithm) | {
            "placement": placement,
            "writes": written(index, Placement(PLACEMENTS[placement])),
            "optimizer": case.optimizer,
            "schedule": case.schedule,
            "local_steps": case.local_steps,
            "overlap": case.overlap,
        }

    quick_runs = {(QUICK_PLACEMENT, index) for index in quick_cases()}
    runs = [
        run
        for run in cover(itertools.product(PLACEMENTS, range(len(cases()))), describe, quick_runs)
        if run not in quick_runs
    ]
    return {placement: [index for name, index in runs if name == placement] for placement in PLACEMENTS}


def merge_results(parts: list[dict], blocks) -> dict[str, Any]:
    """Merge the results of all processes, and check that they agree on scalar state."""
    leaves = {}
    for name, first in parts[0]["leaves"].items():
        if first.ndim:
            leaves[name] = first.new_empty((N, *first.shape[1:]))
            for block, part in zip(blocks, parts):
                leaves[name][list(block)] = part["leaves"][name]
        else:
            assert all(torch.equal(part["leaves"][name], first) for part in parts), name
            leaves[name] = first
    edges: dict = {}
    for part in parts:
        assert not edges.keys() & part["edges"].keys(), "two processes meter the same directed edge"
        edges |= part["edges"]
    return {"leaves": leaves, "edges": edges}


@pytest.fixture(scope="module")
def reference(tmp_path_factory):
    """Return a function that runs cases with all workers in this process. Its attribute `folder` holds their checkpoints."""
    folder = tmp_path_factory.mktemp("here")
    results = {}

    def run(indices) -> dict[int, dict]:
        missing = {index: cases()[index] for index in indices if index not in results}
        outcomes = all_cases(missing, Placement.here(N), None, folder / "none", folder)
        results.update(
            {index: merge_results([uninterrupted], [range(N)]) for index, (uninterrupted, _) in outcomes.items()}
        )
        return {index: results[index] for index in indices}

    run.folder = folder
    return run


class ProcessResults(NamedTuple):
    """The results of real processes, by the index of the case."""

    folder: Path  # holds their checkpoints
    uninterrupted: dict[int, dict]
    resumed: dict[int, dict]  # from the checkpoints of the reference


@pytest.fixture(scope="module", params=[QUICK_PLACEMENT, *(slow_unless(False, f"{p} slow") for p in PLACEMENTS)])
def processes(request, reference, tmp_path_factory):
    """Run the cases of one placement in real processes."""
    folder = tmp_path_factory.mktemp("placed")
    name = request.param.removesuffix(" slow")
    blocks = PLACEMENTS[name]
    indices = slow_cases()[name] if request.param.endswith(" slow") else quick_cases()
    reference(indices)
    selected = {index: cases()[index] for index in indices}
    outcomes = values(
        launch(in_a_process, len(blocks), folder, selected, blocks, reference.folder, folder, timeout=250)
    )
    uninterrupted = {}
    resumed = {}
    for index in selected:
        uninterrupted_parts, resumed_parts = zip(*(outcome[index] for outcome in outcomes))
        uninterrupted[index] = merge_results(uninterrupted_parts, blocks)
        if resumed_parts[0] is not None:
            resumed[index] = merge_results(resumed_parts, blocks)
    return ProcessResults(folder, uninterrupted, resumed)


def list_differences(results: dict[int, dict], expected_results: dict[int, dict]) -> list[str]:
    """Describe each state tensor and each metered edge that differs from the expected one."""
    messages = []
    for index, actual in results.items():
        case = cases()[index]
        expected = expected_results[index]
        tolerance = 1e-10 if case.dtype == torch.float64 else 1e-5
        if actual["leaves"].keys() != expected["leaves"].keys():
            messages.append(f"{case.name}: leaves {list(actual['leaves'])}, not {list(expected['leaves'])}")
            continue
        for name, expected_leaf in expected["leaves"].items():
            leaf = actual["leaves"][name]
            if not expected_leaf.numel() and not leaf.numel():  # PowerSGD's q can be empty
                continue
            scale = expected_leaf.double().abs().max().clamp(min=1)
            error = float((leaf.double() - expected_leaf.double()).abs().max() / scale)
            if not error <= tolerance:  # also if it is NaN
                messages.append(f"{case.name}: {name} differs by {error:.2g}")
        if actual["edges"] != expected["edges"]:
            unequal = [
                e
                for e in actual["edges"].keys() | expected["edges"].keys()
                if actual["edges"].get(e) != expected["edges"].get(e)
            ]
            messages.append(f"{case.name}: meter differs on edges {sorted(unequal)[:3]}")
    return messages


def test_law_1_results_are_independent_of_placement(reference, processes):
    assert list_differences(processes.uninterrupted, reference(processes.uninterrupted)) == []


def test_law_1_cases_are_nontrivial_and_cover_all_algorithms(reference):
    """Law 1 would hold trivially if the models did not move, or if nothing were sent."""
    quick_suite = [cases()[index] for index in quick_cases()]
    for case, run in zip(quick_suite, reference(quick_cases()).values(), strict=True):
        x = run["leaves"]["x"]
        assert (x - torch.linspace(-1, 1, D, dtype=x.dtype)).abs().max() > 1e-3, case.name
        assert x.isfinite().all(), case.name
        assert run["edges"], case.name
    compressors = {type(c.algorithm.compressor) for c in quick_suite if hasattr(c.algorithm, "compressor")}
    assert compressors == {type(c) for c in map(coarse, COMPRESSORS) if c.delta(D) > 0}
    for resumed in (False, True):
        indices = [n for n in quick_cases() if written(n, Placement(PLACEMENTS[QUICK_PLACEMENT])) is not resumed]
        assert {type(cases()[index].algorithm) for index in indices} == {*ALGORITHMS, Pairwise}


def test_law_8_simulation_checkpoint_resumes_in_processes(reference, processes):
    """A checkpoint of one process, restored in several, gives the result of the uninterrupted run."""
    assert list_differences(processes.resumed, reference(processes.resumed)) == []


def test_law_8_multiprocess_checkpoint_resumes_in_simulation(reference, processes):
    """A checkpoint of several processes, restored in one, gives the result of the uninterrupted run."""
    final_results = {}
    for index in [index for index in processes.uninterrupted if index not in processes.resumed]:
        case = cases()[index]
        net, state = begun(case, Placement.here(N), None)
        begin = checkpoint.restore(checkpoint.read(processes.folder / f"{index}.pt"), state, net)
        assert begin == MIDDLE
        final_results[index] = merge_results([local(advance(case, net, state, begin, ROUNDS), net)], [range(N)])
    assert list_differences(final_results, reference(final_results)) == []


# -- law 2 and law 3 -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("name", "optimizer"), quick(VARIANTS, *OPTIMIZERS))
def test_law_2_compute_is_independent_across_workers(name, optimizer):
    algorithm = with_optimizer(VARIANTS[name], OPTIMIZERS[optimizer])
    assert obeys("rows", algorithm)


@pytest.mark.parametrize(("name", "schedule"), on_schedules(VARIANTS))
def test_law_3_relabelling_the_workers_permutes_the_result(name, schedule):
    if not interchangeable(VARIANTS[name]):
        pytest.skip("workers draw numbers of their own")
    algorithm = with_optimizer(VARIANTS[name], OPTIMIZERS["momentum"])
    schedule = SCHEDULES[schedule]
    assert obeys("relabelling", algorithm, schedule)


# -- law 4 and law 5 -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("name", "schedule"), on_schedules(VARIANTS))
def test_law_4_without_gradients_sums_are_conserved_and_disagreement_shrinks(name, schedule):
    algorithm = with_optimizer(VARIANTS[name], sgd(1e-3))  # some algorithms step even with zero gradients
    net = Network(SCHEDULES[schedule], seed=1)
    initial_state = algorithm.init(start(), net)
    assert obeys("conservation", algorithm, net.schedule) == bool(algorithm.invariant(initial_state))
    distances = [consensus_distance(algorithm.params(initial_state))]
    rounds = 120 if walks(algorithm) else 40
    for _, state in lockstep(algorithm, lambda x, step: torch.zeros_like(x), net, initial_state, rounds):
        distances.append(consensus_distance(algorithm.params(state)))
    if algorithm.requires and algorithm.unites:  # the others do not promise to bring different models together
        assert distances[-1] < (0.6 if settles(algorithm) else 0.9) * distances[0]


def consensus_distance(x: torch.Tensor) -> float:
    """Return the root mean square distance of the rows from their mean."""
    return float((x - x.mean(0)).square().sum(1).mean().sqrt())


@each_algorithm
def test_law_4_conserving_algorithms_declare_an_invariant(cls):
    """An algorithm could evade law 4 by declaring no invariant. It may do so only if the sum of its models changes."""
    algorithm = cls(**needed(cls))
    net = Network(schedule_for(algorithm))
    state = algorithm.init(start(), net)
    before = algorithm.params(state).sum(0).clone()
    # Without gradients, all workers of SPICE would send the same numbers. These gradients sum to zero.
    gradients = (start() - start().mean(0)) * (cls is gossip.SPICE)
    *_, (_, state) = lockstep(algorithm, lambda x, step: gradients, net, state, 1 if cls is gossip.SPICE else 3)
    moved = (algorithm.params(state).sum(0) - before).abs().max() > 1e-12
    assert algorithm.invariant(state) or moved


RATE_CASES = [
    (name, s)
    for name, algorithm in VARIANTS.items()
    for s in SCHEDULES
    if accepts(algorithm, SCHEDULES[s]) and SCHEDULES[s].static and algorithm.rate(SCHEDULES[s](0)) is not None
]


QUICK_RATE_CASES = {case for case in dict(reversed(RATE_CASES)).items() if early(VARIANTS[case[0]])}
RATE_CASES = cover(RATE_CASES, lambda case: options_of(VARIANTS[case[0]]) | {"schedule": case[1]}, QUICK_RATE_CASES)


@pytest.mark.parametrize("case", [slow_unless(case in QUICK_RATE_CASES, case) for case in RATE_CASES], ids=str)
def test_law_4_disagreement_shrinks_at_the_declared_rate(case):
    name, schedule = case
    assert obeys("rate", VARIANTS[name], SCHEDULES[schedule])


CENTRALIZED = {k: plain(a) for k, a in VARIANTS.items() if is_mini_batch_sgd(plain(a))}


@pytest.mark.parametrize(("name", "optimizer"), quick(CENTRALIZED, sgd(), sgd(momentum=0.9, nesterov=True)))
def test_law_5_complete_averaging_matches_mini_batch_sgd(name, optimizer):
    problem = Problem.drawn()
    x = torch.nn.Parameter(torch.zeros(1, D, dtype=torch.float64))
    central = optimizer([x])
    records = gossip.simulate(
        problem.gradient, with_optimizer(CENTRALIZED[name], optimizer), graphs.static(J), 12, x0=x.detach()[0].clone()
    )
    tolerance = 1e-12 if CENTRALIZED[name].rate(J) in (None, 0) else 1e-7
    for k, record in enumerate(records):
        x.grad = problem.gradient(x.detach().expand(N, D), torch.arange(N), k).mean(0, keepdim=True)
        central.step()
        assert (record.x - x.detach()).abs().max() < tolerance


# -- law 6 ---------------------------------------------------------------------------------------------------------------


@each_variant
def test_law_6_exact_algorithms_reach_the_optimum_and_the_others_have_bounded_error(name):
    steps_rarely = VARIANTS[name].exact and walks(VARIANTS[name])  # one worker steps in a round, so let it step farther
    algorithm = with_optimizer(VARIANTS[name], sgd(0.3 if steps_rarely else 0.1))
    problem = Problem.drawn(noise=0.0)
    schedule = schedule_for(algorithm, "ring", "dense")
    x0 = torch.zeros(D, dtype=torch.float64)
    for record in gossip.simulate(problem.gradient, algorithm, schedule, 1200, x0=x0, every=20):
        error = float((record.x - problem.optimum).abs().max())
        if error < 1e-6 or (not algorithm.exact and record.round == 100):
            break
    if algorithm.exact:
        assert error < 1e-6
    else:
        # An average over all has no bias if it loses nothing. The fed-back error of a low rank shrinks with the changes.
        is_unbiased = not algorithm.requires and (
            not lossy(algorithm) or name in ("DiLoCo(LowRank)", "CompressedAllReduce(LowRank)")
        )
        assert (0 if is_unbiased else 1e-3) < error < (2 if settles(algorithm) else 3)


def test_law_6_tracking_is_exact_on_a_directed_schedule_too():
    problem = Problem.drawn(noise=0.0)
    exact = [cls(**needed(cls)) for cls in ALGORITHMS if cls.exact]
    for algorithm in (a for a in exact if not walks(a)):
        for name in ("directed", "one peer"):
            if accepts(algorithm, SCHEDULES[name]):
                algorithm = with_optimizer(algorithm, sgd(0.1))
                x0 = torch.zeros(D, dtype=torch.float64)
                for record in gossip.simulate(problem.gradient, algorithm, SCHEDULES[name], 400, x0=x0, every=10):
                    if (error := (record.x - problem.optimum).abs().max()) < 1e-6:
                        break
                assert error < 1e-6


def fixed_point(W, b, step: float, overlap: bool) -> torch.Tensor:
    """Return the fixed point of D-PSGD on f_i = h ‖x − b_i‖² / 2 with η h = `step`, from the eigenvectors of W."""
    lam, v = torch.linalg.eigh(W.to_dense())
    gain = step / (1 - lam + step) if overlap else step * lam / (1 - lam * (1 - step))
    return v @ (gain[:, None] * (v.T @ b))


BIASED = [
    (name, overlap)
    for name, overlap in ORDERS
    if VARIANTS[name].requires
    and not VARIANTS[name].exact
    and accepts(VARIANTS[name], RING)
    and settles(VARIANTS[name])
]


@pytest.mark.parametrize("order", quick(BIASED), ids=str)
def test_law_6_biased_algorithms_reach_closed_form_fixed_point(order):
    """With consensus step size γ the mixing matrix is I − γ (I − W), whatever the compressor: q = 0 at a fixed point."""
    name, overlap = order
    if adaptive(VARIANTS[name]) or walks(VARIANTS[name]):
        pytest.skip("has no such fixed point")
    algorithm = plain(VARIANTS[name])
    problem = Problem.drawn(noise=0.0, curvature=0.8)
    gamma = getattr(algorithm, "gamma", 1.0)
    W = RING(0).to_dense()
    W = torch.eye(N, dtype=torch.float64) - gamma * (torch.eye(N, dtype=torch.float64) - W)
    algorithm = with_optimizer(algorithm, sgd(0.25))
    sequential, overlapped = (fixed_point(W, problem.b, 0.2, order) for order in (False, True))
    assert (sequential - overlapped).abs().max() > 0.01
    fixed_points = (
        [overlapped] if overlap else [sequential, overlapped]
    )  # some algorithms combine while they adapt in any case
    x0 = torch.zeros(D, dtype=torch.float64)
    for record in gossip.simulate(problem.gradient, algorithm, RING, 2500, x0=x0, every=20, overlap=overlap):
        error = min(float((record.x - end).abs().max()) for end in fixed_points)
        if error < 1e-8:
            return
    raise AssertionError(f"off by {error:.2g}")


# -- law 7 ---------------------------------------------------------------------------------------------------------------

IN_PLACE_OPTIMIZERS = {
    "nesterov foreach": sgd(momentum=0.9, nesterov=True, foreach=True),
    "adam foreach": functools.partial(torch.optim.Adam, lr=0.01, weight_decay=0.1, amsgrad=True, foreach=True),
    "adamw maximize": functools.partial(torch.optim.AdamW, lr=0.01, maximize=True, foreach=True),
    "rmsprop": functools.partial(torch.optim.RMSprop, lr=0.01, momentum=0.5, centered=True, weight_decay=0.1),
}


@pytest.mark.parametrize(("name", "optimizer"), quick(VARIANTS, *IN_PLACE_OPTIMIZERS, *OPTIMIZERS))
def test_law_7_gradient_buffers_are_not_modified_or_retained(name, optimizer):
    algorithm = with_optimizer(VARIANTS[name], (OPTIMIZERS | IN_PLACE_OPTIMIZERS)[optimizer])
    assert obeys("ownership", algorithm)


@each_variant
def test_law_7_same_seed_gives_identical_results(name):
    algorithm = VARIANTS[name]
    problem = Problem.drawn()
    schedule = schedule_for(algorithm)
    first, again, other = (final(algorithm, schedule, problem, 10, seed=seed) for seed in (5, 5, 6))
    assert torch.equal(first, again)
    assert torch.equal(first, other) != (draws(algorithm) or walks(algorithm) or "p" in fields(algorithm))


@each_variant
def test_communicate_is_send_then_receive(name):
    """This also holds for algorithms that do both with `net.mix`."""
    assert obeys("exchange", VARIANTS[name])


@each_variant
def test_states_are_updated_in_place(name):
    """A round keeps the state's tensors, and allocates no new ones for it."""
    assert obeys("state", VARIANTS[name])


@pytest.mark.parametrize("cls", ALGORITHMS, ids=lambda c: c.__name__)
def test_a_step_whose_gradient_fails_can_be_repeated(cls):
    algorithm = cls(**needed(cls))
    final_results = []
    for fails in (False, True):
        net = Network(schedule_for(algorithm))
        run = Rounds(algorithm, net, algorithm.init(start(), net))
        for step in range(4):
            if fails:
                with pytest.raises(ZeroDivisionError):
                    run.step(lambda x: x / (1 // 0))
            run.step(functools.partial(Problem.drawn().gradient, workers=net.workers, step=step))
        final_results.append(run.models.clone())
    assert torch.equal(*final_results)


# -- few workers ---------------------------------------------------------------------------------------------------------


def descend_one_round_late(rate, rounds):
    """Minimize (x − 1)² / 2 from 0, with each gradient taken one step ahead of the iterate w."""
    x = w = delayed_gradient = 0.0
    for _ in range(rounds):
        gradient = x - 1
        x = w - 2 * rate * delayed_gradient
        w = w - rate * delayed_gradient
        delayed_gradient = gradient
    return x


@pytest.mark.parametrize(("order", "n"), quick(ORDERS, 1, 2))
def test_algorithms_train_with_one_and_two_workers(order, n):
    """With equal curvatures, the mean model follows gradient descent on the mean problem."""
    name, overlap = order
    algorithm = plain(with_optimizer(VARIANTS[name], sgd(0.25)))
    problem = Problem.drawn(n=n, noise=0.0, curvature=0.8)
    x = final(algorithm, on(n), problem, 10, overlap=overlap)
    assert x.shape == (n, D)
    expected = problem.b.mean(0) * (1 - (1 - 0.2) ** 10)
    is_exact = not adaptive(algorithm) and (is_mini_batch_sgd(algorithm) or keeps_its_mean(algorithm))
    if isinstance(algorithm, gossip.CompressedAllReduce):  # its gradients wait: for a round, or in the memory of errors
        is_exact = n == 1 or not lossy(algorithm)
        if overlap:
            expected = problem.b.mean(0) * descend_one_round_late(0.2, 10)
    if is_exact:
        assert (x.mean(0) - expected).abs().max() < 1e-12
    else:
        assert (x.mean(0) - problem.b.mean(0)).norm() < 0.6 * problem.b.mean(0).norm()


# -- law 9 and law 10 ----------------------------------------------------------------------------------------------------

VIOLATIONS = {
    "doubly_stochastic": graphs.static(0.9 * graphs.metropolis(graphs.ring(N)).to_dense()),
    "column_stochastic": graphs.static(graphs.uniform(graphs.star(N))),
    "row_stochastic": graphs.static(graphs.uniform(graphs.star(N)).to_dense().T),
    "symmetric": graphs.static(graphs.uniform(graphs.ring(N, directed=True))),
    "static": graphs.cycle([graphs.metropolis(graphs.ring(N)), graphs.metropolis(graphs.star(N))]),
    "contractive": graphs.static(pairs(N, (0, 1), (2, 3), (4, 5), (6, 7))),
    "nonnegative": graphs.static(1.2 * J - 0.2 * torch.eye(N, dtype=torch.float64)),
}


@pytest.mark.parametrize(
    ("algorithm", "name"),
    [pytest.param(a, p, id=f"{k} {p}") for k, a in VARIANTS.items() if early(a) for p in sorted(a.requires)],
)
def test_law_9_incompatible_schedule_error_names_property_and_remedy(algorithm, name):
    schedule = VIOLATIONS[name]
    assert getattr(schedule, name) is False
    with pytest.raises(Incompatible) as caught:
        next(gossip.simulate(Problem.drawn().gradient, algorithm, schedule, 1, x0=torch.zeros(D)))
    message = str(caught.value)
    assert type(algorithm).__name__ in message
    assert name.replace("_", " ") in message
    assert schedule.offence(name) in message
    assert ("SGP with graphs.push(topology)" if name == "symmetric" else gossip.algorithm.REMEDIES[name]) in message


GRAPH_DEPENDENT = [name for name, a in VARIANTS.items() if a.requires and a.unites]


@pytest.mark.parametrize("name", quick(GRAPH_DEPENDENT))
def test_law_9_accepted_schedules_converge_to_the_average(name):
    """`requires` must list every property without which gossip stalls or misses the average."""
    algorithm = plain(VARIANTS[name])
    x = start()
    compressed = algorithm.rate(RING(0)) is None
    if not compressed:
        tolerance = 1e-6
    elif settles(algorithm):
        tolerance = 2e-2
    else:
        tolerance = 0.3
    accepted = [schedule for schedule in VIOLATIONS.values() if accepts(algorithm, schedule)]
    for schedule in accepted or [schedule_for(algorithm, "ring")]:
        conserved = algorithm.invariant(algorithm.init(x.clone(), Network(schedule)))
        if isinstance(algorithm, gossip.PushPull) and not schedule.doubly_stochastic:
            conserved = ()  # it conserves the tracked gradients, and R leads the models to a weighted mean
        every = 100 if compressed else 10  # a coarse bound holds for a moment in a run that diverges, too
        for record in gossip.simulate(lambda x, *_: torch.zeros_like(x), algorithm, schedule, 600, x0=x, every=every):
            average = x.mean(0) if conserved else record.x.mean(0)
            error = (record.x - average).abs().max()
            if error < tolerance:
                break
        assert error < tolerance


@pytest.mark.parametrize("name", quick(GRAPH_DEPENDENT))
def test_law_9_force_warns_and_runs(name):
    algorithm = VARIANTS[name]
    for property in algorithm.requires:
        with pytest.warns(UserWarning, match=property.replace("_", " ")):
            x = run_forced(algorithm, VIOLATIONS[property])
        assert x is None or x.isfinite().all()


def run_forced(algorithm: Algorithm, schedule) -> torch.Tensor | None:
    """Run with force=True, and return the models. Return None if the algorithm needs a reverse edge that is missing."""
    try:
        return final(algorithm, schedule, Problem.drawn(), 3, force=True)
    except Incompatible as error:
        if not re.search("edge [0-9]+ → [0-9]+", str(error)):
            raise
        return None


@each_algorithm
def test_law_9_unsupported_overlap_and_local_steps_raise(cls):
    algorithm = cls(**needed(cls))
    schedule = schedule_for(algorithm)
    for option, allowed in (("overlap", cls.overlaps), ("local_steps", cls.steps_locally)):
        value = {"overlap": True, "local_steps": 2}[option]
        if allowed:
            gossip.check(algorithm, schedule, **{option: value})
            assert option != "overlap" or "With `overlap`" in cls.__doc__, "an overlapped formula must be documented"
        else:
            with pytest.raises(Incompatible, match=f"{option}={value}.*{cls.__name__}.*Set {option}="):
                gossip.check(algorithm, schedule, **{option: value})
    with pytest.raises(ValueError, match="local_steps must be .*, got 0"):
        gossip.check(algorithm, schedule, local_steps=0)


# These two are DPSGD under another clock, and EFDPSGD with other options.
FILES = sorted({*CONF.glob("*.yaml")} - {CONF / "adpsgd.yaml", CONF / "dcd_psgd.yaml"})


def configs() -> dict[str, Path]:
    from omegaconf import OmegaConf

    return {str(OmegaConf.load(path)["_target_"]): path for path in FILES}


def test_law_10_exactly_one_config_per_algorithm():
    assert sorted(configs()) == sorted(f"gossip.{cls.__name__}" for cls in ALGORITHMS)
    assert len(FILES) == len(ALGORITHMS)


@each_algorithm
@pytest.mark.filterwarnings("ignore:.*Muon gets no parameter")  # the problem is one vector
def test_law_10_config_keys_match_fields_and_config_instantiates(cls):
    from hydra.errors import InstantiationException
    from hydra.utils import instantiate
    from omegaconf import OmegaConf

    loaded = OmegaConf.load(configs()[f"gossip.{cls.__name__}"])
    loaded.pop("defaults", None)  # Hydra's choice of other files
    assert set(loaded) - {"_target_"} == {f.name for f in dataclasses.fields(cls)}
    loaded = OmegaConf.merge(loaded, needed(cls))
    compressors, optimizers = (sorted((CONF.parent / group).glob("*.yaml")) for group in ("compressor", "optimizer"))
    identity = CONF.parent / "compressor" / "identity.yaml"
    plain_sgd = CONF.parent / "optimizer" / "sgd.yaml"
    combinations = [(identity, plain_sgd)]
    if cls is WITH_ALL:  # any algorithm would do: the other groups do not depend on it
        combinations = [(c, plain_sgd) for c in compressors] + [(identity, o) for o in optimizers]
    for compressor, optimizer in combinations:
        config = {
            "algorithm": loaded,
            "optimizer": OmegaConf.load(optimizer),
            "compressor": OmegaConf.load(compressor),
        }
        try:
            algorithm = instantiate(OmegaConf.create(config).algorithm)
        except InstantiationException as error:
            if "compressor=" in str(error.__cause__):  # refused with the option and the reason
                continue
            raise
        assert isinstance(algorithm, cls)
        x = final(algorithm, schedule_for(algorithm), Problem.drawn(), 2)
        assert x.isfinite().all()


@pytest.mark.parametrize("cls", [*ALGORITHMS, *COMPRESSORS], ids=lambda cls: cls.__name__)
def test_options_accept_numpy_scalars(cls):
    """A loop over a NumPy array yields such scalars."""
    kinds = {int: np.int64, float: np.float32}
    options = {f.name: f.default for f in dataclasses.fields(cls)} | needed(cls)
    options = {name: kinds[type(v)](v) for name, v in options.items() if type(v) in kinds}
    if issubclass(cls, gossip.Algorithm):
        algorithm = cls(**options)
        assert final(algorithm, schedule_for(algorithm), Problem.drawn(), 1).isfinite().all()
    else:
        x = start()
        plain, numpy = (c(x, rng.key(0, "numpy", torch.arange(N))) for c in (cls(), cls(**options)))
        assert torch.equal(plain.dense(), numpy.dense())


def test_laws_see_every_exported_algorithm():
    names = [cls.__name__ for cls in (*ALGORITHMS, gossip.ADPSGD)]
    assert len(names) == len(gossip.algorithms.__all__)
    assert set(names) == set(gossip.algorithms.__all__)


def test_law_10_every_algorithm_and_compressor_is_exported():
    for cls in (*ALGORITHMS, *COMPRESSORS):
        assert getattr(gossip, cls.__name__) is cls
    words = {word for p in (CONF.parent / "compressor").glob("*.yaml") for word in p.read_text().split()}
    assert {f"gossip.{cls.__name__}" for cls in COMPRESSORS} <= words  # each has a config
