"""Chooses among the combinations of options a few in which every value, or every pair of values, occurs."""

import heapq
import itertools
import random
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Mapping

from tests.support import slow_unless


def pairs_of(options: Mapping[str, Hashable]) -> frozenset:
    """Return each value paired with itself, and with the value of each other option."""
    return frozenset(itertools.combinations_with_replacement(sorted(options.items(), key=lambda item: item[0]), 2))


def cover(cases: Iterable, options_of: Callable[..., Mapping[str, Hashable]], given: Iterable = ()) -> list:
    """Return the `given` cases and enough others to cover every pair of values that occurs, in the order of `cases`.

    The case with most new pairs comes next. Ties are drawn with a fixed seed, so every process collects the same tests.

    >>> cases = list(itertools.product(range(3), repeat=4))
    >>> len(cases), len(cover(cases, lambda case: dict(zip("abcd", case)))) < 15
    (81, True)
    """
    cases = list(cases)
    given = set(given)
    draw = random.Random(0).random
    pairs = [pairs_of(options_of(case)) for case in cases]
    chosen = {i for i, case in enumerate(cases) if case in given}
    covered = set().union(*(pairs[i] for i in chosen))
    queue = sorted((-len(case_pairs), draw(), i) for i, case_pairs in enumerate(pairs))
    while queue:  # a case's number of new pairs only falls, so only the first in the queue is counted again
        counted, tie, i = heapq.heappop(queue)
        new = len(pairs[i] - covered)
        if new == -counted:
            chosen.add(i)
            covered |= pairs[i]
        elif new:
            heapq.heappush(queue, (-new, tie, i))
    return [cases[i] for i in sorted(chosen)]


def choose_sample(cases: Iterable, options_of: Callable[..., Iterable[Hashable]] = tuple) -> list:
    """Return a few of the cases, in which every value of every option occurs, and all about equally often.

    >>> choose_sample(itertools.product("abcd", (0, 1)))
    [('a', 0), ('b', 1), ('c', 0), ('d', 1)]
    """
    cases = list(cases)
    values = [list(enumerate(options_of(case))) for case in cases]
    missing = set().union(*values)
    uses = Counter()
    chosen = []
    while missing:
        best = min(
            range(len(cases)), key=lambda i: (-len(missing.intersection(values[i])), sum(uses[v] for v in values[i]))
        )
        chosen.append(best)
        uses.update(values[best])
        missing.difference_update(values[best])
    return [cases[i] for i in sorted(chosen)]


def sampled(cases: Iterable[tuple], options_of: Callable[..., Iterable[Hashable]] = tuple) -> list:
    """Return all cases as a test's parameters. Those outside `choose_sample` are slow, so only `make test-all` runs them."""
    cases = list(cases)
    sample = choose_sample(cases, options_of)
    return [slow_unless(case in sample, *case) for case in cases]
