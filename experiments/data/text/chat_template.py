"""Formats a chat with a tokenizer's template, and splits the text into prompts and responses.

The chat is formatted with a numbered mark after each message's content, which shows where the template has put it. A response
starts after the generation prompt that follows the previous message. It ends with the token that would end it as the last turn.

If the template writes no such token, the model learns the tokenizer's end token. An export stops generating at these tokens and
at those of the base model. A template that asks for today's date gets 26 July 2024, so that a run has the same samples on every
day.

The run checks every row. The trained tokens must decode to the response and an end token, and the other tokens must contain the
other messages. Otherwise a warning gives the number of such rows and an example. For instance, some templates remove the
reasoning from a response. To train on it, use another template, or write the rows as the texts `prompt` and `completion`.
"""

import re
from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterator
from datetime import datetime
from typing import Any, NamedTuple

Message = dict[str, Any]

DATE = datetime(2024, 7, 26)  # replaces today's date in templates, so that the samples are the same on every day
_MARK = "\ufdd0{}\ufdd1"  # Unicode reserves these characters for internal use
_CHECKED = 7  # the number of messages with which `check_increments` tries a template
_PROBE = [{"role": role, "content": f"Message {k}."} for k, role in enumerate(["user", "assistant"] * 2)]


class Exchange(NamedTuple):
    """A response, and the text between it and the previous response.

    Attributes:
        prompt, response: the formatted texts. The response excludes its end token.
        end: the end token. It is empty if neither the template nor the tokenizer has one.
        is_end_written: whether the template writes `end` here. If not, the model learns to predict it but does not read it.
        messages: the messages that the prompt should contain, followed by that of the response.
    """

    prompt: str
    response: str
    end: str = ""
    is_end_written: bool = True
    messages: tuple[Message, ...] = ()


class _Formatted(NamedTuple):
    """The text of a chat, and {message index: offset of the end of its content}. The index −1 stands for the start."""

    text: str
    ends: dict[int, int]

    def find_anchor(self, other: "_Formatted", before: int) -> int:
        """Return the last message before the index `before` whose place is known in both texts."""
        return next(k for k in range(before - 1, -2, -1) if k in self.ends and k in other.ends)

    def after(self, k: int) -> str:
        return self.text[self.ends[k] :]


