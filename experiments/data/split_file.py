"""Saves and loads a partition, so that others train on the same split: {"samples": N, "workers": [[0, 4, …], …]}."""

import hashlib
import json
from pathlib import Path

import torch
from torch import Tensor

from experiments.data.partition import Partition, checked
from experiments.data.paths import existing
from graphs.delimited import decode


def save(partition: Partition, path: str | Path) -> None:
    """Write the sample numbers of each worker, and a digest of the labels, by which `load` recognises the data."""
    workers = [part.tolist() for part in partition]
    data = {"samples": len(partition.labels), "labels": _digest(partition.labels), "workers": workers}
    Path(path).write_text(json.dumps(data) + "\n", encoding="utf-8")


def load(labels: Tensor, n: int, seed: int = 0, *, path: str) -> Partition:
    """The partition in a file, for partition=file; `seed` has no effect. A file written by hand needs no digest.

    >>> import tempfile; from experiments.data.partition import dirichlet
    >>> y, file = torch.arange(60) % 5, tempfile.mkdtemp() + "/split.json"
    >>> save(dirichlet(y, 4, 0.3), file)
    >>> all(map(torch.equal, load(y, 4, path=file), dirichlet(y, 4, 0.3)))
    True
    """
    y = torch.from_numpy(checked(labels, n, 0)[0])
    try:
        data = json.loads(decode(existing(path))[0])
        parts = tuple(torch.tensor(part) for part in data["workers"])
        if any(part.ndim != 1 for part in parts):
            raise ValueError("a worker has a list of sample numbers")
        count, digest = data.get("samples", len(y)), data.get("labels", _digest(y))
    except (ValueError, TypeError, KeyError, AttributeError, RuntimeError, OverflowError) as error:
        raise ValueError(
            f'{path} is no partition ({type(error).__name__}: {error}). It is JSON, {{"workers": [[0, 4], [1]]}}. Write it anew.'
        ) from None
    if count != len(y) or digest != _digest(y):
        raise ValueError(
            f"{path} splits other data: {count} samples, and here are {len(y)}, or other labels. Sample numbers are of one set. "
            "Use the same data and split_seed, or write the partition anew."
        )
    return Partition(parts, y, f"from {path}")


def _digest(labels: Tensor) -> str:
    return hashlib.blake2b(labels.to(torch.int64).contiguous().numpy().tobytes(), digest_size=8).hexdigest()
