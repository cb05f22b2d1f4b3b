"""Turns prompts with completions, instructions and chats into token ids, with labels for the responses only."""

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from enum import Enum
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from experiments.data.sampling.batches import BLANK
from experiments.data.text.chat_template import ChatTemplate, Exchange, Message, strip_content
from experiments.data.text.encoding import decode, encode, in_blocks
from experiments.data.text.separators import find_prefix, find_separators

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
_REASONING_FIELDS = ("reasoning_content", "thinking", "reasoning")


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


class Fault(Enum):
    """A way in which the tokens of a row differ from its chat."""

    RESPONSE = "the chat template has shortened or changed a response, so not all of it is trained"
    SYSTEM = "the system message is lost or changed by the chat template"
    PROMPT = "a message of the prompt is lost or changed by the chat template"
    END = "a response has no end token, so the model does not learn to stop"


class Mismatch(NamedTuple):
    """An example of a fault, a text that the decoded tokens lack, and the number of rows that have this fault."""

    expected: str
    decoded: str
    rows: int = 1


class Encoded(NamedTuple):
    """The tokenized rows of a data set. Rows without a response token within the context length are omitted.

    Attributes:
        inputs: (N, T) token ids, padded on the right. A causal model needs no attention mask for them.
        targets: (N, T) the next token at each position, or −100 if that is part of a prompt or of the padding.
        rows: (N,) the index of each row in the data set.
        truncated: the number of rows that were truncated to the context length.
        too_long: {index: number of tokens up to the end of the first response} of the rows whose prompt fills the context.
        faults: how the tokens differ from the chats.
        is_incremental: see `ChatTemplate`. It is True without a template.
    """

    inputs: Tensor
    targets: Tensor
    rows: np.ndarray
    truncated: int
    too_long: dict[int, int]
    faults: dict[Fault, Mismatch]
    is_incremental: bool = True


