"""What training loops do around `gossip.wrap`: scalers, half precision, overlap, uneven loops, groups, sharded models."""

import contextlib
import copy
import gc
import io
import logging
import tempfile
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.optim import SGD, Adafactor, Adam, Muon
from torch.optim.lr_scheduler import StepLR

import gossip
import graphs
from gossip.network.message import CHUNK
from gossip.state.buffers import MixedBuffers
from gossip.wrapping.base import get_manager
from tests.support import launch, made_once, script, values

N, STEPS, BATCH = 4, 5, 6
RING = graphs.ring(N)
W = graphs.metropolis(RING).to_dense()
sgd = partial(SGD, lr=0.1)


class Net(nn.Module):
    """Two layers; with `tied`, one matrix serves twice; one parameter may have no part in the loss."""

    def __init__(self, dtype=torch.float64, tied=False, unused=False, bias=True):
        super().__init__()
        torch.manual_seed(0)
        self.first, self.second = nn.Linear(3, 3, bias, dtype=dtype), nn.Linear(3, 3, bias, dtype=dtype)
        if tied:
            self.second.weight = self.first.weight
        self.unused = nn.Parameter(torch.ones(2, dtype=dtype)) if unused else None

    def forward(self, x):
        return self.second(torch.tanh(self.first(x)))


