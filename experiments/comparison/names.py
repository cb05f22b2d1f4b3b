"""The names that a user chooses for the rows, columns and metrics of a comparison, and their order. Names are plain text."""

import contextlib
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

from experiments.record.evaluation.keys import AVERAGED, format_title
from experiments.record.files import printable

_EXAMPLE = "names='{dpsgd: D-PSGD, partition.alpha: α}'"
_MAX_NAME_LENGTH = 120
# The heading of a table's column: a metric or an axis, perhaps within a budget or up to a target.
_HEADING = re.compile(
    r"(?P<prefix>best |speed-up in )?(?P<key>.*?)(?: at (?P<budget>[-+.\de]+) (?P<axis>.+)| to (?P<target>[-+.\de]+))?",
    re.DOTALL,
)
_QUOTED = re.compile(r"""\s*("[^"]*"|'[^']*')\s*(?=[:,]|$)""")


@dataclass(frozen=True)
class Names:
    """Replaces the labels and keys of a comparison by the display names that the user passed in `names=`.

    Attributes:
        given: old name → new name, in the order in which the table shows them. Old names are case-insensitive.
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
        """Return the position in `given` and the new name of the first of `texts` that the user renamed, and mark it as used."""
        for text in texts:
            if entry := self._entries.get(_normalize(text)):
                rank, key = entry
                self.used.add(key)
                return rank, self.given[key]
        return None

    def _find_key(self, key: str) -> tuple[int, str] | None:
        return self._find(key, key.replace(AVERAGED, "eval/"))  # y= also accepts this short form

    def _split(self, label: str, short: Collection[str] = ()) -> list[tuple[int | None, str]]:
        """Split a label into renamed parts, each as (position in `given` or None, display text)."""
        words = label.split(" ")
        parts = []
        while words:
            for count in range(len(words), 0, -1):  # the longest match wins
                if renamed := self._find(" ".join(words[:count])):
                    parts.append(renamed)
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
        dotted = [
            old_name for old_name in self.given if old_name.endswith(f".{key}")
        ]  # a label may have just "alpha=0.1"
        named_key = self._find(key, *dotted)
        named_value = self._find(value)
        rank, value = named_value or (None, value)
        if named_key:
            return rank, f"{named_key[1]} = {value}"
        if named_value:
            return named_value
        if key in short:
            return None, f"{key.rpartition('.')[2]} = {value}"
        return None, word

    def label(self, label: str, short: Collection[str] = ()) -> str:
        """Apply the user's names to the words of a label. The dotted keys in `short` are abbreviated to their last part."""
        if not self.given and not short:
            return label
        return " ".join(text for _, text in self._split(label, short))

    def order(self, labels: Iterable[str]) -> list[str]:
        """Sort labels in the order in which the user listed their names. Words without a name come last, in their old order."""
        labels = list(labels)
        if not self.given:
            return labels
        parts = {label: self._split(label) for label in labels}
        if all(rank is None for label_parts in parts.values() for rank, _ in label_parts):
            return labels
        unnamed: dict[str, int] = {}
        ranks = {}
        for label, label_parts in parts.items():
            ranks[label] = []
            for rank, text in label_parts:
                if rank is None:
                    rank = len(self.given) + unnamed.setdefault(text, len(unnamed))
                ranks[label].append(rank)
        return sorted(labels, key=ranks.__getitem__)

    def order_metrics(self, headings: Sequence[str]) -> list[str]:
        """Reorder the headings of renamed metrics to follow the user's names. All other headings keep their positions."""
        ranks = {}
        for heading in headings:
            parts = _parse_heading(heading)
            if "/" in parts["key"] and not parts["prefix"] and (renamed := self._find_key(parts["key"])):
                ranks[heading] = renamed[0]
        named = iter(sorted(ranks, key=ranks.__getitem__))
        return [next(named) if heading in ranks else heading for heading in headings]

    def keys(self, by: str) -> str:
        """Return the heading of the label column: the display names of the comma-separated config keys in `by`."""
        if not self:
            return by
        if renamed := self._find(by):
            return renamed[1]
        return ", ".join(self.key(key) for key in by.split(","))

    def key(self, key: str) -> str:
        """Return the user's name for a config key, or the key itself if it has none."""
        renamed = self._find(key)
        return renamed[1] if renamed else key

    def title(self, key: str) -> str:
        """Return the axis label for a metric or a cost: the user's name, or else a readable form of its key."""
        return self.heading(key) or format_title(key)

    def heading(self, heading: str, in_words: bool = True) -> str | None:
        """Return a column heading with the user's names and the percent sign applied, or None if neither affects it.

        Without `in_words`, a metric that has no name keeps its key, which programs look up.

        >>> Names({"megabytes": "MB"}, ["eval/mean/accuracy"]).heading("eval/mean/accuracy at 10 megabytes")
        'mean accuracy of the workers (%) at 10 MB'
        """
        if renamed := self._find_key(heading):
            return self._add_unit(renamed[1], heading in self.percent or _parse_heading(heading)["key"] in self.percent)
        parts = _parse_heading(heading)
        key = parts["key"]
        axis = parts["axis"]
        named_key = self._find_key(key)
        named_axis = axis and self._find_key(axis)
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
        """Return label → new label, in the order of the user's names. Raises ValueError if two labels get the same name."""
        owners: dict[str, str] = {}
        for label in self.order(labels):
            name = self.label(label, short)
            if owners.setdefault(name, label) != label:
                raise ValueError(
                    f"names= renames both {owners[name]} and {label} to {name!r}. The new names must be distinct."
                )
        return {label: name for name, label in owners.items()}

    def describe_unused(self, labels: Sequence[str]) -> list[str]:
        """Return a note on the entries of `names=` that matched nothing. It lists the `labels` that could be renamed."""
        unused = [printable(key, _MAX_NAME_LENGTH) for key in self.given if key not in self.used]
        if not unused:
            return []
        return [
            f"names= lists {', '.join(unused)}, which the table does not have. You can rename: {', '.join(labels[:20])}"
        ]


