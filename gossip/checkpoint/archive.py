"""Writes and reads the zip format of `torch.save` in chunks, so that a file can be larger than the memory of a process."""

import hashlib
import os
import pickle
import struct
import sys
import warnings
import zipfile
from collections import OrderedDict
from dataclasses import replace
from pathlib import Path
from typing import IO, Any, NamedTuple

import torch
from torch import Tensor

from gossip.checkpoint.lazy import (
    LazyTensor,
    allocate_chunk,
    compute_contiguous_strides,
    is_dense,
    load_tensors,
    map_tensors,
)
from gossip.checkpoint.schema import CheckpointError, compute_seal, hash_tensor

_LARGE = ("leaves", "workers", "optimizers")  # the checkpoint fields that a lazy load leaves on disk
_ALIGNMENT = 64  # of tensors in the file, for torch.load(mmap=True)
_HEADER = 30 + 20 + 4  # bytes of a zip entry's header, of its zip64 field, and of the start of the padding field


class _Storage(NamedTuple):
    """The reference that the pickle of a torch file holds in place of a tensor's bytes."""

    tag: str
    kind: type
    key: str
    device: str
    nbytes: int


class _Pickler(pickle.Pickler):
    """Pickles lazy tensors as torch pickles ordinary ones. `keys` maps each lazy tensor to its entry in the zip file."""

    keys: dict[LazyTensor, str]

    def persistent_id(self, obj: Any) -> Any:
        return tuple(obj) if isinstance(obj, _Storage) else None

    def reducer_override(self, obj: Any) -> Any:
        if not isinstance(obj, LazyTensor):
            return NotImplemented
        storage = _Storage("storage", torch.UntypedStorage, self.keys[obj], "cpu", obj.nbytes)
        rebuild = torch._utils._rebuild_tensor_v3  # this name is part of the file format
        return rebuild, (storage, 0, obj.shape, obj.strides, False, OrderedDict(), obj.dtype)


def dump(table: dict[str, Any], file: IO[bytes]) -> None:
    """Write a checkpoint dictionary and its checksums to a file. Each lazy tensor is read once, in the dictionary's order."""
    lazy: list[LazyTensor] = []
    map_tensors(lazy.append, table, lambda value: isinstance(value, LazyTensor))
    if not lazy:
        torch.save(table | {"seal": compute_seal(table)}, file)
        return
    keys: dict[LazyTensor, str] = {}

    def store(tensor: Tensor | LazyTensor) -> LazyTensor:
        stored = replace(LazyTensor.of(tensor))
        source = stored
        keys[stored] = str(len(keys))
        if not source.is_contiguous():
            # It is read twice: in memory order for the file, and in row-major order for the hash.
            source = LazyTensor.of(source.load())
        entry = zipfile.ZipInfo(f"archive/data/{keys[stored]}")
        checksum = hashlib.sha256()
        padding = -(file.tell() + _HEADER + len(entry.filename)) % _ALIGNMENT
        entry.extra = struct.pack("<2sH", b"FB", padding) + bytes(padding)
        with archive.open(entry, "w", force_zip64=True) as out:
            for chunk in source.chunks():
                data = chunk.numpy().data
                out.write(data)
                checksum.update(data)
        stored.digest = checksum.hexdigest() if source is stored else hash_tensor(source)
        return stored

    with zipfile.ZipFile(file, "w") as archive:
        archive.writestr("archive/version", "3\n")
        archive.writestr("archive/byteorder", sys.byteorder)
        table = map_tensors(store, table)
        with archive.open("archive/data.pkl", "w") as out:
            pickler = _Pickler(out, protocol=2)
            pickler.keys = keys
            pickler.dump(table | {"seal": compute_seal(table)})


def load(path: Path, lazy: bool) -> Any:
    """Load a file with `weights_only=True`. With `lazy`, the workers' tensors stay on disk until they are used."""
    identity = _identify_file(path.stat())
    with zipfile.ZipFile(path) as archive:
        # Only `dump` writes this entry first. Other files were in memory as a whole when they were saved.
        was_streamed = archive.namelist()[:1] == ["archive/version"]
        lazy = lazy and was_streamed
        # torch does not check the zip checksums. A lazy load relies on the checkpoint's own checksums instead.
        if not lazy and (damaged := archive.testzip()):
            raise CheckpointError(f"the checksum of its part {damaged} is wrong")

    def read(start: int, stop: int) -> Tensor:
        data = allocate_chunk(stop - start)
        with path.open("rb") as file:
            file.seek(start)
            if _identify_file(os.fstat(file.fileno())) != identity or file.readinto(data.numpy().data) != len(data):
                raise CheckpointError(f"{path} changed while it was read. Read a copy, or try again.")
        return data

    def to_lazy(tensor: Tensor) -> LazyTensor:
        strides = compute_contiguous_strides(tensor.shape) if tensor.is_contiguous() else tensor.stride()
        return LazyTensor.at(read, _get_file_offset(tensor), tensor.shape, strides, tensor.dtype)

    if lazy:
        table = _load_on("meta", path)
        tensors = []
        map_tensors(tensors.append, table)
        if all(_get_file_offset(tensor) is not None and is_dense(tensor) for tensor in tensors):
            table = map_tensors(to_lazy, table)
            table = {key: value if key in _LARGE else load_tensors(value) for key, value in table.items()}
            return map_tensors(lambda tensor: tensor if tensor.ndim else load_tensors(tensor), table)
    return _load_on("cpu", path)


def _load_on(device: str, path: Path) -> Any:
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Validating sparse tensor invariants")  # torch announces each such check
        return torch.load(path, map_location=device, weights_only=True)


def _get_file_offset(tensor: Tensor) -> Any:
    """Return the byte offset of a meta tensor's data in its file, or None if torch does not record it.

    See "Layout Control" in torch's serialization notes.
    """
    return getattr(tensor.untyped_storage(), "_checkpoint_offset", None)


def _identify_file(status: os.stat_result) -> tuple[int, int, int]:
    return status.st_ino, status.st_size, status.st_mtime_ns
