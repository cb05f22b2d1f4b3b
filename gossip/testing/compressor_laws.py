"""The laws of compressors. Each is a function of a `Sample`; its docstring is the statement that a failure quotes."""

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
CONSEQUENCES = {"determinism": ("rows", "wire")}  # they compare two messages
DRAWS = 3000  # keys for an expectation


class Sample(NamedTuple):
    """A compressor and rows x (m, d)."""

    compressor: Any
    x: Tensor

    def __str__(self) -> str:
        rows = [", ".join([f"{v:.3g}" for v in row[:8].tolist()] + ["…"] * (len(row) > 8)) for row in self.x[:3]]
        return f"x = [[{'], ['.join(rows)}]] of shape {tuple(self.x.shape)}, {self.x.dtype}"

    def payload(self, x: Tensor | None = None, seed: int = 0) -> Payload:
        """That of a copy of its own rows, or of others."""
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
        raise ValueError("sizes is empty. It lists the lengths of the rows to check. Give at least one.")
    lengths = sorted(whole("a size", d, 1) for d in sizes)
    return verify(type(compressor).__name__, (compressor, lengths), LAWS, only, skip, consequences=CONSEQUENCES)


def keys(m: int, seed: int = 0) -> Tensor:
    """(m,): a key for each row."""
    return rng.key(seed, "compress", torch.arange(m))


def rows_of(d: int) -> dict[str, Tensor]:
    """Rows of d numbers on which compressors tend to fail."""
    some = torch.randn(d, generator=torch.Generator().manual_seed(d)).double()
    return {
        "gaussian": some,
        "equal": torch.full((d,), 0.3).double(),
        "ties": some.sign(),
        "heavy tail": some.pow(5),
        "offset": some + 100,
        "tiny": some * 1e-30,
        "huge": some * 1e30,
        "one large": torch.full((d,), 1 / (1 + math.sqrt(d))).double().index_fill(0, torch.tensor(0), 1),
    }


def _singles(subject: tuple[Any, list[int]]) -> list[Sample]:
    compressor, sizes = subject
    usual = [row for d in sizes for name, row in rows_of(d).items() if name not in ("tiny", "huge")]
    sparse = [torch.eye(1, d, dtype=torch.float64)[0].flip(0) for d in sizes]
    return [Sample(compressor, row[None]) for row in sorted(usual + sparse, key=len)]


def _stacks(subject: tuple[Any, list[int]]) -> list[Sample]:
    singles = _singles(subject)
    pairs = [a._replace(x=torch.cat((a.x, b.x))) for a, b in zip(singles, singles[1:]) if a.x.shape == b.x.shape]
    return [pair._replace(x=pair.x.to(dtype)) for pair in pairs for dtype in (torch.float64, torch.float32)]


@LAWS.add(_stacks, "a fixed dtype, or a part without the axis of rows. If only some lengths are allowed, pass sizes=.")
def shapes(sample: Sample) -> None:
    """Every part has a row for each worker, and dense() is finite, with the shape and the dtype of the input."""
    x, payload = sample.x, sample.payload()
    for number, part in enumerate(payload.parts()):
        expect(part.shape[:1] == x.shape[:1], f"part {number} has shape {tuple(part.shape)}")
    dense = payload.dense()
    expect((dense.shape, dense.dtype) == (x.shape, x.dtype), f"dense() is {dense.dtype} {tuple(dense.shape)}")
    expect(dense.isfinite().all(), "dense() is not finite")


@LAWS.add(_stacks, "an in-place operation on x.")
def ownership(sample: Sample) -> None:
    """The input stays unchanged."""
    x = sample.x.clone()
    sample.compressor(x, keys(len(x)))
    expect_close(x, sample.x, "the input", 0)


@LAWS.add(
    _stacks, "torch.rand instead of gossip.rng with the given keys; state on the compressor instead of in memory(x)."
)
def determinism(sample: Sample) -> None:
    """The same rows, keys and memory give the same message."""
    for first, second in zip(_messages(sample), _messages(sample)):
        expect_close(second, first, "the repeated message", 0)


@LAWS.add(_stacks, "a norm, a threshold or a top-k over the whole tensor instead of dim=1; one key for all rows.")
def rows(sample: Sample) -> None:
    """Rows are independent: a worker's message is the same alone and beside others."""
    together = _messages(sample)
    for i in range(len(sample.x)):
        for alone, among in zip(_messages(sample, slice(i, i + 1)), together):
            expect_close(alone[0], among[i], f"row {i} alone", 64 * torch.finfo(sample.x.dtype).eps)


@LAWS.add(
    lambda subject: [Sample(subject[0], torch.zeros(1, d)) for d in subject[1]], "a division by a norm that is zero."
)
def zero(sample: Sample) -> None:
    """Zeros stay zeros. CHOCO compresses them whenever a model equals its public copy."""
    dense = sample.payload().dense()
    expect(not dense.any(), f"the result is {dense[0, :8].tolist()}")


