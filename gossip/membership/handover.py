"""Sends each joining worker (a newcomer) the training state of one of its neighbours (its donor)."""

import time
from collections import Counter
from collections.abc import Callable, Collection
from typing import Any, cast

import torch

from gossip.membership.group import View
from gossip.network.serialization import decode, encode
from gossip.network.transports.transport import HEAD_BYTES, Transport
from graphs.properties import entries

LARGEST_SLICE = 1 << 28  # bytes


def choose_donors(view: View, candidates: Collection[int]) -> dict[int, int]:
    """Map each newcomer to its donor: the candidate with the fewest newcomers so far, and then the lowest id.

    Candidates that are neighbours of the newcomer are preferred.

    >>> import graphs
    >>> choose_donors(View(1, (0, 1, 2, 3), graphs.as_schedule(graphs.ring(4)), newcomers=(0, 2)), (1, 3))
    {0: 1, 2: 3}
    """
    if not candidates:
        return {}
    donors = {}
    load = Counter[int]()
    for newcomer in view.newcomers:
        neighbours: set[int] = set()
        for W in view.schedule._build_rounds():
            targets, sources, _ = entries(W)
            ranks = sources[targets == view.workers.index(newcomer)].tolist()
            neighbours |= {view.workers[rank] for rank in ranks}
        eligible = (neighbours & set(candidates)) or candidates
        donor = min(eligible, key=lambda worker: (load[worker], worker))
        donors[newcomer] = donor
        load[donor] += 1
    return donors


def hand_over(view: View, donors: dict[int, int], capture: Callable[[], Any]) -> Any:
    """Send what `capture()` returns from the donors to their newcomers, all at once. Every member must call it.

    The bytes travel in slices, and all members synchronise after each. Slices grow only while they take a small part of the
    timeout. So a transfer over a slow link may last longer than the timeout without being mistaken for a failure.

    Returns:
        At a newcomer, the whole state of its donor in CPU memory. At all other workers, None.
    """
    if not donors:
        return None
    transport = cast("Transport", view.transport)
    worker = view.workers[transport.rank]
    targets = [view.workers.index(newcomer) for newcomer, donor in donors.items() if donor == worker]
    source = view.workers.index(donors[worker]) if worker in donors else None
    data = encode(capture()) if targets else bytearray()
    lengths = transport.gather(len(data), "announce the state for newcomers")
    if source is not None:
        data = bytearray(lengths[source])
    start = 0
    size = HEAD_BYTES
    while start < max(lengths):
        began = time.monotonic()
        if start < len(data):
            piece = [torch.frombuffer(data, dtype=torch.uint8)[start : start + size]]
            incoming = {} if source is None else {source: piece}
            transport.start(transport.prepare(dict.fromkeys(targets, piece), incoming, headers=False), round=-1)
            transport.finish()
        start += size
        # All ranks use the time of the slowest, so both ends of each transfer choose the same size for the next slice.
        slowest = max(transport.gather(time.monotonic() - began, "hand the state to newcomers"))
        if slowest < transport.timeout / 16:
            size = min(2 * size, LARGEST_SLICE)
        else:
            size = max(size // 2, HEAD_BYTES)
    if source is None:
        return None
    return decode(data)
