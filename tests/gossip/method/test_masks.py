"""A message that a `Method` does not send is really not sent: against NumPy loops, with bytes and seconds counted by hand."""

import copy
from collections import Counter
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn

import gossip
import graphs
from gossip import attacks
from gossip.faults import Drop, Kill
from gossip.network.message import HEADER
from gossip.network.payload import NotFinite
from gossip.run.lockstep import LockstepRun
from gossip.run.options import RunOptions
from gossip.testing.threads import in_threads
from gossip.utils.once import forget_warnings
from tests.support import launch, values
from tests.support.accelerator import assert_equal, launch_on_accelerator
from tests.support.python_runs import fit
from tests.support.replay import collect_warnings, compare, needs_compiler
from tests.support.wrapped_threads import wrapped_in_threads

N, D, LR, ROUNDS = 5, 6, 0.1, 6
B, X0 = np.random.RandomState(0).randn(2, N, D)  # f_i(x) = ‖x − B_i‖² / 2
WHOLE = 8 * D
SGD = partial(torch.optim.SGD, lr=LR)
LATENCY, BANDWIDTH = 0.25, 16.0
COST = gossip.Cost(gossip.work.Constant(1.0), gossip.Links(LATENCY, BANDWIDTH))
KITE = graphs.from_edges([(0, 1), (0, 2), (0, 3), (1, 2), (3, 4)])  # with the degrees 3, 2, 2, 2, 1
UNDIRECTED = {
    "fixed": graphs.as_schedule(KITE),
    "changing": graphs.pairwise(KITE),
    "lossy": graphs.drop(0.4, graphs.metropolis(KITE)),
}
DIRECTED = {
    "directed": graphs.as_schedule(graphs.exponential(N)),
    "directed and lossy": graphs.drop(0.4, graphs.as_schedule(graphs.ring(N, directed=True))),
}
GRAPHS = UNDIRECTED | DIRECTED


class Triggered(gossip.Method):
    """Sends to all neighbours or to none, depending on the model."""

    compressor: gossip.Compressor = gossip.Identity()
    requires = frozenset()

    def round(self, s, run):
        s.x = s.x - run.lr * run.grad(s.x)
        fires = s.x.roll(-run.k)[0] > 0
        xs, heard = run.neighbours(run.compress(s.x), to=fires)
        s.x = s.x + (run.weights * heard) @ (xs - s.x)
        total, weight = run.mix(s.x, 1.0, to=~fires)
        s.x = s.x + (total - weight * s.x) / 2


class Choosy(gossip.Method):
    """Fetches the models of some neighbours, and sends each of the others a number of its own."""

    compressor: gossip.Compressor = gossip.Identity()
    requires = frozenset({"symmetric"})

    def round(self, s, run):
        s.x = s.x - run.lr * run.grad(s.x)
        wanted = (run.k + run.i + 2 * run.ids) % 3 == 0
        asked, _ = run.exchange(wanted, to=wanted)
        xs, heard = run.neighbours(run.compress(s.x), to=asked)
        s.x = s.x + (run.weights * heard) @ (xs - s.x)
        gifts, heard = run.exchange(run.ids * s.x[0], to=~wanted)
        s.x = s.x + (gifts.sum() + heard.sum()) / 50


CASES = [(Triggered, name) for name in GRAPHS] + [(Choosy, name) for name in UNDIRECTED]


