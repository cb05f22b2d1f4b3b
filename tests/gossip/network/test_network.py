"""The network against plain matrix algebra, in one process and over ranks that are threads (gossip/network.py)."""

from dataclasses import dataclass

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

import gossip
import graphs
from gossip import Network, Placement, rng
from gossip.network.message import HEADER, row_bits, spec
from tests.support import in_threads
from tests.support.strategies import matrices, partitions

DTYPES = {torch.float64: 1e-13, torch.float32: 1e-5, torch.float16: 0.05, torch.bfloat16: 0.3}
RING = graphs.static(graphs.metropolis(graphs.ring(6)))
BLOCKS = [[range(6)], [[0, 1, 2], [3, 4, 5]], [[5, 0], [3], [4, 1, 2]], [[i] for i in range(6)]]


def rows(n, *shape, dtype=torch.float64, seed=0):
    return (torch.rand(n, *shape, generator=torch.Generator().manual_seed(seed), dtype=torch.float64) - 0.5).to(dtype)


def collected(blocks, parts):
    """The rows of all ranks in the order of the workers."""
    out = parts[0].new_empty((sum(map(len, blocks)), *parts[0].shape[1:]))
    for block, part in zip(blocks, parts):
        out[list(block)] = part
    return out


def brute_edges(W, bits, messages=1):
    return {(j, i): (messages, bits) for i, j in (W.to_dense() != 0).nonzero().tolist() if i != j}


@given(st.data())
def test_mix_is_w_times_x_for_any_w_partition_dtype_and_shape(data):
    W = data.draw(matrices())
    n = len(W)
    blocks = data.draw(partitions(n))
    dtype = data.draw(st.sampled_from(list(DTYPES)))
    shape = data.draw(st.sampled_from([(), (1,), (3,), (2, 3)]))
    x, y = rows(n, *shape, dtype=dtype), rows(n, 1, dtype=dtype, seed=1)

    def rank(placement, transport):
        net = Network(graphs.static(W), placement, transport)
        mine, also = x[placement.rows], y[placement.rows]
        for k in range(2):
            net.begin(k)
            net.mix(mine, also)
        handed = 0 if transport is None else transport.handed
        return mine, also, net.meter.edges, net.meter.wire_bytes, handed

    results = in_threads(blocks, rank)
    twice = W.to_dense() @ W.to_dense()
    for place, start in ((0, x), (1, y)):
        found = collected(blocks, [r[place] for r in results])
        assert found.dtype == dtype
        assert torch.allclose(found.double(), torch.tensordot(twice, start.double(), 1), rtol=0, atol=DTYPES[dtype])
    bits = 8 * dtype.itemsize * (x[0].numel() + 1)
    edges = {}
    for r in results:
        edges |= r[2]
        assert r[3] == r[4], "wire_bytes are the bytes handed to the transport"
    assert edges == brute_edges(W, 2 * bits, 2)


@pytest.mark.parametrize("blocks", BLOCKS, ids=len)
@pytest.mark.parametrize("scale", [1.0, 0.25])
def test_receive_uses_sent_snapshot_despite_later_updates(blocks, scale):
    x, move = rows(6, 4), rows(6, 4, seed=1)

    def rank(placement, transport):
        net = Network(RING, placement, transport)
        mine = x[placement.rows]
        net.send(mine)
        mine.mul_(0).add_(x[placement.rows]).add_(move[placement.rows])
        net.receive(mine, scale=scale)
        return mine

    W = RING(0).to_dense()
    expected = x + move + scale * (W @ x - x)
    assert torch.allclose(collected(blocks, in_threads(blocks, rank)), expected, rtol=0, atol=1e-14)


@pytest.mark.parametrize("blocks", BLOCKS, ids=len)
def test_receive_can_accumulate_into_a_different_tensor(blocks):
    """CHOCO's running sum: lag_i += Σ_j W_ij q_j − q_i, and q stays as it was."""
    x, lag = rows(6, 4), rows(6, 4, seed=1)

    def rank(placement, transport):
        net = Network(RING, placement, transport)
        q, mine = x[placement.rows], lag[placement.rows]
        net.send(q)
        net.receive(mine)
        assert torch.equal(q, x[placement.rows])
        return mine

    found = collected(blocks, in_threads(blocks, rank))
    assert torch.allclose(found, lag + RING(0).to_dense() @ x - x, rtol=0, atol=1e-14)


