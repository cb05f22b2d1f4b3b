"""Checks the planner's choice on real hosts, which run a few rounds of each of its candidates in turn.

torchrun --nnodes 4 … -m experiments.studies.planning_hosts cost.yaml    # on every host

The cost file is one that `gossip-sgd plan links=measure` has written on the same hosts; only rank 0 reads it.
Synchronous rounds give the same models on any hosts. So a candidate's time is its measured time per round, multiplied by the
number of rounds that simulations need on seeds that the planner has not used. Candidates that are predicted to take 2.5 times
as long as the best are left out.
"""

import math
import os
from collections.abc import Sequence
from dataclasses import replace
from statistics import median

import torch

import gossip
from experiments.config.cost_file import exchange_seconds, read
from experiments.planning.found import Found
from experiments.planning.pilot import Target
from experiments.planning.planner import concluded, entries
from experiments.planning.search import Search
from experiments.planning.timed import round_seconds
from experiments.studies import command
from experiments.studies.planning import FRESH, KEPT, OPTIONS, SEEDS, Memory

FAR, CLOSE = 2.5, 1.4  # times the fastest: not timed; run with further seeds
TURNS, SECONDS = 4, 0.1  # how often each is timed, and for how long


def candidates(search: Search, options: Sequence[str], n: int) -> tuple[Found, list[Found]]:
    """The planner's choice, and all candidates that are not far slower, each with a pilot."""
    search.exact(options)
    every = entries(search, options, n)
    plan = concluded(search, every, SEEDS, shown=1)
    choice, limit = plan.best, FAR * plan.best.seconds
    every = [f for f in every if f.bound <= limit]
    tried = [search.again(replace(f, reached=(), luck=1.0), 1) for f in every]
    return choice, [f for f in tried if f.seconds <= limit]


def table(search: Search, choice: Found, timed: Sequence[Found]) -> str:
    """The lines of those that are close to the fastest, and of the choice. `per_round` is measured."""
    limit, search.seed = CLOSE * min(f.seconds for f in timed), FRESH
    close = [f for f in timed if f.seconds <= limit or f.candidate == choice.candidate]
    close = sorted((search.again(replace(f, reached=()), SEEDS) for f in close), key=lambda f: f.seconds)
    lines = ["| candidate | ms a round | s | ÷ best |", "|---|---:|---:|---:|"]
    for f in close:
        name = f"{f.candidate.name} (the choice)" if f.candidate == choice.candidate else f.candidate.name
        lines.append(f"| {name} | {1e3 * f.per_round:.3g} | {f.seconds:.3g} | {f.seconds / close[0].seconds:.2f} |")
    return "\n".join(lines)


def main(words: Sequence[str]) -> None:
    """Print the table at rank 0."""
    if len(words) != 1 or "RANK" not in os.environ:
        raise SystemExit(
            "error: this study takes a cost file and runs under torchrun, with a process per host. Write torchrun … -m "
            "experiments.studies.planning_hosts cost.yaml."
        )
    torch.set_num_threads(1)
    transport = gossip.connect(timeout=3600)  # the others wait while rank 0 plans
    search, choice, near = None, None, list[Found]()
    if transport.rank == 0:
        search = Search(read(words[0]), Target(0.9), pilot=Memory(KEPT), exchange=exchange_seconds(words[0]))
        choice, near = candidates(search, (*OPTIONS, f"n={transport.size}"), transport.size)
    configs = [f.candidate.config(rounds=10**6) for f in near]
    times = round_seconds(transport.rank, transport, None, configs, TURNS, SECONDS)
    gossip.disconnect()
    if search is not None and choice is not None:
        timed = [replace(f, per_round=median(each)) for f, each in zip(near, times)]
        print(table(search, choice, [f for f in timed if f.seconds < math.inf]))


if __name__ == "__main__":
    command(main)
