"""Writes and reads the zip format of `torch.save` in chunks, so that a file can be larger than the memory of a process."""

import hashlib
import os
import pickle
import struct
import sys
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

_LARGE = ("leaves", "workers", "optimizers")  # the fields of a table that stay on disk
_ALIGNMENT = 64  # of tensors in the file, for torch.load(mmap=True)
_HEADER = 30 + 20 + 4  # bytes of a zip entry's header, of its zip64 field, and of the start of the padding field


class _Storage(NamedTuple):
    """What the pickle of a torch file holds in place of a tensor's bytes."""

    tag: str
    kind: type
    key: str
    device: str
    nbytes: int


class _Pickler(pickle.Pickler):
    """Pickles lazy tensors as torch pickles ordinary ones; `keys` names their entries in the file."""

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
    """Write a table with its seal. Each lazy tensor is fetched once, in the order of the table."""
    lazy: list[LazyTensor] = []
    map_tensors(lazy.append, table, lambda value: isinstance(value, LazyTensor))
    if not lazy:
        torch.save(table | {"seal": compute_seal(table)}, file)
        return
    keys: dict[LazyTensor, str] = {}

    def store(tensor: Tensor | LazyTensor) -> LazyTensor:
        source = stored = replace(LazyTensor.of(tensor))
        keys[stored] = str(len(keys))
        if not source.is_contiguous():  # a digest takes the values in another order than the file
            source = LazyTensor.of(source.load())
        entry, checksum = zipfile.ZipInfo(f"archive/data/{keys[stored]}"), hashlib.sha256()
        padding = -(file.tell() + _HEADER + len(entry.filename)) % _ALIGNMENT
        entry.extra = struct.pack("<2sH", b"FB", padding) + bytes(padding)
        with archive.open(entry, "w", force_zip64=True) as out:
            for chunk in source.chunks():
                out.write(data := chunk.numpy().data)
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
    """The content of a file, read in torch's safe mode. With `lazy`, the rows and the workers' tensors stay on disk."""
    opened = _identify_file(path.stat())
    with zipfile.ZipFile(path) as archive:
        was_streamed = archive.namelist()[:1] == ["archive/version"]  # by `dump`; other files were in memory as a whole
        lazy = lazy and was_streamed
        if not lazy and (damaged := archive.testzip()):  # which torch does not check; a large file is left to its seal
            raise CheckpointError(f"the checksum of its part {damaged} is wrong")

    def read(start: int, stop: int) -> Tensor:
        data = allocate_chunk(stop - start)
        with path.open("rb") as file:
            file.seek(start)
            if _identify_file(os.fstat(file.fileno())) != opened or file.readinto(data.numpy().data) != len(data):
                raise CheckpointError(f"{path} changed while it was read. Read a copy, or try again.")
        return data

    def locate(tensor: Tensor) -> LazyTensor:
        strides = compute_contiguous_strides(tensor.shape) if tensor.is_contiguous() else tensor.stride()
        return LazyTensor.at(read, _get_file_offset(tensor), tensor.shape, strides, tensor.dtype)

    if lazy:
        table, tensors = torch.load(path, map_location="meta", weights_only=True), []
        map_tensors(tensors.append, table)
        if all(_get_file_offset(tensor) is not None and is_dense(tensor) for tensor in tensors):
            table = map_tensors(locate, table)
            table = {key: value if key in _LARGE else load_tensors(value) for key, value in table.items()}
            return map_tensors(lambda tensor: tensor if tensor.ndim else load_tensors(tensor), table)
    return torch.load(path, map_location="cpu", weights_only=True)


def _get_file_offset(tensor: Tensor) -> Any:
    """The place of a meta tensor in its file, see "Layout Control" in torch's serialization notes; None if torch lacks it."""
    return getattr(tensor.untyped_storage(), "_checkpoint_offset", None)


def _identify_file(status: os.stat_result) -> tuple[int, int, int]:
    return status.st_ino, status.st_size, status.st_mtime_ns