@pytest.mark.parametrize(
    "make", [lambda a: a.T.contiguous().T, lambda a: torch.stack((a, a), 2)[:, :, 0]], ids=["T", "strided"]
)
def test_rows_need_not_be_contiguous(make):
    x = rows(6, 4)
    mine = make(x.clone())
    assert not mine.is_contiguous()
    Network(RING).mix(mine)
    assert torch.allclose(mine, RING(0).to_dense() @ x, rtol=0, atol=1e-14)


@pytest.mark.parametrize(
    "compressor", [gossip.Identity(), gossip.TopK(0.3), gossip.RandK(0.3), gossip.Sign()], ids=repr
)
@pytest.mark.parametrize("blocks", BLOCKS, ids=len)
def test_compressed_payload_is_sent_compact_and_accumulated_dense(compressor, blocks):
    d = 21
    x = rows(6, d, dtype=torch.float32)

    def rank(placement, transport):
        net = Network(RING, placement, transport, seed=2)
        payload = compressor(x[placement.rows], net.keys())
        into = torch.zeros(len(placement.rows), d)
        net.send(payload)
        net.receive(into, scale=0.5)
        handed = 0 if transport is None else transport.handed
        return into, net.meter.edges, payload.bits, net.meter.wire_bytes, handed, len(net.plan.sends)

    results = in_threads(blocks, rank)
    keys = Network(RING, seed=2).keys()
    q = compressor(x.clone(), keys).dense()
    expected = 0.5 * (RING(0).to_dense().float() @ q - q)
    assert torch.allclose(collected(blocks, [r[0] for r in results]), expected, atol=1e-6)
    edges = {}
    for r in results:
        edges |= r[1]
        assert r[3] == r[4]
        assert r[4] >= r[5] * (HEADER + r[2] // 8)
    assert edges == brute_edges(RING(0), results[0][2])


@pytest.mark.parametrize("inner", [gossip.Threshold(0.5, 0.9), gossip.RangeCoded(gossip.TopK(0.1))], ids=repr)
@pytest.mark.parametrize("blocks", BLOCKS, ids=len)
def test_variable_length_layers_are_sent_without_padding(inner, blocks):
    """Two that vary, a small one that does not between them; stale bytes behind what is used are not read."""
    layout, W = [(40, 30), (7,), (900,)], RING(0).to_dense().float()
    compressor = gossip.PerLayer(inner, gossip.Cast("float16"), below=10, layout=layout)
    x = rows(6, 2107, dtype=torch.float32) ** 5 * torch.exp(-torch.arange(6)[:, None] * torch.arange(2107) / 500)

    def rank(placement, transport):
        net = Network(RING, placement, transport, seed=2)
        for k in range(2):
            net.begin(k)
            into = torch.zeros(len(placement.rows), 2107)
            net.send(compressor(x[placement.rows] * (k or 2), net.keys()))
            net.receive(into)
        return into, net.meter.edges

    results = in_threads(blocks, rank)
    alone = [c(part) for c, part in zip((inner, gossip.Cast("float16"), inner), x.split((1200, 7, 900), 1))]
    q = torch.cat([payload.dense() for payload in alone], 1)
    assert torch.allclose(collected(blocks, [r[0] for r in results]), W @ q - q, atol=1e-5)
    edges = {}
    for r in results:
        edges |= r[1]
    bits = 8 * (alone[0].used + alone[2].used) + sum(
        row_bits(spec(p.parts()[: None if p.used is None else -1])) for p in alone
    )
    assert len(bits.unique()) > 1
    assert edges == {(j, i): (2, 2 * int(bits[j])) for j, i in brute_edges(RING(0).to_dense(), 0)}


@dataclass(frozen=True)
class Runs(gossip.Payload):
    """Small integers as so many bytes of ones: of variable length, and stored in at most 20 bytes."""

    length: torch.Tensor
    ones: torch.Tensor

    def parts(self):
        return self.length, self.ones

    def like(self, parts):
        return Runs(*parts)

    @property
    def used(self):
        return self.length[:, 0].long()

    def dense(self):
        inside = torch.arange(20) < self.length
        return (self.ones * inside).sum(1, keepdim=True, dtype=torch.float64)


@pytest.mark.parametrize("blocks", [*BLOCKS, [[0, 3], [1], [2, 4], [5]]], ids=len)
@pytest.mark.parametrize("stretches", [True, False])
def test_variable_length_payload_is_padded_only_if_transport_requires_it(blocks, stretches):
    """Where a receive buffer must have the length of the message, it travels at its capacity, and is metered as it is."""
    W, n, rounds = RING(0).to_dense(), 6, 3

    def rank(placement, transport):
        if transport is not None:
            transport.stretches = stretches
        net, into = Network(RING, placement, transport), torch.zeros(len(placement.rows), 1, dtype=torch.float64)
        for k in range(rounds):
            net.begin(k)
            length = (placement.rows[:, None] * 3 + k).int()
            ones = (torch.arange(20) < length).to(torch.uint8)
            net.send(Runs(length, ones))
            net.receive(into)
        peers = len(net.plan.sends)
        return into, net.meter.edges, net.meter.wire_bytes, 0 if transport is None else transport.handed, peers

    results = in_threads(blocks, rank)
    sent = sum(torch.arange(6.0, dtype=torch.float64)[:, None] * 3 + k for k in range(rounds))
    assert torch.allclose(collected(blocks, [r[0] for r in results]), W @ sent - sent, atol=1e-13)
    edges = {}
    for r in results:
        edges |= r[1]
    length = {i: sum(3 * i + k for k in range(rounds)) for i in range(n)}
    assert edges == {(j, i): (rounds, 32 * rounds + 8 * length[j]) for j, i in brute_edges(W, 0)}
    for block, (*_, wire, handed, peers) in zip(blocks, results):
        assert wire == handed
        if len(block) == 1:
            at_capacity = rounds * peers * (HEADER + 8 + 24)
            assert handed == (peers * (rounds * (HEADER + 8) + length[block[0]]) if stretches else at_capacity)


def test_top_one_percent_of_a_large_row_is_under_three_percent_on_the_wire():
    d = 10_000
    x = rows(2, d, dtype=torch.float32)
    W = graphs.static(torch.full((2, 2), 0.5, dtype=torch.float64))

    def rank(placement, transport):
        net = Network(W, placement, transport)
        net.send(gossip.TopK(0.01)(x[placement.rows]))
        net.receive(torch.zeros(1, d))
        return transport.handed

    assert all(handed < 0.03 * 4 * d for handed in in_threads([[0], [1]], rank))


# -- large messages, in packets ------------------------------------------------------------------------------------------


@given(st.data())
def test_chunked_mixing_is_correct_for_any_w_placement_dtype_and_shape(data):
    """Two parts of any dtypes and shapes, one of them strided, in packets of at least 16 columns; with a thread as well."""
    W = data.draw(matrices())
    n = len(W)
    blocks = data.draw(partitions(n))
    dtypes = data.draw(st.tuples(*[st.sampled_from(list(DTYPES))] * 2))
    shapes = data.draw(st.tuples(*[st.sampled_from([(), (1,), (70,), (9, 13), (200,)])] * 2))
    chunk, scale = data.draw(st.sampled_from([64, 1000, 1 << 20])), data.draw(st.sampled_from([1.0, 0.25]))
    background = data.draw(st.booleans())
    x, y = (rows(n, *shape, dtype=dtype, seed=i) for i, (dtype, shape) in enumerate(zip(dtypes, shapes)))

    def rank(placement, transport):
        net = Network(graphs.static(W), placement, transport, chunk=chunk)
        net.background = background
        mine, also = x[placement.rows], y[placement.rows]
        if also.ndim == 2:
            also = also.T.contiguous().T
        for k in range(2):
            net.begin(k)
            net.send(mine, also)
            assert all(torch.equal(a.view_as(b), b) for a, b in zip(net.in_flight, (mine, also)))
            net.receive(mine, also, scale=scale)
        handed = 0 if transport is None else transport.handed
        return mine, also, net.meter.edges, net.meter.wire_bytes == handed

    results = in_threads(blocks, rank)
    step = (1 - scale) * torch.eye(n, dtype=torch.float64) + scale * W.to_dense()
    for place, begun in enumerate((x, y)):
        found = collected(blocks, [r[place] for r in results])
        expected = torch.tensordot(step @ step, begun.double(), 1)
        assert torch.allclose(found.double(), expected, rtol=0, atol=DTYPES[begun.dtype])
    edges = {}
    for r in results:
        edges |= r[2]
        assert r[3]
    bits = 8 * sum(a[0].numel() * a.element_size() for a in (x, y))
    assert edges == brute_edges(W, 2 * bits, 2)


@pytest.mark.parametrize("blocks", [((0,), (1, 2, 3)), ((0, 1), (2, 3))])
def test_background_sums_are_exact_however_the_processes_split_their_messages(blocks):
    def rank(placement, transport):
        net = Network(graphs.as_schedule(graphs.complete(4)), placement, transport, chunk=512)
        net.background = True
        for seed in (0, 1):  # the second exchange finds the sums of the first
            x = rows(4, 500, seed=seed)[placement.rows]
            net.send(x)
            net.receive(x)
        return x

    assert torch.allclose(collected(blocks, in_threads(blocks, rank)), rows(4, 500, seed=1).mean(0), rtol=0, atol=1e-12)


@pytest.mark.parametrize("shape", [(), (3,), (2, 3)])
@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16])
def test_small_16_bit_tensor_is_mixed_alongside_chunked_tensor(shape, dtype):
    blocks, y = ((0,), (1, 2, 3)), rows(4, *shape, dtype=dtype)

    def rank(placement, transport):
        net = Network(graphs.as_schedule(graphs.complete(4)), placement, transport, chunk=64)
        net.background = True
        parts = rows(4, 70)[placement.rows], y[placement.rows]
        net.send(*parts)
        net.receive(*parts)
        return parts[1]

    assert torch.allclose(collected(blocks, in_threads(blocks, rank)), y.mean(0), rtol=0, atol=DTYPES[dtype])


