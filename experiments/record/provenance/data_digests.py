"""Hashes the samples of a run and their partition, so that a resume notices other data."""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from experiments.data.protocols import get_own_validation
from experiments.data.sampling.sources import BLOCK
from experiments.data.supervised.intake import fingerprint
from experiments.data.supervised.task import Supervised
from experiments.record.provenance.python_objects import hash_tensors
from experiments.run_config import RunConfig
from gossip.oracle.calls import tensors

PARTITION_DIGEST = "partition_digest"  # a header field
VALIDATION_DIGEST = "validation_digest"  # another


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


def describe_validation(task: object) -> dict[str, str]:
    """Return the header's hash of the size and the first classes of a task's own validation set. Floats may round otherwise."""
    if (samples := get_own_validation(task)) is None:
        return {}
    classes = [t.cpu() for t in tensors(next(samples.blocks(BLOCK))[1]) if not t.is_floating_point()]
    return {VALIDATION_DIGEST: hash_tensors(torch.tensor([samples.size]), *classes)}


def refuse_other_validation(stored: Mapping[str, Any], header: Mapping[str, Any]) -> None:
    """Raise ValueError if a resumed run, whose header is `stored`, has had other validation samples of the user's."""
    if stored.get(VALIDATION_DIGEST) not in (None, header.get(VALIDATION_DIGEST)):
        raise ValueError(
            "The resumed run had other validation samples, so its metrics val_… would not be comparable with the later ones. "
            "Give the task its former validation samples, or start a new run."
        )
