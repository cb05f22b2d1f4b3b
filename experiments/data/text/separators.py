"""Finds the special tokens that go before and after each document of a corpus."""

import warnings
from typing import Any


def find_separators(tokenizer: Any, begin_token: bool = False) -> tuple[list[int], list[int]]:
    """Return the token ids to put before and after each document.

    The end token follows a document. If the tokenizer has none, the begin token precedes the document instead.

    Args:
        tokenizer: a transformers tokenizer.
        begin_token: also prefix each document with the special tokens that the tokenizer puts before a text.
    """
    end = [token for token in (tokenizer.eos_token_id, tokenizer.sep_token_id) if token is not None][:1]
    if end:
        begin = find_prefix(tokenizer) if begin_token else []
        return begin, end
    begin = find_prefix(tokenizer)
    if not begin and tokenizer.bos_token_id is not None:
        begin = [tokenizer.bos_token_id]
    if not begin:
        warnings.warn(
            f"The tokenizer {tokenizer.name_or_path} has neither a begin nor an end token, so nothing separates the "
            "documents. Save it with an eos_token.",
            stacklevel=2,
        )
    return begin, []


def find_prefix(tokenizer: Any) -> list[int]:
    """Return the ids of the special tokens that a tokenizer puts before a text."""
    encoded = tokenizer("a", return_special_tokens_mask=True)
    mask = encoded["special_tokens_mask"]
    return encoded["input_ids"][: mask.index(0) if 0 in mask else 0]
