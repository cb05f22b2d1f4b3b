"""Checks of checkpoints: all fields are there and possible, and nothing has changed since they were saved."""

import hashlib
from collections.abc import Callable, Container, Generator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from gossip.checkpoint.lazy import LazyTensor

DIGESTED = 1 << 16  # the numbers of a tensor that go into a digest, so that a large pretrained model costs no time


class CheckpointError(ValueError):
    """A file is not a checkpoint, is damaged, or belongs to another run. The message names the field and both values."""


def drop_former_scratch(saved: Mapping[str, Any], needed: Container[str]) -> dict[str, Any]:
    """Saved leaves without r, if the state does not need it: former versions also saved CHOCO's temporary x − x̂."""
    return {name: leaf for name, leaf in saved.items() if name not in ("r", "state.r") or name in needed}


@contextmanager
def explain_load_errors(what: str) -> Generator[None]:
    """In this context, errors become a `CheckpointError` that says that `what` cannot be loaded.

    >>> with explain_load_errors("opt"):  # doctest: +ELLIPSIS
    ...     {}["lr"]
    Traceback (most recent call last):
    gossip.checkpoint.schema.CheckpointError: The checkpoint's opt cannot be loaded (KeyError: 'lr'). ...
    """
    try:
        yield
    except CheckpointError:
        raise
    except (ArithmeticError, AssertionError, AttributeError, LookupError, RuntimeError, TypeError, ValueError) as error:
        raise CheckpointError(
            f"The checkpoint's {what} cannot be loaded ({type(error).__name__}: {error}). It must be of the same run. Resume "
            "from another file."
        ) from error


def compute_seal(value: Any, name: str = "") -> dict[str, str]:
    """A short text for each field of a table, by its dotted name: the value itself if it is small, else a digest.

    >>> compute_seal({"n": 4, "meter": {"bits": [1, 2]}})
    {'n': '4', 'meter.bits': '[1, 2]'}
    >>> compute_seal({"x": torch.zeros(2, 3)})
    {'x': 'float32 (2, 3) 9d908ecfb6b2'}
    """
    if isinstance(value, dict) and value:
        return {k: v for key, part in value.items() for k, v in compute_seal(part, _join_name(name, key)).items()}
    if isinstance(value, list | tuple) and any(
        isinstance(part, dict | list | tuple | Tensor | LazyTensor) for part in value
    ):
        return {k: v for i, part in enumerate(value) for k, v in compute_seal(part, _join_name(name, i)).items()}
    if isinstance(value, Tensor | LazyTensor):
        return {name: f"{_describe_tensor(value)} {hash_tensor(value)[:12]}"}
    text = repr(value)
    return {
        name: text if len(text) < 60 else f"{type(value).__name__} {hashlib.sha256(text.encode()).hexdigest()[:12]}"
    }


def digest_beginning(parameter: Tensor) -> str:
    """The dtype, the size and a hash of a parameter's first values, which takes no time even for a large pretrained model."""
    return compute_seal(parameter.data.reshape(-1)[:DIGESTED])[""]


def hash_tensor(tensor: Tensor | LazyTensor) -> str:
    """The SHA-256 of a tensor's values in row-major order."""
    lazy = LazyTensor.of(tensor)
    if lazy.digest is None:
        checksum = hashlib.sha256()
        contiguous = lazy if lazy.is_contiguous() else LazyTensor.of(lazy.load().contiguous())
        for chunk in contiguous.chunks():
            checksum.update(chunk.clone().numpy().data)  # numpy() would forbid resizing the tensor from then on
        lazy.digest = checksum.hexdigest()
    return lazy.digest


def refuse_unless_sealed(table: dict[str, Any], path: object) -> None:
    """Raise `CheckpointError` unless a table agrees with the `seal` that was saved in it."""
    saved = table.pop("seal", None)
    if not isinstance(saved, dict):
        raise CheckpointError(f"{path} has no seal. Every checkpoint is saved with one. Resume from another file.")
    current = compute_seal(table)
    for name in current | saved:
        if current.get(name) != saved.get(name):
            raise CheckpointError(
                f"{path} was changed after it was saved: {name} is {current.get(name, 'missing')}, and was "
                f"{saved.get(name, 'missing')}. Resume from another file."
            )


