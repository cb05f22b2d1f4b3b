"""Tokenizes many texts in memory, with a progress bar."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Any

import numpy as np
from tqdm import tqdm

BLOCK = 1000  # rows that are tokenized together


def in_blocks[T](rows: Iterable[T], total: int) -> Iterator[list[T]]:
    """Yield the rows in blocks, and show the progress in a terminal."""
    remaining = iter(rows)
    with tqdm(desc="tokenizing", total=total, unit=" rows", leave=False, disable=None) as bar:
        while block := list(islice(remaining, BLOCK)):
            yield block
            bar.update(len(block))


def encode(tokenizer: Any, texts: Sequence[str]) -> list[np.ndarray]:
    """Return the int32 token ids of each text, without added special tokens.

    The byte tokenizer of transformers loops over the bytes in Python. Its ids are the bytes plus an offset, so NumPy computes
    them for every text that does not spell out a special token.
    """
    if type(tokenizer).__name__ != "ByT5Tokenizer":
        return _call_tokenizer(tokenizer, texts)
    special = list(tokenizer.get_added_vocab())
    encoded = []
    for text in texts:
        if any(token in text for token in special):
            encoded += _call_tokenizer(tokenizer, [text])
        else:
            encoded.append(np.frombuffer(text.encode(), np.uint8).astype(np.int32) + tokenizer.offset)
    return encoded


def decode(tokenizer: Any, ids: np.ndarray) -> str:
    """Return the text of token ids, including special tokens. As in `encode`, NumPy converts the ids of bytes."""
    if type(tokenizer).__name__ != "ByT5Tokenizer":
        return tokenizer.decode(ids.tolist(), clean_up_tokenization_spaces=False)
    values = ids - tokenizer.offset
    data = bytearray(values.astype(np.uint8))
    for k in np.flatnonzero((values < 0) | (values > 255))[::-1]:
        data[k : k + 1] = tokenizer.convert_ids_to_tokens(int(ids[k])).encode()
    return data.decode(errors="ignore")


def _call_tokenizer(tokenizer: Any, texts: Sequence[str]) -> list[np.ndarray]:
    if not texts:
        return []
    encoded = tokenizer(list(texts), add_special_tokens=False, return_attention_mask=False, verbose=False)
    return [np.array(ids, np.int32) for ids in encoded["input_ids"]]
