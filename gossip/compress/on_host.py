"""Messages of variable length for rows on an accelerator, which are made and decoded in main memory.

Their coders take each worker's layer on its own, and need its length. On the device, the host would wait for every one of them.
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
    """`compress(x, key, memory)` with copies of the arguments in main memory. The host waits once."""
    leaves = tree.leaves(memory)
    rows, *copies = download_all([x, *leaves.values()])
    on_host = dict(zip(leaves, copies))
    payload = compress(rows, None if key is None else key.cpu(), tree.map_nodes(lambda name, _: on_host[name], memory))
    for leaf, copy in zip(leaves.values(), copies):
        leaf.copy_(upload(copy, leaf.device))
    return OnHost(payload, x.device)


@dataclass(frozen=True)
class OnHost(Payload):
    """A payload in main memory, whose parts and decompressed rows are copied to the device."""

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