class Images(nn.Module):
    """Convolutions in channels_last."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.conv, self.out = nn.Conv2d(3, 4, 3, dtype=torch.float64), nn.Linear(4, 3, dtype=torch.float64)
        self.to(memory_format=torch.channels_last)

    def forward(self, x):
        image = x[:, :, None, None].expand(-1, -1, 4, 4).contiguous(memory_format=torch.channels_last)
        return self.out(torch.tanh(self.conv(image)).mean((2, 3)))


def data(worker, step, dtype=torch.float64):
    generator = torch.Generator().manual_seed(1000 * worker + step)
    x, y = torch.randn(2, BATCH, 3, dtype=torch.float64, generator=generator)
    return x.to(dtype), (y + worker).to(dtype)


def backward(model, worker, step, dtype=torch.float64):
    x, y = data(worker, step, dtype)
    loss = nn.functional.mse_loss(model(x), y)
    loss.backward()
    return loss


def flat(model):
    return torch.cat([p.detach().flatten() for p in model.parameters()])


def gradient(x, workers, step, model=None):
    """Of rows: for `gossip.simulate`."""
    rows = []
    for row, worker in zip(x, workers.tolist()):
        model = Net()
        nn.utils.vector_to_parameters(row.detach().clone(), model.parameters())
        backward(model, worker, step)
        rows.append(torch.cat([p.grad.flatten() for p in model.parameters()]))
    return torch.stack(rows)


# -- loops by hand and wrapped: the same function runs in both -----------------------------------------------------


def plain(model, optimizer, worker, step):
    optimizer.zero_grad()
    backward(model, worker, step)
    optimizer.step()


def clipped(model, optimizer, worker, step):
    optimizer.zero_grad()
    for half in (0, 100):
        backward(model, worker, step + half)  # accumulated
    nn.utils.clip_grad_norm_(model.parameters(), 0.3)
    optimizer.step()


def autocast(model, optimizer, worker, step):
    optimizer.zero_grad()
    with torch.autocast("cpu", torch.bfloat16):
        out = model(data(worker, step, torch.float32)[0])
        assert out.dtype == torch.bfloat16
    nn.functional.mse_loss(out.float(), data(worker, step, torch.float32)[1]).backward()
    optimizer.step()


def compiled(backend):
    def loop(model, optimizer, worker, step):
        if not hasattr(model, "fast"):
            object.__setattr__(model, "fast", torch.compile(model, backend=backend))
        optimizer.zero_grad()
        backward(model.fast, worker, step)
        torch.compile(optimizer.step, backend=backend)()

    return loop


def groups(model):
    return Adam([{"params": model.first.parameters(), "lr": 0.03}, {"params": model.second.parameters()}], lr=0.01)


LOOPS = {  # model, optimizer of a model, loop
    "Muon": (partial(Net, bias=False), lambda m: Muon(m.parameters(), lr=0.1), plain),
    "Adafactor": (Net, lambda m: Adafactor(m.parameters(), lr=0.1), plain),
    "groups with a scheduler": (Net, groups, plain),
    "clipping, accumulation": (Net, lambda m: sgd(m.parameters()), clipped),
    "tied": (partial(Net, tied=True), lambda m: sgd(m.parameters(), momentum=0.9), plain),
    "no gradient": (partial(Net, unused=True), lambda m: sgd(m.parameters(), weight_decay=0.1), plain),
    "channels_last": (Images, lambda m: sgd(m.parameters(), momentum=0.9), plain),
    "autocast": (partial(Net, dtype=torch.float32), lambda m: sgd(m.parameters()), autocast),
    "compiled": (Net, lambda m: sgd(m.parameters()), compiled("eager")),
}


def loops(rank, transport):
    said = {}
    for name, (make, optimize, loop) in LOOPS.items():
        model = make()
        inner = optimize(model)
        scheduler = StepLR(
            inner, 2, 0.5
        )  # on the inner one; tests/gossip/wrapping/test_wrap.py has it on the wrapped one
        optimizer = gossip.wrap(inner, gossip.DPSGD(), RING, transport=transport)
        if name == "compiled" and rank:  # one is enough: it takes a second
            loop = plain
        for step in range(STEPS):
            loop(model, optimizer, rank, step)
            scheduler.step()
        if name == "channels_last":
            assert model.conv.weight.is_contiguous(memory_format=torch.channels_last)
        if name == "tied":
            assert optimizer.row.layout.d == 9 + 3 + 3
            assert model.first.weight is model.second.weight
        if name == "no gradient":
            assert torch.equal(model.unused.detach(), torch.ones(2).double())
        said[name] = flat(model)
    return said


@pytest.mark.integration
@pytest.mark.parametrize("name", LOOPS)
def test_wrapped_loop_matches_manually_mixed_models(world, name):
    make, optimize, loop = LOOPS[name]
    loop = plain if name == "compiled" else loop  # which takes a second
    models = [make() for _ in range(N)]
    optimizers = [optimize(m) for m in models]
    schedulers = [StepLR(o, 2, 0.5) for o in optimizers]
    for step in range(STEPS):
        for worker in range(N):
            loop(models[worker], optimizers[worker], worker, step)
            schedulers[worker].step()
        x = torch.stack([flat(m) for m in models])
        for model, row in zip(models, W.to(x.dtype) @ x):
            for p, piece in zip(model.parameters(), row.split([p.numel() for p in model.parameters()])):
                p.data.copy_(piece.view(p.shape))
    got = torch.stack([said["loops"][name] for said in world])
    expected = torch.stack([flat(m) for m in models])
    assert float((expected[0] - expected[1]).abs().max()) > 1e-3
    exact = 1e-6 if got.dtype == torch.float32 else 1e-5 if name == "Muon" else 1e-10  # Muon computes in bfloat16
    torch.testing.assert_close(got, expected, rtol=0, atol=exact)


def _compiled_too(rank, size, store):
    transport = gossip.connect(rank, size, store)
    rows = []
    for loop in (compiled("aot_eager"), plain):
        model = Net()
        optimizer = gossip.wrap(sgd(model.parameters()), gossip.DPSGD(), graphs.complete(2), transport=transport)
        for step in range(STEPS):
            loop(model, optimizer, rank, step)
        rows.append(flat(model))
    gossip.disconnect()
    return rows


@pytest.mark.slow
def test_compiled_backward_matches_eager(tmp_path):
    for fast, eager in values(launch(_compiled_too, 2, tmp_path)):
        torch.testing.assert_close(fast, eager, rtol=0, atol=1e-10)


# -- GradScaler ----------------------------------------------------------------------------------------------------

SCALED = {
    "dpsgd": (gossip.DPSGD(), False),
    "dpsgd, unscaled and clipped": (gossip.DPSGD(), True),
    "tracking, unscaled and clipped": (gossip.GradientTracking(), True),
    "allreduce, unscaled and clipped": (gossip.AllReduce(), True),
}
ODD = (1, 2)  # the worker and the step of the overflow
CLIP = 0.5


def scaled(rank, transport):
    said = {}
    for name, (algorithm, clip) in SCALED.items():
        model = Net()
        optimizer = gossip.wrap(sgd(model.parameters()), algorithm, RING, transport=transport)
        scaler = torch.amp.GradScaler("cpu", init_scale=1024.0)
        for step in range(STEPS):
            optimizer.zero_grad()
            loss = nn.functional.mse_loss(model(data(rank, step)[0]), data(rank, step)[1])
            scaler.scale(loss * (float("inf") if (rank, step) == ODD else 1)).backward()
            if clip:
                scaler.unscale_(optimizer)
                nn.utils.clip_grad_norm_(model.parameters(), CLIP)
            scaler.step(optimizer)
            scaler.update()
        assert scaler.get_scale() == (512 if rank == ODD[0] else 1024)
        said[name] = flat(model), optimizer.skipped, optimizer.rounds
    return said


@pytest.mark.integration
@pytest.mark.parametrize("name", SCALED)
def test_an_overflow_skips_one_local_update_and_no_exchange(world, name):
    algorithm, clip = SCALED[name]
    x = flat(Net()).expand(N, -1).clone()
    y, before = torch.zeros_like(x), torch.zeros_like(x)
    for step in range(STEPS):
        g = gradient(x, torch.arange(N), step)
        if clip:
            g *= (CLIP / (g.norm(dim=1, keepdim=True) + 1e-6)).clamp(max=1)
        steps = torch.tensor([(worker, step) != ODD for worker in range(N)])[:, None]
        if isinstance(algorithm, gossip.DPSGD):
            x = W @ torch.where(steps, x - 0.1 * g, x)
        elif isinstance(algorithm, gossip.AllReduce):
            x = x - 0.1 * torch.where(steps, g, 0).mean(0)
        else:
            y, before = torch.where(steps, y + g - before, y), torch.where(steps, g, before)
            x, y = W @ torch.where(steps, x - 0.1 * y, x), W @ y
    for worker, (row, skipped, rounds) in enumerate(said["scaled"][name] for said in world):
        torch.testing.assert_close(row, x[worker], rtol=0, atol=1e-10)
        assert (skipped, rounds) == (int(worker == ODD[0]), STEPS)


# -- precision -----------------------------------------------------------------------------------------------------


def half(rank, transport):
    said = {}
    for dtype in (torch.bfloat16, torch.float16):
        for name, algorithm in (
            ("dpsgd", gossip.DPSGD()),
            ("sgp", gossip.SGP()),
            ("tracking", gossip.GradientTracking()),
        ):
            model = Net(dtype)
            optimizer = gossip.wrap(sgd(model.parameters(), momentum=0.5), algorithm, RING, transport=transport)
            for step in range(STEPS):
                optimizer.zero_grad()
                backward(model, rank, step, dtype)
                optimizer.step()
            with contextlib.suppress(KeyError), optimizer.average_model():
                raise KeyError
            x = algorithm.params(optimizer.gossip)
            assert x.dtype == torch.float32
            assert torch.equal(flat(model), x[0].to(dtype))
            said[dtype, name] = x[0].clone()
    mixed = nn.ModuleDict({"low": nn.Linear(3, 3, dtype=torch.bfloat16), "high": nn.Linear(3, 3)})
    optimizer = gossip.wrap(sgd(mixed.parameters()), gossip.DPSGD(), RING, transport=transport)
    assert optimizer.row.x.dtype == torch.float32
    assert [p.dtype for p in mixed.parameters()] == 2 * [torch.bfloat16] + 2 * [torch.float32]
    return said


@pytest.mark.integration
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_half_precision_is_mixed_by_a_float32_master(world, dtype):
    """Against masters by hand, whose gradients are taken at the rounded model."""

    def rounded(x, workers, step):
        rows = []
        for row, worker in zip(x, workers.tolist()):
            model = Net(dtype)
            nn.utils.vector_to_parameters(row.to(dtype), model.parameters())
            backward(model, worker, step, dtype)
            rows.append(torch.cat([p.grad.flatten() for p in model.parameters()]).float())
        return torch.stack(rows)

    start = flat(Net(dtype)).float()
    make = partial(SGD, lr=0.1, momentum=0.5)
    for name, algorithm in (
        ("dpsgd", gossip.DPSGD(make)), ("sgp", gossip.SGP(make)), ("tracking", gossip.GradientTracking(make))
    ):  # fmt: skip
        *_, last = gossip.simulate(rounded, algorithm, RING, STEPS, x0=start)
        got = torch.stack([said["half"][dtype, name] for said in world])
        torch.testing.assert_close(
            got, last.x, rtol=0, atol=2e-2
        )  # a last bit of the sums may round the model otherwise
        torch.testing.assert_close(got.mean(0), last.x.mean(0), rtol=0, atol=2e-3)


def drifting(rank, transport, mixes=100):
    """Local steps of rate 0, so that only mixing moves the models."""
    model = nn.Linear(3, 2, dtype=torch.bfloat16)
    with torch.no_grad():
        model.weight.copy_(1 + rank + torch.arange(6.0).view(2, 3) / 7)
    optimizer = gossip.wrap(
        SGD(model.parameters(), lr=0.0), gossip.DPSGD(), graphs.star(N), transport=transport, broadcast=False
    )
    start = optimizer.row.x.clone()
    for _ in range(mixes):
        optimizer.step()
    return start, optimizer.row.x.clone()


def _drift(found):
    """(the largest distance from the mean at the end, the largest relative change of the mean)."""
    start, end = (torch.cat(rows).double() for rows in zip(*found))
    return float((end - end.mean(0)).abs().max()), float((end.mean(0) / start.mean(0) - 1)[:6].abs().max())


@pytest.mark.integration
def test_the_mean_does_not_drift_in_half_precision(world):
    apart, moved = _drift([said["drifting"] for said in world])
    assert apart < 1e-5
    assert moved < 1e-5


def _drifting_long(rank, size, store):
    found = drifting(rank, gossip.connect(rank, size, store), 10_000)
    gossip.disconnect()
    return found


@pytest.mark.slow
def test_the_mean_does_not_drift_in_ten_thousand_mixes(tmp_path):
    apart, moved = _drift(values(launch(_drifting_long, N, tmp_path, timeout=250)))
    assert apart < 1e-5
    assert moved < 1e-5


# -- buffers -------------------------------------------------------------------------------------------------------


def norm_net():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 3)).double()


def buffers(rank, transport):
    said = {}
    for policy in ("local", "mix"):
        model = norm_net()
        model[1].running_mean.fill_(rank)
        optimizer = gossip.wrap(
            sgd(model.parameters()), gossip.DPSGD(), RING, model=model, buffers=policy, transport=transport
        )
        assert float(model[1].running_mean.abs().max()) == 0  # rank 0's
        for step in range(2 + rank):
            model(data(rank, step)[0] + rank)
        before = [b.clone() for b in model.buffers()]
        optimizer.zero_grad()
        optimizer.step()
        said[policy] = before, [b.clone() for b in model.buffers()]
    own = flat(model), [b.clone() for b in model.buffers()]
    model[1].running_mean.fill_(rank)
    with optimizer.average_model():
        said["averaged"] = [b.clone() for b in model.buffers()]
    model[1].running_mean.copy_(own[1][0])
    batches = [data(9, step)[0] for step in range(3)]
    with optimizer.average_model(batches):
        average = flat(model), [b.clone() for b in model.buffers()]
        assert model.training
    assert torch.equal(flat(model), own[0])
    assert all(torch.equal(b, before) for b, before in zip(model.buffers(), own[1]))
    said["average"] = own[0], *average
    return said


@pytest.mark.integration
def test_buffers_stay_local_or_are_mixed_and_counters_never(world):
    for policy in ("local", "mix"):
        before, after = zip(*(said["buffers"][policy] for said in world))
        mean, var, count = (torch.stack(b) for b in zip(*before))
        assert count.tolist() == [2, 3, 4, 5]
        if policy == "mix":
            mean, second = W @ mean, W @ (var + mean**2)
            assert float((second - mean**2 - W @ var).min()) > 0.001  # what the workers' means differ by
            var = second - mean**2
        for wanted, got in zip((mean, var, count), zip(*after)):
            torch.testing.assert_close(torch.stack(got), wanted, rtol=0, atol=1e-12)


@pytest.mark.integration
def test_the_average_model_has_the_average_statistics(world):
    variances = torch.stack([said["buffers"]["mix"][1][1] for said in world])
    for mean, variance, _ in (said["buffers"]["averaged"] for said in world):
        torch.testing.assert_close(mean, torch.full_like(mean, 1.5))
        torch.testing.assert_close(variance, variances.mean(0) + 1.25)  # 1.25 is the variance of the means 0, 1, 2, 3


@pytest.mark.integration
def test_average_model_recomputes_batchnorm_statistics(world):
    model = norm_net()
    x = torch.stack([said["buffers"]["average"][0] for said in world]).mean(0)
    nn.utils.vector_to_parameters(x, model.parameters())
    torch.optim.swa_utils.update_bn([data(9, step)[0] for step in range(3)], model)
    for _, row, statistics in (said["buffers"]["average"] for said in world):
        torch.testing.assert_close(row, x, rtol=0, atol=1e-14)
        for got, wanted in zip(statistics, model.buffers()):
            torch.testing.assert_close(got, wanted, rtol=0, atol=1e-12)


# -- what changes after wrap, and hooks ----------------------------------------------------------------------------


def changes(rank, transport):
    def start(model=None):
        model = model or Net()
        inner = sgd(model.parameters())
        optimizer = gossip.wrap(inner, gossip.DPSGD(), RING, transport=transport)
        backward(model, rank, 0)
        return model, inner, optimizer

    said = []

    def refused(optimizer, told):
        with pytest.raises(RuntimeError, match=told + ".*build the optimizer and wrap again"):
            optimizer.step()

    model, _, optimizer = start()
    optimizer.param_groups[0]["params"].pop()
    refused(optimizer, "a parameter was removed from the optimizer")
    model = Net()
    model.first.requires_grad_(False)
    head, _, optimizer = start(model)
    assert optimizer.row.layout.d == 12
    own = head.first.weight.data_ptr()
    optimizer.step()
    assert head.first.weight.data_ptr() == own
    model, _, optimizer = start()
    model.to(torch.float32)
    refused(optimizer, r"a parameter of shape \(3, 3\) was given another dtype, .* after wrap")

    one = nn.Conv2d(3, 2, 3)
    if rank == 2:
        one.to(memory_format=torch.channels_last)
    with pytest.raises(ValueError, match=r"ranks 0 and 2 differ in parameter 0: .*in memory by strides"):
        gossip.wrap(sgd(one.parameters()), gossip.DPSGD(), RING, transport=transport)

    model, inner, optimizer = start()
    inner.register_step_pre_hook(lambda *_: said.append("inner before"))
    inner.register_step_post_hook(lambda *_: said.append("inner after"))
    optimizer.register_step_pre_hook(lambda *_: said.append("before"))
    optimizer.register_step_post_hook(lambda *_: said.append("after"))
    model.first.weight.register_hook(lambda g: g * 0)
    optimizer.zero_grad()
    before = model.first.weight.detach().clone()
    backward(model, rank, 1)
    optimizer.step()
    assert torch.allclose(model.first.weight, before)  # all start alike, so mixing does not move it

    _, _, optimizer = start()
    allreduce = gossip.wrap(sgd(Net().parameters()), gossip.AllReduce(), RING, transport=transport)
    with pytest.raises(gossip.Incompatible, match="no_sync.*call backward several times"), allreduce.no_sync():
        pass
    with optimizer.no_sync():
        optimizer.step()
    assert (optimizer.steps, optimizer.rounds, optimizer.net.meter.edges) == (0, 0, {})
    assert optimizer.consensus_distance() > 0
    return said


@pytest.mark.integration
def test_unsupported_changes_after_wrap_raise_and_step_hooks_run(world):
    assert [said["changes"] for said in world] == N * [["before", "inner before", "inner after", "after"]]


# -- overlap -------------------------------------------------------------------------------------------------------

_momentum = partial(SGD, lr=0.05, momentum=0.9)
OVERLAPPED = {  # algorithm, mixing, local steps, and overlap if it is not True
    "dpsgd": (gossip.DPSGD(_momentum), RING, 1),
    "dpsgd, local steps": (gossip.DPSGD(_momentum), graphs.one_peer_exponential(N), 2),
    "choco, top-k": (gossip.Choco(_momentum, gossip.TopK(0.2), 0.3), RING, 1),
    "choco, random-k": (gossip.Choco(_momentum, gossip.RandK(0.2), 0.3), RING, 1),
    "choco, identity": (gossip.Choco(_momentum, gossip.Identity(), 1.0), RING, 2),
    "moniqua": (gossip.MoniquaSGD(_momentum, theta=2.0, bits=4), RING, 1),
    "sgp": (gossip.SGP(_momentum), graphs.one_peer_exponential(N), 1),
    "diloco": (gossip.DiLoCo(_momentum), RING, 2),
    "diloco, late": (gossip.DiLoCo(_momentum, alpha=0.5), RING, 2, 1),
}
SAVED, LAST = 3, 7  # with two local steps, in the middle of a round


def _overlapping(name, rank, transport):
    algorithm, mixing, local_steps, *late = OVERLAPPED[name]
    model = Net()
    options = {"local_steps": local_steps, "overlap": late[0] if late else True, "transport": transport}
    optimizer = gossip.wrap(_momentum(model.parameters()), algorithm, mixing, **options)
    return model, optimizer


def overlapped(rank, transport):
    """All but the last case end with a message in flight, which the next wrap must not trip over."""
    said = {}
    for name in OVERLAPPED:
        model, optimizer = _overlapping(name, rank, transport)
        rows, file = [], io.BytesIO()
        for step in range(LAST):
            plain(model, optimizer, rank, step)
            rows.append(flat(model))
            if step + 1 == SAVED:
                torch.save(optimizer.state_dict(), file)
                with optimizer.average_model():  # a collective beside the exchange in flight
                    average = flat(model)
                assert torch.equal(flat(model), rows[-1])
        bits = int(optimizer.net.meter.bits.sum())
        said[name] = torch.stack(rows), file.getvalue(), bits, average
    optimizer.finish()
    optimizer.finish()
    return said


def _resumed(rank, size, store, saved):
    transport = gossip.connect(rank, size, store)
    said = {}
    for name in OVERLAPPED:
        model, optimizer = _overlapping(name, rank, transport)
        optimizer.load_state_dict(torch.load(io.BytesIO(saved[rank][name]), weights_only=True))
        assert optimizer.run.in_flight
        rows = [flat(model)]
        for step in range(SAVED, LAST):
            plain(model, optimizer, rank, step)
            rows.append(flat(model))
        said[name] = torch.stack(rows), int(optimizer.net.meter.bits.sum())
    gossip.disconnect()  # with a message in flight
    return said


@pytest.mark.integration
@pytest.mark.parametrize("name", OVERLAPPED)
def test_overlap_matches_overlapped_simulation(world, name):
    algorithm, mixing, local_steps, *late = OVERLAPPED[name]
    rounds, options = LAST // local_steps, {"local_steps": local_steps, "overlap": late[0] if late else True}
    records = gossip.simulate(gradient, algorithm, mixing, rounds, x0=flat(Net()), **options)
    for record in records:
        x = torch.stack([said["overlapped"][name][0][record.round * local_steps - 1] for said in world])
        torch.testing.assert_close(x, record.x, rtol=0, atol=1e-10)
    assert float((record.x[0] - record.x[1]).abs().max()) > 1e-4
    sent = sum(said["overlapped"][name][2] for said in world)
    assert sent == record.bits * (rounds + 1) // rounds  # one message is in flight
    for said in world:
        rows, _, _, average = said["overlapped"][name]
        x = torch.stack([other["overlapped"][name][0][SAVED - 1] for other in world])
        torch.testing.assert_close(average, x.mean(0), rtol=0, atol=1e-12)


@pytest.mark.integration
def test_checkpoint_with_in_flight_message_resumes_in_new_processes(world, tmp_path):
    saved = [{name: said["overlapped"][name][1] for name in OVERLAPPED} for said in world]
    for rank, said in enumerate(values(launch(_resumed, N, tmp_path, saved))):
        for name, (rows, bits) in said.items():
            unbroken = world[rank]["overlapped"][name]
            assert torch.equal(rows, unbroken[0][SAVED - 1 :]), name
            assert bits == unbroken[2]


EXITS = """
import os, sys
import torch, torch._dynamo, gossip, graphs  # the first optimizer would import it in each process

