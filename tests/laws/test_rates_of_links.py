"""Under every clock and cost model, no network card and no link carries more than its rate."""

import math
from collections import Counter

import numpy as np
import pytest
import torch

import gossip
import graphs
from gossip.clocks.simulated_live.clock import SimulatedLive
from gossip.cost.links import two_level
from gossip.cost.queues import MessageQueues
from gossip.run.options import RunOptions
from gossip.simulation import _Simulation

N, D, RATE, ROUNDS = 6, 250, 1000.0, 12  # a message takes one second at this rate
SIZE = 4 * D
UPHILL = torch.full((N, N), math.inf).triu() + torch.full((N, N), RATE).tril()
LINKS = {
    "cards": gossip.Links(latency=0.01, nic=RATE),
    "slow downloads": gossip.Links(nic=20 * RATE, nic_in=RATE),
    "half duplex": gossip.Links(latency=0.3, nic=RATE, full_duplex=False),
    "crowded with a bucket": gossip.Links(nic=RATE, crowding=0.1, burst=SIZE / 2),
    "hosts": two_level(N, per_host=3, nic=RATE),
    "links": gossip.Links(latency=0.01, bandwidth=RATE),
    "links with one slow direction": gossip.Links(bandwidth=UPHILL),
    "routed": gossip.routed(graphs.star(N), RATE),
}
METHODS = {
    "lockstep": (gossip.DPSGD(), None),
    "pairs": (gossip.DPSGD(), gossip.Asynchronous()),
    "pairs without waiting": (gossip.DPSGD(), gossip.Asynchronous(wait=False)),
    "live": (gossip.DPSGD(), SimulatedLive(wait=False)),
    "pushes": (gossip.SGP(), gossip.Asynchronous()),
    "pushes without waiting": (gossip.SGP(), gossip.Asynchronous(wait=False)),
    "server": (gossip.AllReduce(), gossip.Asynchronous()),
    "groups": (gossip.DPSGD(), gossip.Asynchronous(groups=[[0, 1, 2], [3], [4], [5]])),
    "synchronous phase": (gossip.DPSGD(), gossip.Asynchronous(phases=[[0, "synchronous"], [6, "asynchronous"]])),
}


def run(algorithm, clock, links, graph):
    """Return the seconds of a run, and the bytes on each edge."""
    options = RunOptions(cost=gossip.Cost(gossip.work.Constant(0.25), links), local_steps=1)
    simulation = _Simulation(lambda x, *_: x - 1, graphs.as_schedule(graph), options, torch.zeros(D), clock=clock)
    with torch.no_grad():
        started, _ = simulation.start(algorithm, math.inf)
        if clock is None:
            started.advance_to(ROUNDS)
        else:
            started.advance(updates=(ROUNDS if clock.wait else 10 * ROUNDS) * N)
    seconds = started.simulated if clock is None else started.queue.time
    return seconds, {edge: bits / 8 for edge, (_, bits) in started.net.meter.edges.items()}


@pytest.mark.parametrize("network", LINKS)
@pytest.mark.parametrize("method", METHODS)
def test_no_card_or_link_carries_more_than_its_rate(method, network):
    links = LINKS[network]
    seconds, sent = run(*METHODS[method], links, graphs.star(N))
    hosts = links.hosts or range(N)
    send_rates, receive_rates = links.cards(N)
    busy = Counter()
    for (i, j), size in sent.items():
        loads = {("link", i, j): links.of(np.array([i]), np.array([j]))[1][0]}
        if hosts[i] != hosts[j]:
            loads["out", hosts[i]] = send_rates[i]
            loads["in" if links.full_duplex else "out", hosts[j]] = receive_rates[j]
        for queue, rate in loads.items():
            busy[queue] += (size - (SIZE + 4)) / rate  # the meter also counts an answer in flight
    assert max(busy.values()) > 0.1 * seconds  # the network does limit the run
    assert max(busy.values()) <= seconds + links.burst / RATE


def test_hub_of_adpsgd_is_no_faster_than_its_card():
    cost = gossip.Cost(gossip.work.Constant(0.0), gossip.Links(nic=RATE))
    *_, last = gossip.simulate(lambda x, *_: x, gossip.ADPSGD(), graphs.star(8), 10, x0=torch.zeros(D), cost=cost)
    assert 79 <= last.seconds <= 90  # each of the 80 exchanges sends a message into the hub; one is in flight


@pytest.mark.parametrize("network", ["cards", "slow downloads", "hosts"])
def test_synchronous_phase_takes_as_long_as_lockstep(network):
    links = LINKS[network]
    lockstep, _ = run(gossip.DPSGD(), None, links, graphs.complete(N))
    phase, _ = run(gossip.DPSGD(), gossip.Asynchronous(phases=[[0, "synchronous"]]), links, graphs.complete(N))
    assert phase == pytest.approx(lockstep, rel=0.01)


def test_message_from_far_away_does_not_delay_one_that_arrives_before_it():
    latency = [[0, 5, 0], [5, 0, 5], [0, 5, 0]]
    queues = MessageQueues(gossip.Cost(links=gossip.Links(latency, nic=RATE)), 3, queues_links=False)
    assert queues.send(1, 0, SIZE, now=0.0) == 6
    assert queues.send(2, 0, SIZE, now=0.0) == 1
    assert queues.send(2, 0, SIZE, now=4.5) == 2  # half of it passes before the far one, and half after it


def test_crowded_card_is_slower_and_a_bucket_is_spent_once():
    crowded = MessageQueues(gossip.Cost(links=gossip.Links(nic=RATE, crowding=0.5)), 3, queues_links=False)
    assert [crowded.send(0, target, SIZE, now=0.0) for target in (1, 2)] == [1, 2.5]
    bucket = MessageQueues(gossip.Cost(links=gossip.Links(nic=RATE, burst=SIZE)), 3, queues_links=False)
    assert [bucket.send(0, target, SIZE, now=0.0) for target in (1, 2, 1)] == [0, 1, 2]
