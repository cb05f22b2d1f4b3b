"""`plan(…)`: from a cost and a target to the fastest method, graph and number of local steps."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

import gossip
import graphs
from experiments.config.options import make_config as checked
from experiments.planning.candidates import BASELINES, LOOSE_METHODS, METHODS, alike, every, made_graphs, named_graphs
from experiments.planning.found import Found, without_needless_compression
from experiments.planning.pilot import Target, built, forget_tasks
from experiments.planning.report import Plan
from experiments.planning.search import Search
from gossip.accumulation import batches_per_step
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
    """Find the fastest candidates.

    Args:
        options: of `experiments.train`, such as the task and n.
        cost: seconds of steps and messages; with `accumulate`, of one batch of a step.
        target: what every run is to reach.
        local_steps: how many a round may have.
        seeds: pilots of each of the best.
        exchange: processor seconds of an exchange by method, see `experiments.planning.processor`.
        say: receives a line on each part of the search.

    Raises:
        ValueError: the target is never reached, or the options are wrong.
    """
    forget_tasks()
    base = (*options, "track=off", "progress=false")
    config = checked(base)
    n = config["n"]
    if n < 2:
        raise ValueError("n=1 has no links. A plan is made for two workers or more. Give n=2, say.")
    message_delays(cost.links, n, 0.0)  # refuses links that do not join all hosts
    if config["accumulate"] > 1:
        cost = cost.with_batches(batches_per_step(built(config).task))
    search = Search(cost, target, config["rounds"], config["seed"], local_steps, exchange=exchange, say=say)
    say("running pilots (short simulated runs) with exact averaging")
    search.exact(base)
    say(f"exact averages need {', '.join(f'{k:.0f} rounds of {h} local steps' for h, k in search.least.items())}")
    say("designing graphs for the links, and computing their time per round")
    candidates = entries(search, base, n)
    say(f"there are {len(candidates)} candidates; running pilots of those that may be the fastest")
    return concluded(search, candidates, seeds)


def concluded(search: Search, candidates: Sequence[Found], seeds: int, shown: int = SHOWN) -> Plan:
    """The plan that the pilots of a search lead to, with so many candidates in its table."""
    best = search.best(candidates, search.baselines(candidates), seeds, shown)
    baselines = tuple(f for name in BASELINES for f in best if f.candidate.method == name)
    found = tuple(f for f in best if f.candidate.method not in BASELINES)[:shown]
    bounds = {get_family(f.candidate.name): f.bound for f in sorted(candidates, key=lambda f: -f.bound)}
    return Plan(found, baselines, search.cost, search.target, search.pilots, search.refused, bounds=bounds)


def entries(search: Search, base: Sequence[str], n: int) -> list[Found]:
    """Every method on every graph, those made for the links and the size of its messages included, and the baselines."""
    cost = search.cost
    compute = cost.first_steps(n).tolist()
    found: list[Found] = []
    designed: dict[float, dict[str, graphs.Topology]] = {}
    for method in METHODS if alike(compute) else METHODS | LOOSE_METHODS:
        ring, *_ = every(base, method, named_graphs(n), {})
        made: dict[str, graphs.Topology] = {}
        with suppress(gossip.Incompatible):  # `search.entries` keeps the reason
            made = _made(designed, cost.links, search.messages(ring).largest, compute)
        found += search.entries(every(base, method, named_graphs(n), made))
    return [*without_needless_compression(found), *search.averages(base)]


def _made(
    known: dict[float, dict[str, graphs.Topology]], links: gossip.Links, bytes: float, compute: Sequence[float]
) -> dict[str, graphs.Topology]:
    """The graphs for messages of this size. Those for another size serve if their rounds take as long with both, but for 10 %."""
    for other, made in known.items():
        pairs = [[graphs.cycle_time(graph, links, size, compute) for size in (bytes, other)] for graph in made.values()]
        if all(max(pair) <= 1.1 * min(pair) for pair in pairs):
            return made
    known[bytes] = made_graphs(links, len(compute), bytes, compute)
    return known[bytes]
