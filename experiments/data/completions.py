"""Turns prompts with completions, instructions and chats into token ids, with labels for the responses only."""

import os
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from experiments.data.encoding import encode, in_blocks
from experiments.data.separators import find_prefix, find_separators
from experiments.data.supervised.batches import BLANK

Message = dict[str, Any]

# The chat template for tokenizers that have none. It uses the headings of Alpaca.
PLAIN_TEMPLATE = (
    "{% for message in messages %}"
    "{% if message.role == 'assistant' %}{{ '### Response:\\n' + message.content + eos_token }}"
    "{% elif message.role == 'user' %}{{ '### Instruction:\\n' + message.content }}"
    "{% else %}{{ message.content }}{% endif %}{{ '\\n\\n' }}"
    "{% endfor %}"
    "{% if add_generation_prompt %}{{ '### Response:\\n' }}{% endif %}"
)
_SHAREGPT_ROLES = {"human": "user", "gpt": "assistant"}


class Columns(NamedTuple):
    """The columns of the prompt and the column of the response. A whole chat is a response without a prompt."""

    prompt: tuple[str, ...]
    response: str

    def __str__(self) -> str:
        if not self.prompt:
            return f"the assistant's turns in {self.response}"
        return f"{', '.join(self.prompt)} → {self.response}"


# In the order of preference. The second column of a prompt is optional.
FORMATS = (
    Columns((), "messages"),
    Columns((), "conversations"),
    Columns(("prompt",), "completion"),
    Columns(("instruction", "input"), "output"),
    Columns(("instruction", "context"), "response"),
)


class Text(NamedTuple):
    """The formatted text of a data set row, and the (start, end) character offsets of each response in it."""

    text: str
    responses: list[tuple[int, int]]


class Encoded(NamedTuple):
    """The tokenized rows of a data set. Rows without a response token within the context length are omitted.

    Attributes:
        inputs: (N, T) token ids, padded on the right. A causal model needs no attention mask for them.
        targets: (N, T) the next token at each position, or −100 if that is part of a prompt or of the padding.
        rows: (N,) the index of each row in the data set.
        truncated: the number of rows that were truncated to the context length.
    """

    inputs: Tensor
    targets: Tensor
    rows: np.ndarray
    truncated: int


def find_format(names: Iterable[str], response: str | None = None) -> Columns | None:
    """Return the first of `FORMATS` that matches these column names, ignoring case, or None if none does.

    Args:
        response: consider only formats with this response column.

    >>> str(find_format(["instruction", "input", "output", "text"])), find_format(["text", "label"])
    ('instruction, input → output', None)
    """
    spelling = {name.strip().lower(): name for name in names}
    for known in FORMATS:
        if not all(name in spelling for name in (*known.prompt[:1], known.response)):
            continue
        if response in (None, spelling[known.response]):
            prompt = tuple(spelling[name] for name in known.prompt if name in spelling)
            return Columns(prompt, spelling[known.response])
    return None


def is_plain(columns: Columns, row: Mapping[str, Any]) -> bool:
    """Return whether a row has the strings `prompt` and `completion`, which are concatenated without a chat template."""
    names = [*columns.prompt, columns.response]
    if [name.strip().lower() for name in names] != ["prompt", "completion"]:
        return False
    return not any(isinstance(row[name], list) for name in names)


def add_plain_template(tokenizer: Any) -> None:
    """Set a tokenizer's chat template to `PLAIN_TEMPLATE`, prefixed with the special tokens that it puts before every text."""
    if tokenizer.eos_token is None:
        raise ValueError(f"The tokenizer {tokenizer.name_or_path} has no end token. Save it with an eos_token.")
    prefix = "".join(tokenizer.convert_ids_to_tokens(find_prefix(tokenizer)))
    tokenizer.chat_template = prefix + PLAIN_TEMPLATE


def encode_rows(rows: Any, columns: Columns, tokenizer: Any, context: int, plain: bool) -> Encoded:
    """Tokenize the rows of a data set, and keep the first `context` tokens of each.

    As in TRL, a row is tokenized as one text, and a response starts where these tokens diverge from those of its prompt.

    Args:
        rows: a sized iterable of mappings.
        plain: join prompt and completion as they are, and append the end token. Otherwise the chat template formats them.
    """
    begin, end = find_separators(tokenizer, begin_token=True) if plain else ([], [])
    encoded_rows: dict[int, tuple[np.ndarray, np.ndarray]] = {}
    truncated = 0
    for block in in_blocks(enumerate(rows), len(rows)):
        texts = [_render(row, number, columns, tokenizer, plain) for number, row in block]
        for (number, _), (ids, is_response) in zip(block, _tokenize(texts, tokenizer)):
            if not is_response.any():
                continue
            ending = [] if ids[-1:].tolist() == end else end
            ids = np.concatenate([np.array(begin, np.int32), ids, np.array(ending, np.int32)])
            is_response = np.concatenate([np.zeros(len(begin), bool), is_response, np.ones(len(ending), bool)])
            if is_response[1:context].any():  # nothing predicts the first token
                encoded_rows[number] = (ids[:context], is_response[:context])
                truncated += len(ids) > context
    inputs, targets = _pad(list(encoded_rows.values()), tokenizer.pad_token_id or 0)
    return Encoded(inputs, targets, np.array(list(encoded_rows), np.int64), truncated)