class Loop:
    """Both methods in NumPy. `exchanges` has the bytes on each edge (source, target), which are 0 if nothing is sent."""

    def __init__(self, method, schedule, compress=lambda x: (x, WHOLE)):
        self.x = X0.copy()
        self.exchanges = []
        self.clock = np.zeros(N)
        self.compress = compress
        for k in range(ROUNDS):
            self.W = schedule(k).to_dense().numpy()
            self.edges = [(j, i) for i in range(N) for j in range(N) if i != j and self.W[i, j]]
            self.x -= LR * (self.x - B)
            self.clock += 1
            (self.triggered if method is Triggered else self.choosy)(k)
        self.sizes = [size for exchange in self.exchanges for size in exchange.values() if size]

    def send(self, size_of):
        """Count and time an exchange. Return the edges that carry a message."""
        sizes = {(j, i): int(size_of(j, i)) for j, i in self.edges}
        self.exchanges.append(sizes)
        start = self.clock.copy()
        for (j, i), size in sizes.items():
            left = start[j] + size / BANDWIDTH
            self.clock[j] = max(self.clock[j], left)
            self.clock[i] = max(self.clock[i], left + LATENCY)
        return [edge for edge, size in sizes.items() if size]

    def average(self, is_sent):
        old = self.x.copy()
        messages = [self.compress(x) for x in old]
        for j, i in self.send(lambda j, i: is_sent(j, i) * messages[j][1]):
            self.x[i] += self.W[i, j] * (messages[j][0] - old[i])

    def triggered(self, k):
        fires = self.x[:, k % D] > 0
        self.average(lambda j, i: fires[j])
        old = self.x.copy()
        for j, i in self.send(lambda j, i: ~fires[j] * (WHOLE + 8)):
            self.x[i] += self.W[i, j] * (old[j] - old[i]) / 2

    def choosy(self, k):
        asked = self.send(lambda j, i: (k + j + 2 * i) % 3 == 0)
        self.average(lambda j, i: (i, j) in asked)
        old = self.x.copy()
        for j, i in self.send(lambda j, i: 8 * ((j, i) not in asked)):
            self.x[i] += (i * old[j, 0] + 1) / 50

    def count_wire_bytes(self, method, blocks):
        """Return the bytes that each process hands to its transport. Each row has a length, and except in `mix` a flag."""
        rank_of = {worker: rank for rank, block in enumerate(blocks) for worker in block}
        total = [0] * len(blocks)
        for number, exchange in enumerate(self.exchanges):
            packets = {}
            for (j, i), size in exchange.items():
                if rank_of[j] != rank_of[i]:  # a message for all neighbours goes once to each process
                    packets.setdefault((rank_of[j], rank_of[i]), {})[j if method is Triggered else (j, i)] = size
            for (rank, _), rows in packets.items():
                flags = 0 if method is Triggered and number % 2 else 8 * -(-len(rows) // 8)
                total[rank] += HEADER + flags + 8 * len(rows) + sum(rows.values())
        return total


def gradient(x, workers, step):
    return x - torch.tensor(B, dtype=x.dtype).to(x.device)[workers]


def simulate(method, graph=KITE, rounds=ROUNDS, x0=X0, **options):
    *_, last = gossip.simulate(gradient, method, graph, rounds, x0=torch.as_tensor(x0), **options)
    return last


def formula(round, **members):
    """Return a method with this `round(s, run)`."""

    def call(self, s, run):
        round(s, run)

    return type("Mine", (gossip.Method,), {"round": call, **members})()


def keep_large(x):
    """`THRESHOLD` sends a count, the values and a byte of indices."""
    kept = abs(x) >= 0.5
    return x * kept, 4 + 8 * kept.sum() + kept.any()


THRESHOLD = gossip.Threshold(0.5, ratio=1.0, relative=False)
COMPRESSED = {
    "whole": (gossip.Identity(), lambda x: (x, WHOLE)),
    "half": (gossip.Cast("float16"), lambda x: (x.astype(np.float16).astype(float), 2 * D + 8)),  # with a scale
    "of variable length": (THRESHOLD, keep_large),
}


@pytest.mark.parametrize("form", COMPRESSED)
@pytest.mark.parametrize(("method", "graph"), CASES)
def test_simulation_has_the_models_bytes_and_seconds_of_a_loop(method, graph, form):
    compressor, compress = COMPRESSED[form]
    loop = Loop(method, GRAPHS[graph], compress)
    with collect_warnings() as texts:
        last = simulate(method(optimizer=SGD, compressor=compressor), GRAPHS[graph], cost=COST)
    np.testing.assert_allclose(last.x, loop.x, rtol=0, atol=1e-12)
    assert (last.bits, last.messages) == (8 * sum(loop.sizes), len(loop.sizes))
    assert 0 < len(loop.sizes) < sum(map(len, loop.exchanges))
    assert last.seconds == pytest.approx(loop.clock.max(), abs=1e-9)
    assert texts == []


def run_block(method, schedule, cost, placement, transport):
    x = torch.tensor(X0)[placement.rows]
    algorithm = gossip.prepare(method, schedule, D)
    run = LockstepRun(gradient, algorithm, schedule, x, RunOptions(cost=cost), placement, transport)
    run.advance_to(ROUNDS)
    return run.models, run.counts[:, :2].sum(0), run.simulated, transport.handed


@pytest.mark.parametrize("blocks", [[[0], [1], [2], [3], [4]], [[0, 1], [2, 3, 4]]], ids=["single", "several"])
@pytest.mark.parametrize(("method", "graph"), CASES)
def test_processes_hand_only_headers_and_sent_rows_to_their_transport(method, graph, blocks):
    loop = Loop(method, GRAPHS[graph], keep_large)
    job = partial(run_block, method(optimizer=SGD, compressor=THRESHOLD), GRAPHS[graph], COST)
    models, counts, seconds, handed = zip(*in_threads(blocks, job))
    np.testing.assert_allclose(torch.cat(models), loop.x, rtol=0, atol=1e-12)
    assert sum(counts).tolist() == [8 * sum(loop.sizes), len(loop.sizes)]
    assert seconds == pytest.approx([loop.clock.max()] * len(blocks), abs=1e-9)
    assert list(handed) == loop.count_wire_bytes(method, blocks)


def train(transport, method, graph=KITE, stops=(), device="cpu", dtype=torch.float64):
    """Return the model and the meter's counts after a loop that is built anew from its state at each of the `stops`."""
    state = None
    x0, b = (torch.tensor(each[transport.rank], dtype=dtype).to(device) for each in (X0, B))
    for first, stop in zip((0, *stops), (*stops, ROUNDS)):
        x = nn.Parameter(x0.clone())
        wrapped = gossip.wrap(SGD([x]), method, graph, transport=transport)
        x.data.copy_(x0)
        if state is not None:
            wrapped.load_state_dict(state)
        for _ in range(first, stop):
            x.grad = x.detach() - b
            wrapped.step()
        state = copy.deepcopy(wrapped.state_dict())
    model = x.detach().cpu().clone()
    wrapped.finish()
    meter = wrapped.net.meter
    return model, int(meter.bits.sum()), int(meter.messages.sum()), meter.wire_bytes


def assert_loop(results, loop):
    models, bits, messages, _ = zip(*results)
    np.testing.assert_allclose(torch.stack(models), loop.x, rtol=0, atol=1e-12)
    assert (sum(bits), sum(messages)) == (8 * sum(loop.sizes), len(loop.sizes))


@pytest.mark.parametrize(("method", "graph"), [(Triggered, "directed"), (Choosy, "changing")])
def test_wrapped_loop_that_resumes_equals_the_loop(method, graph):
    results = wrapped_in_threads(N, partial(train, method=method(), graph=GRAPHS[graph], stops=(3,)))
    assert_loop(results, Loop(method, GRAPHS[graph]))


def _train_in_process(rank, size, store):
    transport = gossip.connect(rank, size, store)
    results = [train(transport, method(compressor=THRESHOLD)) for method in (Triggered, Choosy)]
    gossip.disconnect()
    return results


@pytest.mark.integration
def test_real_processes_send_only_headers_and_sent_rows(tmp_path):
    for method, results in zip((Triggered, Choosy), zip(*values(launch(_train_in_process, N, tmp_path))), strict=True):
        loop = Loop(method, GRAPHS["fixed"], keep_large)
        assert_loop(results, loop)
        assert [wire for *_, wire in results] == loop.count_wire_bytes(method, [[i] for i in range(N)])


def _run_on_device(rank, size, store, kind):
    methods = [Triggered(compressor=THRESHOLD), Choosy(compressor=gossip.TopK(0.5)), Choosy()]
    transport = gossip.connect(rank, size, store) if kind != "cpu" else None
    x0 = torch.tensor(X0, dtype=torch.float32).to(kind)
    simulated = [simulate(method, x0=x0, attack=attacks.Noise((1,))).x.cpu() for method in methods]
    job = lambda each: [train(each, method, graphs.path(2), (), kind, x0.dtype)[:3] for method in methods]  # noqa: E731
    wrapped = wrapped_in_threads(size, job)[rank] if transport is None else job(transport)
    if transport is not None:
        gossip.disconnect()
    return simulated, wrapped


@pytest.mark.integration
def test_accelerator_equals_the_cpu(tmp_path):
    found = values(launch_on_accelerator(_run_on_device, 2, tmp_path, nccl=True))
    assert_equal(found, [_run_on_device(rank, 2, None, "cpu") for rank in range(2)])


@pytest.mark.integration
@pytest.mark.parametrize("method", [Triggered, Choosy])
def test_recorded_run_resumes_exactly(method, tmp_path):
    options = {
        "algorithm": method(),
        "compressor": "topk",
        "cost": "wan",
        "weight_decay": 0.1,
        "scheduler": "inverse_time",
    }
    whole = fit(**options, rounds=6)
    first = fit(**options, rounds=3, checkpoint_every=3, folder=tmp_path)
    resumed = fit(**options, rounds=6, resume=str(first.folder))
    assert torch.equal(resumed.models, whole.models)
    assert (resumed["bits"], resumed["simulated"]) == (whole["bits"], whole["simulated"])


class Pairwise(gossip.Method):
    def round(self, s, run):
        s.x = s.x - run.lr * run.grad(s.x)
        score = run.edges + run.rand_like(run.edges)
        calls, called = run.neighbours(s.x, to=(run.i == run.pick(run.n)) & (score == score.max()))
        answers, answered = run.neighbours(s.x, to=called > 0)
        s.x = s.x + (called @ (calls - s.x) + answered @ (answers - s.x)) / 2


@pytest.mark.integration
@pytest.mark.parametrize("method", [Triggered(compressor=gossip.TopK(0.5)), Pairwise()], ids=["triggered", "pairwise"])
def test_masks_obey_the_laws_of_all_algorithms(method):
    assert "resume" in str(gossip.testing.check_algorithm(method, graphs.path(3)))


# -- failures, attacks, links and budgets --------------------------------------------------------------------------------


def test_heard_is_0_for_lost_messages_and_failed_workers():
    def round(s, run):
        senders, heard = run.neighbours(run.i + 1, to=run.i != 2)
        assert senders.dtype == torch.int64
        s.x = torch.stack([*(heard @ (senders == j + 1).to(heard) for j in range(N)), heard.sum()])

    method = formula(round, requires=frozenset())
    records = gossip.simulate(gradient, method, KITE, 30, x0=torch.tensor(X0), faults=[Drop(0.3), Kill(4, round=10)])
    full = (graphs.metropolis(KITE).to_dense() > 0).fill_diagonal_(False) & (torch.arange(N) != 2)
    messages = lost = 0
    for record in records:
        if record.round:
            x = record.x.nan_to_num()
            assert torch.equal(x[:, :N].sum(1), x[:, N])
            assert not x[:, :N][~full].any()
            assert x[:, N].sum() == record.messages - messages
            assert record.round <= 10 or not x[:, 4].any()
            lost += x[0, N] < 2
            messages = record.messages
    assert 0 < lost < 30


SENDS = {
    "mix": lambda s, run, to: run.mix(s.x, to=to, partial=True),
    "neighbours": lambda s, run, to: run.weights @ run.neighbours(s.x, to=to)[0],
    "slots": lambda s, run, to: run.weights @ run.neighbours(s.x, to=to & (run.edges > 0))[0],
    "exchange": lambda s, run, to: run.weights @ run.exchange(run.edges[:, None] * s.x, to=to)[0],
}


def sending(operation, to):
    return formula(lambda s, run: setattr(s, "x", s.x + SENDS[operation](s, run, to(run))))


@pytest.mark.parametrize("operation", SENDS)
def test_attacker_changes_only_the_messages_that_it_sends(operation):
    W = graphs.metropolis(KITE).to_dense().numpy()
    if operation != "mix":
        np.fill_diagonal(W, 0)
    method = sending(operation, lambda run: run.i != 3)
    expected = X0 + W @ (X0 * (np.arange(N) != 3)[:, None])
    np.testing.assert_allclose(simulate(method, rounds=1, attack=attacks.Noise((3,))).x, expected, atol=1e-12)
    expected[1:] -= 2 * W[1:, :1] * X0[0]
    np.testing.assert_allclose(simulate(method, rounds=1, attack=attacks.SignFlip((0,))).x, expected, atol=1e-12)


def test_omniscient_attacker_knows_its_silent_target_and_leaves_out_silent_neighbours():
    method = sending("neighbours", lambda run: run.i >= 2)
    last = simulate(method, graphs.complete(N), 1, attack=attacks.InnerProduct((4,), epsilon=1.0))
    lie = -X0[[0, 2, 3]].mean(0)
    np.testing.assert_allclose(last.x[0], X0[0] + (X0[2] + X0[3] + lie) / N, atol=1e-12)


ROUTED = gossip.Cost(gossip.work.Constant(1.0), gossip.routed(graphs.path(N), LATENCY, BANDWIDTH))
CARDS = gossip.Cost(gossip.work.Constant(1.0), gossip.Links(LATENCY, nic=BANDWIDTH, handshake=True))


@pytest.mark.parametrize("cost", [ROUTED, CARDS], ids=["routed", "cards"])
def test_shared_links_carry_only_what_is_sent(cost):
    def time(method):
        return simulate(method, cost=cost, faults=Kill(1, round=4)).seconds

    plain = time(formula(lambda s, run: run.mix(s.x)))
    for to in (lambda run: run.i >= 0), (lambda run: run.i == 3), (lambda run: run.i < 0):
        seconds = [time(sending(operation, to)) for operation in SENDS]
        assert seconds == pytest.approx([seconds[0]] * len(SENDS), abs=1e-9)
        assert seconds[0] <= plain + 1e-9
        plain = seconds[0] - 1
    job = partial(run_block, Choosy(), GRAPHS["fixed"], cost)
    expected = simulate(Choosy(), cost=cost).seconds
    assert [seconds for _, _, seconds, _ in in_threads([[0, 1], [2, 3, 4]], job)] == pytest.approx([expected] * 2)


@pytest.mark.parametrize("axis", ["megabytes", "simulated"])
def test_budget_buys_the_rounds_that_the_sent_messages_allow(axis):
    method = Triggered(optimizer=SGD)
    records = gossip.simulate(gradient, method, KITE, 12, x0=torch.tensor(X0), cost=COST)
    spent = {each.round: each.seconds if axis == "simulated" else each.bits / 8e6 / N for each in records}
    assert simulate(method, rounds=None, cost=COST, budget=f"{axis}:{(spent[10] + spent[11]) / 2}").round == 10


def test_sizes_of_masked_messages_are_not_estimated():
    with pytest.raises(ValueError, match="no fixed size"):
        Triggered().estimate_message_bytes(N, 400)


class Rarely(gossip.Method):
    def round(self, s, run):
        s.x = run.mix(s.x - run.lr * run.grad(s.x))
        if run.k % 20 == 19:
            s.x = s.x + run.mix(s.x, to=run.i == 0, partial=True) / 10


@pytest.mark.integration
@needs_compiler
@pytest.mark.parametrize("method", [Triggered(), Pairwise(), Rarely()], ids=["triggered", "pairwise", "rarely"])
def test_compile_declines_masks_with_a_note(method):
    assert compare(method, cost=COST) == "the sizes of the messages vary."


# -- bad input and warnings ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("call", "text"),
    [
        (lambda s, run: run.mix(s.x, to=1), "needs truth values"),
        (lambda s, run: run.neighbours(s.x, to=run.edges), "needs truth values"),
        (lambda s, run: run.mix(s.x, to=run.edges > 0), r"vs, heard = run.neighbours\(v, to=mask\)"),
        (lambda s, run: run.neighbours(s.x, to=s.x > 0), r"shape \(6,\) as to=.* shape \(3,\) of run.edges"),
        (lambda s, run: run.exchange(s.x, to=True), r"run.exchange the shape \(6,\)"),
    ],
)
@pytest.mark.parametrize("where", ["round", "start"])
def test_wrong_mask_is_refused(call, text, where):
    members = {"start": lambda self, s, run: call(s, run)} if where == "start" else {}
    with pytest.raises(TypeError, match=text):
        simulate(formula(call, **members))


