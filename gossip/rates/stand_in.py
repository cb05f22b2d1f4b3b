"""Chooses the length of the models on which a consensus rate is measured, and estimates the work of a simulation."""

import dataclasses
from typing import Any

from gossip.algorithm import Algorithm
from gossip.compress.identity import Identity
from gossip.compress.randk import RandK
from gossip.compress.surrogate import surrogate_of
from gossip.compress.topk import TopK
from gossip.rates.exact import is_plain_gossip
from gossip.rates.method import Method, find_rate_owner
from gossip.run.rehearsal import has_own_compressor, has_own_exchange
from graphs.properties import entries

MAX_WORK = 15 * 10**8  # numbers that a measurement may process
_STEP_WORK = 20_000  # the overhead of a step or of an asynchronous exchange, in the same unit
FULL_LENGTH_ROUNDS = 1600  # a model keeps its length if this many rounds are affordable


def estimate_work(method: Method) -> int:
    """Return roughly how many numbers a round processes."""
    n = method.schedule.n
    if method.clock is None:
        work = method.d * (2 * n + len(entries(method.schedule(0))[0]) // 8)
    else:
        work = n * (4 * method.d + _STEP_WORK)
    return work * count_steps(method)


def estimate_overhead(method: Method) -> int:
    """Return the work of a round that does not depend on the models, in the unit of `estimate_work`."""
    return _STEP_WORK * count_steps(method)


def count_steps(method: Method) -> int:
    """Return the local steps or the exchanges of a round, whichever are more."""
    return max(method.local_steps, method.algorithm.get_gossip_steps())


def shorten(method: Method) -> Method:
    """Return the method on which the rate is measured.

    Its models are short if that leaves the rate unchanged. Otherwise they keep their length for as long as that is affordable.
    """
    short = _shorten_fully(method)
    if short is method or not depends_on_length(method):
        return short
    affordable = method.d * MAX_WORK // (estimate_work(method) * FULL_LENGTH_ROUNDS)
    if affordable >= method.d:
        return method
    compressor = method.algorithm.get_compressor()
    if hasattr(compressor, "surrogate") or hasattr(compressor, "kept"):  # it imitates the error on the full length
        return short
    # A user's compressor may need a multiple of the surrogate's length.
    return dataclasses.replace(short, d=short.d * max(1, affordable // short.d))


def depends_on_length(method: Method) -> bool:
    """Return whether the rate may change with the models' length. It does if one scale serves many numbers, as for signs."""
    algorithm = method.algorithm
    if is_plain_gossip(algorithm):
        return False
    return _is_own(algorithm) or type(algorithm.get_compressor()) not in (type(None), Identity, TopK, RandK)


def is_lengthened(method: Method) -> bool:
    """Return whether the rate is measured on longer models than the search for γ uses."""
    return shorten(method).d > _shorten_fully(method).d


def _is_own(algorithm: Algorithm) -> bool:
    return find_rate_owner(algorithm) is None or has_own_exchange(algorithm) or has_own_compressor(algorithm)


def _shorten_fully(method: Method) -> Method:
    """Return the method with models of a few hundred numbers, if it can run on those. See `gossip.compress.surrogate`."""
    algorithm: Any = method.algorithm
    links = method.cost.links if method.clock and method.cost else None
    times_messages = links is not None and (links.n is not None or links.message(0, 1, 1.0) > 0)
    if times_messages or type(algorithm).bind is not Algorithm.bind:
        return method
    if is_plain_gossip(algorithm):
        return dataclasses.replace(method, d=min(method.d, 200))
    # A user's method has no surrogate that is known to match it.
    if method.d <= (10_000 if _is_own(algorithm) else 1000):
        return method
    if algorithm.get_compressor() is None:
        return dataclasses.replace(method, d=200)
    surrogate = surrogate_of(algorithm.get_compressor(), method.d)
    algorithm = algorithm._copy_with(compressor=surrogate.compressor)
    if algorithm.get_compressor() is not surrogate.compressor:  # the class builds its own
        return method
    return dataclasses.replace(method, algorithm=algorithm, d=surrogate.size)
