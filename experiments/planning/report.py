"""What a plan says: its table, which measured number decided, its figure, and the line for one's own loop."""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from hydra.utils import instantiate
from torch import Tensor

import gossip
import graphs
from experiments.planning.candidates import BASELINES, Candidate
from experiments.planning.found import Found
from experiments.planning.pilot import Target
from gossip.planning import ranking
from gossip.planning.candidates import UNTUNED_RIVAL
from graphs.routed_links import RoutedLinks

if TYPE_CHECKING:
    from matplotlib.figure import Figure

PARTS = {"steps": "#0072B2", "messages": "#E69F00", "waiting": "#999999"}


@dataclass(frozen=True)
class Plan:
    """The fastest ways to a target over given links.

    Attributes:
        found: fastest first, the best of each method and graph.
        baselines: what the methods take that average over all workers.
        cost: seconds of steps and messages.
        target: what was to be reached.
        pilots: how many runs were simulated.
        refused: what could not be, by candidate.
        bounds: by method, the least `Found.bound` of all its candidates.
    """

    found: tuple[Found, ...]
    baselines: tuple[Found, ...]
    cost: gossip.Cost
    target: Target
    pilots: int
    refused: Mapping[str, str]
    bounds: Mapping[str, float] = field(default_factory=dict, kw_only=True)

    @property
    def best(self) -> Found:
        """The first: often a baseline, on fast links."""
        return min((*self.found, *self.baselines), key=lambda f: f.seconds)

    def tied(self) -> list[str]:
        """The names of those that may be as fast as the best: the means over pilots differ by less than two standard errors."""
        best = self.best

        def variance(f: Found) -> float:
            return f.spread**2 / max(1, len(f.reached))

        return [
            f.candidate.name
            for f in (*self.found, *self.baselines)
            if f is not best and 0 < f.seconds - best.seconds < 2 * math.sqrt(variance(f) + variance(best))
        ]

    def _estimate_spans(self) -> dict[str, ranking.Span]:
        """The seconds that each method of the table may take: its pilots' mean within two standard errors, or less if tuned.

        The pilots have the learning rate that is best for exact averages, and one outer optimizer. So a method that has one, or
        that has missed the target, may come down to its bound. Nothing is known of a baseline without a pilot.
        """
        bounds, spans = getattr(self, "bounds", {}), []  # a plan that an earlier release has pickled has none
        for f in (*self.found, *self.baselines):
            error, baseline = 2 * f.spread / math.sqrt(max(1, len(f.reached))), BASELINES.get(f.candidate.method)
            least = min(f.seconds - error, bounds.get(ranking.get_family(f.candidate.name), f.bound))
            if f.seconds < math.inf and (baseline is None or baseline.fewest == 1):
                least = max(least, ranking.TUNED * (f.seconds - error))
            if not f.candidate.asynchronous and (baseline is None or baseline.local):
                least *= ranking.compute_share_without_waiting(self.cost, f.messages.n)
            spans.append((f.candidate.name, ranking.Span(least, f.seconds + error)))
        merged = ranking.merge_spans(spans)
        untried = [name for name in map(ranking.get_family, BASELINES) if name not in merged]
        return merged | dict.fromkeys(untried, ranking.Span(0.0, math.inf))

    def rows(self) -> list[dict[str, Any]]:
        """A row for each, with plain numbers: seconds, spread, rounds, the parts of a round in seconds, megabytes."""
        return [
            {
                "name": f.candidate.name,
                "seconds": f.seconds,
                "spread": f.spread,
                "rounds": f.seconds / f.per_round,
                **f.messages.parts(self.cost, f.candidate.local_steps, f.candidate.overlap),
                "megabytes": sum(r.megabytes for r in f.reached) / len(f.reached),
            }
            for f in (*self.found, *self.baselines)
        ]

    def __str__(self) -> str:
        """The table."""
        rows = self.rows()
        width = max(len(row["name"]) for row in rows)
        heads = ("rounds", "ms a round", "= steps", "+ messages", "+ waiting", "MB sent")
        lines = [" " * width + f"{'seconds':>18}" + "".join(f"{head:>12}" for head in heads)]
        for k, row in enumerate(rows):
            if k == len(self.found):
                lines.append("")
            if math.isinf(row["seconds"]):
                lines.append(f"{row['name']:{width}}{'not reached':>18}")
                continue
            parts = [round(1e3 * row[part], 6) + 0.0 for part in PARTS]  # differences; no −0 either
            seconds = f"{row['seconds']:.3g}" + f" ± {row['spread']:.2g}" * (row["spread"] > 0)  # none of one pilot
            numbers = (row["rounds"], sum(parts), *parts, row["megabytes"])
            lines.append(f"{row['name']:{width}}{seconds:>18}" + "".join(f"{number:>12.3g}" for number in numbers))
        best = self.best.candidate.name
        exact = any(f is self.best for f in self.baselines)
        if self.best.seconds < math.inf:
            reason = "other seeds or more tuning could reverse the order, or a method has had no pilot"
            gossiping = {ranking.get_family(f.candidate.name) for f in self.found}
            lines += ["", *ranking.describe_ranking(best, self._estimate_spans(), gossiping, "this optimizer", reason)]
            tunable = [name for name, baseline in BASELINES.items() if baseline.fewest < 1]
            if not exact and any(f.candidate.method in tunable for f in self.baselines):
                lines.append(UNTUNED_RIVAL)
            lines.append(ranking.NOT_RANKED)
        if tied := self.tied():
            lines.append(f"May be as fast as {best}: {', '.join(tied)}. To separate them, raise seeds=.")
        return "\n".join(lines)

    def decided(self) -> list[str]:
        """Which of the measured numbers decides: what would be first if one of them were half or twice as large."""
        every, lines = (*self.found, *self.baselines), []
        for what in ("compute", "latency", "bandwidth"):
            for factor in (0.5, 2.0):
                cost = scaled(self.cost, what, factor, every[0].messages.n)
                seconds = {f.candidate.name: f.seconds / f.per_round * _per_round(f, cost) for f in every}
                first = min(seconds, key=lambda name: seconds[name])
                ahead = seconds[self.best.candidate.name] / seconds[first]
                if ahead > 1.02:
                    changed = "half" if factor < 1 else "twice"
                    lines.append(f"with {changed} the {what}, {first} would be first, {ahead:.2g} times as fast")
        return lines or ["half or twice the compute time, latency or bandwidth would not change the first place"]


