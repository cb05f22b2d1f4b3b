"""The conformance tests ("laws") of compressors. Each is a function of a `Sample`, and a failure quotes its docstring."""

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gossip import rng
from gossip.compress import compressor as interface
from gossip.network.block import Block
from gossip.network.payload import Payload
from gossip.state import tree
from gossip.testing.laws import Laws, NotApplicable, Report, expect, expect_close, verify
from gossip.testing.probes import row_bytes
from graphs.numbers import whole

LAWS = Laws()
CONSEQUENCES = {
    "determinism": ("rows", "wire")
}  # these laws compare two messages, so they also fail without determinism
DRAWS = 3000  # the number of random keys over which an expectation is estimated


class Sample(NamedTuple):
    """A test case: a compressor and its input x (m, d)."""

    compressor: Any
    x: Tensor

    def __str__(self) -> str:
        rows = []
        for row in self.x[:3]:
            values = [f"{value:.3g}" for value in row[:8].tolist()]
            if len(row) > 8:
                values.append("…")
            rows.append(", ".join(values))
        return f"x = [[{'], ['.join(rows)}]] of shape {tuple(self.x.shape)}, {self.x.dtype}"

    def payload(self, x: Tensor | None = None, seed: int = 0) -> Payload:
        """Compress a copy of x, by default of the sample's input, and return the payload."""
        x = (self.x if x is None else x).clone(memory_format=torch.contiguous_format)
        return interface.compress(self.compressor, x, keys(len(x), seed), None)


def check_compressor(
    compressor: interface.Compressor,
    sizes: Sequence[int] = (1, 2, 7, 64),
    *,
    only: Sequence[str] | None = None,
    skip: Sequence[str] = (),
) -> Report:
    """Check a compressor against the properties that every compressor must have (laws), and against its own δ and ω.

    Args:
        compressor: an instance with the options to check.
        sizes: the lengths of the rows, for a compressor that accepts only some.
        only, skip: the names of the laws to check, or to leave out.

    Raises:
        LawViolation: an `AssertionError` that lists every broken law, with its smallest failing case and usual cause.

    >>> import gossip
    >>> check_compressor(gossip.TopK(0.25), only=["rows", "contraction", "unbiased"])
    TopK obeys: rows, contraction
      not checked: unbiased (not claimed)
    """
    interface.refuse_classes(compressor)
    if not sizes:
        raise ValueError("sizes is empty, but it must list at least one vector length to check")
    lengths = sorted(whole("a size", d, 1) for d in sizes)
    return verify(type(compressor).__name__, (compressor, lengths), LAWS, only, skip, consequences=CONSEQUENCES)


def keys(m: int, seed: int = 0) -> Tensor:
    """Return a random key (m,) for each of m rows."""
    return rng.key(seed, "compress", torch.arange(m))


def rows_of(d: int) -> dict[str, Tensor]:
    """Return named vectors of d elements on which compressors tend to fail."""
    gaussian = torch.randn(d, generator=torch.Generator().manual_seed(d)).double()
    return {
        "gaussian": gaussian,
        "equal": torch.full((d,), 0.3).double(),
        "ties": gaussian.sign(),
        "heavy tail": gaussian.pow(5),
        "offset": gaussian + 100,
        "tiny": gaussian * 1e-30,
        "huge": gaussian * 1e30,
        "one large": torch.full((d,), 1 / (1 + math.sqrt(d))).double().index_fill(0, torch.tensor(0), 1),
    }


def _one_row_samples(subject: tuple[Any, list[int]]) -> list[Sample]:
    """Return the samples with one row for a (compressor, sizes) pair, shortest first."""
    compressor, sizes = subject
    usual = [row for d in sizes for name, row in rows_of(d).items() if name not in ("tiny", "huge")]
    sparse = [torch.eye(1, d, dtype=torch.float64)[0].flip(0) for d in sizes]
    return [Sample(compressor, row[None]) for row in sorted(usual + sparse, key=len)]


def _two_row_samples(subject: tuple[Any, list[int]]) -> list[Sample]:
    """Return the samples with two rows for a (compressor, sizes) pair, each in float64 and in float32."""
    singles = _one_row_samples(subject)
    pairs = [a._replace(x=torch.cat((a.x, b.x))) for a, b in zip(singles, singles[1:]) if a.x.shape == b.x.shape]
    return [pair._replace(x=pair.x.to(dtype)) for pair in pairs for dtype in (torch.float64, torch.float32)]


