"""`plan`, which measures a run and ranks the ways to train, and its result `Planned`, which applies the best one."""

from collections.abc import Iterator, Mapping
from copy import copy
from dataclasses import dataclass, field, replace
from functools import partial
from statistics import median
from typing import Any

import torch
from torch import nn

import graphs
from gossip.clocks.live.checks import edges_of
from gossip.clocks.live.pair import refuse_unless_pairwise
from gossip.cost.compute import Constant
from gossip.cost.measured import exchanges, links
from gossip.cost.model import Cost
from gossip.devices import CPU
from gossip.network.transports.connecting import connect
from gossip.network.transports.transport import Transport
from gossip.planning import ranking
from gossip.planning.candidates import METHODS, UNTUNED_RIVAL, Choice, choices, retime
from gossip.planning.profile import Loss, measure_heterogeneity, time_exchange, time_gradient, trained
from gossip.planning.ranking import FASTER
from gossip.planning.seconds import Profile
from gossip.planning.slowdown import UNKNOWN
from gossip.wrapping.build import wrap
from gossip.wrapping.options import WrapOptions, check_algorithm, check_values, fill_defaults, select_options
from graphs import Topology, as_schedule


@dataclass(frozen=True)
class Planned:
    """The result of `plan`. Print it to see the choices and the reasons for their order.

    `planned.wrap(optimizer)` applies the best choice with its options. `algorithm, mixing = planned` gives the best of the
    choices that need no option of `gossip.wrap`.

    Attributes:
        choices: all choices, with the fastest first.
        cost: the measured seconds of steps and messages.
        bytes: the size of the model in bytes.
        profile: the other measurements, such as `profile.heterogeneity`.
        chosen: the choice that `wrap` has applied; None until `wrap` is called.
    """

    choices: tuple[Choice, ...]
    cost: Cost
    bytes: float
    profile: Profile = Profile()
    chosen: Choice | None = field(default=None, init=False, compare=False)
    _adaptive: bool = field(default=False, init=False, compare=False, repr=False)
    _transport: Transport | None = field(default=None, kw_only=True, compare=False, repr=False)

    def __iter__(self) -> Iterator[Any]:
        return iter((self._plain.algorithm, self._plain.mixing))

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_transport": None}  # connections cannot be stored

    @property
    def _plain(self) -> Choice:
        """The best choice that needs no options of `wrap`."""
        return next(c for c in self.choices if not c.options)

    def __str__(self) -> str:
        """Return a table with the best choice of each method and the best choice without options, followed by advice."""
        best = self.choices[0]
        adaptive = min(self.choices, key=lambda c: c.adaptive_score)
        best_by_method = {c.method: c.name for c in reversed(self.choices)}
        rows = [c for c in self.choices if c.name in (*best_by_method.values(), self._plain.name, adaptive.name)]
        width = max(len(c.name) for c in rows)
        lines = [f"{'':{width}}{'ms a step':>12}{'slowdown':>10}{'in all':>10}"]
        for c in rows:
            step = 1e3 * c.seconds / c.local_steps
            lines.append(f"{c.name:{width}}{step:>12.4g}{c.slowdown:>10.2f}{1e3 * c.score:>10.4g}")
        if len(self.choices) == 1:
            return "\n".join(lines)
        heterogeneity = self.profile.heterogeneity
        lines.append("")
        if heterogeneity is None:
            lines.append(f"The workers' gradients could not be compared, so a heterogeneity of {UNKNOWN} is assumed.")
        else:
            lines.append(
                f"The heterogeneity of the workers' gradients is {heterogeneity:.2f}, where 0 means identical data."
            )
        reason = "they differ by less than the error of the predicted slowdown, or than tuning may gain"
        gossiping = {ranking.get_family(c.name) for c in self.choices if c.graph}
        lines += ranking.describe_ranking(best.name, self._estimate_spans(), gossiping, "SGD", reason)
        if best.graph:
            lines.append(UNTUNED_RIVAL)
        if adaptive is not best:
            lines.append(f"Best guess with Adam and the like: {adaptive.name}.")
        lines.append(ranking.NOT_RANKED)
        if best.options:
            lines.append(f"planned.wrap(optimizer) applies the best. Best without options of wrap: {self._plain.name}.")
        return "\n".join(lines)

    def _estimate_spans(self) -> dict[str, ranking.Span]:
        """Return each method's range of seconds, with SGD, for as much progress as one all-reduce step makes."""
        without_waiting = ranking.compute_share_without_waiting(self.cost, self.choices[0].mixing.n)
        spans = []
        for c in self.choices:
            has_outer = c.algorithm.get_outer_optimizer() is not None
            least, most = ranking.estimate_span(c.seconds / c.local_steps, c.slowdown, has_outer)
            if c.algorithm.steps_locally:
                least *= without_waiting
            spans.append((c.name, ranking.Span(least, most)))
        return ranking.merge_spans(spans)

    def wrap(self, optimizer: torch.optim.Optimizer, **options: Any) -> Any:
        """Call `gossip.wrap` with the best choice for this optimizer, and return the result. Every process must call this.

        An optimizer with `betas` or `eps` counts as adaptive, like Adam. Choices that cannot run with the given options are
        passed over. `chosen` then holds the one that was applied.

        Args:
            optimizer: any torch optimizer over this worker's parameters.
            options: keyword arguments of `gossip.wrap`. `local_steps` and `overlap` replace the plan's. The transport is the one
                given to `plan`.
        """
        if self._transport is not None and not {"transport", "process_group", "timeout"} & options.keys():
            options["transport"] = self._transport
        adaptive = bool({"betas", "eps"} & getattr(optimizer, "defaults", {}).keys())

        def sort_key(choice: Choice) -> tuple[int, float]:
            mismatches = 0
            for name in ("local_steps", "overlap"):
                planned = getattr(choice, name)
                mismatches += options.get(name, planned) != planned
            return mismatches, _score(choice, adaptive)

        ranked = sorted(self.choices, key=sort_key)
        # If no choice fits, `wrap` raises an error that explains what is wrong with the options.
        choice = next((c for c in ranked if _is_compatible(c, optimizer, options)), None) or self._plain
        wrapped = wrap(optimizer, choice.algorithm, choice.mixing, **choice.options | options)
        # `replan` compares with this choice. The dataclass stays frozen, to protect the measurements.
        vars(self).update(chosen=choice, _adaptive=adaptive)
        return wrapped

    def replan(self, report: Mapping[str, float], transport: Transport | None = None) -> str | None:
        """If another choice would now be 1.2 times as fast, return a sentence that says what has changed. Otherwise None.

        Every process passes the `report()` of its wrapped optimizer, at the same step, and all get the same answer. If a worker
        waited longer for a neighbour than predicted, the link from that neighbour is taken to be slower by the difference. The
        method does not switch to the other choice. Unless `wrap` was called, it compares only the choices that need no options.
        """
        if "rounds timed" not in report:
            raise ValueError(
                "replan needs the timings of synchronous rounds, but the report has no rounds (a live optimizer has none). Call "
                "gossip.plan before the next wrap, to measure the links again."
            )
        transport = transport or connect()
        rounds = max(1, report["rounds timed"])
        waited = {j: report.get(f"seconds waited for {j}", 0.0) / rounds for j in range(transport.size)}
        advice = self.replanned(transport.gather(waited))
        return transport.deal([advice] * transport.size, "replan: say whether another choice is faster")

    def replanned(self, waits: list[dict[int, float]]) -> str | None:
        """Return the advice of `replan`, given the seconds per round `waits[i][j]` that worker i waited for worker j."""
        n = len(waits)
        current = self.chosen or self._plain
        compute = current.local_steps * self.cost.first_steps(n)
        latency = torch.as_tensor(self.cost.links.latency, dtype=torch.float64).expand(n, n).clone()
        worst_delay: tuple[float, int, int] = (0.0, 0, 0)
        for i, worker_waits in enumerate(waits):
            j = max(worker_waits, key=lambda j: worker_waits[j])
            late = sum(worker_waits.values()) - max(0.0, current.seconds - float(compute[i]))
            if late > 0 and j != i:
                latency[j, i] += late
                worst_delay = max(worst_delay, (late, j, i))
        late, j, i = worst_delay
        if late < (FASTER - 1) * current.seconds:  # no round has become so much longer
            return None
        cost = replace(self.cost, links=replace(self.cost.links, latency=latency.tolist()))
        score = partial(_score, adaptive=self._adaptive)
        best = min((c for c in choices(cost, n, self.bytes, self.profile) if self.chosen or not c.options), key=score)
        speedup = score(retime(current, cost, self.bytes, self.profile)) / score(best)
        if speedup < FASTER:
            return None
        return (
            f"Worker {i} waits {1e3 * late:.3g} ms a round longer for worker {j} than was measured at the start. {best.name} "
            f"would now be {speedup:.2g} times as fast as {current.name}."
        )


