"""Measures the message sizes of an algorithm on synthetic models, for `Algorithm.estimate_message_bytes`."""

import dataclasses
import math
from collections.abc import Sequence
from itertools import islice, zip_longest
from typing import Any

import torch

from gossip.compress.compressor import counting
from gossip.method_hooks import replace_options
from gossip.state.by_shape import bind_layout
from gossip.state.layout import Layout
from gossip.traffic.dry_run import dry_run
from gossip.traffic.recording import Exchange, Message, Noise, record_exchanges

# The side lengths of two square models. Message sizes that grow with the model are extrapolated from them.
SMALL = 128
LARGE = 256
MOST_WORKERS = 16  # an all-reduce is recorded with at most this many workers
MOST_NUMBERS = 2**26  # the limit on the elements of all models in a recording
LONGEST_PERIOD = 32  # the longest period that is searched for if the algorithm declares none
DTYPES = {2: torch.bfloat16, 4: torch.float32, 8: torch.float64}


def measure_message_bytes(
    algorithm: Any, n: int, model_bytes: float, itemsize: int, shapes: Sequence[Sequence[int]] | None
) -> list[float]:
    """Return the bytes of each message of a round. `Algorithm.estimate_message_bytes` describes the arguments."""
    dtype = DTYPES.get(itemsize, torch.float32)
    d = model_bytes / dtype.itemsize
    workers = min(max(n, 2), MOST_WORKERS) if algorithm.averages_all else 2

    def measure(shapes: Sequence[Sequence[int]]) -> list[float]:
        layout = Layout.of(
            [(f"{k}", torch.empty(tuple(shape), dtype=dtype, device="cpu")) for k, shape in enumerate(shapes)]
        )
        with dry_run():
            return _measure_period(_bind(algorithm, layout), layout, workers, max(n, 2))

    if d > LARGE**2 and not _has_layout(algorithm):
        small = measure([(SMALL, SMALL)])
        large = measure([(LARGE, LARGE)])
        factor = (LARGE / SMALL) ** 2
        if len(small) == len(large) and all(math.isclose(factor * a, b, rel_tol=0.01) for a, b in zip(small, large)):
            return [b + (b - a) * (d - LARGE**2) / (LARGE**2 - SMALL**2) for a, b in zip(small, large)]
    if workers * d > MOST_NUMBERS:
        raise ValueError(
            f"The messages of {type(algorithm).__name__} do not grow in proportion to the model, and {d:,.0f} parameters are too "
            f"many to try. The limit is {MOST_NUMBERS // workers:,}. Ask for one layer at a time."
        )
    shapes = shapes or [_find_squarest_shape(max(1, round(d)))]
    return [size * (d / sum(map(math.prod, shapes))) for size in measure(shapes)]


def _find_squarest_shape(d: int) -> tuple[int, int]:
    rows = next(rows for rows in range(math.isqrt(d), 0, -1) if d % rows == 0)
    return rows, d // rows


def _has_layout(algorithm: Any) -> bool:
    """Return whether the algorithm or its compressor is already bound to a model."""
    return any(isinstance(getattr(part, "layout", None), Layout) for part in (algorithm, algorithm.get_compressor()))


def _bind(algorithm: Any, layout: Layout) -> Any:
    """Return the algorithm bound to this layout. γ does not affect sizes, so "auto" is replaced by a number without a probe."""
    algorithm = algorithm.bind(layout)
    names = {field.name for field in dataclasses.fields(algorithm)} if dataclasses.is_dataclass(algorithm) else set()
    changes: dict[str, Any] = {
        name: bind_layout(getattr(algorithm, name), layout) for name in names & {"optimizer", "outer"}
    }
    if "compressor" in names and hasattr(algorithm.compressor, "bind"):
        changes["compressor"] = algorithm.compressor.bind(layout)
    if "gamma" in names and algorithm.gamma == "auto":
        changes["gamma"] = 0.1
    if "by" in names and algorithm.get_collective() == "graph":  # there is no graph along which to forward messages
        changes["by"] = "ring"
    if not changes:
        return algorithm
    return replace_options(algorithm, **changes)


def _measure_period(algorithm: Any, layout: Layout, workers: int, n: int) -> list[float]:
    """Return the size of each message of a round, averaged over one period. It records `workers` workers and scales to n."""
    declared = algorithm.traffic_period
    periods = [declared] if declared else range(1, LONGEST_PERIOD + 1)
    exchanges = record_exchanges(algorithm, torch.zeros(layout.d, dtype=layout.dtype, device="cpu"), workers, Noise())
    rounds = []
    varies = counting(algorithm.get_compressor()) is not None
    # The first exchange is skipped, because it may contain one-off initial messages.
    for exchange, net in islice(exchanges, 1, 1 + max(3, 2 * periods[-1])):
        rounds.append(_list_sizes(exchange, workers, n, algorithm.averages_all))
        varies = varies or net.meter.varies
    period = next((period for period in periods if rounds[period:] == rounds[:-period]), None)
    if varies or period is None:
        raise ValueError(
            f"The messages of this {type(algorithm).__name__} have no fixed size. They depend on the data, on chance or on the "
            "round. Simulate some rounds, and read the `bits` of the records."
        )
    return [sum(sizes) / period for sizes in zip_longest(*rounds[:period], fillvalue=0.0)] or [0.0]


def _list_sizes(exchange: Exchange, workers: int, n: int, averages_all: bool) -> list[float]:
    """Return the sizes of an exchange's messages. Segments of an all-reduce are rescaled from `workers` to n workers."""
    sizes = []
    for message in exchange.messages:
        size = _read_size(message, workers)
        edges = message.edges
        is_segment = edges.hop is not None or (averages_all and edges.W is not None and not message.follows_schedule)
        sizes.append(size * workers / n if is_segment else size)
    return sizes


def _read_size(message: Message, workers: int) -> float:
    """Return the bytes sent to one neighbour, contributed by one worker to an all-gather, or averaged by an all-reduce."""
    edges = message.edges
    if edges.collective is not None:
        return float(torch.as_tensor(edges.collective.bytes, dtype=torch.float64).mean())
    if edges.W is None and message.hops > 1:  # a ring all-reduce
        return message.bytes / (2 * (workers - 1))
    if not len(edges.src):  # for example, a random walk that stays at its worker
        return message.bits / 8
    return message.bytes / len(edges.src)
