"""A `Method` that evaluates its neighbours' models, and sends each of them a compressed gradient, as NGC does."""

import copy
import gc
import weakref
from functools import partial

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import ExponentialLR

import experiments
import gossip
import graphs
from tests.support import launch, values

N, D, ROUNDS, LR, DECAY = 3, 40, 4, 0.1, 0.2
B = torch.randn(N, D, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
GRAPH = graphs.path(N)  # its ends have an empty slot
SGD = partial(torch.optim.SGD, lr=LR, weight_decay=DECAY)
SCHEDULER = partial(ExponentialLR, gamma=0.8)
COMPRESSORS = [gossip.Sign(), gossip.TopK(0.25), gossip.Threshold(0.7)]  # the last has a variable length


class NGC(gossip.Method):
    compressor: gossip.Compressor = gossip.Sign()
    requires = frozenset({"doubly_stochastic", "symmetric", "static", "contractive"})

    def start(self, s, run):
        s.error = run.edges[:, None] * torch.zeros_like(s.x)

    def round(self, s, run):
        own, xs = run.grad(s.x), run.neighbours(s.x)
        cross = s.error + torch.stack([run.grad(x, where=e > 0) for x, e in zip(xs, run.edges)])
        q = torch.stack([run.compress(row) for row in cross])
        s.error = cross - q
        g = own + run.weights @ (run.exchange(q) - own)
        s.x = s.x + run.weights @ (xs - s.x) - run.lr * g


def run_plainly(compressor):
    """Return the models and the bits of a loop over the links."""
    W = graphs.metropolis(GRAPH).to_dense()
    x, errors, bits = torch.zeros_like(B), {(i, j): 0 for i in range(N) for j in range(N) if i != j and W[i, j]}, 0
    for k in range(ROUNDS):
        g = W.diag()[:, None] * (x - B + DECAY * x)
        for i, j in errors:
            cross = errors[i, j] + x[j] - B[i] + DECAY * x[j]
            payload = compressor(cross[None])
            errors[i, j] = cross - payload.dense()[0]
            g[j] += W[j, i] * payload.dense()[0]
            bits += 64 * D + payload.bits
        x = W @ x - LR * 0.8**k * g
    return x, bits


def assert_plain(x, bits, compressor):
    expected, expected_bits = run_plainly(compressor)
    torch.testing.assert_close(x, expected, rtol=0, atol=1e-12)
    assert bits == expected_bits


def loss(x, i):
    return (x - B[i]).square().sum() / 2


def make_problem():
    return gossip.Problem(loss, n=N, x0=torch.zeros(D, dtype=torch.float64))


@pytest.mark.parametrize("compressor", COMPRESSORS)
def test_simulation_equals_a_plain_loop(compressor, caplog):
    method = NGC(compressor=compressor, optimizer=gossip.scheduled(SGD, SCHEDULER))
    *_, last = gossip.simulate(make_problem(), method, GRAPH, ROUNDS)
    assert_plain(last.x, last.bits, compressor)
    assert last.messages == 2 * 4 * ROUNDS
    assert not caplog.messages


def train(transport, compressor):
    """Return the model and the bits of a loop that is built anew from its state after two steps."""
    state = None
    for steps in (2, ROUNDS - 2):
        x = nn.Parameter(torch.zeros(D, dtype=torch.float64))
        optimizer = gossip.wrap(SGD([x]), NGC(compressor=compressor), GRAPH, transport=transport)
        scheduler = SCHEDULER(optimizer)
        for part, saved in zip((optimizer, scheduler), state or ()):
            part.load_state_dict(saved)

        def closure(x=x):
            x.grad = None
            value = loss(x, transport.rank)
            value.backward()
            return value

        for _ in range(steps):
            optimizer.step(closure)
            scheduler.step()
        state = copy.deepcopy((optimizer.state_dict(), scheduler.state_dict()))
    return x.detach(), int(optimizer.net.meter.bits.sum())


def _train_in_process(rank, size, store):
    transport = gossip.connect(rank, size, store)
    results = [train(transport, compressor) for compressor in COMPRESSORS]
    gossip.disconnect()
    return results


@pytest.mark.integration
def test_resumed_processes_equal_a_plain_loop(tmp_path):
    for compressor, *results in zip(COMPRESSORS, *values(launch(_train_in_process, N, tmp_path))):
        models, bits = zip(*results)
        assert_plain(torch.stack(models), sum(bits), compressor)


OPTIONS = {"graph": GRAPH, "optimizer": SGD, "scheduler": SCHEDULER, "progress": False}


@pytest.mark.integration
def test_resumed_run_equals_a_plain_loop(tmp_path):
    run = partial(experiments.run, make_problem(), algorithm=NGC(), folder=tmp_path, **OPTIONS)
    resumed = run(rounds=ROUNDS, resume=str(run(rounds=2, checkpoint_every=2).folder))
    assert_plain(resumed.models, round(N * resumed["bits"]), gossip.Sign())


@pytest.mark.slow
def test_sweep_in_two_processes_equals_a_plain_loop(tmp_path):
    over = {"algorithm": [NGC(compressor=each) for each in COMPRESSORS]}
    runs = experiments.sweep(make_problem(), over=over, rounds=ROUNDS, folder=tmp_path, n_jobs=2, **OPTIONS)
    for run, compressor in zip(runs, COMPRESSORS, strict=True):
        assert_plain(run.models, round(N * run["bits"]), compressor)


def changed_in_place(pieces):
    stack = torch.stack(pieces)
    stack += 1
    return stack


@pytest.mark.parametrize("mode", [torch.no_grad, torch.inference_mode])
@pytest.mark.parametrize(
    ("make", "is_compressed"),
    [
        (lambda pieces: torch.stack(tensors=pieces[::-1], dim=-2), True),
        (lambda pieces: 2 * torch.stack(pieces), False),
        (lambda pieces: torch.stack([pieces[0], pieces[1] + 1]), False),
        (lambda pieces: torch.stack([pieces[0].add_(1), pieces[1]]), False),
        (lambda pieces: torch.stack(pieces, 1).view(2, -1), False),
        (changed_in_place, False),
    ],
)
def test_only_an_unchanged_stack_has_the_compressed_size(make, is_compressed, mode, caplog):
    class Sending(gossip.Method):
        compressor: gossip.Compressor = gossip.Sign()

        def round(self, s, run):
            v = make([run.compress(s.x + 1), run.compress(s.x + 2)])
            s.x = run.exchange(v).sum(0) - v.sum(0)

    with mode():
        (last,) = gossip.simulate(lambda x, *_: x, Sending(), graphs.ring(4), 1, x0=B[0])
    assert last.bits == 8 * (gossip.Sign()(B).bits if is_compressed else 64 * D)
    assert last.x.sum(0).abs().max() < 1e-12, "what has arrived differs from what was sent"
    assert ("full size" not in caplog.text) == is_compressed


def test_a_stored_result_of_compress_keeps_no_round_alive():
    rounds = []

    class Storing(gossip.Method):
        compressor: gossip.Compressor = gossip.Sign()

        def round(self, s, run):
            s.x = run.compress(s.x)
            rounds.append(weakref.ref(run))

    gc.disable()
    try:
        list(gossip.simulate(lambda x, *_: x, Storing(), GRAPH, 2, x0=B[0]))
        assert [each() for each in rounds] == [None] * len(rounds)
    finally:
        gc.enable()
