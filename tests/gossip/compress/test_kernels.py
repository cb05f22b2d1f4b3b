"""The C++ kernels of compression give what the torch code gives."""

import contextlib
import copy
import functools
import logging
import os
from unittest import mock

import pytest
import torch

import gossip
import graphs
from gossip import rng
from gossip.algorithms.local_updates.sparseloco import mean_over_senders
from gossip.compress import rounding
from gossip.compress.all_reduce import CompressedAverage, QuantizedAverage
from gossip.compress.coding import index, sparse_kernel
from gossip.compress.coding.sparse import Sparse
from gossip.compress.difference import compress_difference
from gossip.network.payload import Update
from gossip.state.optimizer import LocalOptimizer
from gossip.state.outer_step import add_change, step_outer
from gossip.utils import native
from tests.support import launch, values

pytestmark = pytest.mark.skipif(native.compiler() is None, reason="no C++ compiler: neither g++ nor clang++")

QUANTIZERS = [
    *(gossip.Sign(bucket=bucket) for bucket in (None, 8, 256, 1000)),
    *(gossip.NearestRounding(bits, bucket) for bits, bucket in ((2, 256), (3, 256), (4, 256), (3, 72), (4, 4096))),
    *(gossip.LInf(bits, 128) for bits in (2, 3, 5, 8)),
    *(gossip.StochasticRounding(bits, 264) for bits in (1, 4, 6, 7, 8)),
    gossip.QSGD(20, bucket=512, rescaled=True),
    gossip.QSGD(),
]
SHAPES = [(1, 1), (2, 5), (3, 263), (2, 1007), (1, 5000)]
# On other processors torch sums in another order, and the two encode alike up to rounding.
EXACT = torch.backends.cpu.get_cpu_capability().startswith("AVX")


def without_kernels():
    return mock.patch.dict(os.environ, GOSSIP_KERNELS="0")


def both(function):
    """The results with the kernels and without them."""
    compiled = function()
    with without_kernels():
        return compiled, function()


def load_again(module, monkeypatch):
    """Let a module look for its library as it does in a new process."""
    library = copy.copy(module.LIBRARY)
    vars(library).pop("_library", None)
    monkeypatch.setattr(module, "LIBRARY", library)