def test_mask_for_each_slot_is_refused_on_a_directed_graph():
    with pytest.raises(
        gossip.Incompatible, match=r"^Mine must give run.neighbours one truth value[^.]*directed[^.]*\.$"
    ):
        simulate(sending("slots", lambda run: run.i >= 0), GRAPHS["directed"])


@pytest.mark.parametrize("operation", SENDS)
def test_nan_is_refused_only_if_it_is_sent_and_names_its_worker(operation):
    def round(s, run, silent):
        x = s.x
        s.x = torch.where(run.i == 3, torch.nan, x)
        s.x = x + SENDS[operation](s, run, run.i != silent)

    assert simulate(formula(partial(round, silent=3))).x.isfinite().all()
    with pytest.raises(NotFinite, match="worker 3 "):
        simulate(formula(partial(round, silent=0)))


@pytest.mark.parametrize("operation", SENDS)
def test_single_worker_sends_nothing(operation):
    last = simulate(sending(operation, lambda run: run.i == 0), torch.ones(1, 1), 1, X0[0], cost=COST)
    np.testing.assert_allclose(last.x[0], X0[0] * (1 + (operation == "mix")))
    assert last.bits == 0


def said(update, x0=X0):
    forget_warnings()
    with collect_warnings() as texts:
        simulate(formula(lambda s, run: setattr(s, "x", update(s.x, run, run.i % 2 == 0))), x0=x0)
    return texts


