"""Infers the dtype of a token file without a header from its content."""

import codecs
import math
from pathlib import Path

import numpy as np


def judge_dtype(path: Path) -> str | None:
    """Infer the dtype of a token file from about 64 chunks of it. Return None if they are inconclusive."""
    size = path.stat().st_size
    with path.open("rb") as file:
        pieces = []
        for start in range(0, size, 8 * max(512, size // 512)):
            file.seek(start)
            pieces.append(file.read(4096))
    data = b"".join(pieces)
    single = _is_utf8(data[:4096]) or are_single_bytes(np.frombuffer(data, np.uint8))
    if single or (single is None and size % 2):
        return "uint8"
    for name, dtype in (("uint16", np.dtype("<u2")), ("uint32", np.dtype("<u4"))):
        halves = are_halves(np.frombuffer(data, dtype, len(data) // dtype.itemsize))
        if not halves:
            return None if halves is None else name
    return "int64"


def _is_utf8(head: bytes) -> bool:
    """Return whether a file's first bytes look like UTF-8 text, which is very unlikely for multi-byte tokens."""
    try:
        codecs.getincrementaldecoder("utf-8")().decode(head)
    except UnicodeDecodeError:
        return False
    return len(set(head)) > 8 and all(byte >= 32 or byte in b"\t\n\r\f" for byte in head)


def are_single_bytes(data: np.ndarray) -> bool | None:
    """Return whether these bytes look like one-byte tokens, or None if they look like uniform noise, which fits any width.

    The low and high bytes of wider tokens have different distributions. 0 and 255 do not count, as padding has them in both.

    >>> tokens = np.random.default_rng(0).integers(65, size=2000)
    >>> [are_single_bytes(tokens.astype(dtype).view("u1")) for dtype in ("u1", "<u2", "<u4")]
    [True, False, False]
    """
    places = data[: len(data) // 8 * 8].reshape(-1, 8).T
    counts = np.stack([np.bincount(place, minlength=256)[1:255] for place in places])  # (8, 254)
    totals = counts.sum(1)
    total = int(counts.sum())
    if total < 32 or totals.min() < totals.max() / 2:
        return False
    even, odd = (each.cumsum() / each.sum() for each in (counts[::2].sum(0), counts[1::2].sum(0)))
    if np.abs(even - odd).max() > max(0.1, 3.5 / math.sqrt(total)):  # the Kolmogorov-Smirnov statistic
        return False
    # How much more often two bytes are equal than in noise, where this excess has the deviation √508 / total.
    pooled = counts.sum(0).astype(float)
    excess = 254 * (pooled * (pooled - 1)).sum() / (total * (total - 1)) - 1
    if excess > max(0.15, 8 * math.sqrt(508) / total):
        return True
    return None if total >= 1000 else False


def are_halves(numbers: np.ndarray) -> bool | None:
    """Return whether these integers look like the low and high halves of wider tokens, or None if that is unclear.

    Tokens at even and odd positions have similar distributions, whereas high halves are far smaller than low ones, and often 0.

    >>> tokens = np.arange(0, 100_000, 99)
    >>> [are_halves(x.view("<u2")) for x in (tokens.astype("<u4"), (tokens // 2).astype("<u2")[1:], 0 * tokens)]
    [True, False, None]
    """
    low, high = numbers[: len(numbers) // 2 * 2].reshape(-1, 2).T
    if np.count_nonzero(low) < 32:
        return None
    median = np.median(low[low > 0])
    ratio = np.count_nonzero(high >= median) / np.count_nonzero(low >= median)
    if ratio >= 1 / 4:
        return False
    return True if ratio <= 1 / 100 and (high == 0).mean() >= 1 / 8 else None
