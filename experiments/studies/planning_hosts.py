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

FAR = 2.5  # candidates that are predicted to be slower than the fastest by more than this factor are not timed
CLOSE = 1.4  # candidates within this factor of the fastest run with further seeds
TURNS = 4  # the number of times that each candidate is timed
SECONDS = 0.1  # the duration of each timing


def candidates(search: Search, options: Sequence[str], n: int) -> tuple[Found, list[Found]]:
    """Return the planner's choice, and all candidates that are at most `FAR` times slower in one trial run."""
    search.exact(options)
    all_entries = entries(search, options, n)
    plan = concluded(search, all_entries, SEEDS, shown=1)
    choice = plan.best
    limit = FAR * plan.best.seconds
    all_entries = [entry for entry in all_entries if entry.bound <= limit]
    tried = [search.again(replace(entry, reached=(), luck=1.0), 1) for entry in all_entries]
    return choice, [entry for entry in tried if entry.seconds <= limit]


def table(search: Search, choice: Found, timed: Sequence[Found]) -> str:
    """Format a Markdown table of the planner's choice and the candidates within a factor `CLOSE` of the fastest.

    `per_round` of each entry of `timed` must be a measured time.
    """
    limit = CLOSE * min(entry.seconds for entry in timed)
    search.seed = FRESH
    close = [entry for entry in timed if entry.seconds <= limit or entry.candidate == choice.candidate]
    close = sorted(
        (search.again(replace(entry, reached=()), SEEDS) for entry in close), key=lambda entry: entry.seconds
    )
    lines = ["| candidate | ms a round | s | ÷ best |", "|---|---:|---:|---:|"]
    for entry in close:
        name = f"{entry.candidate.name} (the choice)" if entry.candidate == choice.candidate else entry.candidate.name
        lines.append(
            f"| {name} | {1e3 * entry.per_round:.3g} | {entry.seconds:.3g} | {entry.seconds / close[0].seconds:.2f} |"
        )
    return "\n".join(lines)


def main(words: Sequence[str]) -> None:
    """Plan on rank 0, time the candidates on all hosts, and print the table on rank 0."""
    if len(words) != 1 or "RANK" not in os.environ:
        raise SystemExit(
            "error: this study needs one cost file, and must run under torchrun with one process per host. Usage: torchrun … "
            "-m experiments.studies.planning_hosts cost.yaml."
        )
    torch.set_num_threads(1)
    transport = gossip.connect(timeout=3600)  # the others wait while rank 0 plans
    search = None
    choice = None
    contenders = list[Found]()
    if transport.rank == 0:
        search = Search(read(words[0]), Target(0.9), pilot=Memory(KEPT), exchange=exchange_seconds(words[0]))
        choice, contenders = candidates(search, (*OPTIONS, f"n={transport.size}"), transport.size)
    configs = [entry.candidate.config(rounds=10**6) for entry in contenders]
    times = round_seconds(transport.rank, transport, None, configs, TURNS, SECONDS)
    gossip.disconnect()
    if search is not None and choice is not None:
        timed = [replace(entry, per_round=median(timings)) for entry, timings in zip(contenders, times)]
        print(table(search, choice, [entry for entry in timed if entry.seconds < math.inf]))


if __name__ == "__main__":
    command(main)
