"""Averages and all-gathers with by="graph": their results, edges and bits, in every placement and at every entry point."""

import math
import os
from collections import Counter
from dataclasses import replace

import pytest
import torch

import gossip
import graphs
from gossip import Network
from gossip.compress.all_reduce import make_average
from gossip.faults import Cut, Kill
from gossip.network import paths
from tests.support import in_threads, launch, values
from tests.support.placed import sgd

GRAPHS = {
    "pair": graphs.path(2),
    "ring": graphs.ring(6),
    "path": graphs.path(5),
    "star": graphs.star(5),
    "tree": graphs.Topology(6, torch.tensor([[0, 1, 1, 3, 3, 1, 2, 3, 4, 5], [1, 2, 3, 4, 5, 0, 1, 1, 3, 3]])),
    "torus": graphs.torus(3, 3),
    "directed": graphs.ring(5, directed=True),
    "changing": graphs.one_peer_exponential(6),
}
FOUR_BITS = gossip.NearestRounding(bits=4)


@pytest.fixture(params=["whole", "segments"])
def form(request, monkeypatch):
    """Short test messages take either form."""
    monkeypatch.setattr(paths, "WORTH_A_STEP", 1e9 if request.param == "whole" else -1e9)
    return request.param


def rows(n, d):
    return torch.randn(n, d, generator=torch.Generator().manual_seed(n), dtype=torch.float64)


def edges_of(graph):
    schedule = graphs.as_schedule(graph)
    return {(j, i) for k in schedule.rounds for i, j in schedule(k).to_dense().nonzero().tolist() if i != j}


def note_bytes(transport):
    """The bits that a transport is given for each peer from now on."""
    sent, start = Counter(), transport.start

    def noting(batch, round):
        for peer, buffers in batch[0].items():
            sent[transport.rank, peer] += 8 * sum(map(len, buffers))
        start(batch, round)

    transport.start = noting
    return sent


def bits_by_edge(meter):
    return +Counter({edge: bits for edge, (_, bits) in meter.edges.items()})


@pytest.mark.parametrize("d", [3, 101])
@pytest.mark.parametrize("name", GRAPHS)
def test_graph_allreduce_uses_only_edges_and_matches_meter(name, d, form):
    schedule = graphs.as_schedule(GRAPHS[name])
    x = rows(schedule.n, d)

    def work(placement, transport):
        net, own, sent = Network(schedule, placement, transport), x[placement.rows], note_bytes(transport)
        net.average(own, by="graph")
        return own, sent, bits_by_edge(net.meter)

    means, sent, metered = zip(*in_threads([[i] for i in range(schedule.n)], work))
    assert all(torch.equal(mean, means[0]) for mean in means)
    torch.testing.assert_close(means[0][0], x.mean(0), rtol=0, atol=1e-14)
    simulated = Network(schedule)
    simulated.average(x.clone(), by="graph")
    assert sum(sent, Counter()) == sum(metered, Counter()) == bits_by_edge(simulated.meter)
    assert set(simulated.meter.edges) <= edges_of(schedule)
    models = schedule.n * (schedule.n - 1) if form == "whole" else 2 * (schedule.n - 1)
    assert simulated.meter.bits.sum() == models * d * 64


def rounds_of(algorithm, schedule, placement=None, transport=None, overlap=False, d=90):
    """The models and the meter after three rounds."""
    net = Network(schedule, placement, transport)
    net.background = overlap and transport is not None
    b = rows(schedule.n, d)[net.workers]
    state = algorithm.init(torch.zeros_like(b), net)
    *_, (_, state) = gossip.lockstep(algorithm, lambda x, _: x - b, net, state, 3, overlap=overlap)
    return state.x, net.meter


FORMATS = {
    "quantized": gossip.DiLoCo(compressor=FOUR_BITS, by="graph"),
    "random": gossip.DiLoCo(compressor=gossip.RandK(0.3), by="graph"),
    "with memory": gossip.DiLoCo(compressor=gossip.LowRank(1), by="graph"),
    "varying": gossip.DiLoCo(compressor=gossip.Threshold(0.05), by="graph"),
    "int8": gossip.DiLoCo(message_dtype="int8", by="graph"),
    "gradients": gossip.AllReduce(message_dtype="bfloat16", by="graph"),
    "gathered": gossip.SparseLoCo(compressor=gossip.TopK(0.2), by="graph"),
    "gathered, varying": gossip.SparseLoCo(compressor=gossip.Threshold(0.05), by="graph"),
}


