"""Compressed differences of rows, without memory for the differences of all rows."""

from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from gossip.compress.coding import quantize
from gossip.compress.compressor import compress
from gossip.compress.linf import LInf
from gossip.compress.nearest import NearestRounding
from gossip.compress.qsgd import QSGD
from gossip.compress.sign import Sign
from gossip.compress.stochastic import StochasticRounding
from gossip.network.network import Network
from gossip.network.payload import NotFinite, Payload
from gossip.state import tree
from gossip.state.memory import split_for_cache

# They have no memory, make `Codes`, and take the argument `minus`. A subclass need not.
QUANTIZERS = Sign, NearestRounding, QSGD, LInf, StochasticRounding


def compress_difference(compressor: Any, x: Tensor, hat: Tensor, net: Network, memory: Any) -> Payload:
    """C(x − x̂) of rows (m, d), a few rows at a time, with the memory that `memory_of` made.

    >>> import gossip, graphs
    >>> net, x = gossip.Network(graphs.as_schedule(graphs.ring(4))), torch.arange(8.0).view(4, 2)
    >>> compress_difference(gossip.TopK(0.5), x, torch.ones(4, 2), net, None).dense().tolist()
    [[-1.0, 0.0], [0.0, 2.0], [0.0, 4.0], [0.0, 6.0]]
    """
    if type(compressor) in QUANTIZERS and quantize.can_subtract(x, hat, compressor.bucket):
        return compressor(x, net.keys(), minus=hat)
    blocks, payloads, start = list(split_for_cache(x, hat, net.keys())), [], 0
    # Memory for the largest block. An accelerator's allocator is fast, and lends the memory to the next backward pass.
    scratch = net.scratch(blocks[0][0]) if x.is_cpu else None
    for some, copies, keys in blocks:
        difference = some - copies if scratch is None else torch.sub(some, copies, out=scratch[: len(some)])
        try:
            payloads.append(compress(compressor, difference, keys, _part(memory, slice(start, start + len(some)))))
        except NotFinite as error:
            raise NotFinite(start + error.row, len(x), error.bad) from None
        start += len(some)
    return payloads[0] if len(payloads) == 1 else _joined(payloads)


def _joined(payloads: list[Any]) -> Payload:
    """The payload of all rows. If the sender knows the indices, it need not compute them from the message."""
    joined = payloads[0].like(tuple(map(torch.cat, zip(*(payload.parts() for payload in payloads)))))
    if getattr(payloads[0], "known", None) is None:
        return joined
    return replace(joined, known=torch.cat([payload.known for payload in payloads]))


def _part(memory: Any, rows: slice) -> Any:
    """Some rows of a compressor's memory, as views."""
    return tree.map_nodes(lambda _, leaf: leaf[rows], memory)
