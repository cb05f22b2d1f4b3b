"""Saves and loads a partition, so that others train on the same split: {"samples": N, "workers": [[0, 4, …], …]}."""

import ast
import hashlib
import json
import warnings
from collections.abc import Collection
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from experiments.data.files.paths import existing
from experiments.data.files.token_files import natural
from experiments.data.partition import Partition, checked
from experiments.data.traits import NO_HEADER
from gossip.utils.caveat import Caveat
from graphs.delimited import decode


def save(partition: Partition, path: str | Path) -> None:
    """Write each worker's sample indices as JSON, with a hash of the labels by which `load` recognises the data."""
    workers = [part.tolist() for part in partition]
    data = {"samples": len(partition.labels), "labels": _digest(partition.labels), "workers": workers}
    Path(path).write_text(json.dumps(data) + "\n", encoding="utf-8")


def load(
    labels: Tensor,
    n: int,
    seed: int = 0,
    *,
    path: str,
    relabelled: bool = False,
    hint: str = "",
    encoding: str | None = None,
) -> Partition:
    """Load a partition from a file, for partition=file. `seed` has no effect, and the hash of the labels is optional.

    The file may also map each client to its sample indices, in JSON or as a Python dict: {"0": [0, 4], "1": [1, 5]}. Worker i is
    the i-th client in numeric order. With `relabelled`, a stored run may have read other labels from the same data, so that
    another hash only causes a warning. `hint` is added to the error for other data.

    >>> import tempfile; from experiments.data.partition import dirichlet
    >>> y, file = torch.arange(60) % 5, tempfile.mkdtemp() + "/split.json"
    >>> save(dirichlet(y, 4, 0.3), file)
    >>> all(map(torch.equal, load(y, 4, path=file), dirichlet(y, 4, 0.3)))
    True
    """
    y = torch.from_numpy(checked(labels, n, 0)[0])
    try:
        data = _parse(decode(existing(path), encoding, "+partition.")[0])
        parts = tuple(torch.tensor(part) for part in data["workers"])
        if not parts or any(part.ndim != 1 for part in parts):
            raise ValueError("each worker must have a list of sample indices")
        count = data.get("samples", len(y))
        digest = data.get("labels", _digest(y))
    except (ValueError, TypeError, KeyError, AttributeError, RuntimeError, OverflowError, MemoryError) as error:
        raise ValueError(
            f"{path} is not a valid partition ({type(error).__name__}: {error}). "
            'Expected JSON such as {"workers": [[0, 4], [1]]} or {"0": [0, 4], "1": [1]}.'
        ) from None
    if relabelled and count == len(y) and digest != _digest(y):
        warnings.warn(
            Caveat(
                f"{path} was saved for other labels. They may have been misread under this collate_fn, so the partition "
                "may lack the skew that it was saved with. It is used as it is. To get that skew, save the partition again.",
                "the partition may lack the skew that it was saved with",
            ),
            stacklevel=2,
        )
    elif count != len(y) or digest != _digest(y):
        raise ValueError(
            f"{path} was saved for different data: the labels or the number of samples differ ({count} in the file, "
            f"{len(y)} here). Use the same data and split_seed, or save the partition again. {hint}".rstrip()
        )
    return Partition(parts, y, f"from {path}")


def with_traits(run: dict[str, Any], traits: Collection[str]) -> dict[str, Any]:
    """Return a task's options, with a hint for `load` if the `traits` of its data may explain why a stored partition differs."""
    if NO_HEADER not in traits or getattr(run.get("partition"), "func", None) is not load:
        return run
    hint = "The table's first row is read as data. If the partition took it for a header, set task.header=true."
    return run | {"partition": partial(run["partition"], hint=hint)}


def _parse(text: str) -> dict[str, Any]:
    """Parse the text of a partition file, and convert it to the form that `save` writes."""
    try:
        data = json.loads(text)
    except json.JSONDecodeError as error:
        try:
            data = ast.literal_eval(text.strip())  # it runs no code
        except ValueError, SyntaxError:
            raise error from None
    if not isinstance(data, dict) or "workers" not in data:
        data = {"workers": data}
    workers = data["workers"]
    if isinstance(workers, dict):
        workers = [workers[client] for client in sorted(workers, key=lambda client: natural(str(client)))]
    return data | {"workers": [sorted(part) if isinstance(part, set) else part for part in workers]}


def _digest(labels: Tensor) -> str:
    return hashlib.blake2b(labels.to(torch.int64).contiguous().numpy().tobytes(), digest_size=8).hexdigest()