def work(rank):
    transport = gossip.connect(rank, 2, sys.argv[1])
    model = torch.nn.Linear(100, 100)
    optimizer = gossip.wrap(torch.optim.SGD(model.parameters(), lr=0.1), gossip.DPSGD(), graphs.complete(2), overlap=True)
    for step in range(3):
        model(torch.ones(100)).sum().backward()
        optimizer.step()
    if sys.argv[2] == "disconnect":
        gossip.disconnect()

child = os.fork()
work(int(child == 0))
os.write(1, b"done ")
if child:
    sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
"""


@pytest.mark.integration
@pytest.mark.parametrize("how", [pytest.param("disconnect", marks=pytest.mark.slow), "just end"])
def test_a_script_may_end_with_a_message_in_flight(tmp_path, how):
    assert script(EXITS, tmp_path, f"file://{tmp_path}/store", how) == (0, "done done ")


# -- uneven loops --------------------------------------------------------------------------------------------------

BATCHES = [3, 5, 1, 4]
JOINED = {
    "dpsgd": (gossip.DPSGD(), {}),
    "local steps": (gossip.DPSGD(), {"local_steps": 2}),
    "overlap": (gossip.DPSGD(), {"overlap": True}),
    "overlap, local steps": (gossip.SGP(), {"overlap": True, "local_steps": 2}),
    "allreduce": (gossip.AllReduce(), {}),
    "tracking": (gossip.GradientTracking(), {}),
}


def joined(rank, transport):
    said = {}
    for name, (algorithm, options) in JOINED.items():
        model = Net()
        optimizer = gossip.wrap(sgd(model.parameters()), algorithm, RING, transport=transport, **options)
        with optimizer.join():
            for step in range(BATCHES[rank]):
                plain(model, optimizer, rank, step)
        said[name] = flat(model), optimizer.rounds, optimizer.steps
        optimizer.finish()
    for call in (optimizer.consensus_distance, optimizer.finish, partial(gossip.save, "no.pt", optimizer)):
        with pytest.raises(RuntimeError, match=r"inside join.*after the block"), optimizer.join():
            call()
    with optimizer.join():
        for step in range(BATCHES[rank]):
            with optimizer.no_sync() if step else contextlib.nullcontext():
                plain(model, optimizer, rank, step)
    with pytest.raises(KeyError), optimizer.join():  # on every rank, so that nobody is left waiting
        raise KeyError
    plain(model, optimizer, rank, 0)
    return said


SECONDS = [1.0, 2.0, 3.0, 6.0]  # of a step at each rank, by a clock of its own


def paced(rank, transport):
    """All exchange every 6 s, in a loop of 14 s."""
    model, now = Net(), [0.0]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("gossip.wrapping.lockstep_manager.time", SimpleNamespace(perf_counter=lambda: now[0]))
        optimizer = gossip.wrap(sgd(model.parameters()), gossip.DPSGD(), RING, interval=6.0, transport=transport)
        with optimizer.join():
            for step in range(int(14 / SECONDS[rank])):
                now[0] += SECONDS[rank]
                plain(model, optimizer, rank, step)
        said = flat(model), optimizer.rounds
        optimizer.finish()  # two of the workers have taken no step since the last exchange
    return *said, flat(model)


@pytest.mark.integration
def test_slow_workers_make_fewer_steps_between_exchanges(world):
    x, steps = flat(Net()).expand(N, -1).clone(), [0] * N
    for seconds in (6, 6, 2):
        for i in range(N):
            for _ in range(int(seconds / SECONDS[i])):
                x[i] -= 0.1 * gradient(x[i : i + 1], torch.tensor([i]), steps[i])[0]
                steps[i] += 1
        x = W @ x if seconds == 6 else x
    for row, mixed, (found, rounds, finished) in zip(x, W @ x, (said["paced"] for said in world)):
        assert rounds == 2
        torch.testing.assert_close(found, row, rtol=0, atol=1e-12)
        torch.testing.assert_close(finished, mixed, rtol=0, atol=1e-12)


@pytest.mark.integration
@pytest.mark.parametrize("name", JOINED)
def test_join_with_uneven_inputs_matches_simulation(world, name):
    algorithm, options = JOINED[name]
    most, local_steps = max(BATCHES), options.get("local_steps", 1)

    def lasting(x, workers, step):
        g = gradient(x, workers, step)
        return torch.where(torch.tensor(BATCHES)[:, None] > step, g, 0)

    x = flat(Net()).expand(N, -1).clone()
    if name == "tracking":  # leaving is not a gradient of zero: y stays, and is mixed on
        y, before = torch.zeros_like(x), torch.zeros_like(x)
        for step in range(most):
            g, left = gradient(x, torch.arange(N), step), torch.tensor(BATCHES)[:, None] <= step
            y, before = torch.where(left, y, y + g - before), torch.where(left, before, g)
            x, y = W @ torch.where(left, x, x - 0.1 * y), W @ y
    else:
        *_, last = gossip.simulate(lasting, algorithm, RING, most // local_steps, x0=x, **options)
        x = last.x
        if local_steps == 2:  # the fifth step, before its round is over
            g = lasting(x, torch.arange(N), most - 1)
            x = x - 0.1 * g
    for worker, (row, rounds, steps) in enumerate(said["joined"][name] for said in world):
        torch.testing.assert_close(row, x[worker], rtol=0, atol=1e-10)
        assert (rounds, steps) == (most // local_steps, most)


def _one_raises(rank, size, store):
    transport = gossip.connect(rank, size, store)
    model = Net()
    optimizer = gossip.wrap(sgd(model.parameters()), gossip.DPSGD(), RING, transport=transport)
    with optimizer.join():
        for step in range(STEPS):
            if (rank, step) == (1, 2):
                raise KeyError("bad batch")
            plain(model, optimizer, rank, step)


@pytest.mark.integration
def test_an_exception_inside_join_is_seen_at_once(tmp_path):
    outcomes = launch(_one_raises, N, tmp_path)
    for rank, outcome in enumerate(outcomes):
        assert ("KeyError: 'bad batch'" if rank == 1 else "PeerError") in outcome.error


# -- some of the ranks ---------------------------------------------------------------------------------------------


def some(rank, transport):
    def run(workers, mixing, group, offset):
        model = Net()
        optimizer = gossip.wrap(sgd(model.parameters()), gossip.DPSGD(), mixing, process_group=group)
        for step in range(STEPS):
            plain(model, optimizer, rank + offset, step)
        distance = optimizer.consensus_distance()
        return flat(model), distance

    three, pairs = dist.new_group([0, 2, 3]), [dist.new_group([0, 1]), dist.new_group([2, 3])]
    said = {"three": flat(Net()) if rank == 1 else run([0, 2, 3], graphs.complete(3), three, 0)}
    said["pairs"] = run(None, graphs.complete(2), pairs[rank // 2], 10)  # both at once
    return said


@pytest.mark.integration
def test_process_subgroups_match_simulation(world):
    for name, sets, offset in (("three", [[0, 2, 3]], 0), ("pairs", [[0, 1], [2, 3]], 10)):
        for ranks in sets:
            mixing = graphs.complete(len(ranks))
            own = torch.tensor(ranks) + offset
            *_, last = gossip.simulate(
                lambda x, workers, step, own=own: gradient(x, own[workers], step),
                gossip.DPSGD(), mixing, STEPS, x0=flat(Net()),
            )  # fmt: skip
            for rank, row in zip(ranks, last.x):
                got, distance = world[rank]["some"][name]
                torch.testing.assert_close(got, row, rtol=0, atol=1e-10)
                assert distance == pytest.approx(last.consensus, abs=1e-12)


# -- a worker of two processes -------------------------------------------------------------------------------------

INSIDE = {
    "ddp": (gossip.DPSGD(), "ddp"),
    "fsdp2": (gossip.DPSGD(), "fsdp2"),
    "fsdp2, choco": (gossip.Choco(compressor=gossip.Identity(), gamma=0.5), "fsdp2"),
    "fsdp2, tracking": (gossip.GradientTracking(), "fsdp2"),
    "fsdp2, overlap": (gossip.SGP(), "fsdp2"),
}
NODES = torch.tensor([[0.75, 0.25], [0.25, 0.75]], dtype=torch.float64)


def same(rank, transport):
    """The warnings after a first batch that is the same at all workers, and after one of their own."""
    said = []
    for sample in (0, rank):
        model, stream = Net(), io.StringIO()
        handler = logging.StreamHandler(stream)
        logging.getLogger("gossip").addHandler(handler)
        optimizer = gossip.wrap(sgd(model.parameters()), gossip.DPSGD(), RING, transport=transport)
        optimizer.consensus_distance()
        plain(model, optimizer, sample, 0)
        optimizer.consensus_distance()
        with optimizer.average_model():
            said.append(stream.getvalue().count("the same gradient"))
        logging.getLogger("gossip").removeHandler(handler)
    return said


@pytest.mark.integration
def test_identical_batches_across_workers_warn(world):
    assert [found["same"] for found in world] == [[1, 0], *[[0, 0]] * (N - 1)]  # rank 0 tells


def nodes(rank, transport):
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("outer", "inner"))
    said = {}
    for name, (algorithm, kind) in INSIDE.items():
        model = Net(torch.float32)  # 3 rows on 2 shards
        with torch.no_grad():
            model.first.bias.add_(rank // 2)  # nodes that start apart
        if kind == "ddp":
            model = DistributedDataParallel(model, process_group=mesh["inner"].get_group())
        else:
            fully_shard(model, mesh=mesh["inner"])
        optimizer = gossip.wrap(
            sgd(model.parameters(), momentum=0.9), algorithm, NODES, process_group=mesh["outer"].get_group(),
            overlap="overlap" in name,
        )  # fmt: skip
        distance = optimizer.consensus_distance()
        for step in range(STEPS):
            optimizer.zero_grad()
            backward(model, rank, step, torch.float32)
            optimizer.step()
        whole = [p.full_tensor() if hasattr(p, "full_tensor") else p for p in model.parameters()]
        saved = optimizer.state_dict()
        optimizer.finish()
        said[name] = distance, torch.cat([p.detach().flatten() for p in whole]), optimizer.row.layout.d
        optimizer.load_state_dict(copy.deepcopy(saved))
        again = [p.full_tensor() if hasattr(p, "full_tensor") else p for p in model.parameters()]
        assert all(torch.equal(p, q) for p, q in zip(whole, again)) or kind == "ddp"
        optimizer.finish()
    folder = Path(transport.gather(tempfile.mkdtemp())[0])
    told = ""
    try:  # one file for the shards of both groups
        gossip.save(folder / "run.pt", optimizer)
    except ValueError as error:
        told = str(error)
    assert sorted(map(bool, transport.gather(told))) == [False, False, True, True]
    assert "needs its own file" in told or not told
    gossip.save(folder / f"run-{rank % 2}.pt", optimizer)
    transport.barrier()
    with pytest.raises(gossip.CheckpointError, match=r"shard=\[\d\], and this one has shard=\[\d\]"):
        gossip.load(folder / f"run-{1 - rank % 2}.pt", optimizer)
    gossip.load(folder / f"run-{rank % 2}.pt", optimizer)
    sharded = nn.Linear(4, 4)
    fully_shard(sharded, mesh=mesh["inner"])
    with pytest.raises(
        ValueError, match="Muon cannot step sharded parameters. Each process steps its own shard.*element-wise"
    ):
        gossip.wrap(Muon([sharded.weight]), gossip.DPSGD(), NODES, process_group=mesh["outer"].get_group())
    return said


@pytest.mark.integration
@pytest.mark.parametrize("name", INSIDE)
def test_two_nodes_of_two_shards_equal_two_workers(world, name):
    def of_nodes(x, workers, step):
        return torch.stack([gradient(x[[i, i]], 2 * w + torch.arange(2), step).mean(0) for i, w in enumerate(workers)])

    algorithm = copy.deepcopy(INSIDE[name][0])
    object.__setattr__(algorithm, "optimizer", partial(SGD, lr=0.1, momentum=0.9))
    start = flat(Net(torch.float32)).double()
    *_, last = gossip.simulate(of_nodes, algorithm, NODES, STEPS, x0=start, overlap="overlap" in name)
    assert float((last.x[0] - last.x[1]).abs().max()) > 1e-3
    for rank, (distance, got, d) in enumerate(said["nodes"][name] for said in world):
        torch.testing.assert_close(got.double(), last.x[rank // 2], rtol=0, atol=1e-5)
        assert distance == 0
        assert d == (24 if name == "ddp" else [16, 8][rank % 2])


# -- buckets by layer ----------------------------------------------------------------------------------------------

BUCKETED = {  # model, mixing, algorithm
    "ring": (Net, RING, gossip.DPSGD()),
    "one-peer": (Net, graphs.one_peer_exponential(N), gossip.DPSGD()),
    "tied": (partial(Net, tied=True), RING, gossip.DPSGD()),
    "no gradient": (partial(Net, unused=True), RING, gossip.DPSGD()),
    "no gradient, tracked": (partial(Net, unused=True), RING, gossip.GradientTracking()),
} | {
    type(algorithm).__name__: (Net, graphs.push(RING), algorithm)
    for algorithm in (gossip.SGP(), gossip.PushDIGing(), gossip.DIGing(), gossip.MomentumTracking(), gossip.DAMSGrad())
}


def bucketed(rank, transport):
    """With and without buckets; and how many messages had left before `step`."""
    said = {}
    for name, (make, mixing, algorithm) in BUCKETED.items():
        for buckets in (1, 3):
            model = make()
            inner = sgd(model.parameters(), momentum=0.9 if isinstance(algorithm, gossip.DPSGD) else 0)
            optimizer = gossip.wrap(inner, algorithm, mixing, transport=transport, buckets=buckets)
            early = 0
            for step in range(6):
                optimizer.zero_grad()
                before = transport.messages
                if step == 3 and algorithm.steps_locally:
                    with optimizer.no_sync():
                        backward(model, rank, step)
                        optimizer.step()
                    continue
                backward(model, rank, step)
                early += transport.messages - before
                optimizer.step()
            said[name, buckets] = flat(model), early, int(optimizer.net.meter.bits.sum())
    return said


@pytest.mark.integration
@pytest.mark.parametrize("name", BUCKETED)
def test_buckets_match_unbucketed_run_and_send_during_backward(world, name):
    algorithm, peers = BUCKETED[name][2], 1 if name == "one-peer" else 2
    exchanges = 5 if algorithm.steps_locally else 6
    for said in world:
        (x, early, bits), (same, none, all_at_once) = said["bucketed"][name, 3], said["bucketed"][name, 1]
        assert torch.equal(x, same)
        assert none == 0
        assert (
            early == exchanges * 2 * peers
        )  # two buckets; a third, of the parameter without a gradient, leaves in `step`
        assert bits == all_at_once + ("w" in algorithm.mixes) * 64 * exchanges * peers  # push-sum's weight, in each


@pytest.fixture
def alone(tmp_path):
    """A transport of one process."""
    yield gossip.connect(0, 1, f"file://{tmp_path / 'store'}")
    gossip.disconnect()


ONE = graphs.static(torch.ones(1, 1, dtype=torch.float64))
SHARED = torch.ones(3)


class Centred(nn.Module):
    """Its buffer is another tensor after every call, as DINO's center is."""

    def __init__(self):
        super().__init__()
        self.linear = nn.Linear(3, 2)
        self.register_buffer("center", torch.zeros(2))

    def forward(self, x):
        self.center = 0.9 * self.center + 0.1 * self.linear(x).mean(0).detach()
        return self.linear(x) - self.center


