"""Rounds on shared lines that repeat are solved once, and take the seconds that solving each would give."""

from dataclasses import replace

import numpy as np
import pytest
import torch

import gossip
import graphs
from gossip.cost import repeats
from gossip.cost.lines import Bookings
from gossip.cost.timeline import Sent, Timeline

RING, COMPLETE = graphs.metropolis(graphs.ring(6)), graphs.metropolis(graphs.complete(6))
LINKS = gossip.routed(graphs.ring(6), bandwidth=1e6, latency=0.01)


def run_rounds(rounds, overlap=False, **links):
    """Rounds whose matrix, sizes, ways and lines change, each after some equal ones."""
    work = gossip.work.Slow(gossip.work.Constant(0.013), 3, (0,))
    timeline = Timeline(gossip.Cost(work, replace(LINKS, **links)), 6, overlap=overlap)
    phases = [(RING, Sent(3e4)), (COMPLETE, Sent(3e4)), (COMPLETE, Sent(5e4)), (COMPLETE, Sent(5e4, 10, "direct"))]
    clocks = []
    for change in (lambda: None, lambda: timeline.cut_lines([(0, 1)])):
        change()
        for W, message in phases:
            for _ in range(rounds):
                timeline.round(len(clocks), W, message)
                clocks.append(timeline.clock)
    return torch.stack(clocks)


@pytest.mark.parametrize("options", [{}, {"overlap": True}, {"nic": 1e6, "burst": 5e4}], ids=str)
def test_cached_round_times_match_uncached(options, monkeypatch):
    looked_up = run_rounds(5, **options)
    monkeypatch.setattr(repeats.Repeats, "solve", lambda self, messages, times, bookings, solve: solve(*times))
    torch.testing.assert_close(looked_up, run_rounds(5, **options), rtol=1e-12, atol=0)


def test_repeated_rounds_hit_the_cache_and_resume_exactly(monkeypatch):
    cost, solved, send = (
        gossip.Cost(gossip.work.Constant(0.013), LINKS),
        [],
        Timeline._send,
    )
    monkeypatch.setattr(Timeline, "_send", lambda *arguments: solved.append(1) or send(*arguments))
    whole, resumed = Timeline(cost, 6), Timeline(cost, 6)
    for k in range(200):
        whole.round(k, COMPLETE, Sent(3e4))
    assert len(solved) < 40
    resumed.load_state_dict(whole.state_dict())
    for timeline in (whole, resumed):
        timeline.round(200, COMPLETE, Sent(3e4))
    assert np.array_equal(whole.clock, resumed.clock)


def test_round_cache_accounts_for_busy_links_and_nics():
    solved = repeats.Repeats()

    def end(start, line_free=0.0, card_free=0.0):
        """Of a message of 2 s that is ready at `start`."""
        bookings, line = Bookings(np.array([start + card_free]), 2), np.array([1])
        if line_free:
            bookings.book(line, np.array([start]), np.array([line_free]))

        def solve(ready):
            return bookings.book(line, np.maximum(ready, bookings.cards), np.array([2.0]))

        return solved.solve("message", np.array([[start]]), bookings, solve).item()

    assert [end(0.0), end(10.0, line_free=3.0), end(20.0, card_free=4.0), end(30.0)] == [2.0, 15.0, 26.0, 32.0]