def rows(m, d, seed=0):
    """Gaussian rows of many magnitudes, with zeros of both signs, as a view with gaps between the rows."""
    x = torch.randn(m, d + 3, generator=torch.Generator().manual_seed(seed + d))[:, 1 : d + 1]
    x *= torch.logspace(-3, 2, d)
    x[:, d // 3 : d // 2] = 0
    x[:, 1::17] = -0.0
    return x


def keys(m):
    return rng.key(0, "test", torch.arange(m))


def assert_same_bits(found, expected):
    assert (found.dtype, found.shape) == (expected.dtype, expected.shape)
    assert found.numpy().tobytes() == expected.numpy().tobytes()


def assert_alike(found, expected):
    if EXACT:
        assert torch.equal(found, expected)
    else:
        assert (found.double() - expected).norm() <= 1e-2 * expected.double().norm()


@contextlib.contextmanager
def threads(count):
    before = torch.get_num_threads()
    torch.set_num_threads(count)
    try:
        yield
    finally:
        torch.set_num_threads(before)


def test_the_kernel_runs_unless_it_is_switched_off():
    x = rows(2, 300)
    compiled, plain = both(lambda: sparse_kernel.select_largest(x, 5))
    assert compiled is not None
    assert plain is None


@pytest.mark.parametrize("compressor", QUANTIZERS[2::3], ids=repr)
@pytest.mark.parametrize("size", [0.0, 1e-42, 1e-25, 1e-11, 1e19, 1e34])
def test_messages_are_finite_at_extreme_magnitudes(compressor, size):
    x = rows(3, 700)
    x[1] *= size
    x[2, :300] *= min(size, 1)
    decoded = compressor(x, keys(3)).dense()
    assert decoded.isfinite().all()
    assert torch.equal(decoded[0], compressor(rows(3, 700), keys(3)).dense()[0])


@pytest.mark.parametrize("compressor", QUANTIZERS[2::3], ids=repr)
@pytest.mark.parametrize("bad", [torch.nan, torch.inf, -torch.inf])
@pytest.mark.parametrize("column", [0, 1002])
def test_nonfinite_model_raises_without_changing_public_copies(compressor, bad, column):
    net, algorithm = gossip.Network(graphs.as_schedule(graphs.ring(3))), gossip.Choco(compressor=compressor, gamma=0.1)
    state = algorithm.init(rows(3, 1003).clone(), net)
    state.x[1, column] = bad
    before = state.hat.clone()
    with pytest.raises(gossip.NotFinite, match="Row 1 holds"):
        algorithm.send(state, net)
    assert_same_bits(state.hat, before)


@pytest.mark.parametrize("compressor", QUANTIZERS[::2], ids=repr)
def test_difference_with_several_threads_matches_compression_with_one(compressor):
    x, hat = rows(3, 70_001), rows(3, 70_001, seed=1)
    nets = [gossip.Network(graphs.as_schedule(graphs.ring(3))) for _ in range(2)]
    with threads(3):
        fused = compress_difference(compressor, x, hat, nets[0], None)
        decoded = fused.dense()
    with threads(1):
        expected = compressor(x - hat, nets[1].keys())
        assert_same_bits(decoded, expected.dense())
    for found, part in zip(fused.parts(), expected.parts()):
        assert_same_bits(found, part)


def test_compress_difference_calls_overridden_quantizer():
    class Halved(gossip.Sign):
        def __call__(self, x, key=None):
            return super().__call__(x / 2, key)

    x, net = rows(3, 64), gossip.Network(graphs.as_schedule(graphs.ring(3)))
    assert torch.equal(
        compress_difference(Halved(), 3 * x, x, net, None).dense(), gossip.Sign()((3 * x - x) / 2).dense()
    )


@pytest.mark.parametrize("compressor", QUANTIZERS[::3], ids=repr)
@pytest.mark.parametrize("graph", [graphs.ring(5), graphs.star(4), graphs.complete(20)], ids=["ring", "star", "dense"])
def test_messages_are_summed_and_applied_in_one_call(compressor, graph):
    schedule = graphs.as_schedule(graph)
    n, net = schedule.n, gossip.Network(schedule)
    q = compressor(rows(n, 531), keys(n))
    lag, x, p = (rows(n, 531, seed) for seed in (1, 2, 3))
    gain = torch.linspace(0, 1, 2 * n).view(n, 2)[:, 1:]
    total = lag + (schedule(0).to_dense() - torch.eye(n)) @ q.dense().double()
    expected = total, x + 0.7 * total, 0.9 * (p + 0.7 * gain * total)
    version = x._version
    net.send(q)
    net.receive_and_update(lag, Update(x, 0.7), Update(p, 0.7, gain, 0.9))
    torch.testing.assert_close((lag, x, p), expected, check_dtype=False, rtol=1e-5, atol=2e-4)
    assert x._version > version  # so autograd notices the write


@pytest.mark.integration
def test_changed_header_triggers_recompilation(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    source = tmp_path / "answer.cpp"
    source.write_text('#include "answer.h"\nextern "C" int answer() { return ANSWER; }\n')
    for answer in (1, 2):
        source.with_suffix(".h").write_text(f"#define ANSWER {answer}\n")
        assert native.load_library(source).answer() == answer


def test_without_a_compiler_the_torch_code_runs(monkeypatch, tmp_path, caplog):
    caplog.set_level(logging.INFO, "gossip.native")
    x = rows(2, 600)
    expected = gossip.TopK(0.05)(x).dense()
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.delenv("CXX", raising=False)
    load_again(sparse_kernel, monkeypatch)
    assert_alike(gossip.TopK(0.05)(x).dense(), expected)
    assert "sparse_kernel.cpp is not compiled, so slower torch code runs" in caplog.text


@pytest.mark.parametrize(("d", "k"), [(2, 1), (33, 32), (100, 7), (4096, 128), (4000, 1), (16383, 3000)])
def test_select_largest_matches_stable_sort_by_magnitude(d, k):
    x = rows(7, d)
    x[1] = x[1].sign()
    x[2] = 0
    x[3] = torch.randn(d).mul(3).round()
    x[4] *= 1e-42
    x[5, 1], x[5, 0] = torch.nan, -torch.inf
    x[6] = torch.arange(d) % 256  # the largest are all in the same few groups
    order = x.abs().double().nan_to_num(nan=1e300, posinf=1e200).sort(dim=1, descending=True, stable=True).indices
    places, found = sparse_kernel.select_largest(x, k)
    assert torch.equal(places, order[:, :k].sort().values)
    assert_same_bits(found, x.gather(1, places))


@pytest.mark.parametrize(("d", "k"), [(1000, 3), (1000, 64), (70_001, 2187), (2**31 + 5, 33), (2**40, 9)])
def test_kernel_index_packing_matches_torch_fallback(d, k):
    chosen = rng.sample(keys(2), d, k).sort().values
    chosen[:, 0], chosen[:, -1] = 0, d - 1
    compiled, plain = both(lambda: index.pack(chosen, d))
    assert torch.equal(compiled, plain)
    assert torch.equal(index.unpack(compiled, d, k), chosen)


def test_corrupt_or_out_of_bounds_indices_raise():
    for byte in (0, 255):
        with pytest.raises(RuntimeError):
            index.unpack(torch.full((1, index.packed_bytes(1000, 30)), byte, dtype=torch.uint8), 1000, 30)
    for wrong in ([0, 10], [-1, 2], [11, 2]):
        with pytest.raises(RuntimeError, match="out of bounds"):
            Sparse(torch.ones(1, 2), torch.tensor([wrong]), 10).add_to(torch.zeros(1, 10))


@pytest.mark.parametrize("over_senders", [True, False])
@pytest.mark.parametrize(
    "compressor", [gossip.TopK(0.02), gossip.TopK(0.7), gossip.BlockTopK(0.03, 7), gossip.RandK(0.02)], ids=repr
)
def test_kernel_sparse_average_matches_torch_fallback(compressor, over_senders):
    net, q = gossip.Network(graphs.as_schedule(graphs.complete(5))), compressor(rows(5, 70_001), keys(5))

    def average():
        net.send_to_all(q)
        return mean_over_senders(net, over_senders)

    with threads(3):
        assert_same_bits(*both(average))


@pytest.mark.parametrize(("n", "d"), [(2, 1), (5, 3), (3, 1000), (4, 2048), (3, 70_001)])
def test_kernel_int8_average_matches_torch_fallback(n, d):
    def average():
        net, x, unsent = gossip.Network(graphs.as_schedule(graphs.ring(n))), rows(n, d), rows(n, d, seed=1)
        rounding.start_average(x, net, torch.int8)
        message = [part.clone() for part in net.in_flight]
        rounding.finish_change(x, unsent, net, torch.int8)
        return *message, x, unsent

    with threads(3):
        for found, expected in zip(*both(average), strict=True):
            assert torch.equal(found, expected)


@pytest.mark.parametrize("bad", [torch.nan, torch.inf])
@pytest.mark.parametrize("column", [0, 999], ids=["its own segment", "another segment"])
def test_int8_refuses_a_row_that_is_not_finite(bad, column):
    net, x = gossip.Network(graphs.as_schedule(graphs.ring(3))), rows(3, 1000)
    x[0, column] = bad

    def average():
        rounding.start_average(x, net, torch.int8)
        rounding.finish_change(x, None, net, torch.int8)

    with pytest.raises(gossip.NotFinite, match="Row 0 holds"):
        average()


SGD = functools.partial(torch.optim.SGD, lr=0.7)
NESTEROV = functools.partial(SGD, momentum=0.9, nesterov=True)


@pytest.mark.parametrize("keeps", [False, True])
@pytest.mark.parametrize(
    "factory",
    [
        SGD,
        NESTEROV,
        functools.partial(SGD, momentum=0.5),
        functools.partial(NESTEROV, weight_decay=0.1),
        gossip.scheduled(NESTEROV, functools.partial(torch.optim.lr_scheduler.ExponentialLR, gamma=0.5)),
    ],
    ids=["plain", "nesterov", "momentum", "decay", "scheduled"],
)
def test_fused_outer_step_matches_optimizer_step(factory, keeps):
    found, expected = ([rows(2, 40_003, seed) for seed in range(3)] for _ in range(2))
    outer, reference = LocalOptimizer(factory, found[0]), LocalOptimizer(factory, expected[0])
    for _ in range(3):
        phi, x, e = found
        add_change(e, phi, x, 0.9)
        step_outer(outer, phi, e.clone(), x, keeps)
        phi, x, e = expected
        torch.add(phi, e, alpha=0.9, out=e).sub_(x)
        reference.step(phi, e.clone())
        x.copy_(x + phi if keeps else phi)
    for pair in zip([*found, *outer.tensors.values()], [*expected, *reference.tensors.values()], strict=True):
        assert_alike(*pair)


@pytest.mark.parametrize(
    "compressor", [gossip.NearestRounding(3), gossip.Sign(), gossip.StochasticRounding(4, 64)], ids=repr
)
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize(("n", "d"), [(4, 1200), (3, 1000), (5, 3), (24, 15_001)])  # the last goes in several blocks
def test_quantized_average_matches_generic_compressed_average(compressor, dtype, n, d):
    results = []
    for kind in (QuantizedAverage, CompressedAverage):
        net, average = gossip.Network(graphs.as_schedule(graphs.ring(n))), kind([(compressor, d)], n, 0.9)
        e, mean = rows(n, d).to(dtype).contiguous(), torch.empty(n, d, dtype=dtype)
        memory = average.memory(e)
        for k in range(2):
            net.begin(k)
            average.start(e, net, memory)
            average.finish(mean, net, memory)
        results.append((e, mean, memory.unsent, net.meter.bits))
    for found, expected in zip(*results):
        assert torch.equal(found, expected)


def test_kernels_do_not_bypass_overridden_network_receive():
    class Muting(gossip.Network):
        def receive(self, *into, scale=1.0):
            super().receive(*into, scale=0.0)

        def receive_each(self, *into):
            return tuple(part.zero_() for part in super().receive_each(*into))

    net, start = Muting(graphs.as_schedule(graphs.ring(3))), rows(3, 600).clone()
    choco = gossip.Choco(compressor=gossip.Sign(bucket=256))
    assert torch.equal(choco.communicate(choco.init(start.clone(), net), net).x, start)
    means = []
    for kind in (QuantizedAverage, CompressedAverage):
        average, mean = kind([(gossip.NearestRounding(), 600)], 3), torch.empty_like(start)
        memory = average.memory(start)
        average.start(start.clone(), net, memory)
        average.finish(mean, net, memory)
        means.append(mean)
    assert torch.equal(*means)
    assert not mean[0, 200:].any()


METHODS = {
    "signs": (gossip.Choco(compressor=gossip.Sign(bucket=256)), {}),
    "signs, overlap": (gossip.Choco(compressor=gossip.Sign(bucket=256), gamma=0.5), {"overlap": True}),
    "corrected": (gossip.CorrectedChoco(compressor=gossip.NearestRounding(3), correction=0.02, share=0.1), {}),
    "DiLoCo, 4 bits": (gossip.DiLoCo(compressor=gossip.NearestRounding(4)), {}),
    "DiLoCo, at random": (gossip.DiLoCo(compressor=gossip.LInf(5, 64), fragments=2), {"overlap": True}),
    "DiLoCo, int8": (gossip.DiLoCo(message_dtype="int8"), {}),
    "DiLoCo, int8, overlap": (gossip.DiLoCo(message_dtype="int8", fragments=2, alpha=0.5), {"overlap": True}),
    "SparseLoCo": (gossip.SparseLoCo(compressor=gossip.TopK(1 / 32, chunk=512)), {}),
}
D, STEPS = 2003, 3


def train(rank, size, store):
    """The models of each method with kernels on all workers, on all but worker 1, and on none."""
    transport, found = gossip.connect(rank, size, store), {}
    for name, (algorithm, options) in METHODS.items():
        for compiled in (True, rank != 1, False):
            x = torch.nn.Parameter(torch.zeros(D))
            optimizer = torch.optim.SGD([x], lr=0.1)
            with contextlib.nullcontext() if compiled else without_kernels():
                optimizer = gossip.wrap(optimizer, algorithm, graphs.complete(size), transport=transport, **options)
                for _ in range(STEPS):
                    x.grad = x.detach() - rows(size, D)[rank]
                    optimizer.step()
                found.setdefault(name, []).append(x.detach().clone())
                optimizer.finish()
    gossip.disconnect()
    return found


@pytest.mark.integration
def test_workers_with_and_without_kernels_train_together(tmp_path):
    workers = values(launch(train, 3, tmp_path, timeout=300))
    for name in METHODS:
        compiled, mixed, plain = (torch.stack(run) for run in zip(*(worker[name] for worker in workers)))
        assert plain.abs().max() > 1, name
        assert_alike(mixed, plain)
        assert_alike(compiled, plain)