@pytest.mark.integration
@pytest.mark.parametrize("name", FORMATS)
@pytest.mark.parametrize("graph", ["tree", "directed"])
def test_compressed_traffic_per_edge_matches_meter(name, graph, form):
    algorithm, schedule = FORMATS[name], graphs.as_schedule(GRAPHS[graph])
    overlap = graph == "tree" and algorithm.overlaps
    x, meter = rounds_of(algorithm, schedule, overlap=overlap)

    def work(placement, transport):
        sent = note_bytes(transport)
        own, meter = rounds_of(algorithm, schedule, placement, transport, overlap)
        return own, sent, bits_by_edge(meter)

    own, sent, metered = zip(*in_threads([[i] for i in range(schedule.n)], work))
    torch.testing.assert_close(torch.cat(own), x, rtol=0, atol=1e-12)
    sent, metered = sum(sent, Counter()), sum(metered, Counter())
    assert metered == bits_by_edge(meter)
    assert set(sent) <= edges_of(schedule)
    if meter.varies:  # the lengths go ahead: 64 bits for each segment, to every other worker
        n = schedule.n
        assert not metered - sent
        assert sent.total() - metered.total() <= 3 * 64 * (n + 1) * n * (n - 1)
    else:
        assert sent == metered


@pytest.mark.parametrize("name", FORMATS)
def test_shuffled_placement_matches_simulation(name, form):
    blocks, schedule = [[4, 1], [0], [5, 2, 3]], graphs.as_schedule(graphs.path(6))
    x, meter = rounds_of(FORMATS[name], schedule)
    own, meters = zip(*in_threads(blocks, lambda *place: rounds_of(FORMATS[name], schedule, *place)))
    torch.testing.assert_close(torch.cat(own), x[sum(blocks, [])], rtol=0, atol=1e-12)
    assert sum(map(bits_by_edge, meters), Counter()) == bits_by_edge(meter)


@pytest.mark.parametrize("name", FORMATS)
def test_segmented_graph_allreduce_matches_direct_allreduce(name, monkeypatch):
    monkeypatch.setattr(paths, "WORTH_A_STEP", -1e9)
    schedule = graphs.as_schedule(GRAPHS["tree"])
    direct, _ = rounds_of(replace(FORMATS[name], by="direct"), schedule)
    assert torch.equal(rounds_of(FORMATS[name], schedule)[0], direct)


@pytest.mark.parametrize("compressor", [FOUR_BITS, gossip.TopK(0.25)], ids=repr)
def test_unsegmented_messages_are_compressed_only_once(compressor):
    g, plain = rows(4, 64), gossip.DiLoCo(sgd(1.0), sgd(1.0), compressor=compressor, by="graph")
    (after,) = gossip.simulate(lambda *_: g, plain, graphs.path(4), 1, x0=torch.zeros(64, dtype=torch.float64))
    mean = compressor(g.view(16, 16)).dense().view(4, 64).mean(0)
    torch.testing.assert_close(after.x, -mean.expand(4, -1), rtol=0, atol=1e-14)


def test_error_feedback_survives_switch_from_segments_to_whole_messages(monkeypatch):
    """As under `WarmUp`, whose messages get shorter."""
    net, x = Network(graphs.as_schedule(graphs.path(3))), rows(3, 30)
    average, exact = make_average([(gossip.TopK(0.2), 30)], 3, by="graph"), x.mean(0)
    memory, total, mean = average.memory(x), 0, torch.empty_like(x)
    for worth in (-1e9, 1e9):
        monkeypatch.setattr(paths, "WORTH_A_STEP", worth)
        average.start(x, net, memory)
        average.finish(mean, net, memory)
        total = total + mean[0]
    torch.testing.assert_close(total + x.mean(0), exact, rtol=0, atol=1e-14)


def test_routing_balances_load_over_equally_short_paths():
    steps = paths.paths_of(graphs.as_schedule(graphs.hypercube(n=16))).gather(torch.ones(16).numpy())
    assert sum(step.size.max() for step in steps) <= 6  # 15 messages over 4 edges; one edge for all would take 15


@pytest.mark.integration
@pytest.mark.parametrize("name", ["quantized", "varying", "int8", "gradients", "gathered, varying"])
def test_graph_collectives_pass_conformance_checks(name, form):
    laws = ["placement", "resume", "metering"]
    assert list(gossip.testing.check_algorithm(FORMATS[name], graphs.path(4), only=laws).passed) == laws


def gaps(topology):
    latency = torch.full((topology.n, topology.n), torch.inf)
    latency[tuple(topology.edge_index)] = 0.01
    return gossip.Cost(gossip.work.Constant(0.01), gossip.Links(latency, 12.5e6))


