"""Units of time, data rate and length, as they are written in a column's name or beside a number."""

import re
from collections.abc import Callable
from dataclasses import dataclass
from itertools import combinations
from typing import NamedTuple

from graphs.delimited.notation import clean

# Words that may occur in a column name without affecting its unit.
_QUALIFIERS = re.compile(
    "in|of|the|link|edge|line|cable|fib(re|er)|road|geo|net|network|one|way|oneway|propagation|prop|measured|available|total|"
    r"avg|average|mean|median|min|max|p\d\d|value|time|up|down|uplink|downlink|data|bit|tcp|udp"
)
_BOUNDARY = re.compile(r"(?<![^\W_])(?=[^\W_])|(?<=[^\W_])(?![^\W_])|(?<=[a-z])(?=[A-Z])")
_LONGEST_NAME = 80  # only this many characters of a name are searched for a unit


@dataclass(frozen=True)
class Dimension:
    """A physical dimension, such as time or length, and its units.

    Attributes:
        get: returns the factor from a unit to the base unit, or None for an unknown unit.
        base: the base unit.
        examples: units to suggest in errors.
        words: a regex for names of the quantity, such as latency or delay.
    """

    get: Callable[[str], float | None]
    base: str
    examples: str
    words: str


class Label(NamedTuple):
    """A parsed column name: its unit (empty if it has none), and the words that were not recognised."""

    unit: str
    unknown: list[str]


def _seconds(unit: str) -> float | None:
    scales = {"": 1.0, "m": 1e-3, "milli": 1e-3, "u": 1e-6, "μ": 1e-6, "micro": 1e-6, "n": 1e-9, "nano": 1e-9}
    if match := re.fullmatch(rf"({'|'.join(scales)})[ _-]?(s|secs?|seconds?)", unit.lower()):
        return scales[match[1]]
    return {"minute": 60.0, "minutes": 60.0}.get(unit.lower())


def _bytes_per_second(unit: str) -> float | None:
    scales = {"": 1.0, "k": 1e3, "m": 1e6, "g": 1e9, "t": 1e12, "ki": 2.0**10, "mi": 2.0**20, "gi": 2.0**30}
    scales |= {"kilo": 1e3, "mega": 1e6, "giga": 1e9, "tera": 1e12}
    per_second = r"[ _]*(?:/|per|p)?[ _]*(?:s|secs?|second)"
    if not (match := re.fullmatch(rf"(?i)({'|'.join(scales)})[ _]?(bits?|bytes?|b)({per_second})?", unit)):
        return None
    prefix = match[1]
    size = match[2]
    per = match[3] or ""
    if size in "bB":  # only the case tells bits from bytes, so reject a unit that may have been lower-cased
        if not (prefix or per) or (unit.islower() and per.lower() != "ps" and "/" not in per):
            return None
        size = "bit" if size == "b" or per == "PS" else "byte"
    return scales[prefix.lower()] / (8 if size.lower().startswith("bit") else 1)


def _kilometres(unit: str) -> float | None:
    sizes = {"kms?|kilomet(re|er)s?": 1.0, "m|met(re|er)s?": 1e-3, "mi|miles?": 1.609344, "ft|feet": 3.048e-4}
    return next((size for pattern, size in sizes.items() if re.fullmatch(pattern, unit.lower())), None)


TIME = Dimension(_seconds, "s", "s, ms or us", "latency|delay|round.?trip|rtt|ping|owd|lat(?![a-z])")
RATE = Dimension(_bytes_per_second, "B/s", "B/s, MB/s or Mbit/s", "bandwidth|capacity|throughput|speed|rate|bw")
LENGTH = Dimension(_kilometres, "km", "km, m or mi", "length|distance|dist|len")


def parse_name(name: str, dimension: Dimension) -> Label:
    """Extract the unit from a column name. Text in brackets counts as a unit even if it is unknown.

    >>> parse_name("avgLatency_msec", TIME), parse_name("bw_Mbit_s", RATE).unit, parse_name("delay_ticks", TIME)
    (Label(unit='msec', unknown=[]), 'Mbit_s', Label(unit='', unknown=['ticks']))
    """
    text = re.sub(dimension.words, " ", clean(name)[:_LONGEST_NAME], flags=re.IGNORECASE)
    spans = combinations([match.start() for match in _BOUNDARY.finditer(text)], 2)
    spans = [(a, b) for a, b in spans if dimension.get(text[a:b]) is not None]
    start, end = max(spans, key=lambda span: (span[1] - span[0], span[0]), default=(0, 0))
    rest = f"{text[:start]} {text[end:]}"
    bracketed = re.search(r"[(\[](.+)[)\]]", rest)
    unit_in_brackets = re.search(r"[(\[][^)\]]*$", text[:start])
    if bracketed and _unknown_words(bracketed[1]) and (unit_in_brackets or not end):  # such as (10 ms) or (ticks)
        return Label(re.split(r"[(\[]", text, maxsplit=1)[1].strip(")] "), [])
    if end and re.match(r"[ _]*(/|per(?![a-z]))", text[end:]):  # such as Mbit_per_hour
        return Label(text[start:].strip(")] "), [])
    return Label(text[start:end], _unknown_words(rest))


def _unknown_words(text: str) -> list[str]:
    words = re.findall(r"[^\W_]+|%", re.sub("(?<=[a-z])(?=[A-Z])", " ", text))
    return [word for word in words if not _QUALIFIERS.fullmatch(word.lower())]


def split_cell(cell: str) -> tuple[str, str]:
    """Split a cell into its number and the unit that follows it, if any.

    >>> split_cell("20ms"), split_cell("1,5 Gbit/s"), split_cell("1e6")
    (('20', 'ms'), ('1,5', 'Gbit/s'), ('1e6', ''))
    """
    match = re.fullmatch(r"(.*\d)\s*([^\d\s.,)-]\D*)", clean(cell))
    return (match[1], match[2]) if match else (cell, "")
