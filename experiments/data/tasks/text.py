"""Prediction of the next character, task=text: of any text file in UTF-8, or of a folder of them."""

import math
import sys
import warnings
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from experiments.data.own_model import maker
from experiments.data.partition import iid
from experiments.data.paths import existing
from experiments.data.supervised.losses import accuracy, same
from experiments.data.supervised.task import Supervised
from experiments.data.text_files import list_names, read_pieces, sort_into_splits
from experiments.data.transformer import GPT
from graphs.delimited.decoding import OPENERS


def text(path: str, **run: Any) -> Supervised:
    """The task for a file, or for all files in a folder except hidden ones. The column `file` has their relative paths."""
    root, files = Path(path).expanduser(), text_files(path)
    names = [file.relative_to(root).as_posix() if file != root else file.name for file in files]
    with warnings.catch_warnings(action="ignore"):  # its advice is for token files
        splits = sort_into_splits(files, root) if root.is_dir() else {"val": [], "test": []}
    if held := splits["val"] + splits["test"]:
        warnings.warn(
            f"task=text trains on {list_names(held)}, too, and tests on the end of each file. Take them out of the folder.",
            stacklevel=2,
        )
    return next_character([read(file) for file in files], {"file": names}, path, **run)


def text_files(path: str) -> list[Path]:
    """A file itself, or all files in a folder except hidden ones."""
    root = Path(path).expanduser()
    if not root.is_dir():
        return [existing(root)]
    inside = ((file, file.relative_to(root).parts) for file in sorted(root.rglob("*")))
    files = [file for file, parts in inside if file.is_file() and not any(p.startswith(".") for p in parts)]
    if not files:
        raise ValueError(f"{path} has no files. A folder's files are read as text. Put some there.")
    return files


def read(path: Path) -> str:
    """The text of a file, which may be compressed."""
    if path.suffix.lower() in OPENERS:
        return "".join(read_pieces(existing(path), 1 << 20))
    try:
        return existing(path).read_text("utf-8-sig")
    except UnicodeDecodeError as error:
        raise ValueError(
            f"{path} is no text in UTF-8 (byte {error.start} is {error.object[error.start]:#x}). All files are read as such. "
            "Convert it, or take it away."
        ) from None


def next_character(
    texts: Sequence[str],
    columns: Mapping[str, Sequence[str]],
    about: str,
    n: int,
    partition: Callable[..., Sequence[Tensor]] = iid,
    model: Callable[..., nn.Module] | str = GPT,
    *,
    context: int = 64,
    test: float = 0.1,
    test_samples: int | None = 256,
    **run: Any,
) -> Supervised:
    """The task for several texts.

    Args:
        columns: {name: one value for each text}, for partition=by_column.
        context: T, how many characters the model sees. A sample is T characters, and its targets are the next one after each.
        test: the share of each text that is for tests, at its end.
        test_samples: use only so many test samples, spread evenly over all; None: use all.
        run: batch, seed, dtype and device, see `Supervised`.

    Fewer than T + 1 characters at the end of a text are left out.
    """
    if context < 1 or not 0 < test < 1 or (test_samples is not None and test_samples < 1):
        raise ValueError(
            f"task.context={context}, task.test={test}, task.test_samples={test_samples}. The context has a character or "
            "more, the test a share between 0 and 1, and one sample or more. Use 64, 0.1 and 256."
        )
    letters, samples, counts = _cut(texts, context)
    tested = np.rint(test * counts).astype(int)
    size = f"{about}: {sum(map(len, texts))} characters in {len(texts)} texts"
    if not tested.sum():
        raise ValueError(
            f"{size} give {len(samples)} samples of task.context={context}, and none to test. A text needs "
            f"{int(0.5 / test) + 1} samples for one to be tested. Use longer texts, or a smaller context."
        )
    owner = np.repeat(np.arange(len(texts)), counts)
    is_test = torch.from_numpy(np.arange(len(owner)) >= (counts.cumsum() - tested)[owner])
    train, tests = samples[~is_test], samples[is_test]
    if test_samples is not None and test_samples < len(tests):
        tests = tests[torch.arange(test_samples) * len(tests) // test_samples]
    owner = owner[~is_test.numpy()]
    # the label is the text, or for a single text its tenth part
    labels = owner if len(texts) > 1 else np.arange(len(owner)) * 10 // len(owner)
    short = f"{int((counts == 0).sum())} texts of at most {context} characters are left out"
    return Supervised(
        maker(model, (context,), len(letters), context=context, vocabulary=len(letters)),
        (train[:, :-1], train[:, 1:]),
        (tests[:, :-1], tests[:, 1:]),
        partition,
        n,
        loss=entropy,
        metrics={"bits_per_character": (entropy, lambda nats: nats / math.log(2)), "accuracy": (accuracy, same)},
        labels=torch.from_numpy(labels),
        columns={name: np.array(values)[owner] for name, values in columns.items()},
        about=f"{size}, {len(letters)} different ones; {short}\nlanguage model of characters, tested on the end of each text",
        context=context,
        **run,
    )


def _cut(texts: Sequence[str], context: int) -> tuple[np.ndarray, Tensor, np.ndarray]:
    """The letters, (N, T + 1) samples as numbers of letters, and the number of samples of each text.

    A sample begins with the last character of the one before, so that every character is a target once.
    """
    points = [np.frombuffer(t.encode("utf-32-le"), np.uint32) for t in texts]
    occurs = np.zeros(sys.maxunicode + 1, bool)
    for p in points:
        occurs[p] = True
    letters = np.flatnonzero(occurs)
    dtype = np.uint8 if len(letters) <= 256 else np.int32
    number = np.zeros(len(occurs), dtype)  # of each letter, by its code point
    number[letters] = np.arange(len(letters))
    samples = [
        np.lib.stride_tricks.sliding_window_view(number.take(p), context + 1)[::context]
        if len(p) > context
        else np.empty((0, context + 1), dtype)
        for p in points
    ]
    return letters, torch.from_numpy(np.concatenate(samples)), np.array([len(s) for s in samples])


def entropy(outputs: Tensor, targets: Tensor) -> Tensor:
    """Cross-entropy in nats, the mean over all characters: outputs (b, T, C), targets (b, T)."""
    return functional.cross_entropy(outputs.flatten(0, -2), targets.flatten())