def _score(choice: Choice, adaptive: bool) -> float:
    return choice.adaptive_score if adaptive else choice.score


def _is_compatible(choice: Choice, optimizer: torch.optim.Optimizer, options: Mapping[str, Any]) -> bool:
    """Return whether `wrap` accepts a choice with this optimizer and these options."""
    checked = fill_defaults(WrapOptions, select_options(WrapOptions, {**choice.options, **options}))
    schedule = as_schedule(choice.mixing)
    try:
        check_values(checked)
        check_algorithm(checked, choice.algorithm, schedule)
        if checked["clock"] == "live":
            refuse_unless_pairwise(choice.algorithm)
            edges_of(schedule)
    except ValueError:
        return False
    return not (isinstance(optimizer, torch.optim.SparseAdam) and choice.algorithm.reads_gradient)


def plan(
    model: nn.Module,
    batch: Any,
    transport: Transport | None = None,
    *,
    loss: Loss | None = None,
    seconds: float = 0.5,
) -> Planned:
    """Measure step times, link speeds and gradient heterogeneity, and choose how to train. Every process must call this.

    .. math:: \\min_{\\mathrm{choices}} \\frac{τ}{H} \\, s

    τ is the time of a round of H local steps, according to the cost model. The slowdown s estimates how many times more steps a
    choice needs than an all-reduce, for the same accuracy. It grows with the time until a worker's gradient reaches the others,
    and with the difference between the workers' gradients. That difference is measured on the two halves of each batch, at rank
    0's weights. The formula for s is fitted to small networks and is rough, so the printed plan says which methods it cannot
    rank. `gossip-sgd plan` makes short pilot runs on the task itself.

    The choices are the fastest all-reduce, PowerSGD, local SGD, DiLoCo, D-PSGD, CHOCO and corrected CHOCO, on several graphs,
    with up to 32 local steps, overlap and 16-bit messages.

    Args:
        model: this worker's model. Neither its parameters nor its buffers change.
        batch: a random batch of this worker's data, as `loss(model, batch)` takes it; without `loss`, the inputs, or a tuple that
            begins with them.
        transport: the processes; `connect()`'s if None.
        loss: the training loss. If None, the sum of the model's outputs is timed, and gradients are compared by cross-entropy or
            the squared error where the batch's second part holds targets.
        seconds: roughly how long each kind of exchange is measured.

    >>> import gossip, tempfile                        # a single worker; under torchrun `connect()` needs no arguments
    >>> transport = gossip.connect(0, 1, f"file://{tempfile.mkdtemp()}/store")
    >>> model = nn.Linear(4, 2)
    >>> planned = gossip.plan(model, torch.ones(8, 4), transport)
    >>> optimizer = planned.wrap(torch.optim.SGD(model.parameters(), lr=0.1), model=model)
    >>> planned.chosen.name, optimizer.local_steps
    ('one worker', 1)
    >>> gossip.disconnect()
    """
    user_transport = transport
    transport = transport or connect()
    saved_counters = {
        name: copy(getattr(transport, name))
        for name in ("messages", "bytes", "rounds", "waited", "waited_for", "exchanging")
    }
    parameters = trained(model)
    itemsize = max([4, *(p.element_size() for p in parameters)])  # `wrap` sends rows of float32 at least
    n = transport.size
    d = sum(p.numel() for p in parameters)
    device = parameters[0].device if parameters else CPU
    step_seconds = transport.gather(time_gradient(model, batch, loss))
    profile = Profile(itemsize, [tuple(p.shape) for p in parameters])
    measured_links = graphs.Links()
    if n > 1:
        busy = _measure_busy_seconds(d, device, transport)
        profile = replace(profile, busy=busy, heterogeneity=measure_heterogeneity(model, batch, loss, transport))
        measured_links = links(exchanges(transport, seconds))
    through_gloo = transport.staged or device.type == "cpu"  # under NCCL, overlap hides only the first hop
    cost = Cost(Constant(step_seconds), measured_links, relay=through_gloo)
    bytes = float(itemsize * d)
    agreed = _agree_on_choices(choices(cost, n, bytes, profile), transport)
    vars(transport).update(saved_counters)  # so that a report on this transport is of training alone
    return Planned(agreed, cost, bytes, profile, _transport=user_transport)


