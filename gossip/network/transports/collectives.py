"""Carries out the steps of `gossip.network.collectives` between processes, by point-to-point messages."""

from collections.abc import Callable, Sequence
from concurrent.futures import Executor

import torch
from torch import Tensor

from gossip.devices import CPU, download
from gossip.network.collectives import Transfers, plan_gather, plan_sum
from gossip.network.message import Packet, spec
from gossip.network.transports.transport import Transport


def start_sum(
    transport: Transport, x: Tensor, by: str, round: int, thread: Executor | None = None
) -> Callable[[], Tensor]:
    """Start to sum a contiguous tensor over all processes, in place. The result is bitwise identical in all of them.

    The returned function waits for the sum and returns it. Until it is called, only the first step is in flight, unless a
    `thread` runs the other steps. Under NCCL, the thread is not used.
    """
    buffer = download(x.detach()) if transport.staged and not x.is_cpu else x.detach()
    flat = buffer.view(-1)
    steps = plan_sum(by, transport.size, len(flat), flat.element_size())
    finish_first = _start_step(transport, flat, steps[0], round)

    def finish(background: bool) -> None:
        finish_first(background)
        for step in steps[1:]:
            _start_step(transport, flat, step, round)(background)

    future = None
    if thread is not None and buffer.is_cpu:
        future = thread.submit(finish, background=True)
    elif thread is not None and len(steps) > 1:
        transport.note_blocking(f"what follows the first step of an average by={by}")

    def wait() -> Tensor:
        if future is None:
            finish(background=False)
        else:
            transport.wait(future, round)
        if buffer.device != x.device:
            x.detach().copy_(buffer)
        return x

    return wait


def _start_step(transport: Transport, flat: Tensor, step: Transfers, round: int) -> Callable[[bool], None]:
    """Start this process's transfers of one step. The returned function waits for them and adds what has arrived."""
    sends, receives = _transfers_of_rank(step, transport.rank)
    sent = {peer: [flat[start:stop].view(torch.uint8)] for peer, start, stop in sends}
    targets = {peer: flat[start:stop] for peer, start, stop in receives}  # the slices that this step changes
    incoming = {peer: torch.empty_like(part) for peer, part in targets.items()} if step.adds else targets
    received = {peer: [part.view(torch.uint8)] for peer, part in incoming.items()}
    if not flat.is_cpu:  # NCCL does not notice a lost peer, so a byte goes through gloo as well
        for buffers in (*sent.values(), *received.values()):
            buffers.append(torch.zeros(1, dtype=torch.uint8, device=CPU))
    transport.start(transport.prepare(sent, received, headers=False), round)

    def finish(background: bool) -> None:
        transport.finish(background)  # also waits for what is sent, which the sum overwrites
        if step.adds and targets:
            local = next(iter(targets.values()))
            # Add in rank order, so that all processes that compute this sum round in the same way.
            total, *others = (part for _, part in sorted((incoming | {transport.rank: local}).items()))
            for part in others:
                total.add_(part)
            if total is not local:
                local.copy_(total)

    return finish


def start_gather(
    transport: Transport,
    parts: tuple[Tensor, ...],
    rows: Sequence[int],
    by: str,
    round: int,
    thread: Executor | None = None,
) -> Callable[[], list[tuple[Tensor, ...]]]:
    """Start an all-gather. The returned function waits for the parts of every process, and returns them in CPU memory.

    Process q has `rows[q]` rows in each part, with the same row shapes as `parts`. Without a `thread`, all steps run immediately.
    """
    packets = [Packet(spec(parts), count, CPU) for count in rows]
    for buffer, part in zip(packets[transport.rank].parts, parts):
        buffer.copy_(part)

    def take_steps(background: bool) -> None:
        for step in plan_gather(by, len(rows)):
            outgoing, incoming = (
                {peer: [packets[i % len(rows)].buffer for i in range(start, stop)] for peer, start, stop in side}
                for side in _transfers_of_rank(step, transport.rank)
            )
            transport.start(transport.prepare(outgoing, incoming, headers=False), round)
            transport.finish(background)

    future = None
    if thread is None:
        take_steps(False)
    else:
        future = thread.submit(take_steps, True)

    def wait() -> list[tuple[Tensor, ...]]:
        if future is not None:
            transport.wait(future, round)
        return [packet.parts for packet in packets]

    return wait


def _transfers_of_rank(step: Transfers, rank: int) -> list[list[tuple[int, int, int]]]:
    """Return two lists of (peer, start, stop): what `rank` sends in a step, and what it receives. Empty transfers are omitted."""
    sides = []
    for here, there in ((step.source, step.target), (step.target, step.source)):
        selected = (here == rank) & (step.start < step.stop)
        sides.append(list(zip(there[selected].tolist(), step.start[selected].tolist(), step.stop[selected].tolist())))
    return sides
