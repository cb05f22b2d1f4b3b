"""The conformance tests ("laws") of algorithms. Each is a function of a `Case`, and a failure quotes its docstring."""

import copy
import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

import graphs
from gossip import checkpoint
from gossip.algorithm import Algorithm
from gossip.clocks.asynchronous.options import Asynchronous
from gossip.clocks.gradient import BatchGradient
from gossip.clocks.idle import has_idle_workers
from gossip.clocks.live.pair import refuse_unless_pairwise
from gossip.method_hooks import is_method, on_network
from gossip.network.network import Network
from gossip.network.skipping import choose_network
from gossip.simulation import consensus_distance
from gossip.state import tree
from gossip.state.layout import Layout
from gossip.testing import pairs
from gossip.testing.cases import Case, Problem, Run, accepted, schedules
from gossip.testing.decay import slowest_mode
from gossip.testing.laws import Broken, Laws, NotApplicable, Report, expect, expect_close, verify
from gossip.testing.probes import Borrowing, Drawing, Opaque, OwnModel, Split, Weighing
from gossip.testing.processes import wrapped
from gossip.testing.refusals import Refusals
from gossip.testing.threads import in_threads
from gossip.utils.once import in_trial

LAWS = Laws()
Cases = list[Case]
_FILTERING_HINT = (
    "A method that filters its neighbours may, by design, reject the distant models that this law starts from. If so, pass "
    'skip=["consensus", "restart"].'
)
_LAWS_THAT_COMPARE_RUNS = (
    "ownership",
    "rows",
    "placement",
    "relabelling",
    "resume",
    "exchange",
    "unread_gradient",
    "asynchronous",
    "wrap",
)
CONSEQUENCES = {  # law → the later laws that usually fail with it
    "determinism": _LAWS_THAT_COMPARE_RUNS,
    "rows": ("placement", "wrap"),
    "placement": ("wrap",),
    "resume": ("asynchronous",),
    "conservation": ("exact", "restart", "asynchronous", "live"),
    "consensus": ("rate", "exact", "restart"),
}


def check_algorithm(
    algorithm: Algorithm,
    mixing: graphs.Schedule | Tensor | graphs.Topology | None = None,
    *,
    model: nn.Module | None = None,
    processes: bool = False,
    only: Sequence[str] | None = None,
    skip: Sequence[str] = (),
) -> Report:
    """Check an algorithm against the general laws, and against every property and execution mode that its class claims.

    A law is a property that a correct algorithm must have, such as preserving the average of the models. The test cases are
    quadratics on 2 to 5 workers, in float64 on the CPU. Laws about convergence use plain SGD as the local optimizer.

    Args:
        algorithm: an instance with the options to check.
        mixing: a small graph, matrix or schedule to use instead of the built-in ones.
        model: a small module that supplies the names and shapes of the parameters; by default two layers, `body` and `head`.
        processes: also run the algorithm under `wrap` in real processes.
        only, skip: the names of the laws to check, or to leave out.

    Returns:
        The laws that hold, and those that do not apply.

    Raises:
        LawViolation: an `AssertionError` that lists every broken law, with its smallest failing case and usual cause.

    >>> import gossip
    >>> check_algorithm(gossip.DPSGD(), only=["placement", "conservation", "exact"])
    DPSGD obeys: placement, conservation
      not checked: exact (not claimed)
    """
    if not isinstance(algorithm, Algorithm):
        raise TypeError(f"algorithm must be an instance of an algorithm, such as gossip.DPSGD(), got {algorithm!r}")
    if model is None:
        model = nn.ModuleDict({"body": nn.Linear(3, 3, device="meta"), "head": nn.Linear(3, 1, device="meta")})
    layout = replace(Layout.of(model), dtype=torch.float64, device=torch.device("cpu"))
    mixings = schedules() if mixing is None else {"the given mixing": graphs.as_schedule(mixing)}
    laws = LAWS if processes else LAWS | {"wrap": LAWS["wrap"]._replace(check=_needs_processes)}
    try:
        cases = accepted(algorithm, mixings, layout)
    except graphs.Incompatible:
        if mixing is not None:
            raise
        # Robust aggregation rules need more neighbours than the default graphs have.
        cases = accepted(algorithm, {"complete(5)": graphs.as_schedule(graphs.complete(5))}, layout)
    explain = Refusals(cases).explain
    return verify(type(algorithm).__name__, cases, laws, only, skip, explain_refusal=explain, consequences=CONSEQUENCES)