@pytest.mark.parametrize(
    "update",
    [
        lambda x, run, awake: run.mix(x, to=awake) - run.lr * run.grad(x),
        lambda x, run, awake: run.mix(x - run.lr * run.grad(x), to=awake),
        lambda x, run, awake: run.mix(x, 1.0, to=awake)[0],
        lambda x, run, awake: sum(run.mix(run.grad(x), x, to=awake)),
    ],
)
def test_partial_sum_of_the_models_is_refused(update):
    with pytest.raises(TypeError, match=r"the models shrink.*partial=True"):
        said(update)


@pytest.mark.parametrize(
    "update",
    [
        lambda x, run, awake: run.mix(x, to=awake, partial=True) + ~awake * x,
        lambda x, run, awake: x + run.mix(run.grad(x), to=awake),
        lambda x, run, awake: x - run.lr * run.mix(run.grad(x), to=False),
        lambda x, run, awake: run.mix(awake * (x + 1), to=awake, partial=True),
        lambda x, run, awake: run.mix(x, to=True),
        lambda x, run, awake: torch.div(*run.mix(x, 1.0, to=awake)),
    ],
)
@pytest.mark.parametrize("x0", [X0, 0 * X0], ids=["random", "zero"])
def test_other_uses_of_a_partial_sum_get_no_warning(update, x0):
    assert said(update, x0) == []


