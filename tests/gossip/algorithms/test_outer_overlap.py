"""Overlap hides all hops of compressed DiLoCo and of SparseLoCo: in simulated seconds, and between real processes."""

import copy
import os
import signal
from functools import partial

import numpy as np
import pytest
import torch

import gossip
import graphs
from experiments import train
from experiments.record import records
from experiments.runners.building import build
from gossip import DiLoCo, NearestRounding, SparseLoCo, TopK
from gossip.clocks.rounds import Rounds
from gossip.state import tree
from tests.support import in_threads, launch, slow_unless, until
from tests.support.configs import config
from tests.support.placed import Problem, sgd

N, D = 4, 600
RING = graphs.as_schedule(graphs.ring(N))
TARGETS = torch.randn(N, D, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
METHODS = {  # with the number of hops among N workers
    "4 bits": (DiLoCo(compressor=NearestRounding(4)), 2),
    "random rounding in fragments": (DiLoCo(compressor=gossip.QSGD(), fragments=2, alpha=0.5), 2),
    "a compressor with memory": (DiLoCo(compressor=gossip.WarmUp(TopK(0.1), rounds=3), offload=True), 2),
    "int8": (DiLoCo(message_dtype="int8"), 2),
    "bfloat16 in fragments": (DiLoCo(message_dtype="bfloat16", fragments=2), 2),
    "sparse, ring": (SparseLoCo(compressor=TopK(0.1), offload=True), N - 1),
    "sparse, doubling": (SparseLoCo(compressor=gossip.WarmUp(TopK(0.1), rounds=3), by="doubling"), 2),
    "sparse, direct": (SparseLoCo(compressor=TopK(0.1), by="direct"), 1),
}


def gradient(x, workers, step):
    return x - TARGETS[workers].to(x)


def simulated(algorithm, rounds, dtype=torch.float64, **options):
    *_, last = gossip.simulate(gradient, algorithm, RING, rounds, x0=torch.zeros(D, dtype=dtype), **options)
    return last


@pytest.mark.parametrize("name", METHODS)
@pytest.mark.parametrize(("overlap", "overlapped"), [(False, 0), (1, 1), (2, 2), (True, 4)])
def test_round_time_includes_only_latency_not_hidden_by_overlap(name, overlap, overlapped):
    algorithm, hops = METHODS[name]
    cost = gossip.Cost(gossip.work.Constant(1.0), gossip.Links(latency=0.75), processing=0.125)
    last = simulated(algorithm, 3, local_steps=4, overlap=overlap, cost=cost)
    assert last.seconds == pytest.approx(3 * (4 + max(0, 0.75 * hops - overlapped) + 0.125))


def test_non_relayed_message_is_timed_after_the_local_steps():
    timeline = gossip.Timeline(gossip.Cost(gossip.work.Constant(10.0), gossip.Links(latency=1.0)), N, overlap=True)
    timeline.round(0, RING(0), gossip.Sent(8), gossip.Sent(8, relayed=True), gossip.Sent(8))
    assert timeline.seconds == pytest.approx(11)


@pytest.mark.parametrize("over_senders", [True, False])
def test_overlapped_sparseloco_follows_its_formula(over_senders):
    problem, workers = Problem.drawn(N, 24), torch.arange(N)
    algorithm = SparseLoCo(sgd(0.1), TopK(0.25), sgd(0.6), beta=0.8, over_senders=over_senders)
    phi = torch.linspace(-1, 1, 24, dtype=torch.float64)
    theta, e = phi.expand(N, -1), 0
    for k, record in enumerate(gossip.simulate(problem.gradient, algorithm, RING, 6, x0=phi, local_steps=3, overlap=2)):
        sent = theta = theta - 0.1 * problem.gradient(theta, workers, 3 * k)
        for step in (1, 2):
            theta = theta - 0.1 * problem.gradient(theta, workers, 3 * k + step)
        e = 0.8 * e + phi - sent
        q = e * (e.abs() >= e.abs().topk(6).values[:, -1:])
        e = e - q
        phi = phi - 0.6 * q.sum(0) / ((q != 0).sum(0).clamp(min=1) if over_senders else N)
        theta = phi + theta - sent
        assert (record.x - theta).abs().max() < 1e-12


def test_overlapped_sparseloco_has_its_characteristic_polynomial():
    a, outer = 0.7, 0.4
    algorithm = SparseLoCo(sgd(a), gossip.Identity(), sgd(outer))
    run = gossip.simulate(lambda x, *_: x, algorithm, RING, 8, x0=torch.ones(1, dtype=torch.float64), overlap=True)
    x = [float(record.x[0]) for record in run]
    assert np.abs(np.convolve(x, np.polyadd(np.polymul([1, -1], [1, a]), [outer * a]), "valid")).max() < 1e-14


@pytest.mark.parametrize("name", [name for name in METHODS if name != "sparse, ring"])  # whose bytes no thread counts
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_background_relay_sends_early_and_matches_foreground_run(name, dtype):
    """In chunks, and with several workers in a process. The run with a thread must be the one without, bit for bit."""
    algorithm, _ = METHODS[name]

    def run(placement, transport, handed=None):
        net = gossip.Network(RING, placement, transport, chunk=64)
        net.background, ends = handed is not None, []
        state = algorithm.init(torch.zeros(len(net.workers), D, dtype=dtype), net)
        rounds = Rounds(algorithm, net, state, overlap=True)
        for k in range(4):
            rounds.send()
            if handed is not None:
                until(lambda k=k: transport.handed == handed[transport.rank][k])
            saved = [*tree.leaves(rounds.state).values(), *net.in_flight, net.meter.bits]
            ends.append([part.tolist() for part in saved])
            rounds.step(lambda x: gradient(x, net.workers, 0))
            ends.append(transport.handed)
        return ends[1::2], ends[::2], rounds.models.tolist()

    blocks = [[3, 0], [1], [2]]
    foreground = in_threads(blocks, run)
    background = in_threads(blocks, partial(run, handed=[bytes for bytes, *_ in foreground]))
    assert background == foreground


def _wrapped(rank, size, store, folder, surviving):
    """For each method: the weights and bits at the end of a whole run, and of two that were resumed in mid-flight."""
    transport, results = gossip.connect(rank, size, store), {}

    def start(algorithm, **options):
        weight = torch.nn.Parameter(torch.zeros(D, dtype=torch.float64))
        optimizer = torch.optim.SGD([weight], lr=0.1)
        options = {"local_steps": 2, "overlap": 1, "transport": transport} | options
        return weight, gossip.wrap(optimizer, algorithm, RING, **options)

    def train_to(end, weight, optimizer):
        while optimizer.steps < end:
            weight.grad = weight.detach() - TARGETS[rank]
            optimizer.step()
        return weight.detach().clone(), int(optimizer.net.meter.bits.sum())

    for name, (algorithm, _) in METHODS.items():
        weight, optimizer = start(algorithm)
        train_to(2, weight, optimizer)
        before = transport.messages
        train_to(4, weight, optimizer)
        of_a_round, before = transport.messages - before, transport.messages
        assert of_a_round > 0
        train_to(5, weight, optimizer)
        until(lambda sent=before + of_a_round: transport.messages == sent)  # in place of a forward pass
        gossip.save(folder / "run.pt", optimizer)
        state = copy.deepcopy(optimizer.state_dict())
        ends = [train_to(8, weight, optimizer)]
        for load in (partial(gossip.load, folder / "run.pt"), lambda new, state=state: new.load_state_dict(state)):
            weight, optimizer = start(algorithm)
            load(optimizer)
            ends.append(train_to(8, weight, optimizer))
        results[name] = ends

    weight, optimizer = start(METHODS[surviving][0], on_loss="continue", overlap=True)
    train_to(4, weight, optimizer)
    if rank == N - 1:  # a message has just left
        os.kill(os.getpid(), signal.SIGKILL)
    train_to(12, weight, optimizer)
    optimizer.finish()
    survived = optimizer.gossip.phi.tolist(), optimizer.report()["workers"]
    gossip.disconnect()
    return results, survived


@pytest.mark.integration
@pytest.mark.parametrize("surviving", ["4 bits", slow_unless(False, "int8"), slow_unless(False, "sparse, ring")])
def test_wrapped_overlap_matches_simulation_resumes_and_survives_failure(tmp_path, surviving):
    *outcomes, killed = launch(_wrapped, N, tmp_path, tmp_path, surviving)
    assert ([outcome.error for outcome in outcomes], killed.exitcode) == ([None] * (N - 1), -signal.SIGKILL)
    for name, (algorithm, _) in METHODS.items():
        expected = simulated(algorithm, 4, local_steps=2, overlap=1)
        for rank, outcome in enumerate(outcomes):
            (weights, bits), *resumed = outcome.value[0][name]
            assert (weights - expected.x[rank]).abs().max() < 1e-12, name
            assert N * bits == expected.bits, name
            assert all(torch.equal(weights, again) and bits == count for again, count in resumed), name
    phi, _ = outcomes[0].value[1]
    assert [outcome.value[1] for outcome in outcomes] == [(phi, N - 1)] * (N - 1)


@pytest.mark.integration
@pytest.mark.parametrize("method", ["algorithm=diloco compressor=nearest", "algorithm=sparseloco"])
@pytest.mark.parametrize("where", ["simulated", slow_unless(False, "workers")])
def test_cli_overlap_hides_all_communication_time(tmp_path, method, where):
    words = f"task=quadratic n={N} rounds=3 local_steps=6 overlap=4 cost=wan track=off progress=false {method}".split()
    run = config(*words, *["launch=workers"] * (where == "workers"))
    train.run(run, tmp_path)
    step = build(run).cost.first_steps(N).max()
    assert records.read(tmp_path).rows[-1]["simulated"] == pytest.approx(3 * 6 * float(step))
