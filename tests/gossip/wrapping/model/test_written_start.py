"""Weights that some ranks write before the first step, under algorithms whose `init` communicates; and shared parameters."""

import logging
from dataclasses import dataclass

import pytest
import torch
import torch.distributed as dist
from torch import nn

import gossip
import graphs
from tests.support import launch, values
from tests.support.wrapped_threads import wrapped_in_threads

CHOCO = gossip.Choco(compressor=gossip.Sign(bucket=256))
LOADED = torch.linspace(1, 2, 6, dtype=torch.float64)
RING = graphs.ring(3)


@dataclass(frozen=True)
class Mixing(gossip.DPSGD):
    def init(self, x, net):
        net.mix(x.clone())
        return super().init(x, net)


@dataclass(frozen=True)
class Summing(gossip.DPSGD):
    def init(self, x, net):
        dist.all_reduce(x.clone())
        return super().init(x, net)


def wrap(p, algorithm, transport, **options):
    return gossip.wrap(torch.optim.SGD([p], lr=0.01), algorithm, RING, transport=transport, **options)


def step(p, optimizer, rank):
    p.grad = p.detach() - rank * torch.arange(6)
    optimizer.step()


def start(transport, algorithm, late, **options):
    """Start at LOADED. If `late`, rank 0 loads it after `wrap`, and the others get it unnoticed, as by a broadcast."""
    p = nn.Parameter(-LOADED if late else LOADED.clone())
    optimizer = wrap(p, algorithm, transport, **options)
    if late:
        (p if transport.rank == 0 else p.data).detach().copy_(LOADED)
    return p, optimizer


@pytest.mark.parametrize(
    ("name", "call"),
    [(name, "step") for name in ("Choco", "DeepSqueeze", "NoLoCo", "LEAD", "BEER")]
    + [(name, call) for name in ("Choco", "CompressedPushSum") for call in ("average_model", "method")],
)
def test_weights_loaded_at_one_rank_and_broadcast_are_the_start(name, call, caplog):
    def train(transport, late):
        algorithm = getattr(gossip.algorithms, name)(compressor=gossip.LInf() if name == "LEAD" else CHOCO.compressor)
        p, optimizer = start(transport, algorithm, late, force=True)
        if call == "average_model":
            with optimizer.average_model():
                torch.testing.assert_close(p.detach(), LOADED)
        if call == "method" and transport.rank == 0:
            optimizer.inner.train = lambda: None
            optimizer.train()
        for _ in range(3):
            step(p, optimizer, transport.rank)
        return p.detach(), optimizer.net.meter.bits

    expected = wrapped_in_threads(3, lambda transport: train(transport, False))
    said = set(caplog.messages)
    torch.testing.assert_close(
        wrapped_in_threads(3, lambda transport: train(transport, True)), expected, rtol=0, atol=0
    )
    assert set(caplog.messages) == said


@pytest.mark.parametrize("call", ["average_model", "consensus_distance"])
def test_state_after_an_evaluation_of_written_weights_resumes_from_that_start(call):
    def train(transport, late):
        p, optimizer = start(transport, CHOCO, late)
        if call == "average_model":
            with optimizer.average_model():
                pass
        else:
            optimizer.consensus_distance()
        state = optimizer.state_dict()
        p = nn.Parameter(torch.zeros_like(LOADED))
        optimizer = wrap(p, CHOCO, transport)
        optimizer.load_state_dict(state)
        assert torch.equal(optimizer.run.state.hat[0], LOADED)
        for _ in range(3):
            step(p, optimizer, transport.rank)
        return p.detach()

    expected = wrapped_in_threads(3, lambda transport: train(transport, False))
    torch.testing.assert_close(
        wrapped_in_threads(3, lambda transport: train(transport, True)), expected, rtol=0, atol=0
    )


@pytest.mark.parametrize(("algorithm", "expected"), [(CHOCO, [1, 0, 0]), (gossip.DPSGD(), [0, 0, 0])])
def test_only_the_first_step_after_an_init_that_communicates_has_a_collective(algorithm, expected):
    def count(transport):
        p, optimizer = start(transport, algorithm, late=False, local_steps=5)
        calls, gather, counts = [], transport.gather, []
        transport.gather = lambda *args: calls.append(args) or gather(*args)
        for _ in range(3):
            step(p, optimizer, transport.rank)
            counts.append(len(calls) - sum(counts))
        return counts

    assert wrapped_in_threads(3, count) == [expected] * 3


