"""Layers of equal size as the rows of one tensor, so that an accelerator compresses them with the kernels of one layer.

A compressor treats each row on its own. So the message of a layer is the same in a stack as alone.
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
    """The layers with these numbers, which have the same compressor and size. Its rows are those of each layer in turn."""

    compressor: Any
    size: int
    numbers: list[int]


def find_stacks(layers: Sequence[tuple[Any, int]]) -> list[Stack]:
    """The stacks of layers that are given as (compressor, size). A large layer stays alone, as a copy of it would gain nothing.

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
    """The payload of each stack, from the rows (m, size), keys (m,) and memory of each layer. The host waits once."""
    rows = [_join([pieces[number] for number in stack.numbers]) for stack in stacks]
    stacked_keys = [_copy_joined([keys[number] for number in stack.numbers]) for stack in stacks]
    stacked_memories = tuple(_copy_joined([memories[number] for number in stack.numbers]) for stack in stacks)
    # The same wait also fetches the numbers of earlier messages, which decide the size of this one.
    counts = [count.messages for count in tree.counters(stacked_memories)]
    peaks, *host_counts = download_all([torch.cat([_find_peaks(x) for x in rows]), *counts])
    on_host = dict(zip(map(id, counts), host_counts))
    stacked_memories = tree.map_nodes(lambda _, leaf: on_host.get(id(leaf), leaf), stacked_memories)
    payloads = []
    for stack, x, key, memory, peak in zip(
        stacks, rows, stacked_keys, stacked_memories, peaks.split([len(x) for x in rows])
    ):
        # A user's compressor may pass other numbers to a built-in one than those that were checked.
        with screened(is_built_in(stack.compressor) and are_ordinary(peak)):
            payloads.append(compress(stack.compressor, x, key, memory))
    for stack, memory in zip(stacks, stacked_memories):
        _write_back(memory, [memories[number] for number in stack.numbers])
    return tuple(payloads)


def split_payload(payload: Payload, layers: int) -> list[Payload]:
    """The payload of each layer of a stack. Their parts are views."""
    if layers == 1:
        return [payload]
    return [payload.like(parts) for parts in zip(*(part.chunk(layers) for part in payload.parts()))]


def join_payloads(payloads: Sequence[Payload]) -> Payload:
    """The payload of a stack, from those of its layers."""
    if len(payloads) == 1:
        return payloads[0]
    return payloads[0].like(tuple(map(torch.cat, zip(*(payload.parts() for payload in payloads)))))


def _are_same(first: Any, second: Any) -> bool:
    return first is second or (is_built_in(first) and is_built_in(second) and first == second)


def _join(tensors: Sequence[Tensor]) -> Tensor:
    return tensors[0] if len(tensors) == 1 else torch.cat(list(tensors))


def _copy_joined(trees: Sequence[Any]) -> Any:
    """One tree with the rows of all. It is always a copy, so that a refused row leaves the memories of the layers unchanged."""
    return tree.map_nodes(lambda _, *leaves: torch.cat(leaves), *trees)


def _find_peaks(x: Tensor) -> Tensor:
    """(m,): the largest magnitude in each row; NaN if the row holds one."""
    if not x.shape[1]:
        return x.new_zeros(len(x))
    return torch.linalg.vector_norm(x, torch.inf, dim=1)


def _write_back(stacked: Any, memories: Sequence[Any]) -> None:
    """Copy the memory of a stack into those of its layers."""
    for name, leaf in tree.leaves(stacked).items():
        targets = [tree.leaves(memory)[name] for memory in memories]
        copy_all(targets, upload(leaf, targets[0].device).chunk(len(targets)))
