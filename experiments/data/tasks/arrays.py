"""A user's arrays, task=arrays: an .npz file with x and y, or with x_train, y_train, x_test and y_test."""

import zlib
from typing import Any
from zipfile import BadZipFile

import numpy as np
import torch

from experiments.data import samples
from experiments.data.paths import existing
from experiments.data.supervised.task import Supervised

WHOLE, SPLIT = ("x", "y"), ("x_train", "y_train", "x_test", "y_test")


def arrays(path: str, kind: str = "auto", test: float = 0.2, split_seed: int = 0, **run: Any) -> Supervised:
    """The task. Inputs (N, …) are used unchanged, but bytes are pixels and divided by 255. With x and y, `test` is the share of
    test samples.

    `numpy.savez("data.npz", x=x, y=y)` writes such a file.
    """
    file = existing(path)
    try:
        with open(file, "rb") as opened:  # numpy itself would leave a damaged file open
            if not opened.read(6).startswith((b"PK", b"\x93NUMPY")):  # numpy would take any other file for a pickle
                raise ValueError("it is no .npz file")
            opened.seek(0)
            archive = np.load(opened, allow_pickle=False)
            if not isinstance(archive, np.lib.npyio.NpzFile):
                raise ValueError("it is a single array")
            data = {name.lower(): archive[name] for name in archive.files}
        if single := [name for name, array in data.items() if not array.ndim]:
            raise ValueError(f"{single[0]} is a single number")
    except (ValueError, OSError, EOFError, MemoryError, BadZipFile, zlib.error) as error:
        raise ValueError(
            f"{path} cannot be read ({error}). task=arrays takes an .npz of numbers: numpy.savez('data.npz', x=x, y=y)."
        ) from None
    names = WHOLE if data.keys().isdisjoint(SPLIT) else SPLIT
    if missing := [name for name in names if name not in data]:
        raise ValueError(
            f"{path} has no {', '.join(missing)}. It has {', '.join(data) or 'nothing'}. Name the arrays {', '.join(WHOLE)}, or "
            f"{', '.join(SPLIT)}."
        )
    if wrong := [name for name in names if name[0] == "x" and data[name].dtype.kind not in "biuf"]:
        raise ValueError(
            f"{wrong[0]} of {path} is {data[wrong[0]].dtype}. Models take real numbers. Save numbers; task=csv takes text."
        )
    x, y = ([data[name] for name in names if name[0] == letter] for letter in "xy")
    for a, b in zip(x, y):
        if len(a) != len(b):
            raise ValueError(
                f"{path} has {len(a)} inputs and {len(b)} targets. Each input needs one. Look at how they were saved."
            )
    if len({a.shape[1:] for a in x}) > 1:
        raise ValueError(
            f"{path}: x_train has samples of the shape {x[0].shape[1:]}, x_test of {x[1].shape[1:]}. Both need the same."
        )
    targets = samples.targets(np.concatenate(y), "y", kind)
    given = np.repeat([False, True], [len(a) for a in x])
    tested = samples.held_out(targets, test, split_seed) if len(x) == 1 else given
    inputs = np.concatenate(x)
    inputs = inputs[:, None] if inputs.ndim == 1 else inputs
    about = f"{path}: {len(inputs)} samples of the shape {inputs.shape[1:]}; {targets.description}\n"
    about += samples.describe_split(targets, tested, None if len(x) == 1 else "which are x_test and y_test")
    scale = samples.scale(x[0], x[-1])
    return samples.split(torch.as_tensor(inputs), targets, tested, about=about, scale=scale).task(**run)
