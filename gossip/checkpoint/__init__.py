"""Checkpoints: the state of workers, the files that hold it, and the migration of earlier versions."""

from gossip.checkpoint.average import mean
from gossip.checkpoint.exporting import export
from gossip.checkpoint.migrations import VERSION
from gossip.checkpoint.rows import (
    capture_part,
    capture_table,
    compare_graphs,
    gather_table,
    reshard,
    restore,
    stack_workers,
)
from gossip.checkpoint.schema import CheckpointError
from gossip.checkpoint.state import WorkerState, random_state, set_random_state
from gossip.checkpoint.storage import read, write
from gossip.checkpoint.writing import BackgroundSave, save, wait

__all__ = [
    "VERSION",
    "BackgroundSave",
    "CheckpointError",
    "WorkerState",
    "capture_part",
    "capture_table",
    "compare_graphs",
    "export",
    "gather_table",
    "mean",
    "random_state",
    "read",
    "reshard",
    "restore",
    "save",
    "set_random_state",
    "stack_workers",
    "wait",
    "write",
]
