"""A user's arrays, task=arrays: an .npz file with x and y, or with x_train, y_train, x_test and y_test."""

import zlib
from typing import Any
from zipfile import BadZipFile

import numpy as np
import torch

from experiments.data.files.paths import existing
from experiments.data.supervised import samples
from experiments.data.supervised.task import Supervised

WHOLE = ("x", "y")
SPLIT = ("x_train", "y_train", "x_test", "y_test")


def arrays(path: str, kind: str = "auto", test: float = 0.2, split_seed: int = 0, **run: Any) -> Supervised:
    """Create a task from an .npz file, such as one written by `numpy.savez("data.npz", x=x, y=y)`.

    Inputs (N, …) are used unchanged, except that uint8 inputs are treated as pixels and divided by 255. If the file has only
    x and y, `test` is the fraction of samples to hold out.
    """
    file = existing(path)
    try:
        with open(file, "rb") as opened:  # numpy itself would leave a damaged file open
            if not opened.read(6).startswith((b"PK", b"\x93NUMPY")):  # numpy would take any other file for a pickle
                raise ValueError("it is not an .npz file")
            opened.seek(0)
            archive = np.load(opened, allow_pickle=False)
            if not isinstance(archive, np.lib.npyio.NpzFile):
                raise ValueError("it is a single array")
            data = {name.lower(): archive[name] for name in archive.files}
        if single := [name for name, array in data.items() if not array.ndim]:
            raise ValueError(f"{single[0]} is a single number")
    except (ValueError, OSError, EOFError, MemoryError, BadZipFile, zlib.error) as error:
        raise ValueError(
            f"{path} cannot be read ({error}). task=arrays needs an .npz file of numeric arrays, as written by "
            "numpy.savez('data.npz', x=x, y=y)."
        ) from None
    names = WHOLE if data.keys().isdisjoint(SPLIT) else SPLIT
    if missing := [name for name in names if name not in data]:
        raise ValueError(
            f"{path} has no {', '.join(missing)}. It has {', '.join(data) or 'nothing'}. Name the arrays {', '.join(WHOLE)}, or "
            f"{', '.join(SPLIT)}."
        )
    if non_numeric := [name for name in names if name[0] == "x" and data[name].dtype.kind not in "biuf"]:
        raise ValueError(
            f"{non_numeric[0]} of {path} must hold real numbers, got dtype {data[non_numeric[0]].dtype}. For text, use task=csv."
        )
    x = [data[name] for name in names if name[0] == "x"]
    y = [data[name] for name in names if name[0] == "y"]
    for a, b in zip(x, y):
        if len(a) != len(b):
            raise ValueError(f"{path} has {len(a)} inputs and {len(b)} targets, but needs one target per input")
    if len({a.shape[1:] for a in x}) > 1:
        raise ValueError(
            f"{path}: the samples of x_train and x_test must have the same shape, got {x[0].shape[1:]} and {x[1].shape[1:]}"
        )
    targets = samples.targets(np.concatenate(y), "y", kind)
    if len(x) == 1:
        is_test = samples.held_out(targets, test, split_seed)
    else:
        is_test = np.repeat([False, True], [len(a) for a in x])
    inputs = np.concatenate(x)
    if inputs.ndim == 1:
        inputs = inputs[:, None]
    about = f"{path}: {len(inputs)} samples of the shape {inputs.shape[1:]}; {targets.description}\n"
    about += samples.describe_split(targets, is_test, None if len(x) == 1 else "which are x_test and y_test")
    scale = samples.scale(x[0], x[-1])
    return samples.split(torch.as_tensor(inputs), targets, is_test, about=about, scale=scale).task(**run)