class _Row:
    """The token ids of a row so far, and their labels: the token to predict at the same position, or −100."""

    def __init__(self, exchanges: Iterator[Exchange], begin: list[int]) -> None:
        self.exchanges = exchanges
        self.previous = Exchange("", "")
        self.ids = list(begin)
        self.labels = [BLANK] * len(begin)
        self.faults: dict[Fault, Mismatch] = {}

    def append(self, exchange: Exchange, prompt: np.ndarray, response: np.ndarray) -> None:
        labels = [BLANK] * len(prompt) + response.tolist()
        if not self.previous.is_end_written:  # the end token stays as the label of the token that takes its place
            self.ids.pop()
            labels = labels[1:]
        self.ids += prompt.tolist() + response.tolist()
        self.labels += labels
        self.previous = exchange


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

    As in TRL, a prompt and its response are tokenized as one text, and the response starts where these tokens diverge from
    those of the prompt alone.

    Args:
        rows: a sized iterable of mappings.
        plain: join prompt and completion as they are, and append the end token. Otherwise the chat template formats them.
    """
    begin, end = find_separators(tokenizer, begin_token=True) if plain else ([], [])
    template = None if plain else ChatTemplate(tokenizer)
    kept: dict[int, tuple[np.ndarray, np.ndarray]] = {}
    too_long = {}
    faults: dict[Fault, Mismatch] = {}
    truncated = 0
    for block in in_blocks(enumerate(rows), len(rows)):
        tokenized = {number: _Row(_split(row, number, columns, template), begin) for number, row in block}
        _tokenize(list(tokenized.values()), tokenizer, context)
        for number, row in tokenized.items():
            if not _has_label(row.labels):
                continue
            if row.ids[-1:] != end:
                row.ids += end
                row.labels += end
            if _has_label(row.labels[1:context]):  # nothing predicts the first token
                kept[number] = (np.array(row.ids[:context], np.int32), np.array(row.labels[:context], np.int32))
                truncated += len(row.ids) > context
                for fault, example in row.faults.items():
                    known = faults.get(fault)
                    faults[fault] = known._replace(rows=known.rows + 1) if known else example
            elif len(row.ids) > context:
                too_long[number] = len(row.ids)
    inputs, targets = _pad(list(kept.values()), tokenizer.pad_token_id or 0)
    is_incremental = template is None or template.is_incremental
    return Encoded(inputs, targets, np.array(list(kept), np.int64), truncated, too_long, faults, is_incremental)


def _has_label(labels: list[int]) -> bool:
    return labels.count(BLANK) < len(labels)


def _split(row: Mapping[str, Any], number: int, columns: Columns, template: ChatTemplate | None) -> Iterator[Exchange]:
    if template is None:
        yield Exchange(_as_text(row[columns.prompt[0]]), _as_text(row[columns.response]))
        return
    try:
        prompt_messages = _read_prompt([row[name] for name in columns.prompt])
        if not columns.prompt and isinstance(row[columns.response], str):
            raise TypeError(f"{columns.response} must be a list of messages, got a string")
        messages = prompt_messages + _read_messages(row[columns.response], "assistant")
        template.check_increments(messages)
        yield from template.split(messages, len(prompt_messages))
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


def _tokenize(rows: list[_Row], tokenizer: Any, context: int) -> None:
    """Tokenize and check the exchanges of these rows, until each row is complete or longer than `context`.

    No token spans an end token, so each exchange is tokenized alone. The previous end token is put before it, because
    tokenizers treat the start of a text differently.
    """
    while pending := [(row, exchange) for row in rows if (exchange := next(row.exchanges, None))]:
        texts = []
        for row, exchange in pending:
            prompt_text = row.previous.end + exchange.prompt
            texts.append((row.previous.end, prompt_text, prompt_text + exchange.response + exchange.end))
        distinct = list({text for triple in texts for text in triple})
        ids_of = dict(zip(distinct, encode(tokenizer, distinct)))
        for (row, exchange), (previous_end, prompt_text, whole) in zip(pending, texts):
            ids = ids_of[whole]
            cuts = [_count_common(ids_of[text], ids) for text in (previous_end, prompt_text)]
            _, prompt, response = np.split(ids, cuts)
            if exchange.messages:
                row.faults = dict(_check(exchange, prompt, response, tokenizer)) | row.faults
            row.append(exchange, prompt, response)
        rows = [row for row, _ in pending if len(row.ids) <= context]


def _check(
    exchange: Exchange, prompt: np.ndarray, response: np.ndarray, tokenizer: Any
) -> Iterator[tuple[Fault, Mismatch]]:
    """Check that the trained tokens decode to the response and an end token, and that the others hold the other messages."""
    *others, answer = exchange.messages
    read = decode(tokenizer, prompt)
    trained = decode(tokenizer, response)
    for message in others:
        if not _contains(read, message["content"], tokenizer):
            yield Fault.SYSTEM if message["role"] == "system" else Fault.PROMPT, Mismatch(message["content"], read)
    for text in _list_texts(answer):
        if not _contains(trained, text, tokenizer):
            yield Fault.RESPONSE, Mismatch(text, trained)
    if not exchange.end or response[-1:].tolist() != [tokenizer.convert_tokens_to_ids(exchange.end)]:
        yield Fault.END, Mismatch(exchange.end or "an end token", trained)


def _list_texts(response: Message) -> list[str]:
    """Return a response's content, its reasoning, and the names of the tools that it calls."""
    texts = [strip_content(response), *map(response.get, _REASONING_FIELDS)]
    for call in response.get("tool_calls") or ():
        if isinstance(call, Mapping):
            function = call.get("function")
            texts.append((function if isinstance(function, Mapping) else call).get("name"))
    return [text for text in texts if isinstance(text, str)]


def _contains(decoded: str, text: str, tokenizer: Any) -> bool:
    """Return whether decoded tokens contain a text, apart from white space, JSON's escapes and the tokenizer's normalization."""
    if text.strip() in decoded:
        return True
    spellings = [text, json.dumps(text, ensure_ascii=False)[1:-1]]
    spellings += [decode(tokenizer, ids) for ids in encode(tokenizer, [text])]
    compact = "".join(decoded.split())
    return any("".join(spelling.split()) in compact for spelling in spellings)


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
    for k, (ids, labels) in enumerate(rows):
        inputs[k, : len(ids) - 1] = ids[:-1]
        targets[k, : len(ids) - 1] = labels[1:]
    return torch.from_numpy(inputs), torch.from_numpy(targets)