@LAWS.add(
    _two_row_samples,
    "a hard-coded dtype, or a part without a leading row dimension. If only some lengths are allowed, pass sizes=.",
)
def shapes(sample: Sample) -> None:
    """Every part has a row for each worker, and dense() is finite, with the shape and the dtype of the input."""
    x = sample.x
    payload = sample.payload()
    for number, part in enumerate(payload.parts()):
        expect(part.shape[:1] == x.shape[:1], f"part {number} has shape {tuple(part.shape)}")
    dense = payload.dense()
    expect((dense.shape, dense.dtype) == (x.shape, x.dtype), f"dense() is {dense.dtype} {tuple(dense.shape)}")
    expect(dense.isfinite().all(), "dense() is not finite")


@LAWS.add(_two_row_samples, "an in-place operation on x.")
def ownership(sample: Sample) -> None:
    """The compressor does not modify its input."""
    x = sample.x.clone()
    sample.compressor(x, keys(len(x)))
    expect_close(x, sample.x, "the input", 0)


@LAWS.add(
    _two_row_samples,
    "torch.rand instead of gossip.rng with the given keys; state on the compressor instead of in memory(x).",
)
def determinism(sample: Sample) -> None:
    """The same rows, keys and memory give the same message."""
    for first, second in zip(_messages(sample), _messages(sample)):
        expect_close(second, first, "the repeated message", 0)


@LAWS.add(
    _two_row_samples, "a norm, a threshold or a top-k over the whole tensor instead of dim=1; one key for all rows."
)
def rows(sample: Sample) -> None:
    """Rows are independent: a worker's message is the same whether it is compressed alone or together with other rows."""
    together = _messages(sample)
    for i in range(len(sample.x)):
        for alone, among in zip(_messages(sample, slice(i, i + 1)), together):
            expect_close(alone[0], among[i], f"row {i} alone", 64 * torch.finfo(sample.x.dtype).eps)


@LAWS.add(
    lambda subject: [Sample(subject[0], torch.zeros(1, d)) for d in subject[1]], "a division by a norm that is zero."
)
def zero(sample: Sample) -> None:
    """A zero vector decodes to zeros. CHOCO compresses one whenever a model equals its public copy."""
    dense = sample.payload().dense()
    expect(not dense.any(), f"the result is {dense[0, :8].tolist()}")


@LAWS.add(
    _two_row_samples,
    "a scale or an index that dense() uses but parts() omits; a shape that depends on the data (see Payload.used).",
)
def wire(sample: Sample) -> None:
    """A receiver decodes the same message from the bytes of parts() alone, whatever its own rows are."""
    payload = sample.payload()
    receiver = sample.payload(torch.zeros_like(sample.x))
    sent = [(tuple(part.shape), part.dtype) for part in payload.parts()]
    of_zeros = [(tuple(part.shape), part.dtype) for part in receiver.parts()]
    expect(sent == of_zeros, f"the parts are {sent}, and for zeros {of_zeros}")
    arrived = tuple(part.clone(memory_format=torch.contiguous_format) for part in payload.parts())
    used = payload.used
    if used is not None:
        last = arrived[-1]
        expect((last.dtype, last.ndim) == (torch.uint8, 2), "the last part is not uint8 (m, capacity)")
        expect((used <= last.shape[1]).all(), "more bytes are used than the last part has")
        last[torch.arange(last.shape[1]) >= used[:, None]] = 0xAA  # these bytes are not sent
        expect_close(row_bytes(receiver.like(arrived)), row_bytes(payload), "the length at the receiver", 0)
    expect_close(receiver.like(arrived).dense(), payload.dense(), "the decoded message", 0)
    other = sample.payload(seed=1)
    expect_close(other.like(arrived).dense(), payload.dense(), "at a receiver with other keys, the message", 0)


@LAWS.add(_two_row_samples, "bits is overridden by a theoretical size. Pack the parts into small dtypes instead.")
def metering(sample: Sample) -> None:
    """The attribute bits of a payload equals the actual size of its parts."""
    payload = sample.payload()
    bits = math.ceil(8 * int(row_bytes(payload).sum()) / len(sample.x))
    expect(payload.bits == bits, f"bits is {payload.bits}, and the parts have {bits}")


