"""WikiText-2 (Merity et al. 2016, arXiv 1609.07843): prediction of the next word in articles of Wikipedia."""

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from experiments.data import models
from experiments.data.files.download import Source
from experiments.data.models.factories import maker
from experiments.data.partition import iid
from experiments.data.supervised.losses import entropy
from experiments.data.supervised.task import Supervised
from experiments.data.tasks.text import read

SPLITS = ("train", "valid", "test")
SOURCE = Source(
    "WikiText-2",
    (
        "https://wikitext.smerity.com/",
        "https://web.archive.org/web/20230301182406id_/https://s3.amazonaws.com/research.metamind.io/wikitext/",
    ),
    {"wikitext-2-v1.zip": "542ccefacc6c27f945fb54453812b3cd"},
    [f"wiki.{split}.tokens" for split in SPLITS],
    subfolders=("wikitext-2",),
)


def wikitext2(path: str | None = None, test: str = "test", **options: Any) -> Supervised:
    """Create the WikiText-2 language modelling task, with the options of `next_token`. Each line ends with the token <eos>.

    `test` is the split that is evaluated, "test" or "valid". The column `article` numbers the articles.
    """
    if test not in SPLITS[1:]:
        raise ValueError(f"task.test must be test or valid for WikiText-2, got {test!r}")
    vocabulary: dict[str, int] = {}
    tokens = {}
    columns = {}
    for split, file in zip(SPLITS, SOURCE.get(path)):
        lines = read(file).removesuffix("\n").split("\n")
        words = [[vocabulary.setdefault(word, len(vocabulary)) for word in (*line.split(), "<eos>")] for line in lines]
        tokens[split] = [torch.tensor(line) for line in words]
        if split == "train":
            titles = np.cumsum([bool(re.fullmatch("= [^=].* =", line.strip())) for line in lines])
            columns["article"] = titles.clip(min=1)
    return next_token(tokens["train"], tokens[test], len(vocabulary), columns, "WikiText-2", **options)


def next_token(
    texts: Sequence[Tensor],
    test_texts: Sequence[Tensor],
    vocabulary: int,
    columns: Mapping[str, np.ndarray],
    about: str,
    n: int,
    partition: Callable[..., Sequence[Tensor]] = iid,
    model: Callable[..., nn.Module] | str = models.lstm,
    context: int = 35,
    test_samples: int | None = None,
    **run: Any,
) -> Supervised:
    """Create a next-token prediction task on the concatenation of tokenised texts, with the metric `perplexity`.

    Args:
        columns: {name: a value for each training text}; a sample has that of its first token.
        context: T. A sample is T tokens, and the target of each is the next token. A shorter remainder is dropped.
        test_samples: the maximum number of test samples, which are taken from the start.
        run: batch, seed, dtype and device, see `Supervised`. A sample's label is the tenth of the text in which it lies.
    """
    train = torch.cat(list(texts))
    test = torch.cat(list(test_texts))
    if not 0 < context < min(len(train), len(test)):
        raise ValueError(
            f"task.context={context} must be at least 1 and smaller than both the training text ({len(train)} tokens) and "
            f"the test text ({len(test)} tokens)"
        )
    samples = train.unfold(0, context + 1, context)
    tests = test.unfold(0, context + 1, context)[:test_samples]
    text_ends = np.cumsum([len(text) for text in texts])
    text_index = np.searchsorted(text_ends, np.arange(len(samples)) * context, side="right")
    return Supervised(
        maker(model, (context,), vocabulary, context=context, vocabulary=vocabulary),
        (samples[:, :-1], samples[:, 1:]),
        (tests[:, :-1], tests[:, 1:]),
        partition,
        n,
        loss=entropy,
        metrics={"perplexity": (entropy, torch.exp)},
        labels=torch.arange(len(samples)) * 10 // len(samples),
        columns={name: values[text_index] for name, values in columns.items()},
        about=f"{about}: {len(train)} tokens to train on, a vocabulary of {vocabulary}",
        context=context,
        **run,
    )
