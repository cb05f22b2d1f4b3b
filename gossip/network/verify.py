"""Checks before a run that every sent message is received, and that the processes cannot deadlock."""

import torch

from gossip.network.message import CHUNK, Spec, cut
from gossip.network.placement import Placement
from gossip.network.routing import Plan
from graphs import Schedule


def verify(
    schedule: Schedule,
    blocks: tuple[tuple[int, ...], ...],
    specs: tuple[Spec, ...] = ((torch.float32, (1,)),),
    chunk: int = CHUNK,
    window: int = 2,
    plans: int = 256,
) -> int:
    """Check that every message of a schedule is received, and that the processes cannot deadlock.

    It simulates the rounds of one period. Every process starts `window` chunks per peer, waits for the oldest, starts the next.

    Args:
        schedule: the mixing matrices.
        blocks: the workers of each process.
        specs: dtype and row shape of each tensor in a message.
        chunk: bytes of a chunk of a large part.
        window: the number of chunks in flight.
        plans: limit for the number of rounds times the number of processes; at least one round is checked.

    Returns:
        The number of checked rounds.

    Raises:
        ValueError: the processes do not agree, or would wait for each other.

    >>> import graphs
    >>> verify(graphs.one_peer_exponential(8), ((0, 1, 2), (3, 4), (5, 6, 7)))
    3
    """
    processes = range(len(blocks))
    rounds = min(schedule.period or 64, max(1, plans // len(blocks)))
    work: list[list[tuple[int, int, dict[int, int], dict[int, int]]]] = [[] for _ in processes]
    for k in range(rounds):
        compiled = [Plan(schedule(k), Placement(blocks, p)) for p in processes]
        sent = {(p, q): len(rows) for p in processes for q, rows in compiled[p].sends.items()}
        awaited = {(p, q): block.shape[1] for q in processes for p, block in compiled[q].remote.items()}
        if sent != awaited:
            p, q = min(pair for pair, _ in sent.items() ^ awaited.items())
            raise ValueError(
                f"In round {k} process {p} sends {sent.get((p, q), 0)} rows to process {q}, which awaits "
                f"{awaited.get((p, q), 0)}. schedule(k) must be the same matrix at every call and in every process. Draw it "
                "from k and a seed alone."
            )
        sizes = [
            (
                {q: _sizes(specs, len(rows), chunk) for q, rows in plan.sends.items()},
                {q: _sizes(specs, block.shape[1], chunk) for q, block in plan.remote.items()},
            )
            for plan in compiled
        ]
        for p, (out, into) in enumerate(sizes):
            for s in range(max(map(len, (*out.values(), *into.values())), default=0)):
                leaving = {q: packets[s] for q, packets in out.items() if s < len(packets)}
                arriving = {q: packets[s] for q, packets in into.items() if s < len(packets)}
                work[p].append((k, s, leaving, arriving))
    _run(work, window)
    return rounds


def _sizes(specs: tuple[Spec, ...], rows: int, chunk: int) -> list[int]:
    """The sent bytes of each step, without the header."""
    small, chunks = (
        [rows * specs[p.part][0].itemsize * (p.stop - p.start) for p in pieces] for pieces in cut(specs, rows, chunk)
    )
    return [sum(small) + sum(chunks[:1]), *chunks[1:]]


def _run(work: list[list[tuple[int, int, dict[int, int], dict[int, int]]]], window: int) -> None:
    """Simulate all processes until they have finished or none can continue.

    A step is (round, chunk, bytes to each process, bytes from each process). It ends when both ends of each of its transfers have
    started. The transfers of a pair of processes match in their order. A round starts after the former one has ended.
    """
    started, ended = [0] * len(work), [0] * len(work)
    transfers: dict[tuple[int, int, str], list[tuple[int, int, int]]] = {}
    need: list[list[list[tuple[int, int, str, int]]]] = [[] for _ in work]
    progress = True
    while progress:
        progress = False
        for p, steps in enumerate(work):
            while started[p] < len(steps) and started[p] < ended[p] + window:
                k, s, out, into = steps[started[p]]
                if started[p] > ended[p] and steps[ended[p]][0] != k:
                    break
                waits = []
                for q, size, key, other in [(q, b, (p, q, "out"), "in") for q, b in out.items()] + [
                    (q, b, (q, p, "in"), "out") for q, b in into.items()
                ]:
                    own = transfers.setdefault(key, [])
                    waits.append((key[0], key[1], other, len(own)))
                    own.append((k, s, size))
                    others = transfers.get((key[0], key[1], other), [])
                    if len(others) >= len(own) and others[len(own) - 1] != own[-1]:
                        raise ValueError(
                            f"processes {p} and {q} differ in what passes from {key[0]} to {key[1]}: (round, chunk, "
                            f"bytes) is {own[-1]} at {p} and {others[len(own) - 1]} at {q}. Both must follow one "
                            "schedule."
                        )
                need[p].append(waits)
                started[p] += 1
                progress = True
            while ended[p] < started[p] and all(
                len(transfers.get((a, b, e), [])) > i for a, b, e, i in need[p][ended[p]]
            ):
                ended[p] += 1
                progress = True
    stuck = []
    for p, steps in enumerate(work):
        if ended[p] < len(steps):
            k, s, out, into = steps[ended[p]]
            waits = need[p][ended[p]] if ended[p] < len(need[p]) else []
            on = sorted({a if b == p else b for a, b, e, i in waits if len(transfers.get((a, b, e), [])) <= i})
            stuck.append(f"process {p} waits for {on} in round {k}, chunk {s} ({sum({**out, **into}.values())} bytes)")
    if stuck:
        raise ValueError("the exchange would deadlock: " + "; ".join(stuck))
