"""Validates checkpoints: all fields are present and valid, and nothing has changed since the checkpoint was saved."""

import hashlib
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from gossip.checkpoint.lazy import LazyTensor

DIGESTED = (
    1 << 16
)  # a digest covers only this many elements of a tensor, so that it is fast for a large pretrained model


class CheckpointError(ValueError):
    """A file is not a checkpoint, is damaged, or belongs to another run. The message names the field and both values."""


@contextmanager
def explain_load_errors(what: str) -> Generator[None]:
    """Turn errors inside the context into a `CheckpointError` that says that `what` cannot be loaded.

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
            f"The checkpoint's {what} cannot be loaded ({type(error).__name__}: {error}). The file may be damaged or from "
            "another run. Resume from another file."
        ) from error


def compute_seal(value: Any, name: str = "") -> dict[str, str]:
    """Compute the checksums (the seal) of a nested value: for each dotted field name, its repr if that is short, else a hash.

    >>> compute_seal({"n": 4, "meter": {"bits": [1, 2]}})
    {'n': '4', 'meter.bits': '[1, 2]'}
    >>> compute_seal({"x": torch.zeros(2, 3)})
    {'x': 'float32 (2, 3) 9d908ecfb6b2'}
    """
    if isinstance(value, dict) and value:
        return {k: v for key, part in value.items() for k, v in compute_seal(part, _join_name(name, key)).items()}
    if isinstance(value, list | tuple) and any(
        issubclass(kind, dict | list | tuple | Tensor | LazyTensor) for kind in set(map(type, value))
    ):
        return {k: v for i, part in enumerate(value) for k, v in compute_seal(part, _join_name(name, i)).items()}
    if isinstance(value, Tensor | LazyTensor):
        return {name: f"{_describe_tensor(value)} {hash_tensor(value)[:12]}"}
    text = repr(value)
    if len(text) < 60:
        return {name: text}
    return {name: f"{type(value).__name__} {hashlib.sha256(text.encode()).hexdigest()[:12]}"}


def digest_beginning(parameter: Tensor) -> str:
    """Return a string with the dtype, the count and a hash of a parameter's first `DIGESTED` elements."""
    return compute_seal(parameter.data.reshape(-1)[:DIGESTED])[""]


def hash_tensor(tensor: Tensor | LazyTensor) -> str:
    """Return the SHA-256 hash of a tensor's values in row-major order."""
    lazy = LazyTensor.of(tensor)
    if lazy.digest is None:
        checksum = hashlib.sha256()
        contiguous = lazy if lazy.is_contiguous() else LazyTensor.of(lazy.load().contiguous())
        for chunk in contiguous.chunks():
            checksum.update(chunk.clone().numpy().data)  # numpy() would forbid resizing the tensor from then on
        lazy.digest = checksum.hexdigest()
    return lazy.digest


def refuse_unless_sealed(table: dict[str, Any], path: object) -> None:
    """Remove the saved checksums (`seal`) from a checkpoint, and raise `CheckpointError` unless its content matches them."""
    saved = table.pop("seal", None)
    if not isinstance(saved, dict):
        raise CheckpointError(
            f"{path} has no seal, the checksums that every checkpoint holds. Resume from another file."
        )
    current = compute_seal(table)
    for name in current | saved:
        if current.get(name) != saved.get(name):
            raise CheckpointError(
                f"{path} was changed after it was saved: {name} is {current.get(name, 'missing')}, and was "
                f"{saved.get(name, 'missing')}. Resume from another file."
            )


def refuse_malformed(table: Mapping[str, Any], **more: Callable[[Any], bool]) -> None:
    """Raise `CheckpointError` unless a checkpoint has all required fields with valid values, and finite models.

    Args:
        more: further required fields, each with a function that returns whether a value is valid.

    >>> refuse_malformed({"n": -4})  # doctest: +ELLIPSIS
    Traceback (most recent call last):
    gossip.checkpoint.schema.CheckpointError: The checkpoint has n=-4. It must be an integer >= 1. ...
    """
    n = table.get("n")
    fields: dict[str, tuple[Callable[[Any], bool], str]] = {
        "n": (lambda v: _is_integer(v, 1), "an integer >= 1"),
        "round": (_is_integer, "an integer >= 0"),
        "leaves": (lambda v: _is_dict_of(v, Tensor | LazyTensor), "a dict of tensors"),
        "plain": (
            lambda v: _is_dict_of(v, dict) and all("kind" in options for options in v.values()),
            "a dict of optimizer options",
        ),
        "meter": (lambda v: _is_meter(v, n), "non-negative counts of the messages between its workers"),
    }
    fields |= {name: (is_valid, "a valid value of this field") for name, is_valid in more.items()}
    for name, (is_valid, rule) in fields.items():
        if name not in table or not is_valid(table[name]):
            description = f"{name}={_abbreviate(table[name])}" if name in table else f"no {name}"
            raise CheckpointError(f"The checkpoint has {description}. It must be {rule}. Resume from another file.")
    rows = table.get("rows", range(table["n"]))  # the part of one process holds only some rows
    for name, leaf in table["leaves"].items():
        if leaf.ndim and len(leaf) != len(rows):
            raise CheckpointError(
                f"The checkpoint has {len(leaf)} rows of {name}, and n={n}. There must be a row for each worker. Resume from "
                "another file."
            )
        holds_models = name.rpartition(".")[2] == "x" and leaf.ndim and leaf.dtype.is_floating_point
        if not holds_models:
            continue
        nonfinite_row = next((row for row, x in zip(rows, leaf) if not _is_finite(x)), None)
        if nonfinite_row is not None:
            raise CheckpointError(
                f"The checkpoint has NaN or an infinity in {name} of worker {nonfinite_row}, so the run cannot continue. "
                "Resume from an earlier checkpoint."
            )


def _is_finite(x: Tensor) -> bool:
    return not x.numel() or all(bound.isfinite() for bound in x.aminmax())


def _is_meter(meter: Any, n: Any) -> bool:
    if not isinstance(meter, dict) or not {"codes", "counts", "wire_bytes"} <= meter.keys():
        return False
    codes = meter["codes"]
    counts = meter["counts"]
    wire_bytes = meter["wire_bytes"]
    integers = all(isinstance(t, Tensor) and t.dtype == torch.int64 for t in (codes, counts)) and _is_integer(
        wire_bytes
    )
    return (
        integers
        and codes.ndim == 1
        and counts.shape == (2, len(codes))
        and _are_in_range(codes, n * n)
        and bool((counts >= 0).all())
    )


def _are_in_range(codes: Tensor, end: int) -> bool:
    return bool(((codes >= 0) & (codes < end)).all())


def _is_integer(value: Any, minimum: int = 0) -> bool:
    return type(value) is int and minimum <= value < 2**62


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