@pytest.mark.parametrize("algorithm", [gossip.DPSGD(), gossip.GradientTracking(), gossip.SGP()], ids=repr)
def test_a_model_of_two_precisions_trains(alone, algorithm):
    """Norms and heads are often left in float32."""

    def trained(wrapped):
        model = nn.ModuleList([nn.Linear(3, 4, dtype=torch.bfloat16), nn.Linear(4, 1)])
        for p in model.parameters():
            nn.init.constant_(p, 0.5)
        optimizer = sgd(model.parameters(), lr=0.25)
        optimizer = gossip.wrap(optimizer, algorithm, ONE, transport=alone) if wrapped else optimizer
        model[1](model[0](torch.ones(2, 3, dtype=torch.bfloat16)).float()).sum().backward()
        optimizer.step()
        return list(model.parameters())

    assert all(map(torch.equal, trained(True), trained(False)))


def test_wrap_does_not_broadcast_options_of_unstepped_optimizer(alone):
    """Those of rank 0 were dealt out to all, whose learning rates may differ."""
    inner, loaded = sgd(nn.Linear(3, 2).parameters()), []
    inner.register_load_state_dict_post_hook(loaded.append)
    gossip.wrap(inner, gossip.DPSGD(), ONE, transport=alone)
    assert not loaded