def _render(row: Mapping[str, Any], number: int, columns: Columns, tokenizer: Any, plain: bool) -> Text:
    if plain:
        prompt = _as_text(row[columns.prompt[0]])
        text = prompt + _as_text(row[columns.response])
        return Text(text, [(len(prompt), len(text))])
    try:
        prompt_messages = _read_prompt([row[name] for name in columns.prompt])
        if not columns.prompt and isinstance(row[columns.response], str):
            raise TypeError(f"{columns.response} must be a list of messages, got a string")
        messages = prompt_messages + _read_messages(row[columns.response], "assistant")
        return _render_chat(messages, len(prompt_messages), tokenizer)
    except Exception as error:  # a chat template can raise any exception
        raise ValueError(
            f"Cannot format row {number} ({columns}) as a chat: {error}. Each message must have a role and text content."
        ) from error


def _as_text(value: Any) -> str:
    return "" if value is None else str(value)


def _read_prompt(cells: Sequence[Any]) -> list[Message]:
    """Return the messages of a prompt. Several texts form one message, with blank lines between them."""
    if any(isinstance(cell, list) for cell in cells):
        return [message for cell in cells for message in _read_messages(cell, "user")]
    if not cells:
        return []
    return _read_messages("\n\n".join(filter(None, map(_as_text, cells))), "user")


def _read_messages(cell: Any, role: str) -> list[Message]:
    """Return the chat messages in a table cell. A plain string becomes one message with the given role."""
    if not isinstance(cell, list):
        return [{"role": role, "content": _as_text(cell)}]
    messages = []
    for message in cell:
        if isinstance(message, Mapping) and message.keys() >= {"from", "value"}:
            message = {"role": _SHAREGPT_ROLES.get(message["from"], message["from"]), "content": message["value"]}
        if not isinstance(message, Mapping) or not message.get("role") or isinstance(message.get("content"), list):
            raise TypeError(f"got {message!r:.80}")
        fields = {key: value for key, value in message.items() if value is not None}
        messages.append(fields | {"content": _as_text(message.get("content"))})
    return messages


def _render_chat(messages: list[Message], first: int, tokenizer: Any) -> Text:
    """Format a chat, and locate the assistant's turns from the message `first` on. A turn includes its end token."""
    turns = [
        k
        for k in range(max(1, first), len(messages))
        if messages[k]["role"] == "assistant" and (messages[k]["content"].strip() or messages[k].get("tool_calls"))
    ]
    if not turns:
        return Text("", [])

    def render(count: int, **options: bool) -> str:
        return tokenizer.apply_chat_template(messages[:count], tokenize=False, **options)

    text = render(turns[-1] + 1).rstrip()
    responses = []
    for k in turns:
        start = len(os.path.commonprefix([render(k, add_generation_prompt=True), text]))
        so_far = text if k == turns[-1] else render(k + 1).rstrip()
        if not text.startswith(so_far):  # templates for reasoning models format the last turn differently
            content = messages[k]["content"].rpartition("</think>")[2].strip()
            ending = content + so_far.rpartition(content)[2]
            so_far = text[: text.index(ending, start) + len(ending)]
        responses.append((start, len(so_far)))
    return Text(text, responses)


def _tokenize(texts: Sequence[Text], tokenizer: Any) -> list[tuple[np.ndarray, np.ndarray]]:
    """Return the token ids of each text, and whether each token belongs to a response."""
    pieces = {text for text, _ in texts}
    pieces |= {text[:place] for text, responses in texts for response in responses for place in response}
    ids_of = dict(zip(pieces, encode(tokenizer, list(pieces))))
    encoded = []
    for text, responses in texts:
        ids = ids_of[text]
        is_response = np.zeros(len(ids), bool)
        for start, end in responses:
            is_response[_count_common(ids_of[text[:start]], ids) : _count_common(ids_of[text[:end]], ids)] = True
        encoded.append((ids, is_response))
    return encoded


def _count_common(first: np.ndarray, second: np.ndarray) -> int:
    """Return the length of the common prefix."""
    length = min(len(first), len(second))
    differences = np.flatnonzero(first[:length] != second[:length])
    return int(differences[0]) if len(differences) else length


def _pad(rows: Sequence[tuple[np.ndarray, np.ndarray]], padding: int) -> tuple[Tensor, Tensor]:
    """Return the inputs and the shifted targets. All rows get one length, so that the workers' batches can be stacked."""
    width = max((len(ids) for ids, _ in rows), default=1) - 1
    inputs = np.full((len(rows), width), padding, np.int32)
    targets = np.full((len(rows), width), BLANK, np.int64)
    for k, (ids, is_response) in enumerate(rows):
        inputs[k, : len(ids) - 1] = ids[:-1]
        targets[k, : len(ids) - 1] = np.where(is_response[1:], ids[1:], BLANK)
    return torch.from_numpy(inputs), torch.from_numpy(targets)
