"""`wrap` with threads in place of processes, for tests that run every algorithm."""

import threading
from functools import partial
from unittest import mock

import torch

from gossip.testing.threads import ThreadTransport, in_threads


class WrapTransport(ThreadTransport):
    """Adds the part of `gossip.Transport` that `wrap` uses under the lockstep clock."""

    group = None
    agreements = 0

    def __init__(self, threads):
        vars(self).update(vars(threads), unfinished={})

    def settle(self):
        while self.unfinished:
            self.unfinished.popitem()[1]()

    def agree(self, facts):
        assert all(other == facts for other in self.gather(facts))
        self.agreements += 1

    def broadcast_(self, x, source=0, what=""):
        return x.copy_(self.gather(x)[source])

    def deal(self, items, what=""):
        return self.gather(items)[0][self.rank]


def one_at_a_time(*names):
    """Let only one thread at a time call these functions of torch's global generator.

    They take its mutex while they hold the GIL. If a garbage collection inside one releases the GIL, the next thread deadlocks.
    """
    lock = threading.RLock()

    def call(function, *args, **options):
        with lock:
            return function(*args, **options)

    return mock.patch.multiple(torch, **{name: partial(call, getattr(torch, name)) for name in names})


def wrapped_in_threads(size, function):
    """What `function(transport)` returns at each of `size` ranks, at least two."""
    generator = one_at_a_time("get_rng_state", "set_rng_state", "manual_seed")
    with generator, mock.patch("gossip.wrapping.manager.ranks_of", return_value=set()):
        return in_threads([[rank] for rank in range(size)], lambda _, threads: function(WrapTransport(threads)))
