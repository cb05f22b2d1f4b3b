"""The workers' buffers in the checkpoint of a run: under the key "buffers", a dict for each worker."""

from collections.abc import Mapping
from typing import Any

from torch import Tensor

from gossip.checkpoint.lazy import loaded
from gossip.checkpoint.schema import readable
from gossip.oracle.buffers import WorkerBuffers, portable


def saved_buffers(buffers: WorkerBuffers, net: Any, workers: Tensor) -> dict[str, Any]:
    """The entry of a checkpoint, if the model writes buffers. Every process must call it, with the workers that it hosts."""
    each = buffers.gather(net, workers) if buffers else []
    return {"buffers": portable(each)} if any(each) else {}


def restore_buffers(
    buffers: WorkerBuffers, table: Mapping[str, Any], rows: Tensor, workers: Tensor, average: bool = False
) -> None:
    """Give the hosted workers the buffers in these rows of a checkpoint, or the average of all its rows."""
    with readable("buffers"):
        if each := loaded(table.get("buffers", [])):
            own = [buffers.average(each)] * len(rows) if average else [each[row] for row in rows.tolist()]
            buffers.load(workers, own)