def _needs_processes(case: Case) -> None:
    raise NotApplicable("needs processes=True")


def _with_variants(cases: Cases) -> Cases:
    """Return each case, plus its variants with local steps and with overlap if the algorithm supports them."""
    algorithm = cases[0].algorithm
    variants: list[dict[str, Any]] = [{}]
    if algorithm.steps_locally:
        variants.append({"local_steps": 2})
    if algorithm.overlaps:
        variants.append({"overlap": True})
    return [replace(case, **options) for case in cases for options in variants]


def _if_claimed(
    claims: Callable[[Algorithm], Any], choose: Callable[[Cases], Cases] = list
) -> Callable[[Cases], Cases]:
    """Return a selector that gives `choose(cases)` if `claims(algorithm)` is true, and no cases otherwise."""
    return lambda cases: choose(cases) if claims(cases[0].algorithm) else []


# -- every algorithm -------------------------------------------------------------------------------------------------


@LAWS.add(
    lambda cases: [*_with_variants(cases), replace(cases[0], dtype=torch.float32)],
    "x = x + y or state._replace(x=…) instead of x.add_(y); a tensor without a leading worker dimension; float64 net.weights "
    "without .to(x).",
)
def state(case: Case) -> None:
    """Every tensor of the state has a row for each worker and is updated in place, and the models stay finite."""
    run = Run(case)
    first = tree.leaves(run.state)
    models = run.models
    for when in run.advance():
        for name, leaf in tree.leaves(run.state).items():
            expect(leaf.shape[:1] in ((), (case.n,)), f"state.{name} has shape {tuple(leaf.shape)}")
            expect(first.get(name, leaf).data_ptr() == leaf.data_ptr(), f"{when}, state.{name} is a new tensor")
        expect(run.models.data_ptr() == models.data_ptr(), f"{when}, params(state) is a new tensor")
        expect(run.models.isfinite().all(), f"{when}, the models are not finite")


@LAWS.add(list, "torch.rand, random or NumPy instead of net.keys(), net.uniform(d) or net.coin(p); a global variable.")
def determinism(case: Case) -> None:
    """The same seed gives the same run, bit for bit."""
    longer = replace(case, rounds=2 * case.rounds)
    Run(longer).expect_like(Run(longer))


@LAWS.add(
    list,
    "an in-place operation on the result of grad(x), or a result that is kept without clone() across another call.",
)
def ownership(case: Case) -> None:
    """The algorithm never writes to a gradient, and does not read it after the next call of grad."""
    run = Borrowing(case)
    run.expect_like(Run(case))
    run.expect_untouched()


@LAWS.add(list, "a norm, mean or maximum over the whole tensor. Reduce along the parameters: dim=1, keepdim=True.")
def rows(case: Case) -> None:
    """Workers compute independently: compute gives a worker the same result in a subset of the workers as among all."""
    run = Run(case)
    subset = torch.arange(case.n - 1, -1, -2)
    for when in run.advance(3):
        results = []
        for workers in (subset, run.net.workers):
            grad = BatchGradient(partial(run.problem.evaluate, workers=workers, step=9))
            grad = on_network(run.algorithm, grad, run.net, run.rounds, workers)
            results.append(tree.leaves(copy.deepcopy(run.algorithm).compute(tree.take(run.state, workers), grad)))
        for name, leaf in results[1].items():
            what = f"in a step {when}, state.{name} of workers {subset.tolist()}"
            expect_close(results[0][name], leaf[subset] if leaf.ndim else leaf, what, 1e-13)


