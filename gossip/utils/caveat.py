"""Marks the warnings that give a reason to doubt a run's result."""

from typing import Self

UNREAD_RATE = "the method does not read run.lr, so the learning rate has no effect"  # `tune` and `compare` look for it


class Caveat(str):
    """The text of a warning that bears on a result. The run's record keeps the mark, and tables and searches repeat `caveat`.

    Pass it unchanged to a logger, to `warnings.warn` or to a note, as any operation on it returns a plain string.

    Args:
        text: the message, or its format string.
        caveat: one short clause that follows the names of a table's rows. It holds no measurement, so that runs with the
            same problem share a note.

    >>> Caveat("Worker 3 is lost.", "a worker was lost").caveat
    'a worker was lost'
    """

    caveat: str

    def __new__(cls, text: str, caveat: str = "") -> Self:  # pickle passes only the text
        self = super().__new__(cls, text)
        self.caveat = caveat
        return self
