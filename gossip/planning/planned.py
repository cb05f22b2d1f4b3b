"""`plan`, which measures and chooses, and its result, which applies the choice."""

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
        bytes: the size of the model.
        profile: what else was measured, such as `profile.heterogeneity`.
        chosen: the choice that `wrap` has applied; None before.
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
        return next(c for c in self.choices if not c.options)

    def __str__(self) -> str:
        """A line for the best choice of each method and the best without options, and the advice in sentences."""
        best, adaptive = self.choices[0], min(self.choices, key=lambda c: c.adaptive_score)
        shown = {c.method: c.name for c in reversed(self.choices)}
        rows = [c for c in self.choices if c.name in (*shown.values(), self._plain.name, adaptive.name)]
        width = max(len(c.name) for c in rows)
        lines = [f"{'':{width}}{'ms a step':>12}{'slowdown':>10}{'in all':>10}"]
        for c in rows:
            step = 1e3 * c.seconds / c.local_steps
            lines.append(f"{c.name:{width}}{step:>12.4g}{c.slowdown:>10.2f}{1e3 * c.score:>10.4g}")
        if len(self.choices) == 1:
            return "\n".join(lines)
        h = self.profile.heterogeneity
        lines += [
            "",
            f"The workers' gradients could not be compared, so a heterogeneity of {UNKNOWN} is assumed."
            if h is None
            else f"The heterogeneity of the workers' gradients is {h:.2f}, where 0 means identical data.",
        ]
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
        """The seconds that each method may take with SGD for the progress of one step with an exact average."""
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
        """`gossip.wrap` with the best choice for this optimizer, and its options. Every process calls it.

        An optimizer with `betas` or `eps` counts as adaptive, like Adam. Choices that cannot run with the given options are
        passed over. `chosen` then holds the one that was applied.

        Args:
            optimizer: any torch optimizer over this worker's parameters.
            options: of `gossip.wrap`. `local_steps` and `overlap` replace the plan's. The transport is the one given to `plan`.
        """
        if self._transport is not None and not {"transport", "process_group", "timeout"} & options.keys():
            options["transport"] = self._transport
        adaptive = bool({"betas", "eps"} & getattr(optimizer, "defaults", {}).keys())

        def order(c: Choice) -> tuple[int, float]:
            differs = sum(
                options.get(name, getattr(c, name)) != getattr(c, name) for name in ("local_steps", "overlap")
            )
            return differs, _score(c, adaptive)

        ranked = sorted(self.choices, key=order)
        # if none fits, `wrap` says what is wrong with the options
        choice = next((c for c in ranked if _fits(c, optimizer, options)), None) or self._plain
        wrapped = wrap(optimizer, choice.algorithm, choice.mixing, **choice.options | options)
        vars(self).update(chosen=choice, _adaptive=adaptive)  # what `replan` compares with; the findings stay frozen
        return wrapped

    def replan(self, report: Mapping[str, float], transport: Transport | None = None) -> str | None:
        """If another choice would now be 1.2 times as fast, return a sentence that says what has changed. Otherwise None.

        Every process passes the `report()` of its wrapped optimizer, at the same step, and all get the same answer. If a worker
        waited longer for a neighbour than predicted, the link from that neighbour is taken to be slower by the difference. The
        method does not switch to the other choice. Unless `wrap` was called, it compares only the choices that need no options.
        """
        if "rounds timed" not in report:
            raise ValueError(
                "The report has no rounds, as that of a live optimizer. A plan compares the seconds of rounds. Call gossip.plan "
                "before the next wrap, to measure the links again."
            )
        transport = transport or connect()
        rounds = max(1, report["rounds timed"])
        waited = {j: report.get(f"seconds waited for {j}", 0.0) / rounds for j in range(transport.size)}
        said = self.replanned(transport.gather(waited))
        return transport.deal([said] * transport.size, "replan: say whether another choice is faster")

    def replanned(self, waits: list[dict[int, float]]) -> str | None:
        """Like `replan`, from the seconds per round `waits[i][j]` that each worker i waited for each worker j."""
        n, first = len(waits), self.chosen or self._plain
        compute = first.local_steps * self.cost.first_steps(n)
        latency = torch.as_tensor(self.cost.links.latency, dtype=torch.float64).expand(n, n).clone()
        slower: tuple[float, int, int] = (0.0, 0, 0)
        for i, each in enumerate(waits):
            j = max(each, key=lambda j: each[j])
            late = sum(each.values()) - max(0.0, first.seconds - float(compute[i]))
            if late > 0 and j != i:
                latency[j, i] += late
                slower = max(slower, (late, j, i))
        late, j, i = slower
        if late < (FASTER - 1) * first.seconds:  # no round has become so much longer
            return None
        cost = replace(self.cost, links=replace(self.cost.links, latency=latency.tolist()))
        score = partial(_score, adaptive=self._adaptive)
        best = min((c for c in choices(cost, n, self.bytes, self.profile) if self.chosen or not c.options), key=score)
        ahead = score(retime(first, cost, self.bytes, self.profile)) / score(best)
        if ahead < FASTER:
            return None
        return (
            f"Worker {i} waits {1e3 * late:.3g} ms a round longer for worker {j} than was measured at the start. {best.name} "
            f"would now be {ahead:.2g} times as fast as {first.name}."
        )