def _per_round(found: Found, cost: gossip.Cost) -> float:
    return found.messages.per_round(cost, found.candidate.local_steps, found.candidate.overlap)


def scaled(cost: gossip.Cost, what: str, factor: float, n: int = 1) -> gossip.Cost:
    """The cost of n workers with another compute time, latency or bandwidth.

    >>> scaled(gossip.Cost(links=gossip.Links(latency=0.1)), "latency", 2.0).links.latency
    0.2
    """
    if what == "compute":
        return replace(cost, work=gossip.work.Slow(cost.work, factor, tuple(range(n))))
    links = cost.links
    if isinstance(links, RoutedLinks):
        return replace(cost, links=links.scaled(**{what: factor}))
    names = ("latency",) if what == "latency" else ("bandwidth", "nic")
    return replace(cost, links=replace(links, **{name: _times(getattr(links, name), factor) for name in names}))


def _times(value: Any, factor: float) -> Any:
    return value * factor if isinstance(value, float | int) else (np.asarray(value, dtype=np.float64) * factor).tolist()


def code(node: Any) -> str:
    """Python for a config node, without what is the default of the algorithm's own optimizer.

    >>> code({"_target_": "gossip.Choco", "compressor": {"_target_": "gossip.TopK", "ratio": 0.05}, "gamma": 0.2})
    'gossip.Choco(compressor=gossip.TopK(ratio=0.05), gamma=0.2)'
    >>> code({"_target_": "torch.optim.SGD", "_partial_": True, "lr": 0.7})
    'functools.partial(torch.optim.SGD, lr=0.7)'
    """
    if isinstance(node, Mapping) and "_target_" in node:
        if node["_target_"] == "graphs.as_schedule":
            return code(node["mixing"])
        given = [f"{k}={code(v)}" for k, v in node.items() if k[0] != "_" and k != "optimizer" and v is not None]
        if node.get("_partial_"):
            return f"functools.partial({', '.join([node['_target_'], *given])})"
        return f"{node['_target_']}({', '.join(given)})"
    return repr(node)


def wrapped(found: Found) -> str:
    """The line that makes an optimizer of one's own loop do the same."""
    config, c = found.candidate.config(), found.candidate
    options = [", model=model"]
    options += [f", local_steps={c.local_steps}"] * (c.local_steps > 1) + [", overlap=True"] * c.overlap
    options += [', clock="live"'] * c.asynchronous
    return (
        f"optimizer = gossip.wrap(optimizer, {code(config['algorithm'])}, {code(config['schedule'])}{''.join(options)})"
    )


def mixing(candidate: Candidate) -> Tensor:
    """(n, n) the mean W over a period of its schedule: all edges that it ever uses."""
    schedule = instantiate(candidate.config()["schedule"])
    return torch.stack([schedule(k).to_dense() for k in range(schedule.period or 1)]).mean(0)


def figure(plan: Plan) -> "Figure":
    """Seconds to the target in their parts, with the spread over seeds, and the graph of the best."""
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure

    rows = [row for row in plan.rows() if row["seconds"] < math.inf][::-1]
    drawn = Figure(figsize=(11, 1.4 + 0.55 * len(rows)), layout="constrained")
    FigureCanvasAgg(drawn)
    bars, graph = drawn.subplots(1, 2, width_ratios=(3, 2))
    left, places = np.zeros(len(rows)), np.arange(len(rows))
    for part, color in PARTS.items():
        widths = np.array([max(0.0, row[part]) * row["rounds"] for row in rows])
        bars.barh(places, widths, left=left, color=color, label=part, height=0.3)
        left += widths
    seconds, spread = ([row[key] for row in rows] for key in ("seconds", "spread"))
    bars.errorbar(seconds, places, xerr=spread, fmt="none", color="black", capsize=2)
    for place, row in zip(places, rows):
        bars.text(0, place + 0.2, f"{row['name']}: {row['seconds']:.3g} s", va="bottom", fontsize="small")
    candidates = [f.seconds for f in plan.found if f.seconds < math.inf] or seconds
    longest = min(max(seconds), 3 * max(candidates))  # a slow baseline would hide the others, so its bar is cut
    bars.set(yticks=[], xlim=(0, 1.05 * longest), ylim=(-0.5, len(rows) - 0.2))
    bars.set_xlabel(f"seconds to {plan.target.metric} = {plan.target.value:g}")
    bars.legend(frameon=False, loc="center right")
    best = plan.best.candidate
    if best.graph:
        graphs.draw(mixing(best), ax=graph)
    else:
        graph.set_axis_off()
    graph.set_title(
        "graph of the best candidate" if best.graph else "the best candidate needs no graph", fontsize="medium"
    )
    return drawn