@pytest.mark.parametrize("topology", [graphs.ring, graphs.complete], ids=lambda f: f.__name__)
@pytest.mark.parametrize("background", [False, True])
@pytest.mark.parametrize("in_place", [False, True])
def test_large_message_buffers_only_two_chunks_per_peer(topology, background, in_place):
    """A row of its own is only kept where x may move between send and receive."""
    d, chunk, n = 50_000, 20_000, 5

    def rank(placement, transport):
        net = Network(graphs.as_schedule(topology(n)), placement, transport, chunk=chunk)
        net.background = background
        x, held = rows(n, d, dtype=torch.float32)[placement.rows], set()
        for k in range(4):
            net.begin(k)
            if in_place:
                net.mix(x)
            else:
                net.send(x)
                net.receive(x)
            held.add((net.nbytes, len(transport.buffers)))
        return held, len(net.plan.remote)

    row = 4 * d
    for held, peers in in_threads([[i] for i in range(n)], rank):
        ((most, buffers),) = held  # the same after each round
        chunks = -(-row // (chunk // 64 * 64))  # 16 columns of float32 at least
        kept = 0 if in_place else 1 + background
        assert most <= row * kept + HEADER + peers * (2 * chunk + HEADER)
        assert buffers == 1 + chunks + 3 * peers  # a head each way, and two buffers for what comes


def test_identity_payloads_are_chunked():
    """CHOCO with no compression holds no row per neighbour either."""
    x = rows(6, 1000)

    def rank(placement, transport):
        net = Network(RING, placement, transport, chunk=512)
        into = torch.zeros(1, 1000, dtype=torch.float64)
        net.send(gossip.Identity()(x[placement.rows]))
        net.receive(into)
        return into, len(
            net._staging.route_to_all(net.plan, ((torch.float64, (1000,)),), 1, x.device, payload=False).steps
        )

    results = in_threads([[i] for i in range(6)], rank)
    assert torch.allclose(torch.cat([r[0] for r in results]), RING(0).to_dense() @ x - x, rtol=0, atol=1e-14)
    assert {r[1] for r in results} == {16}


@pytest.mark.parametrize("chunk", [1 << 20, 4096])
def test_a_warm_round_allocates_nothing(chunk):
    """Counted by torch's profiler, in rank 0's thread, where all ranks take their turns; a chunk's sum is one number."""
    W = graphs.static(torch.full((2, 2), 0.5, dtype=torch.float64))

    def rank(placement, transport):
        net, x = Network(W, placement, transport, chunk=chunk), torch.zeros(1, 5000)
        for k in range(2):
            net.begin(k)
            net.mix(x)
        if placement.rank:
            net.begin(2)
            net.mix(x)
            return None
        with torch.profiler.profile(profile_memory=True, activities=[torch.profiler.ProfilerActivity.CPU]) as profile:
            net.begin(2)
            net.mix(x)
        return [e.name for e in profile.events() if e.self_cpu_memory_usage > 0 and e.name != "aten::clone"]

    allocations = in_threads([[0], [1]], rank)[0]
    assert not set(allocations) - {"[memory]", "aten::empty_strided", "aten::clone", "aten::sum"}, allocations


# -- misuse --------------------------------------------------------------------------------------------------------------


def test_a_second_message_before_the_first_is_received_is_refused():
    net, x = Network(RING), rows(6, 4)
    net.send(x)
    with pytest.raises(RuntimeError, match=r"second message.*round 0.*net\.send\(x, y\)"):
        net.send(x)
    net.receive(x)
    net.send(x)  # and then it is allowed again
    net.receive(x)


def test_receive_without_send_is_refused():
    with pytest.raises(RuntimeError, match=r"Nothing was sent in round 0.*Call net\.send"):
        Network(RING).receive(rows(6, 4))


def test_receive_rejects_wrong_number_of_buffers():
    net, x = Network(RING), rows(6, 4)
    net.send(x, x)
    with pytest.raises(ValueError, match="A message of 2 parts is received into 1 buffers"):
        net.receive(x)


def test_a_placement_of_another_size_or_without_a_transport_is_refused():
    with pytest.raises(ValueError, match="schedule connects 6 workers, but the placement hosts 5"):
        Network(RING, Placement.here(5))
    with pytest.raises(ValueError, match=r"over 2 processes, but transport=None.*gossip\.connect\(\)"):
        Network(RING, Placement.even(6, 2, 0))


# -- a message for every neighbour -----------------------------------------------------------------------------------------


def symmetric(W):
    """The same matrix with a way back for every edge."""
    return (W + W.T) / 2


def edge_numbers(net, step):
    """(m, K, 3): sender, receiver and step in every slot."""
    j = net.out_neighbours
    return torch.stack((net.workers[:, None].expand_as(j), j, torch.full_like(j, step)), 2)


@given(st.data())
def test_send_each_carries_each_edge_its_own_message(data):
    W = data.draw(matrices())
    W = symmetric(W) if data.draw(st.booleans()) else W
    n = len(W)
    blocks = data.draw(partitions(n))
    every = sorted(brute_edges(W, 0))

    def rank(placement, transport):
        net = Network(graphs.static(W), placement, transport)
        for step in range(2):  # two exchanges of one round
            sent = edge_numbers(net, step)
            net.send_each(sent, sent[..., :1].double())
            arrived, again = net.receive_each()
            there = net.neighbours >= 0
            j = net.neighbours
            wanted = torch.stack((j, net.workers[:, None].expand_as(j), torch.full_like(j, step)), 2)
            assert arrived[there].equal(wanted[there])
            assert again[there][:, 0].equal(j[there].double())
            assert not arrived[~there].any()
        handed = 0 if transport is None else transport.handed
        return net.meter.edges, net.meter.wire_bytes == handed

    edges = {}
    for found, counted in in_threads(blocks, rank):
        edges |= found
        assert counted
    assert edges == dict.fromkeys(every, (2, 2 * (3 * 64 + 64)))


@given(st.data())
def test_receive_each_after_a_broadcast_is_what_each_neighbour_sent(data):
    """Also of a payload and a number in one message; what travels and is metered is as if it were summed up."""
    W = data.draw(matrices())
    n, d = len(W), data.draw(st.integers(1, 40))
    blocks, x = data.draw(partitions(n)), rows(n, d)
    w = torch.arange(1.0, n + 1, dtype=x.dtype)[:, None]
    chunk = data.draw(st.sampled_from([1 << 22, 64]))
    compressor = gossip.TopK(0.5)

    def rank(placement, transport):
        said = []
        for how in ("sum", "each"):
            net = Network(graphs.static(W), placement, transport, chunk=chunk)
            mine, own = x[placement.rows], w[placement.rows]
            there, j = net.neighbours >= 0, net.neighbours.clamp(min=0)
            for parts, everything in (((mine, own), (x, w)), ((compressor(mine), own), (compressor(x).dense(), w))):
                net.send(*parts)
                if how == "sum":
                    net.receive(*(torch.zeros_like(e[: len(mine)]) for e in everything))
                    continue
                for found, whole in zip(net.receive_each(), everything):
                    assert found.equal(torch.where(there[..., None], whole[j], 0))
            said.append((net.meter.edges, net.meter.wire_bytes))
        assert said[0] == said[1]

    in_threads(blocks, rank)


@pytest.mark.parametrize("blocks", BLOCKS, ids=len)
def test_neighbours_and_weights_match_mixing_matrix(blocks):
    schedule = graphs.cycle([graphs.metropolis(graphs.star(6)), graphs.metropolis(graphs.ring(6))])

    def rank(placement, transport):
        net = Network(schedule, placement, transport)
        for k in range(3):
            net.begin(k)
            W = schedule(k).to_dense()
            assert net.neighbours.shape == net.weights.shape == (len(placement.rows), 5)
            for i, near, weights in zip(net.workers.tolist(), net.neighbours, net.weights):
                there = [j for j in range(6) if j != i and W[i, j]]
                assert near.tolist() == there + [-1] * (5 - len(there))
                assert weights.equal(torch.cat((W[i, there], torch.zeros(5 - len(there), dtype=W.dtype))))

    in_threads(blocks, rank)


def test_malformed_messages_and_mismatched_receive_raise():
    net, x = Network(RING), rows(6, 4)
    with pytest.raises(ValueError, match=r"rows \[6, 5\], but .*row|have \[6, 5\] rows, but this process hosts 6"):
        net.send(x, x[:5])
    with pytest.raises(ValueError, match=r"have \[0\] rows"):
        net.send(torch.tensor(1.0))
    with pytest.raises(ValueError, match="without parts"):
        net.send()
    with pytest.raises(TypeError, match="Part 1 of a message has layout torch.sparse_coo"):
        net.send(x, x.to_sparse())
    net.send(x, x)
    with pytest.raises(ValueError, match="A message of 2 parts is received into 1 buffers"):
        net.receive(x)
    net.send_each(x[:, None].expand(-1, 2, -1))
    with pytest.raises(RuntimeError, match=r"net\.receive was called in round 0 after net\.send_each"):
        net.receive(x)
    with pytest.raises(ValueError, match="2 payloads of variable length"):
        net.send(*[gossip.RangeCoded(gossip.TopK(0.5))(x)] * 2)


def broadcast_by_0():
    W = torch.eye(6, dtype=torch.float64)
    W[1:] = W[1:] / 2 + torch.eye(6)[0] / 2
    return graphs.static(W)


@pytest.mark.parametrize("blocks", BLOCKS, ids=len)
@pytest.mark.parametrize("kind", ["rows", "payload", "variable"])
@pytest.mark.parametrize("schedule", [broadcast_by_0(), graphs.epidemic(6, 2, local=True)], ids=["star", "epidemic"])
def test_send_each_on_directed_graphs_with_unequal_degrees(blocks, kind, schedule):
    compress = {"rows": None, "payload": gossip.TopK(1.0), "variable": gossip.RangeCoded(gossip.TopK(1.0))}[kind]

    def rank(placement, transport):
        net, widths = Network(schedule, placement, transport), set()
        for round in range(4):
            net.begin(round)
            sent = (1 + edge_numbers(net, round)).float()
            message = sent if compress is None else compress(sent.flatten(0, 1))
            net.send_each(message)
            saved = tuple(part.clone() for part in net.in_flight)
            arrived, j = net.receive_each()[0].clone(), net.neighbours
            wanted = 1 + torch.stack((j, net.workers[:, None].expand_as(j), torch.full_like(j, round)), 2)
            assert arrived.equal(wanted.float() * (j >= 0)[..., None])
            net.replay(saved)
            net.send_each(0 * sent if compress is None else message)
            assert net.receive_each()[0].equal(arrived)
            widths.add(net.out_neighbours.shape[1])
        return widths

    assert len(set().union(*in_threads(blocks, rank))) == 1


@pytest.mark.parametrize("blocks", BLOCKS, ids=len)
@pytest.mark.parametrize("kind", ["rows", "payload", "mixed", "variable", "each"])
def test_replay_resends_saved_in_flight_message(blocks, kind):
    """What `in_flight` gives is what `replay` sends, whatever the message is made of."""

    def rank(placement, transport):
        mine, other = rows(6, 20)[placement.rows], torch.zeros(len(placement.rows), 20, dtype=torch.float64)
        results, saved = [], ()
        for replayed in (False, True):
            net = Network(RING, placement, transport)

            def send(x, net=net):
                if kind == "each":
                    return net.send_each((x[:, None] * (2 + net.neighbours)[..., None]).contiguous())
                coded = gossip.RangeCoded(gossip.TopK(0.5)) if kind == "variable" else gossip.TopK(0.5)
                parts = {"rows": (x, x[:, :1]), "payload": (coded(x),), "variable": (coded(x), x[:, :1])}
                return net.send(*parts.get(kind, (coded(x), x[:, :1])))

            if replayed:
                net.replay(saved)
                send(other)
            else:
                send(mine)
                saved = tuple(part.clone() for part in net.in_flight)
            results.append([part.clone() for part in net.receive_each()])
        assert all(a.equal(b) for a, b in zip(*results))
        assert results[0][0].any()

    in_threads(blocks, rank)


# -- averages, keys, gathering -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("blocks", BLOCKS, ids=len)
@pytest.mark.parametrize("d", [1, 4, 13])
def test_average_is_exact_and_metered_as_a_ring_all_reduce(blocks, d):
    """Every worker sends 2 (n − 1) messages round the ring and all chunks but one, twice."""
    x = rows(6, d)

    def rank(placement, transport):
        net = Network(RING, placement, transport)
        mine = x[placement.rows]
        mean = net.mean(mine)
        net.average(mine)
        return mine, mean, net.meter.edges, net.gather(x[placement.rows])

    results = in_threads(blocks, rank)
    mean = x.mean(0)
    assert torch.allclose(collected(blocks, [r[0] for r in results]), mean.expand(6, -1), rtol=0, atol=1e-15)
    edges = {}
    for _, m, e, everything in results:
        assert torch.allclose(m, mean[None], rtol=0, atol=1e-15)
        assert torch.equal(everything, x)
        edges |= e
    assert set(edges) == {(i, (i + 1) % 6) for i in range(6)}
    assert all(messages == 10 for messages, _ in edges.values())
    assert sum(bits for _, bits in edges.values()) == 2 * 5 * d * 64  # 2 (n − 1) / n models per worker
    chunk = -(-d // 6) * 64
    assert all(2 * d * 64 - 2 * chunk <= bits <= 2 * d * 64 for _, bits in edges.values())


def test_average_is_metered_correctly_for_one_and_two_workers():
    one, two = (graphs.static(torch.full((n, n), 1 / n, dtype=torch.float64)) for n in (1, 2))
    net, x = Network(one), rows(1, 5)
    before = x.clone()
    net.average(x)
    assert torch.equal(x, before)
    assert net.meter.edges == {}
    net, x = Network(two), rows(2, 4)
    net.average(x)
    assert net.meter.edges == {(0, 1): (2, 4 * 64), (1, 0): (2, 4 * 64)}


def test_single_process_gather_returns_worker_order():
    placement = Placement(((2, 0, 1),))
    net = Network(graphs.static(torch.full((3, 3), 1 / 3, dtype=torch.float64)), placement)
    assert net.gather(placement.rows).tolist() == [0, 1, 2]


def test_keys_depend_on_seed_round_worker_and_draw_and_not_on_the_placement():
    whole = Network(RING, seed=4)
    part = Network(RING, Placement(((4, 1), (0, 2, 3, 5))), transport=object(), seed=4)
    seen = set()
    for k in range(3):
        for net in (whole, part):
            net.begin(k)
        for _ in range(2):
            keys = whole.keys()
            assert torch.equal(part.keys(), keys[[4, 1]])
            seen |= set(keys.tolist())
    assert len(seen) == 3 * 2 * 6
    whole.begin(1)
    again = whole.keys()
    assert set(again.tolist()) <= seen
    assert not set(Network(RING, seed=5).keys().tolist()) & seen
    whole.begin(1)
    part.begin(1)
    (shared,) = set(whole.keys(shared=True).tolist()) | set(part.keys(shared=True).tolist())
    assert shared not in seen
    whole.begin(1)
    u = whole.uniform(7, torch.float32)
    assert u.shape == (6, 7)
    assert torch.equal(u, rng.uniform(again, 7, torch.float32))


# -- buffers -------------------------------------------------------------------------------------------------------------


def test_buffers_are_reused_from_round_to_round():
    schedule = graphs.cycle([graphs.metropolis(graphs.ring(6)), graphs.metropolis(graphs.star(6))])

    def rank(placement, transport):
        net, x = Network(schedule, placement, transport), rows(6, 4)[placement.rows]

        def rounds(start, stop):
            for k in range(start, stop):
                net.begin(k)
                net.mix(x)
                net.send_each(x.new_zeros(*net.neighbours.shape, 2))
                net.receive_each()
            return set(transport.buffers), net.nbytes

        return rounds(0, 4) == rounds(4, 40)

    assert all(in_threads([[0], [1, 2], [3, 4, 5]], rank))


def test_a_schedule_that_never_repeats_keeps_plans_and_buffers_bounded():
    n, rounds = 8, 70

    def W(k):
        W = torch.eye(n, dtype=torch.float64)
        i, j = k % n, (k // n + k + 1) % n
        if i != j:
            W[[i, i, j, j], [i, j, i, j]] = 0.5
        return W

    schedule = graphs.Schedule(n, W, period=None)

    def rank(placement, transport):
        net, x = Network(schedule, placement, transport), rows(n, 3)[placement.rows]
        for k in range(rounds):
            net.begin(k)
            net.mix(x)
        return x, len(net._staging._messages), len(net._plans), net.meter.edges

    blocks = [[i] for i in range(n)]
    results = in_threads(blocks, rank)
    x, edges = rows(n, 3), {}
    for k in range(rounds):
        x = W(k) @ x
        for e in brute_edges(W(k), 0):
            messages, bits = edges.get(e, (0, 0))
            edges[e] = messages + 1, bits + 3 * 64
    assert torch.allclose(collected(blocks, [r[0] for r in results]), x, rtol=0, atol=1e-13)
    assert {k: v for r in results for k, v in r[3].items()} == edges
    assert max(r[1] for r in results) <= 2  # one out, one in
    assert max(r[2] for r in results) <= 65


def test_single_process_send_reuses_its_buffer():
    net, x = Network(RING), rows(6, 4)
    for k in range(5):
        net.begin(k)
        net.send(x)
        net.receive(x)
        assert net.nbytes == HEADER + 6 * 4 * 8


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.float16])
def test_single_process_mix_is_in_place_without_buffers(dtype):
    """Also where they are mixed some columns after the others, and nothing is held for them."""
    net, x = Network(RING), rows(6, 60_000).to(dtype)
    expected = (RING(0).to_dense() @ x.double()).to(dtype)
    net.mix(x)
    assert net.nbytes == 0
    assert torch.allclose(x, expected, rtol=0, atol=8 * torch.finfo(dtype).eps * float(x.abs().max()))


def test_modifying_zero_copy_message_before_receive_raises():
    class Careless(gossip.DPSGD):
        lends = True

        def send(self, state, net):
            net.send(state.x)
            state.x.mul_(2)

        def receive(self, state, net):
            net.receive(state.x)
            return state

    with pytest.raises(RuntimeError, match="lends=True changed rows"):
        next(gossip.simulate(lambda x, *_: x, Careless(), graphs.ring(4), 1, x0=torch.ones(2)))


def test_receive_each_orders_large_messages_by_neighbour():
    """They are copied one by one, also where a worker has fewer neighbours than slots."""
    net, x = Network(graphs.as_schedule(graphs.path(3))), torch.randn(3, 40_000)
    net.send(x)
    (heard,) = net.receive_each()
    assert torch.equal(heard, torch.stack([x[[1, 1]], x[[0, 2]], x[[1, 1]]]) * (net.neighbours >= 0)[..., None])
    net.send_each(heard)
    (back,) = net.receive_each()
    assert torch.equal(back[:, 0], x)
    assert torch.equal(back[1, 1], x[1])
