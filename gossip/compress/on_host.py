"""Encodes and decodes variable-length messages on the CPU, for rows that live on an accelerator.

The coders of such messages handle each layer of each worker separately, and need its length. On the device, each of these
lengths would cost a host synchronization.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import torch
from torch import Tensor

from gossip.devices import download_all, upload
from gossip.network.payload import Payload
from gossip.state import tree


def compress_on_host(
    compress: Callable[[Tensor, Any, Any], Payload], x: Tensor, key: Tensor | None, memory: Any
) -> OnHost:
    """Call `compress(x, key, memory)` on CPU copies of the arguments, and copy the memory back. The host synchronizes once."""
    leaves = tree.leaves(memory)
    rows, *copies = download_all([x, *leaves.values()])
    on_host = dict(zip(leaves, copies))
    host_key = None if key is None else key.cpu()
    host_memory = tree.map_nodes(lambda name, _: on_host[name], memory)
    payload = compress(rows, host_key, host_memory)
    for leaf, copy in zip(leaves.values(), copies):
        leaf.copy_(upload(copy, leaf.device))
    return OnHost(payload, x.device)


@dataclass(frozen=True)
class OnHost(Payload):
    """Wraps a payload that is in CPU memory, and returns its parts and its decompressed rows on the device."""

    inner: Payload
    device: torch.device

    @cached_property
    def _uploaded(self) -> tuple[Tensor, ...]:
        return tuple(upload(part, self.device) for part in self.inner.parts())

    def parts(self) -> tuple[Tensor, ...]:
        return self._uploaded

    @property
    def used(self) -> Tensor | None:
        return self.inner.used

    def like(self, parts: tuple[Tensor, ...]) -> OnHost:
        return OnHost(self.inner.like(tuple(download_all(parts))), parts[0].device)

    def dense(self) -> Tensor:
        return upload(self.inner.dense(), self.device)