# -- what all workers know without a message -----------------------------------------------------------------------------


def test_ids_are_the_numbers_of_the_neighbours_also_after_a_failure():
    method = formula(lambda s, run: setattr(s, "x", nn.functional.pad(run.ids, (0, D - len(run.ids)), value=-1)))
    whole, killed = (simulate(method, faults=faults) for faults in (None, Kill(1, round=3)))
    assert whole.x[:, :3].tolist() == [[1, 2, 3], [0, 2, -1], [0, 1, -1], [0, 4, -1], [3, -1, -1]]
    assert killed.x[[0, 2, 3, 4], :3].tolist() == [[2, 3, -1], [0, -1, -1], [0, 4, -1], [3, -1, -1]]
    assert whole.bits == 0


class Shared(gossip.Method):
    def local_step(self, s, run):
        s.x = s.x + run.randn_like(s.x, shared=True)

    def round(self, s, run):
        s.x = s.x + run.rand_like(s.x, shared=True) * run.pick(3) + run.randn_like(s.x, shared=True)


@pytest.mark.parametrize("options", [{"local_steps": 2}, {"local_steps": 2, "faults": Kill(1, round=2, back=4)}])
def test_shared_draws_are_equal_at_all_workers_and_follow_the_seed(options):
    first, again, other = (simulate(Shared(), x0=X0[0], seed=seed, **options).x for seed in (0, 0, 1))
    assert torch.equal(first, first[:1].expand(N, D))
    assert torch.equal(first, again)
    assert first[0].std() > 1
    assert (first - other).abs().max() > 1