def test_numpy_scalars_work_as_options_and_in_checkpoints(alone, tmp_path):
    """Learning rates of np.logspace, best losses: a file with NumPy's numbers could not be read again."""
    inner = sgd(nn.Linear(3, 2).parameters(), lr=np.float64(0.1))
    optimizer = gossip.wrap(inner, gossip.DPSGD(), ONE, transport=alone, seed=np.int64(1), local_steps=np.int64(2))
    gossip.save(tmp_path / "run.pt", optimizer, best=np.float32(0.5))
    assert gossip.load(tmp_path / "run.pt", optimizer) == {"best": 0.5}


def test_reassigned_buffer_is_still_mixed(alone):
    model = Centred()
    inner = sgd(model.parameters())
    optimizer = gossip.wrap(inner, gossip.DPSGD(), ONE, transport=alone, model=model, buffers="mix")
    model(torch.ones(4, 3)).sum().backward()
    optimizer.step()
    assert model.center.abs().max() > 0
    assert torch.equal(get_manager(optimizer).mixed_buffers.row[0, :-1], model.center)


@pytest.mark.parametrize("norm", [nn.utils.spectral_norm, nn.utils.parametrizations.spectral_norm])
def test_the_vectors_of_spectral_norm_stay_local(
    alone, norm
):  # their means made a norm 6 % too small, layer after layer
    model = nn.Sequential(norm(nn.Linear(3, 3)), nn.BatchNorm1d(3))
    inner = sgd(model.parameters())
    optimizer = gossip.wrap(inner, gossip.DPSGD(), ONE, transport=alone, model=model, buffers="mix")
    assert get_manager(optimizer).mixed_buffers.names == ["1.running_mean", "1.running_var"]


