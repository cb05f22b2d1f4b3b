"""Fashion-MNIST (Xiao et al. 2017, arXiv 1708.07747): 60,000 + 10,000 grey images of 28×28, 10 classes, in IDX files."""

import gzip
import math
import os
import struct
import zlib
from collections.abc import Callable, Sequence
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn

from experiments.data import models
from experiments.data.augment import preprocessing
from experiments.data.own_model import maker
from experiments.data.partition import iid
from experiments.data.tasks.supervised import Supervised

DEBIAN = Path("/usr/share/datasets/fashion-mnist")


def read_idx(path: Path) -> Tensor:
    """A uint8 tensor from an IDX file, plain or gzipped.

    The format is: two zero bytes, 0x08 for uint8, the number of dimensions, their sizes as big-endian uint32, then the data.
    Raises ValueError for anything else, and for a file whose length does not fit its header.
    """
    data = path.read_bytes()
    if path.suffix == ".gz":
        try:
            data = gzip.decompress(data)
        except (EOFError, OSError, zlib.error) as error:
            raise ValueError(f"{path} is no whole gzip file ({error}). Download it again.") from error
    if len(data) < 4 or data[:3] != b"\0\0\x08" or len(data) < 4 + 4 * data[3]:
        raise ValueError(
            f"{path} begins with {data[:4].hex()}. An IDX file of bytes begins with 000008. Download it again."
        )
    shape = struct.unpack_from(f">{data[3]}I", data, 4)
    begin = 4 + 4 * data[3]
    if len(data) - begin != math.prod(shape):
        raise ValueError(
            f"{path} holds {len(data) - begin} bytes where its header {shape} asks for {math.prod(shape)}. Download "
            "it again."
        )
    return torch.from_numpy(np.frombuffer(data, np.uint8, offset=begin).reshape(shape).copy())


def folder() -> Path:
    """The folder of the files: $GOSSIP_DATA/fashion-mnist, $GOSSIP_DATA itself, or that of the Debian package.

    Raises FileNotFoundError with the remedy if there is none.
    """
    folders = [DEBIAN]
    if data := os.environ.get("GOSSIP_DATA"):
        folders = [Path(data).expanduser() / "fashion-mnist", Path(data).expanduser(), *folders]
    for path in folders:
        if any(path.glob("train-images-idx3-ubyte*")):
            return path
    raise FileNotFoundError(
        f"Fashion-MNIST is in none of {', '.join(map(str, folders))}. Run `make data` (as root: `apt-get install "
        "dataset-fashion-mnist`), or set GOSSIP_DATA to a folder that holds train-images-idx3-ubyte.gz and its three "
        "companions."
    )


def load() -> tuple[tuple[Tensor, Tensor], tuple[Tensor, Tensor]]:
    """(inputs (60000, 784) uint8, targets (60000,)), and the same for the 10,000 test samples."""
    path = folder()

    def read(name: str) -> Tensor:
        plain = path / name
        return read_idx(plain if plain.exists() else path / f"{name}.gz")

    def both(name: str) -> tuple[Tensor, Tensor]:
        return read(f"{name}-images-idx3-ubyte").flatten(1), read(f"{name}-labels-idx1-ubyte").long()

    return both("train"), both("t10k")


def fashion(
    n: int,
    partition: Callable[..., Sequence[Tensor]] = iid,
    model: Callable[..., nn.Module] | str = models.mlp,
    batch: int | None = 32,
    seed: int = 0,
    test_samples: int | None = None,
    dtype: str = "float32",
    device: str = "cpu",
    *,
    standardise: bool = False,
    augment: bool = False,
) -> Supervised:
    """The task: `model(inputs=784, classes=10)`, pixels in [0, 1]. Images stay uint8 (47 MB per process) until they are in a
    batch.

    `test_samples` uses only so many of the 10,000 test samples, the first ones (they are in random order). On all of them a CNN
    takes 1.6 s per worker on one core.
    """
    train, test = load()
    test = (test[0][:test_samples], test[1][:test_samples])
    make = maker(model, (784,), 10)
    pixels = preprocessing(train[0].view(-1, 1, 28, 28), standardise, augment)
    return Supervised(make, train, test, partition, n, batch, seed, **pixels, dtype=dtype, device=device)
