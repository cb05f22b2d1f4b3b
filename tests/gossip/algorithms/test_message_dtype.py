"""Messages of 16 and 8 bits conserve the mean, save the bits that they promise, and do not depend on the placement."""

from dataclasses import replace
from functools import partial

import pytest
import torch

import gossip
import graphs
from gossip.algorithms.local_updates import diloco
from tests.support import in_threads, launch, values
from tests.support.checkpoints import INPUTS, start, train

N, D = 5, 2551
TARGETS = torch.randn(N, D, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
AVERAGE = partial(torch.optim.SGD, lr=1.0)
EXACT = [gossip.DPSGD(), gossip.SGP(), gossip.NoLoCo(fragments=2), gossip.DiLoCo(outer=AVERAGE, fragments=2)]
ROUNDED = [replace(a, message_dtype=dtype) for a in EXACT for dtype in ("bfloat16", torch.float16)]
ROUNDED += [replace(EXACT[-1], message_dtype="int8")]
CASES = [
    pytest.param(a, overlap, id=f"{type(a).__name__}-{a.message_dtype}-{overlap}")
    for a in ROUNDED
    for overlap in {False, a.overlaps}
]


def run(algorithm, overlap, placement=None, transport=None, gradient=lambda x, b: b, rounds=6):
    mixing = graphs.push(graphs.star(N)) if isinstance(algorithm, gossip.SGP) else graphs.path(N)
    net = gossip.Network(graphs.as_schedule(mixing), placement, transport, chunk=1024)
    net.background, b = overlap, TARGETS[net.workers]
    state = algorithm.init(torch.ones_like(b), net)
    *_, (_, state) = gossip.lockstep(algorithm, lambda x, _: gradient(x, b), net, state, rounds, overlap=overlap)
    return net.gather(state.x), int(net.gather(net.meter.bits[net.workers]).sum())


@pytest.mark.parametrize(("algorithm", "overlap"), CASES)
def test_low_precision_messages_preserve_the_mean_model(algorithm, overlap, monkeypatch):
    monkeypatch.setattr(diloco, "SMALLEST_PIECE", 700)
    (x, bits), (exact, all_bits) = run(algorithm, overlap), run(replace(algorithm, message_dtype=None), overlap)
    torch.testing.assert_close(x.mean(0), exact.mean(0), rtol=0, atol=1e-13)
    assert 1e-6 < (x - exact).abs().max() < 0.05
    assert 64 * bits / all_bits == pytest.approx(8.2 if algorithm.message_dtype == "int8" else 16, abs=0.15)
    spread, spread_bits = in_threads([[3, 0], [1], [2, 4]], partial(run, algorithm, overlap))[0]
    assert spread_bits == bits
    torch.testing.assert_close(spread.mean(0), x.mean(0), rtol=0, atol=1e-6 if overlap else 1e-13)
    assert (spread - x).abs().quantile(0.99) < 1e-6  # a number next to a tie may be rounded the other way


def test_diloco_with_8_bits_reaches_the_optimum():
    x, _ = run(gossip.DiLoCo(message_dtype="int8"), False, gradient=torch.sub, rounds=100)
    assert (x.mean(0) - TARGETS.mean(0)).abs().max() < 5e-3


def test_dpsgd_rejects_int8_messages():
    with pytest.raises(ValueError, match="message_dtype='int8' is not supported.*bfloat16 or float16"):
        gossip.DPSGD(message_dtype="int8")


def test_the_asynchronous_clock_conserves_the_mean():
    algorithm, clock = gossip.DPSGD(message_dtype="bfloat16"), gossip.Asynchronous()
    *_, last = gossip.simulate(lambda x, *_: 0 * x, algorithm, graphs.ring(N), 60, x0=TARGETS, clock=clock)
    torch.testing.assert_close(last.x.mean(0), TARGETS.mean(0), rtol=0, atol=1e-13)
    assert 1e-6 < last.x.std(0).max() < 0.02


def _wrapped(rank, size, store, folder):
    transport, half = gossip.connect(rank, size, store), gossip.DPSGD(message_dtype="bfloat16")
    for algorithm, options in (
        (half, {"overlap": True}),
        (half, {"buckets": 2}),
        (half, {"nonfinite": "skip"}),
        (gossip.DiLoCo(message_dtype="int8"), {"overlap": True, "local_steps": 2, "buffers": "mix"}),
    ):
        model, optimizer = start(transport, algorithm, **options)
        train(model, optimizer, inputs=INPUTS + rank)
        gossip.save(folder / "run.pt", optimizer)
        expected = train(model, optimizer)
        model, optimizer = start(transport, algorithm, **options)
        gossip.load(folder / "run.pt", optimizer)
        torch.testing.assert_close(train(model, optimizer), expected, rtol=0, atol=0)
    with pytest.raises(gossip.CheckpointError, match="message in flight.*message_dtype"):
        gossip.load(folder / "run.pt", start(transport, gossip.DiLoCo(), **options)[1])

    torch.manual_seed(rank)
    model, optimizer = start(transport, half, clock="live", broadcast=False)
    before, optimizer.param_groups[0]["lr"] = transport.sum_(optimizer.row.x.clone()), 0.0
    train(model, optimizer)
    report = optimizer.finish(rounds=0)
    assert report["bits"] == 16 * before.numel() * (report["exchanges"] + report["answers"]) > 0
    torch.testing.assert_close(transport.sum_(optimizer.row.x.clone()), before)
    gossip.disconnect()


@pytest.mark.integration
def test_wrap_trains_and_resumes_with_low_precision_messages(tmp_path):
    values(launch(_wrapped, 3, tmp_path, tmp_path))
