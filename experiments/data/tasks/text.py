"""Prediction of the next character, task=text: of any text file, or of a folder of them."""

import math
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from experiments.data.files.paths import existing
from experiments.data.files.text_files import choose_held_out, read_pieces, sort_into_splits
from experiments.data.models.factories import maker
from experiments.data.models.transformer import GPT
from experiments.data.partition import iid
from experiments.data.supervised.losses import accuracy, entropy, same
from experiments.data.supervised.task import Supervised
from experiments.data.traits import TEST_FILES
from graphs.delimited.decoding import _COPIES
from graphs.limits import check_memory


def text(path: str, *, encoding: str | None = None, **run: Any) -> Supervised:
    """Create a next-character prediction task from a file, or from all files in a folder except hidden ones.

    Files named val or test are never trained on, see `sort_into_splits`. The former are the test set, or else the latter. The
    column `file` has the relative paths of the training files.
    """
    root = Path(path).expanduser()
    splits = sort_into_splits(text_files(path), root)
    files = splits["train"]
    held, note = choose_held_out(splits)
    names = [file.relative_to(root).as_posix() if file != root else file.name for file in files]
    _check_size(path, sum(file.stat().st_size for file in files + held))
    texts, held_out = ([read(file, encoding) for file in part] for part in (files, held))
    about = f"{path} ({note})" if held else path
    task = next_character(texts, {"file": names}, about, held_out=held_out, **run)
    if held:
        task.add_trait(TEST_FILES)
    return task


def text_files(path: str) -> list[Path]:
    """List all files under a folder except hidden ones. If `path` is a file, list only that."""
    root = Path(path).expanduser()
    if not root.is_dir():
        return [existing(root)]
    inside = ((file, file.relative_to(root).parts) for file in sorted(root.rglob("*")))
    files = [file for file, parts in inside if file.is_file() and not any(p.startswith(".") for p in parts)]
    if not files:
        raise ValueError(f"{path} has no files to read as text")
    return files


def read(path: Path, encoding: str | None = None) -> str:
    """Read a text file, which may be compressed."""
    pieces = []
    for piece in read_pieces(existing(path), 1 << 20, encoding, "+task."):
        _check_size(path, (len(pieces) << 20) + len(piece))
        pieces.append(piece)
    return "".join(pieces)


def _check_size(path: Path | str, size: int) -> None:
    check_memory(f"Reading {path}", _COPIES * size, "Use a part of the text, or task=tokens")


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
    held_out: Sequence[str] = (),
    **run: Any,
) -> Supervised:
    """Create a next-character prediction task from several texts.

    Args:
        columns: {name: one value for each text}, for partition=by_column.
        context: T, how many characters the model sees. A sample is T characters, and its targets are the next one after each.
        test: the fraction at the end of each text that is held out for testing.
        test_samples: the maximum number of test samples, which are evenly spaced. None uses all.
        held_out: texts that are the test set instead of that fraction.
        run: batch, seed, dtype and device, see `Supervised`.

    Fewer than T + 1 characters at the end of a text are left out.
    """
    if context < 1 or not 0 < test < 1 or (test_samples is not None and test_samples < 1):
        raise ValueError(
            "task.context and task.test_samples must be at least 1, and task.test must be between 0 and 1, got "
            f"task.context={context}, task.test={test}, task.test_samples={test_samples}"
        )
    alphabet, samples, counts = _cut_into_samples([*texts, *held_out], context)
    size = f"{about}: {sum(map(len, texts))} characters in {len(texts)} texts"
    if held_out:
        test_counts = counts * (np.arange(len(counts)) >= len(texts))
        if not 0 < test_counts.sum() < len(samples):
            raise ValueError(
                f"{size}. A training text and a held-out text must each be longer than task.context={context}. Use longer "
                "texts, or a smaller context."
            )
    else:
        test_counts = np.rint(test * counts).astype(int)
    if not test_counts.sum():
        raise ValueError(
            f"{size} give {len(samples)} samples of task.context={context}, and none to test. A text needs "
            f"{int(0.5 / test) + 1} samples to yield one test sample. Use longer texts, or a smaller context."
        )
    text_index = np.repeat(np.arange(len(counts)), counts)
    is_test = torch.from_numpy(np.arange(len(text_index)) >= (counts.cumsum() - test_counts)[text_index])
    train = samples[~is_test]
    tests = samples[is_test]
    if test_samples is not None and test_samples < len(tests):
        tests = tests[torch.arange(test_samples) * len(tests) // test_samples]
    text_index = text_index[~is_test.numpy()]
    # A sample's partition label is its text, or for a single text the tenth in which it lies.
    labels = text_index if len(texts) > 1 else np.arange(len(text_index)) * 10 // len(text_index)
    short = f"{int((counts == 0).sum())} texts of at most {context} characters are left out"
    return Supervised(
        maker(model, (context,), len(alphabet), context=context, vocabulary=len(alphabet)),
        (train[:, :-1], train[:, 1:]),
        (tests[:, :-1], tests[:, 1:]),
        partition,
        n,
        loss=entropy,
        metrics={"bits_per_character": (entropy, lambda nats: nats / math.log(2)), "accuracy": (accuracy, same)},
        labels=torch.from_numpy(labels),
        columns={name: np.array(values)[text_index] for name, values in columns.items()},
        about=f"{size}, {len(alphabet)} distinct characters; {short}\n"
        f"language model of characters, tested on {'the held-out texts' if held_out else 'the end of each text'}",
        context=context,
        **run,
    )


def _cut_into_samples(texts: Sequence[str], context: int) -> tuple[np.ndarray, Tensor, np.ndarray]:
    """Encode texts and cut them into samples. Return the alphabet, the samples (N, T + 1) and each text's sample count.

    A sample begins with the last character of the one before, so that every character is a target once.
    """
    points = [np.frombuffer(t.encode("utf-32-le"), np.uint32) for t in texts]
    occurs = np.zeros(sys.maxunicode + 1, bool)
    for p in points:
        occurs[p] = True
    alphabet = np.flatnonzero(occurs)
    dtype = np.uint8 if len(alphabet) <= 256 else np.int32
    token_ids = np.zeros(len(occurs), dtype)  # indexed by code point
    token_ids[alphabet] = np.arange(len(alphabet))
    samples = []
    for p in points:
        if len(p) > context:
            samples.append(np.lib.stride_tricks.sliding_window_view(token_ids.take(p), context + 1)[::context])
        else:
            samples.append(np.empty((0, context + 1), dtype))
    return alphabet, torch.from_numpy(np.concatenate(samples)), np.array([len(s) for s in samples])