@LAWS.add(
    _with_variants,
    "rows of different workers are combined without the network, as in x.mean(0) or W @ x; len(x) instead of net.n; workers "
    "that disagree on whether to send.",
)
def placement(case: Case) -> None:
    """States and metered bytes are the same however the workers are divided among processes."""
    wanted = Run(case).history()
    blocks = [block for block in ([case.n // 2], [i for i in range(case.n) if i != case.n // 2]) if block]
    for block, found in zip(blocks, in_threads(blocks, lambda *place: Run(case, *place).history())):
        for when, snapshot in found.items():
            snapshot.expect(wanted[when].of(block), f"in the process of workers {block} {when}")


@LAWS.add(
    _with_variants,
    "special treatment of a worker id or a neighbour slot; empty slots (neighbour −1) that are not masked.",
)
def relabelling(case: Case) -> None:
    """Renumbering the workers, with their data and their graph, only renumbers the result."""
    problem = case.problem(noise=0.0)
    original = Run(case, problem=problem, network=Drawing, seed=3)
    reseeded = Run(case, problem=problem, network=Drawing, seed=4)
    before = {when: original.models.clone() for when in original.advance()}
    if not torch.equal(original.models, reseeded.after()) and vars(original.net).get("by_number"):
        raise NotApplicable("it draws random numbers by worker number")
    order = torch.tensor([*range(1, case.n, 2), *range(0, case.n, 2)])
    period = range(case.schedule.period or case.rounds)
    schedule = graphs.cycle([case.schedule(k).to_dense()[order][:, order] for k in period])
    _skip_if_incompatible(case.algorithm.check, schedule, reason="it refuses the renumbered schedule")
    run = Run(replace(case, schedule=schedule), problem=Problem(problem.h[order], problem.b[order]))
    for when in run.advance():
        expect_close(run.models, before[when][order], f"{when} in the order {order.tolist()}, a model", 1e-11)


@LAWS.add(
    _with_variants, "a counter or a tensor that is kept on the algorithm or on the network instead of in the state."
)
def resume(case: Case) -> None:
    """A run that continues from a checkpoint equals the uninterrupted run, bit for bit."""
    uninterrupted = Run(case)
    resumed = Run(case)
    uninterrupted.after(3)
    table = copy.deepcopy(checkpoint.capture_table(uninterrupted.state, uninterrupted.net, uninterrupted.rounds))
    resumed.steps = case.local_steps * checkpoint.restore(table, resumed.state, resumed.net)
    resumed.expect_like(uninterrupted)


@LAWS.add(
    list,
    "net.mean or net.gather, which are meant for metrics and are not metered. Use net.average and set averages_all = True, "
    "or net.send_to_all and set follows_rounds = True.",
)
def metering(case: Case) -> None:
    """Workers communicate only through metered messages, and the meter counts exactly the bytes that are sent."""
    run = Run(case, network=Weighing)
    net: Any = run.net
    net.begin_weighing()
    for when in run.advance():
        expect(not net.unmetered, f"{when}, the algorithm has called {net.unmetered}")
        # These flags keep a method from the clocks under which workers exchange in pairs.
        may_gather = run.algorithm.follows_rounds and not run.algorithm.overlaps and not net.averaged
        expect(
            run.algorithm.averages_all or may_gather or is_method(run.algorithm) or not net.collective,
            "the algorithm exchanges with all workers, but averages_all is False",
        )
        metered = int(net.meter.bits.sum())
        expect(metered == net.bits, f"{when}, {metered} bits are metered and {net.bits} were sent")


@LAWS.add(
    list,
    "communicate is overridden without send and receive, or lends = True although sent rows change before receive.",
)
def exchange(case: Case) -> None:
    """Calling communicate has the same effect as calling send and then receive."""
    Split(case).expect_like(Run(case), 1e-13)


# -- what the class claims -------------------------------------------------------------------------------------------


@LAWS.add(_if_claimed(lambda a: not a.reevaluates), "the class lacks reevaluates = True.")
def one_gradient(case: Case) -> None:
    """Unless the class sets reevaluates = True, compute asks only for the gradient at the worker's own model."""
    OwnModel(case).after()


@LAWS.add(
    _if_claimed(
        lambda a: not (a.reads_gradient or has_idle_workers(a))
    ),  # `Opaque` cannot follow a step of only some workers
    "reads_gradient = False, perhaps inherited, although compute uses the gradient.",
)
def unread_gradient(case: Case) -> None:
    """With reads_gradient = False, the gradient goes to the optimizer and nowhere else."""
    Opaque(case).expect_like(Run(case))


@LAWS.add(
    _if_claimed(lambda a: a.overlaps, lambda cases: [replace(case, overlap=True) for case in cases]),
    "receive overwrites the model with the received average. Add the change instead, as net.receive does.",
)
def overlap(case: Case) -> None:
    """With overlaps = True, the steps between send and receive are not lost."""
    moved = Run(case, problem=case.problem()).after()
    idle = Run(case, problem=case.flat()).after()
    expect((moved - idle).abs().max() > 1e-12, f"after {case.rounds} rounds, the gradients have had no effect")


@LAWS.add(
    _with_variants,
    "a step size that differs between the ends of an edge; a property of W that is missing in `requires`. A method that "
    "conserves nothing returns () from invariant.",
)
def conservation(case: Case) -> None:
    """Without gradients, the tensors of invariant(state) keep their sums over all workers."""
    run = Run(case.with_sgd(0.0), problem=case.flat(), x=case.apart())
    totals = _totals(run.algorithm, run.state)
    if not totals:
        raise NotApplicable("not claimed")
    for when in run.advance():
        _expect_totals(_totals(run.algorithm, run.state), totals, when)


@LAWS.add(
    _if_claimed(lambda a: a.unites and a.requires),
    "a wrong sign or too large a consensus step; a property of W that is missing in `requires`. Personalized methods set "
    "unites = False. " + _FILTERING_HINT,
)
def consensus(case: Case) -> None:
    """Without gradients, models that start apart approach each other on every schedule that is accepted."""
    _expect_approach(Run(case.with_sgd(1e-6), problem=case.flat(), x=case.apart()))


@LAWS.add(
    list, "the inherited rate(W) is the SLEM, which holds for x ← W x. Override it, and return None if it is unknown."
)
def rate(case: Case) -> None:
    """Without gradients, disagreement shrinks by the factor rate(W) per round, to within 1 % of 1 − rate(W)."""
    if _inherits_rate_of_another_send(type(case.algorithm)):
        raise NotApplicable("not claimed: the class has its own send, and no rate of its own")
    if case.algorithm.needs_asynchronous_clock is True:
        raise NotApplicable("not claimed: the algorithm has no synchronous rounds")
    claimed = case.algorithm.rate(case.schedule(0)) if case.schedule.static else None
    if claimed is None:
        raise NotApplicable("not claimed")
    if case.n == 1:
        raise NotApplicable("needs two workers")
    run = Run(case.with_sgd(0.1), problem=case.flat(), x=case.apart())
    gap = max(abs(1 - claimed), 0.005)
    models = []
    states = []
    for _ in run.advance(max(60, int(5 / gap))):
        models.append(run.models.clone())
        states.append(torch.cat([x for x in tree.leaves(run.state).values() if x.shape == run.models.shape], 1))
    expect(run.models.isfinite().all(), f"the models diverge, and rate(W) is {claimed:.5g}")

    def factor(rows: Tensor) -> float:
        return slowest_mode(rows - rows.mean(1, keepdim=True))

    distances = torch.tensor([consensus_distance(x) for x in models], dtype=torch.float64).sqrt()
    near = int((distances > 1e-3 * distances[0]).sum())  # a method may be linear only near the consensus
    starts = [0, near] if near < len(models) - 30 and distances[near] > 1e-5 else [0]
    measured = [factor(torch.stack(models[first:])) for first in starts]
    # An eigenvalue 0 of W can hide the slowest mode of the state from the models. Taking differences removes the state's limit.
    if torch.linalg.matrix_rank(case.schedule(0).to_dense(), atol=1e-12) < case.n and measured[0] < claimed:
        measured.append(factor(torch.stack(states).diff(dim=0)))
    holds = any(abs(value - claimed) <= 0.01 * gap for value in measured)
    expect(holds, f"the factor is {measured[len(starts) - 1]:.5g}, and rate(W) is {claimed:.5g}")


@LAWS.add(
    _if_claimed(lambda a: a.exact),
    "a tracked gradient or a correction whose sum is wrong from the start, or a biased method.",
)
def exact(case: Case) -> None:
    """With exact = True, a constant learning rate reaches the optimum although the workers' data differ."""
    problem = case.problem(noise=0.0)
    errors = []
    for lr in (0.1, 0.02):
        run = Run(case.with_sgd(lr), problem=problem)
        error = 1.0
        while run.rounds < 200 / lr and error < 1e6:
            previous_error = error
            error = float((run.after(20) - problem.optimum).abs().max())
            if error < 1e-6:
                return
            if 0 < abs(error - previous_error) < 1e-12:
                break
        errors.append(f"{error:.3g} after {run.rounds} rounds with lr={lr}")
    raise Broken(f"the distance to the optimum is {', and '.join(errors)}")


@LAWS.add(
    _if_claimed(lambda a: a.restarts),
    "restart keeps state that belongs to the previous graph. If that cannot be fixed, set restarts = False. "
    + _FILTERING_HINT,
)
@in_trial()  # a `Method` would note its restart
def restart(case: Case) -> None:
    """After a worker fails, the others continue, keep the sums of invariant(state), and approach each other."""
    if case.n < 3:
        raise NotApplicable("needs three workers")
    schedule = graphs.as_schedule(graphs.path(case.n - 1))
    survivors = torch.arange(1, case.n)
    _skip_if_incompatible(case.algorithm.check, schedule, reason="it refuses the remaining graph")
    run = Run(case.with_sgd(0.0), problem=case.flat(), x=case.apart())
    run.after(2)
    for optimizer in tree.optimizers(run.state).values():
        optimizer.forget()  # an outer optimizer's momentum rightly survives a restart, and would move the models
    run.restart(Network(schedule), case.apart()[survivors], survivors)
    totals = _totals(run.algorithm, run.state)
    for when in run.advance():
        _expect_totals(_totals(run.algorithm, run.state), totals, when)
    if run.algorithm.unites and run.algorithm.requires:
        _expect_approach(run)


@LAWS.add(
    _if_claimed(lambda a: a.may_be_left_out),
    "may_be_left_out = True, perhaps inherited, although the state keeps gradients or messages.",
)
def left_out(case: Case) -> None:
    """With may_be_left_out = True, a worker recovers from a gradient that is not finite."""
    run = Run(case, network=choose_network("skip", case.algorithm))
    run.after(1)
    first = torch.tensor([0])
    run.step(BatchGradient(lambda x: tuple(part.index_fill(0, first, math.nan) for part in run.evaluate(x))))
    run.after()
    for name, leaf in tree.leaves(run.state).items():
        expect(not leaf.isnan().any(), f"{case.rounds} rounds later, state.{name} still holds NaN")


@LAWS.add(
    list,
    "state about neighbours that is missing in `memory`; a counter without a leading worker dimension. A method that needs "
    "common rounds sets follows_rounds = True. One whose momentum moves the mean sets conserves_without_rounds = False.",
)
def asynchronous(case: Case) -> None:
    """Asynchronous runs resume exactly, and keep the sums of invariant(state) unless conserves_without_rounds = False."""
    clock = Asynchronous()
    updates = case.n * case.rounds
    _skip_if_incompatible(clock.check, case.algorithm, case.schedule)

    def started(case: Case, problem: Problem, x: Tensor) -> Any:
        return clock.start(copy.deepcopy(case.algorithm), problem.evaluate, case.schedule, x)

    uninterrupted = started(case, case.problem(), case.together())
    resumed = started(case, case.problem(), case.together())
    uninterrupted.advance(updates // 2)
    resumed.restore(copy.deepcopy(uninterrupted.table()))
    for run in (uninterrupted, resumed):
        run.advance(updates)
    if name := uninterrupted._shared_watch.changed:
        stepwise = started(case, case.problem(), case.together())
        for update in range(updates):
            stepwise.advance(update + 1)
        found, expected = (
            tree.leaves(run.progress.state)[name].double().view(1, 1) for run in (stepwise, uninterrupted)
        )
        expect_close(found, expected, f"with a record after every step, state.{name}, which has no rows,")
        expect_close(stepwise.models, uninterrupted.models, f"as state.{name} has no rows, a model")
    expect_close(resumed.models, uninterrupted.models, "after a checkpoint, a model")
    if case.algorithm.conserves_without_rounds:
        # A parameter server hands out its own model, so its workers must start from the same one.
        x = case.together() if case.algorithm.averages_gradients else case.apart()
        run = started(case.with_sgd(0.0), case.flat(), x)
        totals = _totals(case.algorithm, run.progress.state)
        run.advance(updates)
        _expect_totals(_totals(case.algorithm, run.progress.state), totals, f"after {updates} steps")


@LAWS.add(
    lambda cases: [replace(cases[0], schedule=graphs.as_schedule(graphs.path(3)), graph="path(3)")],
    "state about neighbours that is missing in `memory`; overlaps = True although receive overwrites the model or sends again.",
)
def live(case: Case) -> None:
    """If the algorithm supports the live clock, its pairwise exchanges in real time keep the sums of invariant(state)."""
    _skip_if_incompatible(refuse_unless_pairwise, case.algorithm)
    if not case.algorithm.conserves_without_rounds:
        raise NotApplicable("not claimed")
    algorithm = case.with_sgd(0.0).algorithm

    def totals() -> list[Tensor]:
        each = [_totals(algorithm, worker.state) for worker in workers]
        return [torch.stack(parts).sum(0) for parts in zip(*each)]

    with pairs.on_a_path(algorithm, case.apart()) as workers:
        before = totals()
        for t in range(case.rounds):
            pairs.interleave(*(reversed(workers) if t % 2 else workers))
            _expect_totals(totals(), before, f"after {3 * (t + 1)} exchanges")


@LAWS.add(lambda cases: cases[:2][-1:], "the class has no field `optimizer`, or keeps data in a global variable.")
def wrap(case: Case) -> None:
    """Under wrap, with a process for each worker, models and metered bytes are those of the simulation."""
    if case.algorithm.needs_asynchronous_clock is True:
        raise NotApplicable("it has no synchronous rounds")
    run = Run(case.with_sgd(0.05))
    trajectories, bits = zip(*wrapped(run.case, run.net.seed))
    for when, models in zip(run.advance(), torch.stack(trajectories, 1)):
        expect_close(models, run.models, f"{when}, a model")
    expect(
        list(bits) == run.net.meter.bits.tolist(), f"the workers sent {bits} bits, not {run.net.meter.bits.tolist()}"
    )


def _inherits_rate_of_another_send(cls: type) -> bool:
    """Return whether `send` is overridden below the class that defines `rate`, so that the inherited rate may not apply."""
    nearest = next(vars(base) for base in cls.__mro__ if vars(base).keys() & {"send", "rate"})
    return "rate" not in nearest


def _skip_if_incompatible(check: Callable[..., None], *arguments: Any, reason: str = "not claimed") -> None:
    """Call `check(*arguments)`, and skip the current case with `reason` if it raises `Incompatible`."""
    try:
        check(*arguments)
    except graphs.Incompatible:
        raise NotApplicable(reason) from None


def _totals(algorithm: Algorithm, state: Any) -> list[Tensor]:
    return [leaf.sum(0) for leaf in algorithm.invariant(state)]


def _expect_totals(found: list[Tensor], wanted: list[Tensor], when: str) -> None:
    for number, (now, before) in enumerate(zip(found, wanted, strict=True)):
        expect_close(now, before, f"{when}, the sum of invariant(state)[{number}]", 1e-12)


def _expect_approach(run: Run) -> None:
    """Raise `Broken` unless the consensus distance falls to 10 % of its initial value within 2,000 rounds.

    Compression errors that do not vanish leave some disagreement, so 80 % suffices for such algorithms.
    """
    first = consensus_distance(run.case.apart())
    distance = first
    while run.rounds < 2000 and distance < 1e6 * first:
        distance = consensus_distance(run.after(20))
        if distance <= (0.1 if run.algorithm.errors_vanish else 0.8) * first:
            return
    raise Broken(f"the consensus distance goes from {first:.3g} to {distance:.3g} in {run.rounds} rounds")
