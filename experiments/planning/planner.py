"""The planner's entry point, which finds the fastest method, graph and number of local steps for a cost model and a target."""

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

import gossip
import graphs
from experiments.config.options import make_config as checked
from experiments.planning.candidates import BASELINES, LOOSE_METHODS, METHODS, alike, every, made_graphs, named_graphs
from experiments.planning.found import Found, without_needless_compression
from experiments.planning.pilot import Target, built, forget_tasks
from experiments.planning.report import Plan
from experiments.planning.search import Search
from experiments.record.evaluation.directions import Directions
from gossip.accumulation import batches_per_step
from gossip.oracle.audit.verdict import audit_task
from gossip.planning.ranking import get_family
from graphs.design.hosts import message_delays

SHOWN = 5  # candidates in the table


def plan(
    options: Sequence[str],
    cost: gossip.Cost,
    target: Target,
    *,
    local_steps: Sequence[int] = (1, 4, 16),
    seeds: int = 8,
    exchange: Mapping[str, float] | None = None,
    say: Callable[[str], object] = lambda text: None,
) -> Plan:
    """Find the methods, graphs and numbers of local steps that reach `target` fastest under a cost model.

    Args:
        options: overrides for `experiments.train`, such as the task and n.
        cost: the durations of steps and messages. With `accumulate`, the step time is that of one batch.
        target: the value of a metric that every run should reach.
        local_steps: the numbers of local steps per round to try.
        seeds: the number of pilots for each of the best candidates.
        exchange: method → CPU seconds per exchange, see `experiments.planning.processor`.
        say: called with a progress message at each stage of the search.

    Raises:
        ValueError: the target is never reached, or the options are wrong.
    """
    forget_tasks()
    base = (*options, "track=off", "progress=false")
    config = checked(base)
    n = config["n"]
    if n < 2:
        raise ValueError("n=1 has no links to plan for. Set n to 2 or more workers.")
    message_delays(cost.links, n, 0.0)  # raises if the links do not connect all hosts
    if config["accumulate"] > 1:
        cost = cost.with_batches(batches_per_step(built(config).task))
    Directions.read(config).require(target.metric)
    audit_task(built(config).task, config["audit"])
    search = Search(cost, target, config["rounds"], config["seed"], local_steps, exchange=exchange, say=say)
    say("running pilots (short simulated runs) with exact averaging")
    search.exact(base)
    needed = ", ".join(f"{rounds:.0f} rounds of {steps} local steps" for steps, rounds in search.least.items())
    say(f"to reach the target, exact averaging needs {needed}")
    say("designing graphs for the links, and computing their time per round")
    candidates = entries(search, base, n)
    say(f"there are {len(candidates)} candidates; running pilots of those that may be the fastest")
    result = concluded(search, candidates, seeds)
    if result.best.seconds == math.inf:
        return result
    return replace(result, warnings=tuple(search.list_warnings(result.best.candidate)))


def concluded(search: Search, candidates: Sequence[Found], seeds: int, shown: int = SHOWN) -> Plan:
    """Run the candidates' pilots, and return a `Plan` with the baselines and the `shown` fastest gossip candidates."""
    best = search.best(candidates, search.baselines(candidates), seeds, shown)
    baselines = tuple(entry for name in BASELINES for entry in best if entry.candidate.method == name)
    gossip_entries = tuple(entry for entry in best if entry.candidate.method not in BASELINES)[:shown]
    bounds = {
        get_family(entry.candidate.name): entry.bound for entry in sorted(candidates, key=lambda entry: -entry.bound)
    }
    return Plan(gossip_entries, baselines, search.cost, search.target, search.pilots, search.refused, bounds=bounds)


def entries(search: Search, base: Sequence[str], n: int) -> list[Found]:
    """List the candidates to search, with their times per round: every method on every graph, and the baselines.

    The graphs include those that are designed for the links and for the method's message size.
    """
    cost = search.cost
    compute = cost.first_steps(n).tolist()
    gossip_entries: list[Found] = []
    designed: dict[float, dict[str, graphs.Topology]] = {}
    methods = METHODS if alike(compute) else METHODS | LOOSE_METHODS
    for method in methods:
        ring, *_ = every(base, method, named_graphs(n), {})
        made: dict[str, graphs.Topology] = {}
        with suppress(gossip.Incompatible):  # `search.entries` keeps the reason
            made = _design_or_reuse_graphs(designed, cost.links, search.messages(ring).largest, compute)
        gossip_entries += search.entries(every(base, method, named_graphs(n), made))
    return [*without_needless_compression(gossip_entries), *search.averages(base)]


def _design_or_reuse_graphs(
    known: dict[float, dict[str, graphs.Topology]], links: gossip.Links, bytes: float, compute: Sequence[float]
) -> dict[str, graphs.Topology]:
    """Design graphs for this message size, or reuse those in `known` if their round times at both sizes agree within 10 %."""
    for other, made in known.items():
        pairs = [[graphs.cycle_time(graph, links, size, compute) for size in (bytes, other)] for graph in made.values()]
        if all(max(pair) <= 1.1 * min(pair) for pair in pairs):
            return made
    known[bytes] = made_graphs(links, len(compute), bytes, compute)
    return known[bytes]
