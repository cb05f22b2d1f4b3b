"""Checkpoints: the state of workers, the files that hold it, and the migration of earlier versions."""

from gossip.checkpoint.rows import compare_graphs, mean, reshard, restore, stacked, table
from gossip.checkpoint.schema import CheckpointError
from gossip.checkpoint.storage import VERSION, read, write

__all__ = [
    "VERSION",
    "CheckpointError",
    "compare_graphs",
    "mean",
    "read",
    "reshard",
    "restore",
    "stacked",
    "table",
    "write",
]
