"""A note of a comparison, which keeps its fact apart from its advice."""

from typing import Literal, Self

# What a note describes, which decides the captions that have it. "cells" are the table's values, which some figures draw too.
# No caption has a note for the "author" alone.
Kind = Literal["runs", "cells", "table", "figure", "author"]


class Note(str):
    """The text "FACT. ADVICE". Among notes, a plain string is a fact about the runs.

    >>> note = Note("one seed", "Run 5 seeds").with_prefix("dpsgd: ")
    >>> note, note.fact
    ('dpsgd: one seed. Run 5 seeds', 'dpsgd: one seed')
    """

    fact: str
    advice: str
    kind: Kind

    def __new__(cls, fact: str, advice: str = "", kind: Kind = "runs") -> Self:
        self = super().__new__(cls, f"{fact}. {advice}" if advice else fact)
        self.fact = fact
        self.advice = advice
        self.kind = kind
        return self

    def with_prefix(self, prefix: str) -> "Note":
        return Note(prefix + self.fact, self.advice, self.kind)


def as_note(text: str) -> Note:
    return text if isinstance(text, Note) else Note(text)