@LAWS.add(_two_row_samples, "an override of add_to or add_into that ignores the scale, or assigns instead of adding.")
def addition(sample: Sample) -> None:
    """add_to and add_into give the same result as adding the payload's dense()."""
    payload = sample.payload()
    m = len(sample.x)
    dense = payload.dense().clone()
    tolerance = 64 * torch.finfo(sample.x.dtype).eps
    into = torch.ones_like(dense)
    payload.add_to(into, -0.5)
    expect_close(into, 1 - 0.5 * dense, "the result of add_to", tolerance)
    weights = torch.linspace(-1, 2, m * m, dtype=torch.float64).view(m, m)
    target, source = weights.nonzero().T
    payload.add_into(into.fill_(1), Block(target, source, weights[target, source], (m, m)), 0.25)
    expect_close(into, 1 + 0.25 * weights.to(dense) @ dense, "the result of add_into", tolerance)


@LAWS.add(
    _one_row_samples, "delta(d) is that of a typical row instead of the worst; a missing scale; top-k without abs()."
)
def contraction(sample: Sample) -> None:
    """E‖C(x) − x‖² ≤ (1 − δ) ‖x‖² with δ = delta(d); a lossless compressor has no error."""
    if not hasattr(sample.compressor, "delta"):
        raise NotApplicable("not claimed")
    delta = 1 if interface.lossless(sample.compressor) else sample.compressor.delta(sample.x.shape[1])
    expect(delta <= 1, f"δ is {delta}")
    _expect_error(*_draws(sample), 1 - delta, "1 − δ")


@LAWS.add(_one_row_samples, "rounding to the nearest level instead of at random; a missing factor d/k.")
def unbiased(sample: Sample) -> None:
    """An unbiased compressor has E C(x) = x and E‖C(x) − x‖² ≤ ω ‖x‖² with ω = omega(d)."""
    if not interface.unbiased(sample.compressor):
        raise NotApplicable("not claimed")
    x, q = _draws(sample)
    rare = 8 * float(q.abs().max()) / DRAWS  # a level with a very small probability may never be drawn
    bias = (q - x).mean(0).abs()
    holds = bias <= 6 * q.std(0, correction=0) / math.sqrt(DRAWS) + rare + 1e-9
    expect(holds.all(), f"the mean over {DRAWS} keys is off by {float(bias.max()):.3g} of the largest number")
    if hasattr(sample.compressor, "omega"):
        _expect_error(x, q, sample.compressor.omega(x.shape[1]), "ω")


def _messages(sample: Sample, rows: slice = slice(None)) -> list[Tensor]:
    """Compress the given rows twice in succession, with the compressor's memory, and return both decoded messages."""
    x = sample.x[rows]
    memory = interface.memory_of(sample.compressor, x)
    for name, leaf in tree.leaves(memory).items():
        expect(leaf.shape[:1] in ((), x.shape[:1]), f"the memory {name} has shape {tuple(leaf.shape)}")
    return [
        interface.compress(sample.compressor, x.clone(), keys(len(sample.x), seed)[rows], memory).dense().clone()
        for seed in range(2)
    ]


def _draws(sample: Sample) -> tuple[Tensor, Tensor]:
    """Return the sample's row (1, d) and its decoded compressions under many keys, both divided by its largest magnitude."""
    trial = sample.payload(torch.cat((sample.x, rows_of(sample.x.shape[1])["gaussian"][None])).repeat(8, 1)).dense()
    random = interface.unbiased(sample.compressor) or not torch.equal(trial[2:], trial[:-2])
    unit = float(sample.x.abs().max()) or 1.0
    return sample.x / unit, sample.payload(sample.x.expand(DRAWS if random else 1, -1)).dense() / unit


def _expect_error(x: Tensor, q: Tensor, bound: float, name: str) -> None:
    """Raise `Broken` if the mean relative squared error of the compressions q exceeds `bound` by more than sampling noise."""
    errors = (q - x).square().sum(1) / x.square().sum()
    mean = float(errors.mean())
    slack = 6 * float(errors.std(correction=0)) / math.sqrt(len(q)) + 1e-9
    expect(mean <= bound * (1 + 1e-5) + slack, f"the relative squared error is {mean:.4g}, and {name} is {bound:.4g}")
