"""Units of time, data rate and length, as they are written in a column's name or beside a number."""

import re
from collections.abc import Callable
from dataclasses import dataclass
from itertools import combinations
from typing import NamedTuple

from graphs.delimited.notation import clean

# Words that may stand in the name of a quantity without changing its unit.
_QUALIFIERS = re.compile(
    "in|of|the|link|edge|line|cable|fib(re|er)|road|geo|net|network|one|way|oneway|propagation|prop|measured|available|total|"
    r"avg|average|mean|median|min|max|p\d\d|value|time|up|down|uplink|downlink|data|bit|tcp|udp"
)
_BOUNDARY = re.compile(r"(?<![^\W_])(?=[^\W_])|(?<=[^\W_])(?![^\W_])|(?<=[a-z])(?=[A-Z])")
_LONGEST_NAME = 80  # characters in which a unit is looked for


@dataclass(frozen=True)
class Dimension:
    """A kind of quantity.

    Attributes:
        get: the factor from a unit to the base unit, or None if the text is no such unit.
        base: the base unit.
        examples: units to suggest in errors.
        words: the pattern of the words for the quantity itself.
    """

    get: Callable[[str], float | None]
    base: str
    examples: str
    words: str


class Label(NamedTuple):
    """What the name of a column says: its unit, or an empty string, and its words that are not understood."""

    unit: str
    unknown: list[str]


def _seconds(unit: str) -> float | None:
    scales = {"": 1.0, "m": 1e-3, "milli": 1e-3, "u": 1e-6, "μ": 1e-6, "micro": 1e-6, "n": 1e-9, "nano": 1e-9}
    if found := re.fullmatch(rf"({'|'.join(scales)})[ _-]?(s|secs?|seconds?)", unit.lower()):
        return scales[found[1]]
    return {"minute": 60.0, "minutes": 60.0}.get(unit.lower())


def _bytes_per_second(unit: str) -> float | None:
    scales = {"": 1.0, "k": 1e3, "m": 1e6, "g": 1e9, "t": 1e12, "ki": 2.0**10, "mi": 2.0**20, "gi": 2.0**30}
    scales |= {"kilo": 1e3, "mega": 1e6, "giga": 1e9, "tera": 1e12}
    per_second = r"[ _]*(?:/|per|p)?[ _]*(?:s|secs?|second)"
    if not (found := re.fullmatch(rf"(?i)({'|'.join(scales)})[ _]?(bits?|bytes?|b)({per_second})?", unit)):
        return None
    prefix, size, per = found[1], found[2], found[3] or ""
    if size in "bB":  # the case decides between bits and bytes, so it must have been kept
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
    """The unit in a column's name. Text in brackets counts as a unit even if it is not known.

    >>> parse_name("avgLatency_msec", TIME), parse_name("bw_Mbit_s", RATE).unit, parse_name("delay_ticks", TIME)
    (Label(unit='msec', unknown=[]), 'Mbit_s', Label(unit='', unknown=['ticks']))
    """
    text = re.sub(dimension.words, " ", clean(name)[:_LONGEST_NAME], flags=re.IGNORECASE)
    spans = combinations([found.start() for found in _BOUNDARY.finditer(text)], 2)
    spans = [(a, b) for a, b in spans if dimension.get(text[a:b]) is not None]
    start, end = max(spans, key=lambda span: (span[1] - span[0], span[0]), default=(0, 0))
    rest = f"{text[:start]} {text[end:]}"
    bracketed, inside = re.search(r"[(\[](.+)[)\]]", rest), re.search(r"[(\[][^)\]]*$", text[:start])
    if bracketed and _unknown_words(bracketed[1]) and (inside or not end):  # such as (10 ms) or (ticks)
        return Label(re.split(r"[(\[]", text, maxsplit=1)[1].strip(")] "), [])
    if end and re.match(r"[ _]*(/|per(?![a-z]))", text[end:]):  # such as Mbit_per_hour
        return Label(text[start:].strip(")] "), [])
    return Label(text[start:end], _unknown_words(rest))


def _unknown_words(text: str) -> list[str]:
    words = re.findall(r"[^\W_]+|%", re.sub("(?<=[a-z])(?=[A-Z])", " ", text))
    return [word for word in words if not _QUALIFIERS.fullmatch(word.lower())]


def split_cell(cell: str) -> tuple[str, str]:
    """The number in a cell and the unit that follows it, if any.

    >>> split_cell("20ms"), split_cell("1,5 Gbit/s"), split_cell("1e6")
    (('20', 'ms'), ('1,5', 'Gbit/s'), ('1e6', ''))
    """
    found = re.fullmatch(r"(.*\d)\s*([^\d\s.,)-]\D*)", clean(cell))
    return (found[1], found[2]) if found else (cell, "")
