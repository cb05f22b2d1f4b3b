"""A caveat for runs in which a worker has more attacking neighbours than its aggregation rule is set up for."""

import logging
from typing import Protocol, runtime_checkable

import torch
from torch import Tensor

from gossip.algorithm import Algorithm
from gossip.byzantine.attacks import Attack
from gossip.utils.caveat import Caveat
from graphs import Schedule
from graphs.properties import entries

log = logging.getLogger("gossip")


@runtime_checkable
class _ToleratesAttackers(Protocol):
    def _get_tolerance(self, n: int) -> Tensor | None:
        """Return how many attacking neighbours (n,) each worker is set up for, or None if the rule takes no such number."""


def describe_excess_attackers(algorithm: Algorithm, schedule: Schedule, attack: Attack | None) -> str:
    """Say that an honest worker has more attacking neighbours in some round than `byzantine` allows for, or return "".

    >>> import gossip, graphs
    >>> complete, attack = graphs.as_schedule(graphs.complete(8)), gossip.attacks.SignFlip((0, 4))
    >>> describe_excess_attackers(gossip.RobustGossip(), complete, attack)[:42]
    'the honest worker 1 has 2 attacking neighb'
    """
    if attack is None or not isinstance(algorithm, _ToleratesAttackers):
        return ""
    tolerance = algorithm._get_tolerance(schedule.n)
    if tolerance is None:
        return ""
    is_attacker = torch.isin(torch.arange(schedule.n), torch.tensor(attack.workers, dtype=torch.int64))
    attacking = torch.zeros(schedule.n, dtype=torch.int64)  # each worker's attacking neighbours in its worst round
    least_degree = schedule.n
    for W in schedule._build_rounds():
        rows, columns, weights = entries(W)
        is_edge = (rows != columns) & (weights != 0)
        is_attacked = is_edge & is_attacker[columns] & ~is_attacker[rows]
        attacking = attacking.maximum(rows[is_attacked].bincount(minlength=schedule.n))
        least_degree = min(least_degree, int(rows[is_edge].bincount(minlength=schedule.n).min()))
    worker = int((attacking - tolerance).argmax())
    count = int(attacking[worker])
    if count <= tolerance[worker]:
        return ""
    needed = int(attacking.max())
    remedy = f"To defend against all of them, set algorithm.byzantine={needed}"
    if least_degree <= 2 * needed:
        remedy += f", which needs a graph in which each worker has at least {2 * needed + 1} neighbours"
    return Caveat(
        f"the honest worker {worker} has {count} attacking {'neighbour' if count == 1 else 'neighbours'}, but its rule is "
        f"set up for byzantine={int(tolerance[worker])}. {remedy}",
        "more neighbours attack than algorithm.byzantine allows for",
    )


def warn_of_excess_attackers(algorithm: Algorithm, schedule: Schedule, attack: Attack | None) -> None:
    """Log the text of `describe_excess_attackers`. It is no Python warning, as such a run may be intended."""
    if text := describe_excess_attackers(algorithm, schedule, attack):
        log.warning("%s%s.", text[0].upper(), text[1:])