def test_shared_draws_are_those_of_the_simulation_under_wrap():
    models, bits, *_ = zip(*wrapped_in_threads(N, partial(train, method=Shared(), stops=(3,))))
    torch.testing.assert_close(torch.stack(models), simulate(Shared()).x, rtol=0, atol=1e-12)
    assert sum(bits) == 0


@pytest.mark.integration
@needs_compiler
def test_compiled_rounds_have_the_same_ids_and_shared_draws():
    class Named(Shared):
        def round(self, s, run):
            super().round(s, run)
            s.x = s.x - run.lr * run.grad(s.x) + run.edges @ run.ids.to(s.x)

    assert compare(Named(), mixing=KITE, local_steps=2) is None


def test_pick_is_uniform_and_differs_between_calls():
    picks = []
    simulate(formula(lambda s, run: picks.append((run.pick(3), run.pick(2)))), rounds=300)
    counts = Counter(picks)
    assert sorted(counts) == [(a, b) for a in range(3) for b in range(2)]
    assert all(30 <= count <= 70 for count in counts.values())


@pytest.mark.parametrize("n", [lambda run: 0, lambda run: 2.5, lambda run: run.edges.sum()])
def test_pick_needs_one_whole_number(n):
    with pytest.raises((TypeError, ValueError), match="run.pick"):
        simulate(formula(lambda s, run: run.pick(n(run))))