def _score(choice: Choice, adaptive: bool) -> float:
    return choice.adaptive_score if adaptive else choice.score


def _fits(choice: Choice, optimizer: torch.optim.Optimizer, options: Mapping[str, Any]) -> bool:
    """Whether `wrap` takes a choice with this optimizer and these options."""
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
    """Measure this run's steps, links and gradients, and choose how to train on them. Every process calls it.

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
    given, transport = transport, transport or connect()
    counted = {
        name: copy(getattr(transport, name))
        for name in ("messages", "bytes", "rounds", "waited", "waited_for", "exchanging")
    }
    parameters = trained(model)
    itemsize = max([4, *(p.element_size() for p in parameters)])  # `wrap` sends rows of float32 at least
    n, d = transport.size, sum(p.numel() for p in parameters)
    device = parameters[0].device if parameters else CPU
    steps = transport.gather(time_gradient(model, batch, loss))
    profile, between = Profile(itemsize, [tuple(p.shape) for p in parameters]), graphs.Links()
    if n > 1:
        busy = _busy(d, device, transport)
        profile = replace(profile, busy=busy, heterogeneity=measure_heterogeneity(model, batch, loss, transport))
        between = links(exchanges(transport, seconds))
    through_gloo = transport.staged or device.type == "cpu"  # under NCCL, overlap hides only the first hop
    cost, bytes = Cost(Constant(steps), between, relay=through_gloo), float(itemsize * d)
    agreed = _agreed(choices(cost, n, bytes, profile), transport)
    vars(transport).update(counted)  # so that a report on this transport is of training alone
    return Planned(agreed, cost, bytes, profile, _transport=given)


def _busy(d: int, device: torch.device, transport: Transport) -> dict[str, float]:
    """`Profile.busy`. The measured links include the work of D-PSGD, so it is subtracted."""
    every = transport.gather({name: time_exchange(method.algorithm, d, device) for name, method in METHODS.items()})
    return {name: max(0.0, median(own[name] - own["D-PSGD"] for own in every)) for name in METHODS}


def _agreed(found: list[Choice], transport: Transport) -> tuple[Choice, ...]:
    """Rank 0's order, numbers, graphs and averages: another processor rounds otherwise, and its searches may end elsewhere."""
    facts = [(c.name, c.seconds, c.slowdown, c.adaptive_slowdown, c.algorithm.get_collective()) for c in found]
    edges = {c.graph: c.mixing.edge_index for c in found if c.graph and isinstance(c.mixing, Topology)}
    facts, edges = transport.deal([(facts, edges)] * transport.size, "plan: agree on the choices")
    own, mixings = {c.name: c for c in found}, {graph: Topology(transport.size, e) for graph, e in edges.items()}
    agreed = []
    for name, seconds, slowdown, adaptive, by in facts:
        c: Any = own[name]
        c = replace(
            c, seconds=seconds, slowdown=slowdown, adaptive_slowdown=adaptive, mixing=mixings.get(c.graph, c.mixing)
        )
        agreed.append(c if by is None else replace(c, algorithm=replace(c.algorithm, by=by)))
    return tuple(agreed)