@pytest.mark.parametrize(
    ("name", "call", "options"),
    [("Choco", call, {}) for call in ("average_model", "consensus_distance", "barrier")]
    + [("Choco", "step", {"overlap": True})]
    + [(name, "step", {}) for name in ("DeepSqueeze", "NoLoCo", "CompressedPushSum")],
)
def test_a_rank_without_local_steps_is_not_awaited_and_the_written_start_holds(name, call, options, caplog):
    def train(transport, late):
        algorithm = getattr(gossip.algorithms, name)(compressor=CHOCO.compressor)
        p, optimizer = start(transport, algorithm, late, force=True, **options)
        with optimizer.no_sync():
            for _ in range(transport.rank):
                step(p, optimizer, transport.rank)
        seen = None
        if call == "average_model":
            with optimizer.average_model():
                seen = p.detach().clone()
        elif call == "consensus_distance":
            seen = optimizer.consensus_distance()
        elif call == "barrier":
            assert transport.gather("barrier") == ["barrier"] * 3
        for _ in range(2):
            step(p, optimizer, transport.rank)
        return p.detach(), seen

    expected = wrapped_in_threads(3, lambda transport: train(transport, False))
    torch.testing.assert_close(
        wrapped_in_threads(3, lambda transport: train(transport, True)), expected, rtol=0, atol=0
    )
    assert "written different weights" not in caplog.text


def test_public_copies_start_at_zero_with_a_warning_if_the_ranks_write_different_weights(caplog):
    def train(transport):
        p, optimizer = start(transport, CHOCO, late=False, local_steps=2)
        if transport.rank == 1:
            p.detach().add_(1)
        step(p, optimizer, transport.rank)
        return optimizer.run.state.hat

    assert not torch.cat(wrapped_in_threads(3, train)).any()
    assert "written different weights" in caplog.text


@pytest.mark.parametrize("first", [CHOCO, gossip.DPSGD()])
@pytest.mark.parametrize("loads", [False, True])
def test_public_copies_stay_at_the_common_start_after_a_step_of_another_optimizer(first, loads, caplog):
    def train(transport):
        p = nn.Parameter(-LOADED if loads else LOADED.clone())
        one, other = wrap(p, first, transport), wrap(p, CHOCO, transport, local_steps=2)
        if loads:
            p.detach().copy_(LOADED)
        step(p, one, transport.rank)
        expected = p.detach() - 0.01 * (p.detach() - transport.rank * torch.arange(6))
        step(p, other, transport.rank)
        torch.testing.assert_close(p.detach(), expected)
        return other.run.state.hat[0]

    with caplog.at_level(logging.WARNING):
        assert all(torch.equal(hat, LOADED) for hat in wrapped_in_threads(3, train))
    assert not caplog.messages


def train_in_processes(rank, size, store, folder):
    transport = gossip.connect(rank, size, store)
    results = {}

    def plain(p, optimizer):
        for _ in range(2):
            step(p, optimizer, rank)

    def uneven(p, optimizer):
        with optimizer.join():
            for _ in range(rank):
                step(p, optimizer, rank)

    def skipping(p, optimizer):
        for epoch in optimizer.epochs(range(2), 2):
            for _ in epoch:
                if rank != 1 or epoch.number:
                    step(p, optimizer, rank)

    def resumed(p, optimizer):
        gossip.save(folder / "run.pt", optimizer)
        gossip.load(folder / "run.pt", optimizer)
        plain(p, optimizer)

    def within_interval(p, optimizer, end=gossip.GossipOptimizer.finish):
        for _ in range(rank):
            step(p, optimizer, rank)
        end(optimizer)

    def averaged(p, optimizer):
        within_interval(p, optimizer, gossip.average_)

    def saved(p, optimizer):
        within_interval(p, optimizer, lambda _: gossip.save(folder / "run.pt", optimizer))
        optimizer.finish()

    cases = [(CHOCO, loop, {}) for loop in (plain, uneven, skipping, resumed)]
    cases += [(Mixing(), plain, {}), (Summing(), plain, {}), (CHOCO, uneven, {"interval": 1e-9})]
    cases += [(CHOCO, loop, {"interval": 1e6}) for loop in (within_interval, averaged, saved)]
    for i, (algorithm, loop, options) in enumerate(cases):
        for late in (False, True):
            p, optimizer = start(transport, algorithm, late, **options)
            loop(p, optimizer)
            results[i, late] = p.tolist(), optimizer.steps
    gossip.disconnect()
    return [[results[i, late] for i in range(len(cases))] for late in (False, True)]


@pytest.mark.integration
def test_every_loop_and_any_init_starts_from_weights_that_one_rank_has_loaded(tmp_path):
    for early, late in values(launch(train_in_processes, 3, tmp_path, tmp_path)):
        assert early == late


def step_shared_parameter_live(rank, size, store):
    transport = gossip.connect(rank, size, store)
    p = nn.Parameter(torch.zeros(2, dtype=torch.float64))
    optimizers = [wrap(p, gossip.ADPSGD(), transport) for _ in range(3)]
    for _ in range(4):
        for optimizer in optimizers:
            p.grad = torch.full_like(p, -100.0 * rank**2)
            optimizer.step()
            transport.barrier()  # so that exchanges arrive between the steps
    for optimizer in optimizers:
        optimizer.finish()
    gossip.disconnect()
    return p.tolist()


@pytest.mark.integration
def test_live_optimizers_that_share_a_parameter_keep_the_sum_of_all_steps(tmp_path):
    for model in values(launch(step_shared_parameter_live, 3, tmp_path)):
        assert model == pytest.approx([12 * (0 + 1 + 4) / 3] * 2, abs=1e-10)
