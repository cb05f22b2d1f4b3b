"""Stacks layers of equal size into one tensor, so that an accelerator compresses them with the kernel launches of one layer.

A compressor treats each row separately, so the message of a layer is the same in a stack as alone.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gossip.compress.coding.screening import are_ordinary, screened
from gossip.compress.compressor import SMALL_LAYER, compress, is_built_in
from gossip.devices import copy_all, download_all, upload
from gossip.network.payload import Payload
from gossip.state import tree


class Stack(NamedTuple):
    """Layers with the same compressor and size, whose rows are concatenated. `numbers` holds the indices of the layers."""

    compressor: Any
    size: int
    numbers: list[int]


def find_stacks(layers: Sequence[tuple[Any, int]]) -> list[Stack]:
    """Group layers, given as (compressor, size), into stacks. A large layer stays alone, as copying it would gain nothing.

    >>> import gossip
    >>> [stack.numbers for stack in find_stacks([(gossip.Sign(), 4), (gossip.Sign(), 9), (gossip.Sign(), 4)])]
    [[0, 2], [1]]
    """
    stacks: list[Stack] = []
    for number, (compressor, size) in enumerate(layers):
        for stack in stacks:
            if stack.size == size <= SMALL_LAYER and _are_same(stack.compressor, compressor):
                stack.numbers.append(number)
                break
        else:
            stacks.append(Stack(compressor, size, [number]))
    return stacks


def compress_stacks(
    stacks: Sequence[Stack], pieces: Sequence[Tensor], keys: Sequence[Tensor | None], memories: Sequence[Any]
) -> tuple[Payload, ...]:
    """Return the payload of each stack, given each layer's rows (m, size), keys (m,) and memory. The host synchronizes once."""
    rows = [_join([pieces[number] for number in stack.numbers]) for stack in stacks]
    stacked_keys = [_copy_joined([keys[number] for number in stack.numbers]) for stack in stacks]
    stacked_memories = tuple(_copy_joined([memories[number] for number in stack.numbers]) for stack in stacks)
    # The same synchronization fetches the message counters, which determine the size of this message.
    counts = [count.messages for count in tree.counters(stacked_memories)]
    peaks, *host_counts = download_all([torch.cat([_find_peaks(x) for x in rows]), *counts])
    on_host = dict(zip(map(id, counts), host_counts))
    stacked_memories = tree.map_nodes(lambda _, leaf: on_host.get(id(leaf), leaf), stacked_memories)
    payloads = []
    for stack, x, key, memory, peak in zip(
        stacks, rows, stacked_keys, stacked_memories, peaks.split([len(x) for x in rows])
    ):
        # A user's compressor may pass values to a built-in one that differ from those that were checked.
        with screened(is_built_in(stack.compressor) and are_ordinary(peak)):
            payloads.append(compress(stack.compressor, x, key, memory))
    for stack, memory in zip(stacks, stacked_memories):
        _write_back(memory, [memories[number] for number in stack.numbers])
    return tuple(payloads)


def split_payload(payload: Payload, layers: int) -> list[Payload]:
    """Split the payload of a stack into one payload per layer. Their parts are views."""
    if layers == 1:
        return [payload]
    return [payload.like(parts) for parts in zip(*(part.chunk(layers) for part in payload.parts()))]


def join_payloads(payloads: Sequence[Payload]) -> Payload:
    """Concatenate the payloads of several layers into the payload of their stack."""
    if len(payloads) == 1:
        return payloads[0]
    return payloads[0].like(tuple(map(torch.cat, zip(*(payload.parts() for payload in payloads)))))


def _are_same(first: Any, second: Any) -> bool:
    return first is second or (is_built_in(first) and is_built_in(second) and first == second)


def _join(tensors: Sequence[Tensor]) -> Tensor:
    return tensors[0] if len(tensors) == 1 else torch.cat(list(tensors))


def _copy_joined(trees: Sequence[Any]) -> Any:
    """Concatenate the trees leaf by leaf. The result is always a copy, so an error leaves the layers' memories unchanged."""
    return tree.map_nodes(lambda _, *leaves: torch.cat(leaves), *trees)


def _find_peaks(x: Tensor) -> Tensor:
    """Return the largest magnitude (m,) of each row, or NaN for a row that holds NaN."""
    if not x.shape[1]:
        return x.new_zeros(len(x))
    return torch.linalg.vector_norm(x, torch.inf, dim=1)


def _write_back(stacked: Any, memories: Sequence[Any]) -> None:
    """Copy the memory of a stack back into the memories of its layers."""
    for name, leaf in tree.leaves(stacked).items():
        targets = [tree.leaves(memory)[name] for memory in memories]
        copy_all(targets, upload(leaf, targets[0].device).chunk(len(targets)))
