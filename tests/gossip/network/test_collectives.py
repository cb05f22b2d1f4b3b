"""Exact averages and all-gathers by doubling and directly: their results, bits and seconds, in every placement."""

import math
import os
from dataclasses import replace

import pytest
import torch

import gossip
import graphs
from gossip import Cost, Links, Network
from gossip.network.collectives import plan_sum
from tests.support import in_threads, launch, values
from tests.support.placed import sgd

WAYS = ("doubling", "direct")
FREE = gossip.work.Constant(0.0)
LATENCY, RATE = 1e-2, 12.5e6
WAN = Cost(FREE, Links(LATENCY, nic=RATE))
LARGE = 1 << 18  # float64 numbers that are split at every level


def rows(n, d):
    return torch.randn(n, d, generator=torch.Generator().manual_seed(n), dtype=torch.float64)


def network(n, *place):
    return Network(graphs.as_schedule(graphs.complete(n)), *place)


@pytest.mark.parametrize("by", WAYS)
@pytest.mark.parametrize("d", [1, 5, 40_001])
@pytest.mark.parametrize("n", [2, 3, 6, 7, 8, 13])
def test_processes_get_the_same_average_and_send_what_is_metered(n, d, by):
    x = rows(n, d)

    def work(placement, transport):
        net, own = network(n, placement, transport), x[placement.rows]
        net.average(own, by=by)
        return own, 8 * transport.handed, int(net.meter.bits.sum())

    means, handed, metered = zip(*in_threads([[i] for i in range(n)], work))
    assert all(torch.equal(mean, means[0]) for mean in means)
    torch.testing.assert_close(means[0][0], x.mean(0), rtol=0, atol=1e-14)
    simulated = network(n)
    simulated.average(x.clone(), by=by)
    assert list(handed) == list(metered) == simulated.meter.bits.tolist()


@pytest.mark.parametrize("by", ["ring", *WAYS])
@pytest.mark.parametrize("blocks", [[[i] for i in range(6)], [[4, 1], [0], [2, 3, 5]]], ids=["each", "blocks"])
def test_all_gather_returns_messages_in_worker_order(blocks, by):
    x, compressor = rows(6, 50), gossip.Threshold(1.0)

    def work(placement, transport):
        net = network(6, placement, transport)
        net.send_to_all(compressor(x[placement.rows]), by=by)
        return torch.cat(list(net.receive_from_all())), net.meter.bits

    heard, bits = zip(*in_threads(blocks, work))
    assert all(torch.equal(each, compressor(x).dense()) for each in heard)
    ring = network(6)
    ring.send_to_all(compressor(x))
    assert torch.equal(sum(bits), ring.meter.bits)


@pytest.mark.parametrize(
    ("by", "d", "steps", "models"),
    [("doubling", 100, 4, 4), ("doubling", LARGE, 7, 15 / 8), ("direct", 100, 1, 15), ("direct", LARGE, 2, 15 / 8)],
)
def test_bits_and_seconds_follow_the_formulas(by, d, steps, models):
    x0, ring = torch.zeros(d, dtype=torch.float64), graphs.ring(16)
    seconds = pytest.approx(steps * LATENCY + models * 8 * d / RATE)
    (named,) = gossip.simulate(lambda x, *_: x, gossip.AllReduce(by=by), ring, 1, x0=x0, cost=WAN)
    assert (named.bits, named.seconds) == (16 * models * 64 * d, seconds)
    (timed,) = gossip.simulate(lambda x, *_: x, gossip.AllReduce(), ring, 1, x0=x0, cost=replace(WAN, average=by))
    assert (timed.bits, timed.seconds) == (named.bits, seconds)
    assert gossip.seconds_per_round(WAN, ring, 8 * d, all_reduce=by) == seconds


def test_recursive_doubling_needs_two_extra_steps_unless_power_of_two():
    assert [len(plan_sum("doubling", n, 10, 4)) for n in (1, 2, 3, 4, 7, 8, 9)] == [0, 1, 3, 2, 4, 3, 5]


@pytest.mark.parametrize(("by", "steps"), [("ring", 5), ("doubling", 3), ("direct", 1), ("fastest", 1)])
def test_all_gather_time_matches_formula(by, steps):
    named = by != "fastest"
    algorithm = gossip.SparseLoCo(compressor=gossip.Identity(), by=by if named else "ring")
    cost = WAN if named else replace(WAN, average=by)
    (last,) = gossip.simulate(lambda x, *_: x, algorithm, graphs.ring(6), 1, x0=torch.ones(1000), cost=cost)
    assert last.seconds == pytest.approx(steps * LATENCY + 5 * 4000 / RATE)


@pytest.mark.parametrize("graph", [graphs.ring(8), graphs.complete(8)], ids=["ring", "complete"])
def test_half_precision_allreduce_time_is_independent_of_gossip_graph(graph):
    algorithm = gossip.DiLoCo(message_dtype="bfloat16")
    (last,) = gossip.simulate(lambda x, *_: x, algorithm, graph, 1, x0=torch.ones(8 * 1024), cost=WAN)
    assert last.seconds == pytest.approx(2 * (LATENCY + 7 * 2048 / RATE))


