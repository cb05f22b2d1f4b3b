"""Pretraining on files of tokens, task=tokens. Its memory does not depend on the size of the files."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from experiments.data.feature_skew import by_column
from experiments.data.lazy_partition import LazyBatches, LazyPartition, Part, numbers_at
from experiments.data.lora import Lora
from experiments.data.own_model import maker
from experiments.data.partition import iid, reshuffled
from experiments.data.protocols import HeldOut
from experiments.data.supervised.batches import Batches
from experiments.data.supervised.sources import Source, Tensors
from experiments.data.supervised.task import Supervised
from experiments.data.tasks.text import entropy
from experiments.data.token_files import TokenFile, natural, open_corpus
from experiments.data.transformer import GPT
from gossip import rng
from gossip.oracle.calls import Batch, logits


class Windows(Source):
    """The samples of token files: T tokens, and as targets the next one after each. No sample spans two files.

    Args:
        context: T.
        parts: the samples that this source has, in this order; None for all.
    """

    size: int  # pyrefly: ignore[bad-override-mutable-attribute]

    def __init__(
        self, files: Sequence[TokenFile], context: int, vocabulary: int, parts: Sequence[Part] | None = None
    ) -> None:
        self.files, self.context, self.vocabulary, self._parts = files, context, vocabulary, parts
        self._before = np.cumsum([0, *(max(0, file.count - 1) // context for file in files)])
        self.size = int(self._before[-1]) if parts is None else sum(map(len, parts))

    @property
    def ranges(self) -> list[range]:
        """The sample numbers of each file."""
        return list(map(range, self._before[:-1].tolist(), self._before[1:].tolist()))

    def only(self, parts: Sequence[Part]) -> "Windows":
        """The samples of these parts."""
        return Windows(self.files, self.context, self.vocabulary, parts)

    def subset(self, index: Tensor) -> Tensors:
        numbers = index.numpy() if self._parts is None else numbers_at(self._parts, index.numpy())
        inside = self._before.searchsorted(numbers, "right") - 1
        tokens = np.empty((len(numbers), self.context + 1), np.int64)
        for k in np.unique(inside):
            starts = (numbers[inside == k] - self._before[k]) * self.context
            tokens[inside == k] = self.files[k].read(starts, self.context + 1, self.vocabulary)
        return Tensors(torch.from_numpy(tokens[:, :-1].copy()), torch.from_numpy(tokens[:, 1:].copy()))

    def blocks(self, size: int) -> Iterator[Batch]:
        for begin in range(0, self.size, size):
            yield self.subset(torch.arange(begin, min(begin + size, self.size))).first(size)

    def first(self, count: int = 1) -> Batch:
        """A batch of the first samples; by default only one, as the scores of a long context take much memory."""
        return super().first(count)

    def reshape_targets(self, shape: tuple[int, ...]) -> None:
        raise ValueError(f"Targets of the shape {shape} are asked for. Those of tokens are one for each token.")


class Tokens(Supervised):
    """Prediction of the next token of the files in a folder, with the metric `perplexity`.

    Args:
        path, vocabulary, token_dtype: see `experiments.data.token_files.open_corpus`.
        partition: `iid`, `reshuffled`, or `by_column` with the column `source` or `file`.
        context: T, the tokens of a sample.
        test_samples: evaluate only so many samples of the test set, and of each held-out set; None: all. They are a random
            choice, which for the test set is the same for every seed.
        batch, seed, dtype, device, lora: see `Supervised`.
    """

    train: Windows  # pyrefly: ignore[bad-override-mutable-attribute]
    batches: Batches
    batch_size: float | int

    def __init__(
        self,
        path: str,
        n: int,
        partition: Callable[..., Any] = iid,
        model: Callable[..., nn.Module] | str = GPT,
        *,
        context: int = 256,
        vocabulary: int | None = None,
        token_dtype: str | None = None,
        test_samples: int | None = 256,
        batch: int | None = 32,
        seed: int = 0,
        dtype: str = "float32",
        device: str = "cpu",
        lora: Lora = None,
    ) -> None:
        if context < 1 or batch is None or batch < 1 or (test_samples is not None and test_samples < 1):
            raise ValueError(
                f"task.context={context}, batch={batch or 'null'}, task.test_samples={test_samples}. With task=tokens each is "
                "a number of at least 1. Use 256, 32 and 256."
            )
        corpus = open_corpus(path, vocabulary, token_dtype)
        self.vocabulary, self.test_samples = corpus.vocabulary, test_samples
        train, test = (Windows(files, context, self.vocabulary) for files in (corpus.train, corpus.val))
        if train.size < n or not test.size:
            raise ValueError(
                f"{corpus.about}. These are {train.size} and {test.size} samples of task.context={context}. Each of the {n} "
                "workers needs one, and so does the test. Use a smaller context, or longer files."
            )
        super().__init__(
            maker(model, (context,), self.vocabulary, context=context, vocabulary=self.vocabulary),
            train,
            test.only([Part.of(test.ranges, key=0)[:test_samples]]),
            partition,
            n,
            batch,
            seed,
            loss=entropy,
            metrics={"perplexity": (entropy, torch.exp)},
            about=corpus.about,
            dtype=dtype,
            device=device,
            context=context,
            lora=lora,
        )
        self._refuse_too_few_scores()

    def _refuse_too_few_scores(self) -> None:
        inputs, _ = self.feeder(self.train.first())
        if (scores := logits(self.oracle.outputs(self._initial, inputs)).shape[-1]) < self.vocabulary:
            raise ValueError(
                f"the model has {scores} outputs, and the vocabulary {self.vocabulary} tokens. It needs one for each. Let the "
                "model take the argument `vocabulary`, or give a smaller task.vocabulary."
            )

    def _deal(self, train: Any, partition: Any, batch: int | None, labels: Any, columns: Any) -> None:
        self._batch = batch
        self.train_on(_split(train, partition, self.n, self._seed))

    def train_on(self, partition: Any) -> None:
        """Let the workers draw their batches from the parts of a `LazyPartition`."""
        assert self._batch is not None
        self.partition, self.batches = partition, LazyBatches(partition, self._batch, self._seed)
        self.size, self.batch_size = int(partition.sizes.sum()), self._batch

    def hold_out_counts(self, counts: Sequence[tuple[int, int]], note: str) -> None:
        """Take so many samples of each worker out of the training: for its own test set, and for the validation set."""
        whole: Any = self.partition
        pieces = [(part[:t], part[t : t + v], part[t + v :]) for part, (t, v) in zip(whole.parts, counts)]
        tests, validations, rest = zip(*pieces)
        total = sum(map(len, validations))
        share = 1 if self.test_samples is None else self.test_samples / max(1, total)
        validations = [part[: max(1, round(share * len(part)))] for part in validations]
        validation = self.train.only(validations)
        parts = tuple(self.train.only([part]) if len(part) else None for part in validations)
        own = tuple(self.train.only([part[: self.test_samples]]) for part in tests if len(part))
        self.held_out = HeldOut(whole, validation, own, parts) if total else HeldOut(whole, None, own)
        self.train_on(replace(whole, parts=rest, note=note))

    def _last_class(self) -> int:
        return self.vocabulary - 1


def _split(train: Windows, partition: Callable[..., Any], n: int, seed: int) -> LazyPartition:
    """What a partition function would do to the samples, without listing them."""
    kind, key = getattr(partition, "func", partition), int(rng.key(seed, "partition"))
    if kind in (iid, reshuffled):
        everything = Part.of(train.ranges, key)
        parts = tuple(everything[i * train.size // n : (i + 1) * train.size // n] for i in range(n))
        note = "dealt at random" if kind is iid else "all samples are dealt anew in each epoch"
        return LazyPartition(parts, note, reshuffle=kind is reshuffled)
    column = getattr(partition, "keywords", {}).get("column")
    if kind is not by_column or column not in ("source", "file"):
        raise ValueError(
            f"partition={getattr(kind, '__name__', kind)}{f' partition.column={column}' if column else ''} with task=tokens. "
            "Its samples have no labels, and are never listed. Use partition=iid, partition=reshuffled, or "
            "partition=by_column with partition.column=source or file."
        )
    groups: dict[str, list[range]] = {}
    for file, numbers in zip(train.files, train.ranges):
        if numbers:
            groups.setdefault(file.source if column == "source" else str(file.path), []).append(numbers)
    names = sorted(groups, key=natural)
    if len(names) < n:
        remedy = "partition.column=file, " * (len(train.files) >= n > len(names) and column == "source")
        raise ValueError(
            f"partition.column={column} has {len(names)} groups of samples and n = {n} workers. A group stays whole, and "
            f"every worker needs one. Use n={len(names)}, {remedy}or partition=iid. Each subfolder is a source."
        )
    owned = _assign({name: sum(map(len, groups[name])) for name in names}, n)
    parts = tuple(Part.of([numbers for name in own for numbers in groups[name]], key) for own in owned)
    listed = ", ".join(" + ".join(own) for own in owned) if len(names) <= 16 else f"{len(names)} groups"
    return LazyPartition(parts, f"by {column}: {listed}")


def _assign(sizes: dict[str, int], n: int) -> list[list[str]]:
    """The groups of each worker: one each in their order, or else the largest first to the worker that has the least.

    >>> _assign({"code": 1, "web": 5}, 2), _assign({"books": 2, "code": 1, "web": 5}, 2)
    ([['code'], ['web']], [['web'], ['books', 'code']])
    """
    if len(sizes) == n:
        return [[name] for name in sizes]
    owned: list[list[str]] = [[] for _ in range(n)]
    load = np.zeros(n, np.int64)
    for name in sorted(sizes, key=lambda name: -sizes[name]):
        owned[worker := int(load.argmin())].append(name)
        load[worker] += sizes[name]
    return owned