def refuse_malformed(table: Mapping[str, Any], **more: Callable[[Any], bool]) -> None:
    """Raise `CheckpointError` unless a table of workers' rows has every field, with a possible value.

    Args:
        more: other required fields: name → whether a value is valid.

    >>> refuse_malformed({"n": -4})  # doctest: +ELLIPSIS
    Traceback (most recent call last):
    gossip.checkpoint.schema.CheckpointError: The checkpoint has n=-4. It must be a whole number of at least 1. ...
    """
    n = table.get("n")
    fields: dict[str, tuple[Callable[[Any], bool], str]] = {
        "n": (lambda v: _is_whole(v, 1), "a whole number of at least 1"),
        "round": (_is_whole, "a whole number of at least 0"),
        "leaves": (lambda v: _is_dict_of(v, Tensor | LazyTensor), "tensors by name"),
        "plain": (
            lambda v: _is_dict_of(v, dict) and all("kind" in options for options in v.values()),
            "optimizers' options by name",
        ),
        "meter": (lambda v: _is_meter(v, n), "non-negative counts of the messages between its workers"),
    }
    fields |= {name: (is_valid, "a valid value of this field") for name, is_valid in more.items()}
    for name, (is_valid, rule) in fields.items():
        if name not in table or not is_valid(table[name]):
            description = f"{name}={_abbreviate(table[name])}" if name in table else f"no {name}"
            raise CheckpointError(f"The checkpoint has {description}. It must be {rule}. Resume from another file.")
    rows = table.get("rows", range(table["n"]))  # a part has only some
    for name, leaf in table["leaves"].items():
        if leaf.ndim and len(leaf) != len(rows):
            raise CheckpointError(
                f"The checkpoint has {len(leaf)} rows of {name}, and n={n}. There must be a row for each worker. Resume from "
                "another file."
            )
        holds_models = name.rpartition(".")[2] == "x" and leaf.ndim and leaf.dtype.is_floating_point
        if not holds_models:
            continue
        bad = next((row for row, x in zip(rows, leaf) if not _is_finite(x)), None)
        if bad is not None:
            raise CheckpointError(
                f"The checkpoint has NaN or an infinity in {name} of worker {bad}. Such a run cannot go on. Resume from a former "
                "file."
            )


def _is_finite(x: Tensor) -> bool:
    return not x.numel() or all(bound.isfinite() for bound in x.aminmax())


def _is_meter(meter: Any, n: Any) -> bool:
    if not isinstance(meter, dict) or not {"codes", "counts", "wire_bytes"} <= meter.keys():
        return False
    codes, counts, wire_bytes = meter["codes"], meter["counts"], meter["wire_bytes"]
    integers = all(isinstance(t, Tensor) and t.dtype == torch.int64 for t in (codes, counts)) and _is_whole(wire_bytes)
    return (
        integers
        and codes.ndim == 1
        and counts.shape == (2, len(codes))
        and _are_below(codes, n * n)
        and bool((counts >= 0).all())
    )


def _are_below(codes: Tensor, end: int) -> bool:
    return bool(((codes >= 0) & (codes < end)).all())


def _is_whole(value: Any, least: int = 0) -> bool:
    return type(value) is int and least <= value < 2**62


def _is_dict_of(value: Any, class_: Any) -> bool:
    return isinstance(value, dict) and all(isinstance(k, str) and isinstance(v, class_) for k, v in value.items())


def _join_name(name: str, key: object) -> str:
    text = key if isinstance(key, str) else repr(key)
    return f"{name}.{text}" if name else text


def _describe_tensor(value: Tensor | LazyTensor) -> str:
    return f"{str(value.dtype).removeprefix('torch.')} {tuple(value.shape)}"


def _abbreviate(value: Any) -> str:
    text = _describe_tensor(value) if isinstance(value, Tensor) else repr(value)
    return text if len(text) < 60 else f"{text[:57]}..."