class ChatTemplate:
    """The chat template of a transformers tokenizer.

    Attributes:
        is_incremental: whether each turn of the chats given to `check_increments` only appends text up to an end token.
            Stored runs on such chats need no correction.
    """

    def __init__(self, tokenizer: Any) -> None:
        self._tokenizer = tokenizer
        self._source = tokenizer.get_chat_template()
        if reads_clock(tokenizer):
            self._source = _define_fixed_clock() + self._source
        self._eos = tokenizer.eos_token or tokenizer.sep_token or ""
        added = sorted(filter(str.strip, {*tokenizer.get_added_vocab(), self._eos}), key=len, reverse=True)
        self._added_token = re.compile("|".join(map(re.escape, added)) or "(?!)")
        self._special = {token.content for token in tokenizer.added_tokens_decoder.values() if token.special}
        # The templates of multimodal models expect the content as a list of parts.
        self._takes_parts = not self._writes_content(as_parts=False) and self._writes_content(as_parts=True)
        self._next_opening = self._find_next_opening()
        self.is_incremental = not (reads_clock(tokenizer) or self._takes_parts)
        self._checked: set[tuple[Any, ...]] = set()

    def check_increments(self, messages: list[Message]) -> None:
        """Update `is_incremental`. The start of a chat stands for the rest, and for all chats with such kinds of messages."""
        kinds = [(each["role"], frozenset(each), _is_response(each), "<think>" in each["content"]) for each in messages]
        start = tuple(kinds[:_CHECKED])
        if set(start) != set(kinds):
            self.is_incremental = False
        if self.is_incremental and start not in self._checked:
            self._checked.add(start)
            try:
                self.is_incremental = self._only_appends(messages[:_CHECKED])
            except Exception:  # a chat template can raise any exception
                self.is_incremental = False

    def _only_appends(self, messages: list[Message]) -> bool:
        turns = [k for k in range(1, len(messages)) if _is_response(messages[k])]
        text = ""
        for k, exchange in zip(turns, self.split(messages)):
            prompt = text + exchange.prompt
            text = prompt + exchange.response + exchange.end
            asked = self._apply(messages[:k], False, add_generation_prompt=True)
            if _common_prefix(asked, text) != prompt or self._apply(messages[: k + 1], False).rstrip() != text:
                return False
            if not exchange.is_end_written:
                return False
        return True

    def split(self, messages: list[Message], first: int = 0) -> Iterator[Exchange]:
        """Yield an exchange for each of the assistant's turns from the message `first` on."""
        turns = [k for k in range(max(1, first), len(messages)) if _is_response(messages[k])]
        if not turns:
            return
        last = turns[-1]
        marked, chat = self._mark(messages[: last + 1])
        last_prompt = self._format(marked[:last], add_generation_prompt=True)
        chat = _restore_messages(chat, last_prompt, last)
        starts = {k: _find_content(chat, k, messages[k]) for k in chat.ends if k >= 0}
        boundaries = sorted([*starts.values(), len(chat.text)])
        prompt_messages = _group_prompt_messages(messages, turns, chat)

        done = 0
        # The template's texts before and after a response are reused, as formatting each prefix takes quadratic time.
        opening = closing = ""
        for k in turns:
            is_ordinary = k in chat.ends and not messages[k].get("tool_calls")
            follows_user = k - 1 in chat.ends and messages[k - 1]["role"] == "user"
            anchor = k - 1
            if k == last or not (opening and follows_user and chat.text.startswith(opening, chat.ends[anchor])):
                prompt = last_prompt if k == last else self._format(marked[:k], add_generation_prompt=True)
                anchor = chat.find_anchor(prompt, k)
                opening = _common_prefix(prompt.after(anchor), chat.after(anchor))
            start = max(done, min(chat.ends[anchor] + len(opening), starts.get(k, len(chat.text))))

            if k == last:
                closing = chat.text[chat.ends.get(k, start) :]
            elif not (closing and is_ordinary):
                so_far = self._format(marked[: k + 1])
                anchor = chat.find_anchor(so_far, k + 1)
                closing = so_far.after(k) if anchor == k else so_far.after(anchor).removeprefix(opening)
            content_end = max(start, chat.ends.get(k, start))
            gap = chat.text[content_end : boundaries[bisect_left(boundaries, content_end)]]
            length, end = self._find_end(gap, closing.removesuffix(self._next_opening).rstrip(), is_ordinary)
            stop = content_end + length
            is_written = chat.text.startswith(end, stop)
            expected = (*prompt_messages[k], messages[k])
            yield Exchange(chat.text[done:start], chat.text[start:stop], end, is_written, expected)
            done = stop + len(end) if is_written else stop
            if not (is_ordinary and follows_user):
                opening = closing = ""

    def _find_end(self, gap: str, closing: str, is_ordinary: bool) -> tuple[int, str]:
        """Return the offset in `gap` at which a response's end token belongs, and that token.

        Args:
            gap: the text between the response's content and the next message's.
            closing: the text after the response's content if the chat ends there.
            is_ordinary: whether these texts come from the template alone. Otherwise they hold calls of tools, too.
        """
        tokens = self._added_token.findall(closing)
        if self._eos in tokens:
            tokens = tokens[: tokens.index(self._eos) + 1]
        is_closed = bool(tokens) and (is_ordinary or tokens[-1] in self._special)
        end = tokens[-1] if is_closed else self._eos
        for token in reversed(tokens):  # the last ones may end only the whole chat
            places = [match.start() for match in re.finditer(re.escape(token), gap)][: tokens.count(token)]
            if places and (is_ordinary or token == end):
                return places[-1], token
            if places and closing.removesuffix(end).rstrip().endswith(token):
                return places[-1] + len(token), end
        body = closing.removesuffix(end)
        return len(body) if gap.startswith(body) else 0, end

    def _find_next_opening(self) -> str:
        """Return the generation prompt if the template appends it to every chat, and otherwise an empty string."""
        question = _add_marks(_PROBE[:1], [0])
        try:
            closing = self._format(question).after(0)
            prompt = self._format(question, add_generation_prompt=True).after(0)
        except Exception:  # a chat template can raise any exception
            return ""
        end = self._added_token.search(closing)
        return (
            closing[end.end() :] if end and prompt.startswith(closing) and self._eos not in closing[end.end() :] else ""
        )

    def _mark(self, messages: list[Message]) -> tuple[list[Message], _Formatted]:
        """Return the messages with marks, and their text. A message gets no mark if that would change the text."""
        text = self._apply(messages, self._takes_parts)
        indices = range(len(messages))
        marked = _add_marks(messages, indices)
        chat = self._format(marked)
        if chat.text != text:
            harmless = {k for k in indices if self._format(_add_marks(messages, [k])).text == text}
            marked = _add_marks(messages, harmless)
            chat = self._format(marked)
        return marked, chat

    def _format(self, marked: list[Message], **options: bool) -> _Formatted:
        pieces = re.split(_MARK.format(r"(\d+)"), self._apply(marked, self._takes_parts, **options))
        ends = {-1: 0}
        offset = 0
        for piece, number in zip(pieces[::2], pieces[1::2]):
            offset += len(piece)
            ends[int(number)] = offset
        return _Formatted("".join(pieces[::2]), ends)

    def _apply(self, messages: list[Message], as_parts: bool, **options: bool) -> str:
        if as_parts:
            messages = [each | {"content": [{"type": "text", "text": each["content"]}]} for each in messages]
        return self._tokenizer.apply_chat_template(messages, chat_template=self._source, tokenize=False, **options)

    def _writes_content(self, as_parts: bool) -> bool:
        other = [each | {"content": "Other"} for each in _PROBE[:2]]
        try:
            return self._apply(other, as_parts) != self._apply(_PROBE[:2], as_parts)
        except Exception:  # a chat template can raise any exception
            return False


