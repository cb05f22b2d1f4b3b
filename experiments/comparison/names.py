"""The names that a user chooses for the rows, columns and metrics of a comparison, and their order. Names are plain text."""

import contextlib
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

from experiments.record.files import printable
from experiments.record.keys import AVERAGED, format_title

_EXAMPLE = "names='{dpsgd: D-PSGD, partition.alpha: α}'"
_LONGEST = 120  # characters of a name
# The heading of a table's column: a metric or an axis, perhaps within a budget or up to a target.
_HEADING = re.compile(
    r"(?P<prefix>best |speed-up in )?(?P<key>.*?)(?: at (?P<budget>[-+.\de]+) (?P<axis>.+)| to (?P<target>[-+.\de]+))?",
    re.DOTALL,
)
_QUOTED = re.compile(r"""\s*("[^"]*"|'[^']*')\s*(?=[:,]|$)""")


@dataclass(frozen=True)
class Names:
    """Translates the labels and keys of a comparison into the words that a reader sees.

    Attributes:
        given: what to rename → its new name, in the order in which the table shows them. Capitals do not matter on the left.
        percent: the metrics that are in percent. It includes "difference" if the first metric is among them.
        used: the keys of `given` that have been applied so far.

    >>> names = Names({"choco topk": "CHOCO-SGD", "dpsgd": "D-PSGD", "partition.alpha": "α"})
    >>> [names.label(label) for label in names.order(["dpsgd partition.alpha=0.1", "choco topk ring"])]
    ['CHOCO-SGD ring', 'D-PSGD α = 0.1']
    """

    given: Mapping[str, str] = field(default_factory=dict)
    percent: Collection[str] = ()
    used: set[str] = field(default_factory=set, compare=False, repr=False)

    def __bool__(self) -> bool:
        return bool(self.given or self.percent)

    @cached_property
    def _entries(self) -> dict[str, tuple[int, str]]:
        return {_normalize(key): (rank, key) for rank, key in enumerate(self.given)}

    def _find(self, *texts: str) -> tuple[int, str] | None:
        """The position and the new name of the first of these texts that has one."""
        for text in texts:
            if entry := self._entries.get(_normalize(text)):
                rank, key = entry
                self.used.add(key)
                return rank, self.given[key]
        return None

    def _find_key(self, key: str) -> tuple[int, str] | None:
        return self._find(key, key.replace(AVERAGED, "eval/"))  # as y= takes it

    def _split(self, label: str, short: Collection[str] = ()) -> list[tuple[int | None, str]]:
        """The parts of a label, each with its position among the names, if it has a name, and its text."""
        words, parts = label.split(" "), []
        while words:
            for count in range(len(words), 0, -1):  # a name for several words counts first
                if found := self._find(" ".join(words[:count])):
                    parts.append(found)
                    break
            else:
                count = 1
                parts.append(self._rename_option(words[0], short))
            words = words[count:]
        return parts

    def _rename_option(self, word: str, short: Collection[str]) -> tuple[int | None, str]:
        key, equals, value = word.partition("=")
        if not equals:
            return None, word
        dotted = [given for given in self.given if given.endswith(f".{key}")]  # a part's label has "alpha=0.1"
        named_key, named_value = self._find(key, *dotted), self._find(value)
        rank, value = named_value or (None, value)
        if named_key:
            return rank, f"{named_key[1]} = {value}"
        if named_value:
            return named_value
        if key in short:
            return None, f"{key.rpartition('.')[2]} = {value}"
        return None, word

    def label(self, label: str, short: Collection[str] = ()) -> str:
        """A label with the new names of its words. Of the dotted keys in `short`, only the last part is shown."""
        if not self.given and not short:
            return label
        return " ".join(text for _, text in self._split(label, short))

    def order(self, labels: Iterable[str]) -> list[str]:
        """The labels in the order of their names. Words without a name come last, and keep their order."""
        labels = list(labels)
        if not self.given:
            return labels
        parts = {label: self._split(label) for label in labels}
        if all(rank is None for own in parts.values() for rank, _ in own):
            return labels
        unnamed: dict[str, int] = {}
        ranks = {}
        for label, own in parts.items():
            ranks[label] = []
            for rank, text in own:
                if rank is None:
                    rank = len(self.given) + unnamed.setdefault(text, len(unnamed))
                ranks[label].append(rank)
        return sorted(labels, key=ranks.__getitem__)

    def order_metrics(self, headings: Sequence[str]) -> list[str]:
        """The headings, of which those that show a named metric trade places to follow the order of the names."""
        ranks = {}
        for heading in headings:
            parts = _parse_heading(heading)
            if "/" in parts["key"] and not parts["prefix"] and (found := self._find_key(parts["key"])):
                ranks[heading] = found[0]
        named = iter(sorted(ranks, key=ranks.__getitem__))
        return [next(named) if heading in ranks else heading for heading in headings]

    def keys(self, by: str) -> str:
        """The heading above the rows' labels: the config keys that tell the rows apart, separated by commas."""
        if not self:
            return by
        if found := self._find(by):
            return found[1]
        return ", ".join(self.key(key) for key in by.split(","))

    def key(self, key: str) -> str:
        """The name of a config key."""
        found = self._find(key)
        return found[1] if found else key

    def title(self, key: str) -> str:
        """A metric or an axis in words, for the axis of a figure."""
        return self.heading(key) or format_title(key)

    def heading(self, heading: str, in_words: bool = True) -> str | None:
        """The new heading of a table's column, or None if neither a name nor percent applies to it.

        Without `in_words`, a metric that has no name keeps its key, which programs look up.

        >>> Names({"megabytes": "MB"}, ["eval/mean/accuracy"]).heading("eval/mean/accuracy at 10 megabytes")
        'mean accuracy of the workers (%) at 10 MB'
        """
        if found := self._find_key(heading):
            return self._add_unit(found[1], heading in self.percent or _parse_heading(heading)["key"] in self.percent)
        parts = _parse_heading(heading)
        key, axis = parts["key"], parts["axis"]
        named_key, named_axis = self._find_key(key), axis and self._find_key(axis)
        target_in_percent = parts["target"] and "difference" in self.percent
        if not (named_key or named_axis or key in self.percent or target_in_percent):
            return None
        text = key
        if named_key:
            text = named_key[1]
        elif in_words and "/" in key:
            text = format_title(key)
        text = (parts["prefix"] or "") + self._add_unit(text, key in self.percent)
        if axis:
            text += f" at {parts['budget']} {named_axis[1] if named_axis else axis}"
        if parts["target"]:
            text += f" to {parts['target']}{' %' if target_in_percent else ''}"
        return text

    @staticmethod
    def _add_unit(text: str, percent: bool) -> str:
        return f"{text} (%)" if percent and "%" not in text else text

    def rename_all(self, labels: Iterable[str], short: Collection[str] = ()) -> dict[str, str]:
        """Label → new label, in the order of the names. Raises ValueError if two labels would become one."""
        owners: dict[str, str] = {}
        for label in self.order(labels):
            name = self.label(label, short)
            if owners.setdefault(name, label) != label:
                raise ValueError(
                    f"names= calls both {owners[name]} and {label} {name!r}. A reader must be able to tell them apart. "
                    "Give each a name of its own."
                )
        return {label: name for name, label in owners.items()}

    def describe_unused(self, labels: Sequence[str]) -> list[str]:
        """A note on the names that have not been applied. It lists the `labels` that could have been renamed."""
        unused = [printable(key, _LONGEST) for key in self.given if key not in self.used]
        if not unused:
            return []
        return [f"names= lists {', '.join(unused)}, which the table does not have. It has {', '.join(labels[:20])}"]


