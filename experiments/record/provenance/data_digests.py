"""Hashes the samples of a run and their partition, so that a resume notices other data."""

from typing import Any

from torch import Tensor

from experiments.data.supervised.intake import fingerprint
from experiments.data.supervised.task import Supervised
from experiments.record.provenance.python_objects import hash_tensors
from experiments.run_config import RunConfig

PARTITION_DIGEST = "partition_digest"  # a header field


def _is_opaque(config: RunConfig) -> bool:
    return list(config["task"] or {}) == ["kind"]


def digest_data(config: RunConfig, task: object) -> dict[str, str] | None:
    """Return hashes of each set of samples and of the partition, or None if the config describes the task."""
    if not _is_opaque(config) or not isinstance(task, Supervised):
        return None
    digests = {"training set": fingerprint(task.train), "test set": fingerprint(task.test)}
    if task.own_validation is not None:
        digests["validation set"] = fingerprint(task.own_validation)
    if (digest := digest_partition(task)) is not None:
        digests[f"partition among {task.n} workers"] = digest
    return digests


def digest_partition(task: object) -> str | None:
    """Return a hash of each worker's samples, or None if the task does not list them."""
    partition: Any = getattr(task, "partition", None)
    parts = getattr(partition, "parts", None)
    is_listed = isinstance(parts, tuple) and all(isinstance(part, Tensor) for part in parts)  # others are too large
    return hash_tensors(partition.sizes, *partition.parts) if is_listed and hasattr(partition, "sizes") else None