def test_a_variance_far_below_the_squared_mean_survives_an_exchange():
    """Years or prices as they are, normalised by a first layer: in float32 its variance became 0."""
    norm = nn.BatchNorm1d(1)
    norm.running_mean.fill_(2e4)
    MixedBuffers(norm).mix(lambda row: None)
    assert float(norm.running_var) == pytest.approx(1, abs=1e-6)


def test_batchnorm_mixing_normalizes_weights_that_do_not_sum_to_one():
    """As in push-sum: equal means of 5 became 4.3 and 6.4, and variances 0 and 9."""
    norm = nn.BatchNorm1d(1)
    norm.running_mean.fill_(5.0)
    MixedBuffers(norm).mix(lambda row: row.mul_(1.3))
    assert [float(norm.running_mean), float(norm.running_var)] == pytest.approx([5, 1], rel=1e-6)


def test_average_model_rejects_exhausted_loader(alone):
    model = norm_net()
    optimizer = gossip.wrap(sgd(model.parameters()), gossip.DPSGD(), ONE, transport=alone, model=model)
    before = model[1].running_mean.clone()
    used_up = iter([torch.ones(2, 3)])
    next(used_up)
    with pytest.raises(ValueError, match="got no batch.*Pass a loader"), optimizer.average_model(used_up):
        pass
    assert torch.equal(model[1].running_mean, before)


class Elsewhere(gossip.DPSGD):
    """Its models are not the tensor that `init` was given."""

    def init(self, x, net):
        return super().init(x.clone(), net)


class Outer(gossip.DPSGD):
    """It has an optimizer besides the worker's."""

    def init(self, x, net):
        return gossip.ModelState(x, (gossip.LocalOptimizer(self.optimizer, x), gossip.LocalOptimizer(sgd, x)))

    def compute(self, state, grad):
        state.opt[0].step(state.x, grad(state.x))
        return state


def test_buckets_support_custom_state_but_reject_outer_optimizer(alone):
    model = Net()
    optimizer = gossip.wrap(sgd(model.parameters(), lr=0.5), Elsewhere(), ONE, transport=alone, buckets=2)
    before = [p.detach().clone() for p in model.parameters()]
    backward(model, 0, 0)
    optimizer.step()
    for p, x in zip(model.parameters(), before):
        torch.testing.assert_close(p.detach(), x - 0.5 * p.grad)
    with pytest.raises(gossip.Incompatible, match=r"buckets cannot be used with Outer, .* besides the user's"):
        gossip.wrap(sgd(Net().parameters()), Outer(), ONE, transport=alone, buckets=2)


def test_bucket_hooks_ignore_unrelated_backward_passes(alone):
    """Those at the average model, and those of an optimizer that replaces the one with buckets."""
    ends = []
    for buckets in (1, 2):
        model = Net()
        first = gossip.wrap(sgd(model.parameters()), gossip.DPSGD(), ONE, transport=alone, buckets=buckets)
        with first.average_model():
            backward(model, 0, 0)
        plain(model, first, 0, 0)
        second = gossip.wrap(sgd(model.parameters()), gossip.DPSGD(), ONE, transport=alone)
        plain(model, second, 0, 1)
        del first
        gc.collect()
        plain(model, second, 0, 2)
        ends.append(flat(model))
    assert torch.equal(*ends)