ALL = [
    gossip.AllReduce(by="graph"),
    gossip.PowerSGD(rank=2, by="graph"),
    gossip.SlowMo(by="graph"),
    gossip.DeMo(by="graph"),
    gossip.DiLoCo(by="graph"),
    *(FORMATS[name] for name in ("quantized", "int8", "gradients", "gathered")),
]


@pytest.mark.parametrize("algorithm", ALL, ids=lambda algorithm: type(algorithm).__name__)
def test_graph_collectives_reroute_around_faults_on_sparse_links(algorithm):
    ring, b = graphs.ring(6), rows(6, 64)
    faults = gossip.Faults([Cut((0, 1), 1, 2), Kill(3, round=3, back=5)])
    options = {"x0": torch.zeros_like(b[0]), "cost": gaps(ring), "faults": faults, "overlap": algorithm.overlaps}
    seconds = [0.0] + [r.seconds for r in gossip.simulate(lambda x, i, _: x - b[i], algorithm, ring, 7, **options)]
    taken = torch.tensor(seconds).diff()
    assert taken[6] >= 0.03  # 3 hops
    assert taken[4] > taken[6]  # 4 on the path that is left


def test_disconnected_graph_raises():
    two = graphs.Topology(4, torch.tensor([[0, 1, 2, 3], [1, 0, 3, 2]]))
    options = {"x0": torch.zeros(3), "rounds": 9}
    with pytest.raises(gossip.Incompatible, match="workers 0 and 2 do not reach each other"):
        next(iter(gossip.simulate(lambda x, *_: x, gossip.DiLoCo(by="graph"), graphs.metropolis(two), **options)))
    faults = gossip.Faults(Cut((1, 2), 5, 7))
    with pytest.raises(gossip.Incompatible, match="in round 5 the cut links split the graph"):
        next(iter(gossip.simulate(None, gossip.DiLoCo(by="graph"), graphs.path(4), faults=faults, **options)))


N, ROUNDS = 4, 3
RUNS = [(algorithm, d) for algorithm in ALL for d in (64, 160_000)]  # whole, and in segments


def wrapped(rank, size, store):
    transport, results = gossip.connect(rank, size, store), []
    for algorithm, d in RUNS:
        b = rows(N, d)[rank].view(math.isqrt(d), -1)  # PowerSGD folds a row without a layout so
        x = torch.nn.Parameter(torch.zeros_like(b))
        optimizer = gossip.wrap(
            sgd(0.1)([x]), algorithm, graphs.star(N), transport=transport, overlap=algorithm.overlaps
        )
        for _ in range(ROUNDS):
            x.grad = x.detach() - b
            optimizer.step()
        results.append(x.detach().flatten()[:500].clone())
        optimizer.finish()
    peers = set(transport.waited_for)
    gossip.disconnect()
    return results, peers


@pytest.mark.integration
def test_real_processes_under_wrap_equal_the_simulation(tmp_path):
    results, peers = zip(*values(launch(wrapped, N, tmp_path)))
    assert peers[1:] == ({0},) * (N - 1)
    for (algorithm, d), *models in zip(RUNS, *results):
        b, local = rows(N, d), replace(algorithm, optimizer=sgd(0.1))
        options = {"x0": torch.zeros_like(b[0]), "overlap": algorithm.overlaps}
        *_, last = gossip.simulate(lambda x, i, _, b=b: x - b[i], local, graphs.star(N), ROUNDS, **options)
        torch.testing.assert_close(torch.stack(models), last.x[:, :500], rtol=0, atol=1e-10, msg=repr((algorithm, d)))


def loses(rank, size, store):
    paths.WORTH_A_STEP = -1e9
    transport, x = gossip.connect(rank, size, store), torch.nn.Parameter(torch.zeros(50))
    options = {"transport": transport, "on_loss": "continue", "overlap": True}
    optimizer = gossip.wrap(sgd(0.1)([x]), FORMATS["quantized"], graphs.ring(size), **options)
    for step in range(8):
        if (rank, step) == (1, 3):
            os._exit(0)
        x.grad = x.detach() - rank
        optimizer.step()
    optimizer.finish()
    workers = optimizer.report()["workers"]
    gossip.disconnect()
    return workers, x.detach()


@pytest.mark.slow
def test_survivors_continue_after_forwarding_worker_fails(tmp_path):
    first, _, *others = values(launch(loses, 4, tmp_path))
    for workers, x in others:
        assert workers == first[0] == 3
        torch.testing.assert_close(x, first[1])
