"""Checks before a run that every sent message is received, and that the processes cannot deadlock."""

import torch

from gossip.network.message import CHUNK, Spec, split_parts
from gossip.network.placement import Placement
from gossip.network.routing import RoutingPlan
from graphs import Schedule

_Step = tuple[int, int, dict[int, int], dict[int, int]]  # round, chunk, bytes to each process, bytes from each process
_Queue = tuple[int, int, str]  # sender, receiver, and the end at which transfers are posted: "out" or "in"
_Posted = dict[_Queue, list[tuple[int, int, int]]]  # (round, chunk, bytes) of each transfer so far


def verify(
    schedule: Schedule,
    blocks: tuple[tuple[int, ...], ...],
    specs: tuple[Spec, ...] = ((torch.float32, (1,)),),
    chunk: int = CHUNK,
    window: int = 2,
    plans: int = 256,
) -> int:
    """Check that every message of a schedule is received, and that the processes cannot deadlock.

    It simulates the rounds of one period. Each process starts `window` chunks per peer, waits for the oldest, and starts
    the next.

    Args:
        schedule: the mixing matrices.
        blocks: the workers of each process.
        specs: dtype and row shape of each tensor in a message.
        chunk: the size in bytes of a chunk of a large part.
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
    work: list[list[_Step]] = [[] for _ in processes]
    for k in range(rounds):
        compiled = [RoutingPlan(schedule(k), Placement(blocks, p)) for p in processes]
        sent = {(p, q): len(rows) for p in processes for q, rows in compiled[p].sends.items()}
        awaited = {(p, q): block.shape[1] for q in processes for p, block in compiled[q].remote.items()}
        if sent != awaited:
            p, q = min(pair for pair, _ in sent.items() ^ awaited.items())
            raise ValueError(
                f"In round {k} process {p} sends {sent.get((p, q), 0)} rows to process {q}, which awaits "
                f"{awaited.get((p, q), 0)}. schedule(k) must be the same matrix at every call and in every process. Compute a "
                "random matrix only from k and a seed."
            )
        sizes = [
            (
                {q: _step_sizes(specs, len(rows), chunk) for q, rows in plan.sends.items()},
                {q: _step_sizes(specs, block.shape[1], chunk) for q, block in plan.remote.items()},
            )
            for plan in compiled
        ]
        for p, (out, into) in enumerate(sizes):
            for s in range(max(map(len, (*out.values(), *into.values())), default=0)):
                leaving = {q: packets[s] for q, packets in out.items() if s < len(packets)}
                arriving = {q: packets[s] for q, packets in into.items() if s < len(packets)}
                work[p].append((k, s, leaving, arriving))
    _simulate_processes(work, window)
    return rounds


def _step_sizes(specs: tuple[Spec, ...], rows: int, chunk: int) -> list[int]:
    """Return the number of bytes that each step of a message sends, without the header."""
    small, chunks = (
        [rows * specs[p.part][0].itemsize * (p.stop - p.start) for p in pieces]
        for pieces in split_parts(specs, rows, chunk)
    )
    return [sum(small) + sum(chunks[:1]), *chunks[1:]]


def _simulate_processes(work: list[list[_Step]], window: int) -> None:
    """Simulate all processes until they have finished, and raise `ValueError` if they deadlock.

    A step ends when both ends of each of its transfers have started. The transfers of a pair of processes are matched in order. A
    round starts after the previous one has ended.
    """
    # The number of steps that each process has started and ended.
    started = [0] * len(work)
    ended = [0] * len(work)
    posted: _Posted = {}
    needs: list[list[list[tuple[_Queue, int]]]] = [[] for _ in work]  # by process and step: what the peers must post

    def find_missing(p: int) -> list[_Queue]:
        """Return the queues in which the oldest running step of process p still waits for a transfer."""
        running = needs[p][ended[p]] if ended[p] < started[p] else []
        return [queue for queue, position in running if len(posted.get(queue, [])) <= position]

    progress = True
    while progress:
        progress = False
        for p, steps in enumerate(work):
            while started[p] < len(steps) and started[p] < ended[p] + window:
                step = steps[started[p]]
                oldest = steps[ended[p]]
                if step[0] != oldest[0]:  # the step belongs to a later round
                    break
                needs[p].append(_post_step(p, step, posted))
                started[p] += 1
                progress = True
            while ended[p] < started[p] and not find_missing(p):
                ended[p] += 1
                progress = True
    stuck = []
    for p, steps in enumerate(work):
        if ended[p] < len(steps):
            k, s, out, into = steps[ended[p]]
            peers = sorted({sender if receiver == p else receiver for sender, receiver, _ in find_missing(p)})
            size = sum({**out, **into}.values())
            stuck.append(f"process {p} waits for {peers} in round {k}, chunk {s} ({size} bytes)")
    if stuck:
        raise ValueError("the exchange would deadlock: " + "; ".join(stuck))


def _post_step(p: int, step: _Step, posted: _Posted) -> list[tuple[_Queue, int]]:
    """Post the transfers of one step of process p. Return the queue and position at which each one's peer must post."""
    k, s, out, into = step
    transfers = [(q, size, (p, q, "out"), (p, q, "in")) for q, size in out.items()]
    transfers += [(q, size, (q, p, "in"), (q, p, "out")) for q, size in into.items()]
    needs = []
    for q, size, own_queue, other_queue in transfers:
        own = posted.setdefault(own_queue, [])
        others = posted.get(other_queue, [])
        position = len(own)
        own.append((k, s, size))
        needs.append((other_queue, position))
        if position < len(others) and others[position] != own[position]:
            sender, receiver, _ = own_queue
            raise ValueError(
                f"processes {p} and {q} differ in what passes from {sender} to {receiver}: (round, chunk, bytes) is "
                f"{own[position]} at {p} and {others[position]} at {q}. Both must follow one schedule."
            )
    return needs