def _measure_busy_seconds(d: int, device: torch.device, transport: Transport) -> dict[str, float]:
    """Measure each method's processor time per exchange, for `Profile.busy`.

    The measured link times already include the work of D-PSGD, so its time is subtracted.
    """
    gathered = transport.gather({name: time_exchange(method.algorithm, d, device) for name, method in METHODS.items()})
    return {name: max(0.0, median(times[name] - times["D-PSGD"] for times in gathered)) for name in METHODS}


def _agree_on_choices(found: list[Choice], transport: Transport) -> tuple[Choice, ...]:
    """Return the choices with rank 0's order, estimates, graphs and all-reduce algorithms, so that all processes agree.

    Another processor may round differently, and so its searches may give other results.
    """
    facts = [(c.name, c.seconds, c.slowdown, c.adaptive_slowdown, c.algorithm.get_collective()) for c in found]
    edges = {c.graph: c.mixing.edge_index for c in found if c.graph and isinstance(c.mixing, Topology)}
    facts, edges = transport.deal([(facts, edges)] * transport.size, "plan: agree on the choices")
    by_name = {c.name: c for c in found}
    mixings = {graph: Topology(transport.size, e) for graph, e in edges.items()}
    agreed = []
    for name, seconds, slowdown, adaptive, by in facts:
        local = by_name[name]
        mixing = mixings.get(local.graph, local.mixing)
        choice: Any = replace(local, seconds=seconds, slowdown=slowdown, adaptive_slowdown=adaptive, mixing=mixing)
        if by is not None:
            choice = replace(choice, algorithm=replace(choice.algorithm, by=by))
        agreed.append(choice)
    return tuple(agreed)