def _parse_heading(heading: str) -> dict[str, Any]:
    found = _HEADING.fullmatch(heading)
    assert found is not None  # the pattern matches every text
    return found.groupdict()


def _normalize(text: str) -> str:
    """A text without capitals, in which 1e-2 and 0.01 are the same value."""
    key, equals, value = text.strip().casefold().rpartition("=")
    with contextlib.suppress(ValueError):
        value = f"{float(value):g}"
    return f"{key.strip()}{equals}{value.strip()}"


def read_names(names: Mapping[Any, Any] | str | None) -> dict[str, str]:
    """The names of a mapping, or of the text of the command's option. Raises ValueError if a name is missing or too long.

    The text is not read as YAML, which would drop or refuse characters that are common in names, such as # and [.

    >>> read_names("{gut.py:GUT: GUT [ours], choco: CHOCO (top-k, 1 %), dpsgd:'D-PSGD, tuned'}")
    {'gut.py:GUT': 'GUT [ours]', 'choco': 'CHOCO (top-k, 1 %)', 'dpsgd': 'D-PSGD, tuned'}
    """
    if names is None:
        return {}
    if isinstance(names, str) and names.strip().startswith("{") and names.strip().endswith("}"):
        pairs = [_split_entry(entry) for entry in _split_entries(names.strip()[1:-1]) if entry.strip()]
    elif isinstance(names, Mapping):
        pairs = [(str(key), "" if name is None else str(name)) for key, name in names.items()]
    else:
        raise ValueError(
            f"names={names} is no mapping. It needs braces, and in a shell quotes around them. Give {_EXAMPLE}."
        )
    seen = set()
    for key, name in pairs:
        if not key.strip() or not name.strip():
            raise ValueError(
                f"names= has the incomplete entry {key or name!r}. Each entry is OLD: NEW, and a name with a comma needs "
                f"quotes. Give {_EXAMPLE}."
            )
        if len(name) > _LONGEST:
            raise ValueError(f"The name of {key} has {len(name)} characters. The limit is {_LONGEST}. Shorten it.")
        if _normalize(key) in seen:
            raise ValueError(f"names= lists {key} twice. Everything has one name. Remove one of the entries.")
        seen.add(_normalize(key))
    return {key: printable(name) for key, name in pairs}


def _split_entries(text: str) -> list[str]:
    """The parts of a text between the commas that are outside of brackets and quotes."""
    entries, start, position, depth = [], 0, 0, 0
    while position < len(text):
        at_start = position == start or text[position - 1] == ":"
        if at_start and (quoted := _QUOTED.match(text, position)):
            position = quoted.end()
            continue
        letter = text[position]
        if letter in "([{":
            depth += 1
        elif letter in ")]}":
            depth = max(0, depth - 1)
        elif letter == "," and not depth:
            entries.append(text[start:position])
            start = position + 1
        position += 1
    if depth:
        raise ValueError(
            f"names= has a bracket that is not closed in {text[start:].strip()!r}. Close it, or put that name in quotes."
        )
    return [*entries, text[start:]]


def _split_entry(entry: str) -> tuple[str, str]:
    """The old and the new name. A colon before a space or a quote separates them, and otherwise the last colon."""
    if quoted := _QUOTED.match(entry):
        key, name = quoted[0], entry[quoted.end() + 1 :]
    elif colon := re.search(r""":(?=[\s"'])""", entry):
        key, name = entry[: colon.start()], entry[colon.end() :]
    else:
        key, _, name = entry.rpartition(":")
    return _unquote(key), _unquote(name)


def _unquote(text: str) -> str:
    text = text.strip()
    return text[1:-1] if _QUOTED.fullmatch(text) else text