def test_buckets_reject_clipping_after_backward_and_second_backward(alone):
    model = Net()
    optimizer = gossip.wrap(sgd(model.parameters()), gossip.DPSGD(), ONE, transport=alone, buckets=2)
    backward(model, 0, 0)
    nn.utils.clip_grad_norm_(model.parameters(), 0.01)
    with pytest.raises(RuntimeError, match=r"of shape \(3, 3\) was changed after the backward pass.*leave buckets out"):
        optimizer.step()
    with pytest.raises(RuntimeError, match=r"a second backward pass before step\(\).*inside no_sync\(\)"):
        backward(model, 0, 1)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (
            {"algorithm": gossip.Choco(gamma=0.1)},
            r"buckets cannot be used with Choco. They need an exchange that is x ← W x",
        ),
        (
            {"algorithm": gossip.Decor(clip=1.0, sigma=0.1, secret=False)},
            r"buckets cannot be used with Decor. .* treats each element separately",
        ),
        ({"overlap": True}, r"buckets=2 cannot be used with overlap=True"),
        ({"buckets": 0}, r"buckets must be an integer >= 1, got buckets=0"),
        ({"buckets": "2"}, r"buckets must be an integer >= 1, got buckets='2'"),
        ({"local_steps": 2.5}, r"local_steps must be an integer >= 1, got 2.5"),
        ({"clock": "live"}, r"cannot be used with buckets=2"),
    ],
)
def test_buckets_reject_incompatible_options(alone, options, message):
    options = {"algorithm": gossip.DPSGD(), "buckets": 2} | options
    with pytest.raises((ValueError, gossip.Incompatible), match=message):
        gossip.wrap(sgd(Net().parameters()), options.pop("algorithm"), ONE, transport=alone, **options)


def test_two_overlapping_optimizers_need_a_transport_each(alone):
    models = Net(), Net()
    first, second = (
        gossip.wrap(sgd(m.parameters()), gossip.DPSGD(), ONE, transport=alone, overlap=True) for m in models
    )
    plain(models[0], first, 0, 0)
    with pytest.raises(
        RuntimeError, match=r"Another optimizer has an exchange in flight on the same transport.*finish\(\)"
    ):
        plain(models[1], second, 0, 0)
    first.finish()
    plain(models[1], second, 0, 0)


def _twins(rank, size, store, options):
    transport = gossip.connect(rank, size, store)
    models = Net(), Net()
    twins = [
        gossip.wrap(sgd(m.parameters()), gossip.DPSGD(), graphs.complete(2), transport=transport, **options)
        for m in models
    ]
    for _ in range(2):
        for model, optimizer in zip(models, twins):
            plain(model, optimizer, rank, 0)
    with pytest.raises(RuntimeError, match=r"out of step: .*, 1000, .*Several optimizers must step in the same order"):
        plain(models[rank], twins[rank], rank, 1)
    return True


@pytest.mark.integration
@pytest.mark.parametrize("options", [{}, {"buckets": 2}], ids=["whole", "buckets"])
def test_stepping_two_optimizers_in_different_order_across_ranks_raises(options, tmp_path):
    assert values(launch(_twins, 2, tmp_path, options)) == [True] * 2


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float64], ids=str)
def test_weights_loaded_after_wrap_update_push_sum_state(alone, dtype):
    """SGP's parameters show x / w."""
    algorithm = gossip.SGP()
    model, other = Net(dtype=dtype), Net(dtype=dtype)
    optimizer = gossip.wrap(sgd(model.parameters()), algorithm, ONE, transport=alone)
    for step in range(2):
        optimizer.zero_grad()
        backward(model, 0, step, dtype)
        optimizer.step()
    with optimizer.average_model():
        pass
    saved = optimizer.state_dict()
    optimizer.load_state_dict(saved)
    backward(model, 0, 2, dtype)
    optimizer.step()
    optimizer.zero_grad()
    model.load_state_dict(other.state_dict())
    optimizer.step()
    torch.testing.assert_close(model.state_dict(), other.state_dict(), rtol=0, atol=0)
    optimizer.load_state_dict(saved)
    model.first.weight.data.clamp_(-0.01, 0.01)  # which changes no version
    clamped = model.first.weight.clone()
    optimizer.step()
    assert torch.equal(model.first.weight, clamped)


@pytest.mark.parametrize(
    ("params", "told"),
    [
        (
            [nn.Parameter(torch.ones(2, dtype=torch.complex64))],
            r"parameter 0 of shape \(2,\) is torch.complex64.*view_as_real",
        ),
        ([("w", nn.LazyLinear(2).weight)], r"parameter 0, w, is lazy.*Run one batch"),
        ([nn.Parameter(torch.ones(2, device="meta"))], r"parameter 0 is on the meta device.*Initialise or load"),
        (
            [nn.Parameter(SHARED), nn.Parameter(SHARED)],
            r"parameter 1 shares memory with parameter 0.*one nn.Parameter",
        ),
    ],
    ids=["complex", "lazy", "meta", "tied by data"],
)
def test_wrap_rejects_complex_lazy_meta_and_aliased_parameters(alone, params, told):
    with pytest.raises(ValueError, match=told):
        gossip.wrap(sgd(params), gossip.DPSGD(), ONE, transport=alone)


@pytest.mark.parametrize("buckets", [1, 3])
def test_scalar_and_empty_parameters_train(alone, buckets):
    for algorithm in (
        (gossip.DPSGD(),)
        if buckets > 1
        else (
            gossip.SGP(),
            gossip.Choco(compressor=gossip.PerLayer(gossip.LowRank(1)), gamma=0.1),
        )
    ):
        params = [nn.Parameter(torch.full(shape, 2.0)) for shape in ((), (0, 4), (3, 2))]
        fixed = nn.Parameter(torch.ones(2, dtype=torch.int64), requires_grad=False)
        options = {"transport": alone, "buckets": buckets}
        optimizer = gossip.wrap(sgd([*params, fixed]), algorithm, ONE, **options)
        for _ in range(2):
            optimizer.zero_grad()
            sum(p.square().sum() for p in params).backward()
            optimizer.step()
        assert [p.shape for p in params] == [(), (0, 4), (3, 2)]
        for p in params:
            torch.testing.assert_close(p.detach(), torch.full_like(p, 2 * 0.8**2))


def test_inner_step_rewrapping_and_pickling_raise(alone):
    model = Net()
    inner = sgd(model.parameters(), momentum=0.9)
    optimizer = gossip.wrap(inner, gossip.DPSGD(), ONE, transport=alone)
    plain(model, optimizer, 0, 0)
    with pytest.raises(RuntimeError, match=r"step\(\) of the SGD that was wrapped.*what gossip.wrap returned"):
        inner.step()
    with pytest.raises(ValueError, match="This SGD was wrapped before.*Build a new optimizer"):
        gossip.wrap(inner, gossip.DPSGD(), ONE, transport=alone)
    for copied in (copy.deepcopy, partial(torch.save, f=io.BytesIO())):
        with pytest.raises(TypeError, match=r"cannot be copied or pickled.*state_dict\(\)"):
            copied(optimizer)
    plain(model, optimizer, 0, 1)


def test_step_and_state_access_raise_inside_average_model(alone):
    model = Net()
    optimizer = gossip.wrap(sgd(model.parameters()), gossip.DPSGD(), ONE, transport=alone)
    for forbidden in (
        optimizer.step,
        optimizer.state_dict,
        optimizer.consensus_distance,
        lambda: optimizer.load_state_dict({}),
        lambda: optimizer.average_model().__enter__(),
    ):
        with (
            pytest.raises(RuntimeError, match=r"inside average_model\(\).*Leave the block first.*out of that hook"),
            optimizer.average_model(),
        ):
            forbidden()
    plain(model, optimizer, 0, 0)