@LAWS.add(
    _stacks,
    "a scale or an index that dense() uses but parts() omits; a shape that depends on the data (see Payload.used).",
)
def wire(sample: Sample) -> None:
    """A receiver, which has other rows itself, decodes the same message from the bytes of parts() alone."""
    payload, own = sample.payload(), sample.payload(torch.zeros_like(sample.x))
    sent, of_zeros = ([(tuple(part.shape), part.dtype) for part in p.parts()] for p in (payload, own))
    expect(sent == of_zeros, f"the parts are {sent}, and for zeros {of_zeros}")
    arrived, used = tuple(part.clone(memory_format=torch.contiguous_format) for part in payload.parts()), payload.used
    if used is not None:
        last = arrived[-1]
        expect((last.dtype, last.ndim) == (torch.uint8, 2), "the last part is not uint8 (m, capacity)")
        expect((used <= last.shape[1]).all(), "more bytes are used than the last part has")
        last[torch.arange(last.shape[1]) >= used[:, None]] = 0xAA  # these bytes are not sent
        expect_close(row_bytes(own.like(arrived)), row_bytes(payload), "the length at the receiver", 0)
    expect_close(own.like(arrived).dense(), payload.dense(), "the decoded message", 0)
    other = sample.payload(seed=1)
    expect_close(other.like(arrived).dense(), payload.dense(), "at a receiver with other keys, the message", 0)


@LAWS.add(_stacks, "bits is overridden by a theoretical size. Pack the parts into small dtypes instead.")
def metering(sample: Sample) -> None:
    """The stated bits are those of the parts."""
    payload = sample.payload()
    bits = math.ceil(8 * int(row_bytes(payload).sum()) / len(sample.x))
    expect(payload.bits == bits, f"bits is {payload.bits}, and the parts have {bits}")


@LAWS.add(_stacks, "an override of add_to or add_into that ignores the scale, or assigns instead of adding.")
def addition(sample: Sample) -> None:
    """Adding a payload is adding its dense form."""
    payload, m = sample.payload(), len(sample.x)
    dense, tolerance = payload.dense().clone(), 64 * torch.finfo(sample.x.dtype).eps
    payload.add_to(into := torch.ones_like(dense), -0.5)
    expect_close(into, 1 - 0.5 * dense, "the result of add_to", tolerance)
    weights = torch.linspace(-1, 2, m * m, dtype=torch.float64).view(m, m)
    target, source = weights.nonzero().T
    payload.add_into(into.fill_(1), Block(target, source, weights[target, source], (m, m)), 0.25)
    expect_close(into, 1 + 0.25 * weights.to(dense) @ dense, "the result of add_into", tolerance)


@LAWS.add(_singles, "delta(d) is that of a typical row instead of the worst; a missing scale; top-k without abs().")
def contraction(sample: Sample) -> None:
    """E‖C(x) − x‖² ≤ (1 − δ) ‖x‖² with δ = delta(d); a lossless compressor has no error."""
    if not hasattr(sample.compressor, "delta"):
        raise NotApplicable("not claimed")
    delta = 1 if interface.lossless(sample.compressor) else sample.compressor.delta(sample.x.shape[1])
    expect(delta <= 1, f"δ is {delta}")
    _expect_error(*_draws(sample), 1 - delta, "1 − δ")


@LAWS.add(_singles, "rounding to the nearest level instead of at random; a missing factor d/k.")
def unbiased(sample: Sample) -> None:
    """An unbiased compressor has E C(x) = x and E‖C(x) − x‖² ≤ ω ‖x‖² with ω = omega(d)."""
    if not interface.unbiased(sample.compressor):
        raise NotApplicable("not claimed")
    x, q = _draws(sample)
    rare = 8 * float(q.abs().max()) / DRAWS  # a level of such a small probability may not occur
    bias = (q - x).mean(0).abs()
    holds = bias <= 6 * q.std(0, correction=0) / math.sqrt(DRAWS) + rare + 1e-9
    expect(holds.all(), f"the mean over {DRAWS} keys is off by {float(bias.max()):.3g} of the largest number")
    if hasattr(sample.compressor, "omega"):
        _expect_error(x, q, sample.compressor.omega(x.shape[1]), "ω")


def _messages(sample: Sample, rows: slice = slice(None)) -> list[Tensor]:
    """Two successive messages of some rows, with the compressor's memory."""
    x = sample.x[rows]
    memory = interface.memory_of(sample.compressor, x)
    for name, leaf in tree.leaves(memory).items():
        expect(leaf.shape[:1] in ((), x.shape[:1]), f"the memory {name} has shape {tuple(leaf.shape)}")
    return [
        interface.compress(sample.compressor, x.clone(), keys(len(sample.x), seed)[rows], memory).dense().clone()
        for seed in range(2)
    ]


def _draws(sample: Sample) -> tuple[Tensor, Tensor]:
    """The row (1, d) and its compressions under many keys, in units of its largest number."""
    trial = sample.payload(torch.cat((sample.x, rows_of(sample.x.shape[1])["gaussian"][None])).repeat(8, 1)).dense()
    random = interface.unbiased(sample.compressor) or not torch.equal(trial[2:], trial[:-2])
    unit = float(sample.x.abs().max()) or 1.0
    return sample.x / unit, sample.payload(sample.x.expand(DRAWS if random else 1, -1)).dense() / unit


def _expect_error(x: Tensor, q: Tensor, bound: float, name: str) -> None:
    errors = (q - x).square().sum(1) / x.square().sum()
    mean, slack = float(errors.mean()), 6 * float(errors.std(correction=0)) / math.sqrt(len(q)) + 1e-9
    expect(mean <= bound * (1 + 1e-5) + slack, f"the relative squared error is {mean:.4g}, and {name} is {bound:.4g}")