def _parse_heading(heading: str) -> dict[str, Any]:
    match = _HEADING.fullmatch(heading)
    assert match is not None  # the pattern matches every text
    return match.groupdict()


def _normalize(text: str) -> str:
    """Normalize a name for lookup: ignore case, and write equal numbers such as 1e-2 and 0.01 alike."""
    key, equals, value = text.strip().casefold().rpartition("=")
    with contextlib.suppress(ValueError):
        value = f"{float(value):g}"
    return f"{key.strip()}{equals}{value.strip()}"


def read_names(names: Mapping[Any, Any] | str | None) -> dict[str, str]:
    """Parse the `names` option, a mapping or a string "{OLD: NEW, …}". Raises ValueError if a name is missing or too long.

    The string is not read as YAML, which would drop or reject characters that are common in names, such as # and [.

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
            f"names must be a mapping in braces, got {names!r}. In a shell, put quotes around it, as in {_EXAMPLE}."
        )
    seen = set()
    for key, name in pairs:
        if not key.strip() or not name.strip():
            raise ValueError(
                f"names= has the incomplete entry {key or name!r}. Each entry is OLD: NEW, and a name with a comma needs "
                f"quotes. Example: {_EXAMPLE}."
            )
        if len(name) > _MAX_NAME_LENGTH:
            raise ValueError(f"The new name of {key} has {len(name)} characters, but the limit is {_MAX_NAME_LENGTH}.")
        if _normalize(key) in seen:
            raise ValueError(f"names= lists {key} twice. Remove one of the entries.")
        seen.add(_normalize(key))
    return {key: printable(name) for key, name in pairs}


def _split_entries(text: str) -> list[str]:
    """Split text at the commas that are outside of brackets and quotes."""
    entries = []
    start = 0
    position = 0
    depth = 0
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
    """Split "OLD: NEW" into its two names, at the first colon before a space or a quote, or else at the last colon."""
    if quoted := _QUOTED.match(entry):
        key = quoted[0]
        name = entry[quoted.end() + 1 :]
    elif colon := re.search(r""":(?=[\s"'])""", entry):
        key = entry[: colon.start()]
        name = entry[colon.end() :]
    else:
        key, _, name = entry.rpartition(":")
    return _unquote(key), _unquote(name)


def _unquote(text: str) -> str:
    text = text.strip()
    return text[1:-1] if _QUOTED.fullmatch(text) else text