def test_incompatible_state_dict_raises_and_changes_nothing(alone):
    def norm(stats):
        model = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3, track_running_stats=stats))
        return gossip.wrap(sgd(model.parameters()), gossip.DPSGD(), ONE, transport=alone, model=model)

    optimizer, other = norm(True), norm(False)
    before = optimizer.row.x.clone()
    two = gossip.wrap(
        sgd([{"params": [p]} for p in norm(True).row.model.parameters()]),
        gossip.DPSGD(),
        ONE,
        transport=alone,
        model=None,
    )
    for saved, told in (
        (sgd(Net().parameters()).state_dict(), "state, param_groups and no gossip state.*before wrap"),
        (other.state_dict() | {"gossip": {"x": before + 1}}, "the model has other buffers here"),
        (two.state_dict(), r"parameter groups of \[1, 1, 1, 1\] parameters as saved and \[4\] here"),
    ):
        with pytest.raises(ValueError, match=told):
            optimizer.load_state_dict(saved)
    assert torch.equal(optimizer.row.x, before)

    pair = [("a", nn.Parameter(torch.zeros(2))), ("b", nn.Parameter(torch.ones(2)))]
    saved = gossip.wrap(sgd(pair), gossip.DPSGD(), ONE, transport=alone).state_dict()
    pair = [(name, nn.Parameter(p.detach().clone())) for name, p in pair]
    turned = gossip.wrap(sgd(pair[::-1]), gossip.DPSGD(), ONE, transport=alone)
    turned.load_state_dict(saved)
    assert turned.row.x.tolist() == [[1, 1, 0, 0]]


def test_model_state_dict_as_checkpoint_extra_is_stored_once(alone, tmp_path):
    """Its parameters are views of one row, which must not travel with each of them."""
    model = nn.Sequential(*(nn.Linear(50, 50) for _ in range(10)))
    optimizer = gossip.wrap(sgd(model.parameters()), gossip.DPSGD(), ONE, transport=alone)
    gossip.save(tmp_path / "a.pt", optimizer)
    gossip.save(tmp_path / "b.pt", optimizer, model=model.state_dict())
    without, beside = ((tmp_path / name).stat().st_size for name in ("a.pt", "b.pt"))
    assert beside - without == pytest.approx(4 * optimizer.row.layout.d, rel=0.1)


def test_submodule_state_dict_does_not_hold_storage_of_whole_model(alone, tmp_path):
    """Other formats than torch's (safetensors) also refuse tied parameters that are views of a larger tensor."""
    model = nn.Sequential(nn.Linear(50, 50), nn.Linear(50, 2))
    gossip.wrap(sgd(model.parameters()), gossip.DPSGD(), ONE, transport=alone)
    assert [p.untyped_storage().nbytes() for p in model.parameters()] == [p.nbytes for p in model.parameters()]
    torch.save(model[1].state_dict(), tmp_path / "head.pt")
    assert (tmp_path / "head.pt").stat().st_size < 4 * 50 * 50


def test_attention_masks_and_sparse_buffers_are_not_mixed(alone, tmp_path):
    """A mask of −∞ stopped the run as a model that diverged, and a sparse buffer had no strides."""
    model = norm_net()
    model.register_buffer("causal", nn.Transformer.generate_square_subsequent_mask(3))
    model.register_buffer("adjacency", torch.eye(3).to_sparse())
    optimizer = gossip.wrap(sgd(model.parameters()), gossip.DPSGD(), ONE, transport=alone, model=model, buffers="mix")
    assert get_manager(optimizer).mixed_buffers.names == ["1.running_mean", "1.running_var"]
    gossip.save(tmp_path / "run.pt", optimizer)
    gossip.load(tmp_path / "run.pt", optimizer)
    assert model.causal[0, 1] == -torch.inf


def test_buffers_and_frozen_parameters_of_any_kind_are_kept(alone, tmp_path):
    """Conjugate views, repeated numbers and float8."""
    model, z = Net(), torch.tensor([1 + 2j])
    model.register_buffer("filter", z.conj())
    model.register_buffer("phase", z.clone().conj().imag)
    model.register_buffer("codes", torch.ones(3).to(torch.float8_e4m3fn))
    model.frozen = nn.Parameter(torch.ones(1).expand(3), requires_grad=False)
    optimizer = gossip.wrap(sgd(model.parameters()), gossip.DPSGD(), ONE, transport=alone, model=model, buffers="mix")
    optimizer.step()
    with optimizer.average_model():
        assert model.filter.item() == 1 - 2j
    gossip.save(tmp_path / "run.pt", optimizer)
    model.phase.zero_()
    gossip.load(tmp_path / "run.pt", optimizer)
    assert (model.filter.item(), model.phase.item(), model.codes.double().tolist()) == (1 - 2j, -2, [1, 1, 1])


def test_expanded_and_transposed_buffers_are_kept(alone):
    model = Net()
    model.register_buffer("mask", torch.ones(1).expand(3))
    model.register_buffer("turned", torch.arange(6.0).view(2, 3).t())
    optimizer = gossip.wrap(sgd(model.parameters()), gossip.DPSGD(), ONE, transport=alone, model=model, buffers="mix")
    optimizer.step()
    saved = optimizer.state_dict()
    with optimizer.average_model():
        model.mask.data[0], model.turned[0, 1] = 5, 7
    assert model.mask.tolist() == [1, 1, 1]
    assert model.turned.tolist() == [[0, 3], [1, 4], [2, 5]]
    model.turned.zero_()
    optimizer.load_state_dict(saved)
    assert model.turned.tolist() == [[0, 3], [1, 4], [2, 5]]


# -- memory --------------------------------------------------------------------------------------------------------

WIDE = 6 * 2**20  # 24 MiB a row
HELD = {  # rows beyond the model, its gradients and the optimizer's buffers
    "dpsgd": (gossip.DPSGD(), {}, 0),
    "dpsgd, overlap": (gossip.DPSGD(), {"overlap": True}, 2),
    "choco": (gossip.Choco(compressor=gossip.TopK(0.01), gamma=0.1), {}, 3),
    "sgp": (gossip.SGP(), {}, 1),
}


def _held(model, optimizer):
    """Bytes of all storages that some tensor is a view of."""
    tensors = [t for t in gc.get_objects() if type(t) in (torch.Tensor, nn.Parameter)]
    tensors += [p.grad for p in model.parameters() if p.grad is not None]
    tensors = [t for t in tensors if t.layout == torch.strided and t.device.type == "cpu"]
    storages = {t.untyped_storage().data_ptr(): t.untyped_storage().nbytes() for t in tensors}
    return sum(storages.values())


def _memory(rank, size, store):
    transport = gossip.connect(rank, size, store)
    said = {}
    for name, (algorithm, options, _) in HELD.items():
        model = nn.Linear(WIDE // 4, 4, bias=False)
        inner = sgd(model.parameters(), momentum=0.9)
        x = torch.ones(WIDE // 4)

        def step(optimizer, model=model, x=x):
            model(x).sum().backward()
            optimizer.step()
            optimizer.zero_grad()

        gc.collect()
        before = _held(model, inner) + 4 * WIDE  # the momentum
        optimizer = gossip.wrap(inner, algorithm, RING, transport=transport, **options)
        for _ in range(2):
            step(optimizer)
        gc.collect()
        said[name] = (_held(model, inner) - before) / (4 * WIDE)
        optimizer.finish()
        del optimizer, inner, model, x, step
        gc.collect()
    gossip.disconnect()
    return said


@pytest.mark.integration
def test_memory_does_not_include_a_model_copy_per_neighbour(tmp_path):
    """Two neighbours, two chunks of each, and scratch space for payloads."""
    chunks = 2 * 2 * CHUNK / (4 * WIDE)
    for said in values(launch(_memory, N, tmp_path)):
        for name, (_, _, rows) in HELD.items():
            assert said[name] < rows + chunks + 0.1, name


# -- one start of four processes for all of these ------------------------------------------------------------------

PARTS = [bucketed, loops, scaled, half, drifting, buffers, changes, overlapped, joined, paced, some, same, nodes]


def _run(rank, size, store):
    transport = gossip.connect(rank, size, store)
    said = {}
    for part in PARTS:
        said[part.__name__] = part(rank, transport)
    gossip.disconnect()
    return said


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    """What every rank found, by part."""
    folder = tmp_path_factory.mktemp("world")
    return made_once(tmp_path_factory, "world", lambda: values(launch(_run, N, folder)))