def test_pick_among_a_workers_own_neighbours_gets_the_form_that_works():
    with pytest.raises(TypeError, match=r"one number for all workers.*argmax"):
        simulate(formula(lambda s, run: run.pick(run.edges.sum())))


def test_omniscient_attack_names_the_mask_for_each_slot_that_it_refuses():
    class Chosen(gossip.Method):
        def round(self, s, run):
            xs, heard = run.neighbours(s.x, to=run.edges > 0)
            s.x = s.x + (run.weights * heard) @ (xs - s.x) - run.lr * run.grad(s.x)

    with pytest.raises(gossip.Incompatible, match="a mask to= for each"):
        simulate(Chosen(), attack=attacks.ALittleIsEnough((0,)))


@pytest.mark.parametrize("graph", [graphs.complete(1), graphs.solo(4)])
def test_pick_of_a_neighbour_without_links_is_told_a_test_that_works(graph):
    class Push(gossip.Method):
        requires = frozenset()
        tests: bool = False

        def round(self, s, run):
            if not self.tests or len(run.edges):
                score = run.edges + run.rand_like(run.edges)
                xs, heard = run.neighbours(s.x, to=score == score.max())
                s.x = (s.x + xs.sum(0)) / (1 + heard.sum())
            s.x = s.x - run.lr * run.grad(s.x)

    def train(method):
        *_, last = gossip.simulate(lambda x, workers, step: x, method, graph, 1, x0=torch.ones(1))
        return last.x.flatten().tolist()

    with pytest.raises(TypeError, match=r"no slots, so test `if len\(run.edges\)`"):
        train(Push())
    assert train(Push(tests=True)) == pytest.approx([0.9] * graph.n)