def find_end_tokens(tokenizer: Any) -> list[int]:
    """Return the ids of the tokens that end the responses of a chat in training, or [] if the tokenizer cannot format chats."""
    system = [{"role": "system", "content": "Some templates need this."}]
    for messages in (_PROBE, _PROBE[:2], system + _PROBE):
        try:
            ends = [exchange.end for exchange in ChatTemplate(tokenizer).split(messages) if exchange.end]
        except Exception:  # a chat template can raise any exception
            continue
        return tokenizer.convert_tokens_to_ids(list(dict.fromkeys(ends)))
    return []


def reads_clock(tokenizer: Any) -> bool:
    """Return whether a tokenizer's chat template asks for the current date or time."""
    return "strftime_now" in tokenizer.get_chat_template()


def strip_content(message: Message) -> str:
    """Return a message's content without surrounding space and a leading <think>, which a generation prompt may supply."""
    return message["content"].strip().removeprefix("<think>").lstrip()


def _define_fixed_clock() -> str:
    """Return a Jinja macro that shadows `strftime_now`, because transformers passes no functions to a template."""
    values = {letter: DATE.strftime(f"%{letter}") for letter in "aAbBcCdDeFHIjmMpRSTuwxXyYzZ"}
    values |= {f"-{letter}": str(int(value)) for letter, value in values.items() if value.isdigit()}
    filters = "".join(f" | replace('%{code}', {value!r})" for code, value in values.items())
    return "{% macro strftime_now(format) %}{{ format" + filters + " }}{% endmacro %}\n"


def _common_prefix(first: str, second: str) -> str:
    differences = (k for k, (a, b) in enumerate(zip(first, second)) if a != b)
    return first[: next(differences, len(second))]


def _is_response(message: Message) -> bool:
    return message["role"] == "assistant" and bool(message["content"].strip() or message.get("tool_calls"))


def _add_marks(messages: list[Message], indices: Collection[int]) -> list[Message]:
    """Return the messages with a mark in those at `indices`. It precedes trailing space, which templates may trim."""
    marked = list(messages)
    for k in indices:
        content = messages[k]["content"]
        if body := content.rstrip():
            marked[k] = messages[k] | {"content": body + _MARK.format(k) + content[len(body) :]}
    return marked


def _find_content(chat: _Formatted, k: int, message: Message) -> int:
    """Return the offset at which the content of message k starts, or that of its last character if the template changed it."""
    content = strip_content(message)
    end = chat.ends[k]
    return end - len(content) if chat.text.endswith(content, 0, end) else end - 1


def _restore_messages(chat: _Formatted, prompt: _Formatted, last: int) -> _Formatted:
    """Begin the chat as the prompt of its last response does, if that has more messages.

    Some templates write the system message only if the user speaks last.
    """
    if prompt.ends.keys() <= chat.ends.keys():
        return chat
    anchor = chat.find_anchor(prompt, last)
    cut = prompt.ends[anchor]
    ends = {k: end for k, end in prompt.ends.items() if end <= cut}
    ends |= {k: end - chat.ends[anchor] + cut for k, end in chat.ends.items() if end > chat.ends[anchor]}
    return _Formatted(prompt.text[:cut] + chat.after(anchor), ends)


def _group_prompt_messages(messages: list[Message], turns: list[int], chat: _Formatted) -> dict[int, list[Message]]:
    """Assign each other message to the turn that follows it in the text, where a template may have moved it."""
    groups: dict[int, list[Message]] = {k: [] for k in turns}
    for k in range(turns[-1]):
        if k in groups:
            continue
        place = bisect_right(turns, k)
        for later in range(place, len(turns) - 1):
            end = chat.ends.get(turns[later], chat.ends.get(turns[later] + 1, len(chat.text)))
            if end >= chat.ends.get(k, 0):
                break
            place = later + 1
        groups[turns[place]].append(messages[k])
    return groups
