"""The memory that a wrapped step reads and writes on the emulated accelerator, in model sizes, with four ranks."""

import tempfile
from collections.abc import Iterator
from pathlib import Path

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

import gossip
import graphs
from tests.support import values
from tests.support.accelerator import launch_on_accelerator

from .harness import Row, at_most

RANKS, PARAMETERS = 4, 200_003
METHODS = {  # algorithm, graph, goal
    "CHOCO, signs in blocks": (gossip.Choco(compressor=gossip.Sign(bucket=256)), graphs.ring(RANKS), 20),
    "DiLoCo, 2 bits": (gossip.DiLoCo(compressor=gossip.NearestRounding(2)), graphs.complete(RANKS), 40),
}


class Traffic(TorchDispatchMode):
    """Sums the bytes of the arguments and results of all kernels. So `x.add_(y)` counts three times the size of x."""

    total = 0

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        result = function(*args, **kwargs or {})
        if not function.is_view and function.namespace == "aten" and "empty" not in function.__name__:
            tensors = [leaf for leaf in tree_leaves((args, kwargs, result)) if isinstance(leaf, torch.Tensor)]
            self.total += sum(tensor.nbytes for tensor in tensors if not tensor.is_cpu)
        return result


def count_traffic(rank: int, size: int, store: str, kind: str) -> dict[str, float]:
    """The model sizes that the third step of each method adds to one of SGD."""
    transport, found = gossip.connect(rank, size, store, "nccl"), {}
    for name, (algorithm, graph, _) in METHODS.items():
        x = torch.nn.Parameter(torch.zeros(PARAMETERS, device=kind))
        x.grad = torch.randn(PARAMETERS, generator=torch.Generator().manual_seed(rank)).to(kind)
        optimizer = torch.optim.SGD([x], lr=0.1)
        with Traffic() as alone:
            optimizer.step()
        optimizer = gossip.wrap(optimizer, algorithm, graph, transport=transport)
        optimizer.step()
        optimizer.step()
        with Traffic() as wrapped:
            optimizer.step()
        found[name] = (wrapped.total - alone.total) / x.nbytes
    gossip.disconnect()
    return found


def counted() -> dict[str, float]:
    """The counts of rank 0."""
    with tempfile.TemporaryDirectory() as folder:
        return values(launch_on_accelerator(count_traffic, RANKS, Path(folder)))[0]


def rows() -> Iterator[Row]:
    """The part of the table about an accelerator's memory."""
    for name, sizes in counted().items():
        yield at_most(f"{name}, accelerator: memory read or written", "model sizes", sizes, METHODS[name][2])