@pytest.mark.parametrize("bytes", [0, 4e4, 1e8])
@pytest.mark.parametrize("n", [2, 12, 16])
def test_fastest_average_selects_the_quickest_allreduce_algorithm(n, bytes):
    for links in (WAN.links, Links(1e-4, nic=1e9, per_message=1e-3), Links(1e-4, nic=1e9, crowding=0.2)):
        cost = Cost(FREE, links)
        seconds = {
            by: gossip.seconds_per_round(cost, graphs.ring(n), bytes, rounds=1, all_reduce=by)
            for by in ("ring", *WAYS, "fastest")
        }
        assert seconds["fastest"] == seconds[gossip.fastest_average(cost, n, bytes)]
        assert seconds["fastest"] == pytest.approx(min(seconds.values()))


def test_fastest_average_uses_only_existing_links():
    latency = torch.where(graphs.metropolis(graphs.ring(8)).to_dense() > 0, 0.01, math.inf)
    assert gossip.fastest_average(Cost(FREE, Links(latency)), 8, 1000) == "ring"


def test_allreduce_timing_skips_absent_workers():
    timeline = gossip.Timeline(WAN, 6)
    timeline.only([0, 2, 3, 5])
    timeline.round(0, torch.eye(6), gossip.Sent(0.0, 6, "doubling"))
    assert timeline.clock.tolist() == pytest.approx([0.02, 0, 0.02, 0.02, 0, 0.02])


@pytest.mark.parametrize(
    "cls", [gossip.AllReduce, gossip.PowerSGD, gossip.DiLoCo, gossip.SlowMo, gossip.SparseLoCo, gossip.DeMo]
)
def test_unknown_collective_algorithm_raises(cls):
    with pytest.raises(ValueError, match="(?=.*'tree').*one of ring, doubling, direct"):
        cls(by="tree")


RUNS = [
    (algorithm, options)
    for by in WAYS
    for algorithm, options in [
        (gossip.AllReduce(by=by), {}),
        (gossip.PowerSGD(rank=2, layout=[(200, 200)], by=by), {}),
        (gossip.SlowMo(by=by), {}),
        (gossip.DiLoCo(by=by), {"local_steps": 2, "overlap": True}),
        (gossip.SparseLoCo(by=by), {}),
        (gossip.DeMo(by=by), {}),
    ]
]
N, D, ROUNDS = 3, 40_000, 3


def simulate(algorithm, options):
    b, x0 = rows(N, D), torch.zeros(D, dtype=torch.float64)
    algorithm = replace(algorithm, optimizer=sgd(0.1))
    *_, last = gossip.simulate(lambda x, i, _: x - b[i], algorithm, graphs.complete(N), ROUNDS, x0=x0, **options)
    return last


def wrapped(rank, size, store):
    transport, b, results = gossip.connect(rank, size, store), rows(N, D)[rank], []
    for algorithm, options in RUNS:
        x = torch.nn.Parameter(torch.zeros(D, dtype=torch.float64))
        optimizer = gossip.wrap(sgd(0.1)([x]), algorithm, graphs.complete(N), transport=transport, **options)
        for _ in range(ROUNDS * options.get("local_steps", 1)):
            x.grad = x.detach() - b
            optimizer.step()
        results.append((x.detach().clone(), optimizer.report()["bits"]))
        optimizer.finish()
    gossip.disconnect()
    return results


@pytest.mark.integration
def test_real_processes_under_wrap_equal_the_simulation(tmp_path):
    for (algorithm, options), *workers in zip(RUNS, *values(launch(wrapped, N, tmp_path))):
        models, bits = zip(*workers)
        simulated = simulate(algorithm, options)
        torch.testing.assert_close(torch.stack(models), simulated.x, rtol=0, atol=1e-10, msg=repr(algorithm))
        begun = ROUNDS + options.get("overlap", 0)  # an overlapped message has left for the next round
        assert sum(bits) == simulated.bits // ROUNDS * begun, algorithm
        assert torch.equal(simulated.x, simulate(replace(algorithm, by="ring"), options).x)


@pytest.mark.parametrize("by", WAYS)
@pytest.mark.parametrize("cls", [gossip.AllReduce, gossip.DiLoCo, gossip.SparseLoCo])
def test_collectives_pass_conformance_checks(cls, by):
    laws = ["placement", "resume", "metering"]
    assert list(gossip.testing.check_algorithm(cls(by=by), graphs.ring(5), only=laws).passed) == laws


def loses(rank, size, store, algorithm, options):
    transport, x = gossip.connect(rank, size, store), torch.nn.Parameter(torch.zeros(5))
    optimizer = gossip.wrap(
        sgd(0.1)([x]), algorithm, graphs.complete(size), transport=transport, on_loss="continue", **options
    )
    for step in range(8):
        if (rank, step) == (size - 1, 3):
            os._exit(0)
        x.grad = x.detach() - rank
        optimizer.step()
    optimizer.finish()
    workers = optimizer.report()["workers"]
    gossip.disconnect()
    return workers, x.detach()


@pytest.mark.integration
@pytest.mark.parametrize(
    ("algorithm", "options"),
    [
        (gossip.PowerSGD(rank=1, by="doubling"), {}),
        pytest.param(gossip.DiLoCo(by="doubling"), {"overlap": True}, marks=pytest.mark.slow),
    ],
    ids=["at once", "in the background"],
)
def test_the_others_continue_without_a_lost_worker(tmp_path, algorithm, options):
    """Worker 1 has no message with worker 2, which is lost."""
    (workers, x), (_, other), _ = values(launch(loses, 3, tmp_path, algorithm, options))
    assert workers == 2
    assert options or torch.equal(x, other)  # under overlap, each has kept its last steps
    assert x.isfinite().all()
