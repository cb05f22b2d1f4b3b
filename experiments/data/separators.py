"""The special tokens that stand before and after each document of a corpus."""

import warnings
from typing import Any


def find_separators(tokenizer: Any, begin_token: bool = False) -> tuple[list[int], list[int]]:
    """The tokens before and after a document. After it stands the end token; without one, the begin token stands before it.

    Args:
        tokenizer: one of transformers.
        begin_token: put those tokens before each document with which the tokenizer itself begins a text.
    """
    end = [token for token in (tokenizer.eos_token_id, tokenizer.sep_token_id) if token is not None][:1]
    if end:
        return find_prefix(tokenizer) if begin_token else [], end
    begin = find_prefix(tokenizer) or [token for token in (tokenizer.bos_token_id,) if token is not None]
    if not begin:
        warnings.warn(
            f"The tokenizer {tokenizer.name_or_path} has neither a begin nor an end token, so nothing separates the "
            "documents. Save it with an eos_token.",
            stacklevel=2,
        )
    return begin, []


def find_prefix(tokenizer: Any) -> list[int]:
    """The special tokens that a tokenizer puts before a text."""
    encoded = tokenizer("a", return_special_tokens_mask=True)
    mask = encoded["special_tokens_mask"]
    return encoded["input_ids"][: mask.index(0) if 0 in mask else 0]
