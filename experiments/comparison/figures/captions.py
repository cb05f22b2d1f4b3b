"""Writes the captions of a figure and a table, for `caption=true`."""

import re
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from experiments.comparison.note import Kind, as_note
from experiments.record.files import printable

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_IN_FULL = {"at the end": "the right panel shows the final values"}


@dataclass
class Remarks:
    """Places the title and the remarks of a figure: in the figure, or with `to_caption` in the list `moved`."""

    to_caption: bool = False
    moved: list[str] = field(default_factory=list)

    def place_title(self, figure: "Figure", title: str) -> None:
        if self.to_caption:
            self.moved.insert(0, title)
        else:
            figure.suptitle(title, fontsize="small", color="0.35")

    def place(self, remarks: Sequence[str]) -> Sequence[str]:
        """Return the remarks that the label of an axis should show."""
        if not self.to_caption:
            return remarks
        self.moved += [_IN_FULL.get(remark, remark) for remark in remarks]
        return []

    def place_suffix(self, label: str, suffix: str) -> str:
        """Return what the legend should show after a label."""
        return suffix if suffix and self.place([label + suffix]) else ""


def select_facts(notes: Sequence[str], *kinds: Kind) -> list[str]:
    """Return the notes of these kinds, without their advice."""
    return [note.fact for note in map(as_note, notes) if note.kind in kinds]


def write_caption(parts: Iterable[str], labels: Collection[str]) -> str:
    """Join the parts as sentences. Keys, symbols and the `labels` of rows keep their case.

    >>> write_caption(["one run each", "dpsgd: unstable", "x = 0 omitted", "one run each"], ["dpsgd", "choco"])
    'One run each. dpsgd: unstable. x = 0 omitted.'
    """
    everyone = "|".join(["all rows", *map(re.escape, labels if len(labels) == 1 else ())])
    sentences = []
    for part in dict.fromkeys(parts):
        part = re.sub(rf"(^|[:,] )(?:{everyone}): ", r"\1", part, count=1)
        if re.match(r"[a-z]{2,}(:? (?!=)|$)", part) and not part.startswith(tuple(labels)):
            part = part[0].upper() + part[1:]
        sentences.append(f"{printable(part, 4000).removesuffix('.')}.")
    return " ".join(sentences)
