"""Notes: what a user should know about a run's settings or result.

A run adds each note to its `NoteLog`, which shows, logs and records it. A sweep reads the notes from the records
of its jobs, wherever these ran, and prints each once (`merge_notes`). `experiments.jobs.notes` finds the notes on
settings and results, and `experiments.record.diagnostics.warning_capture` makes a note of every warning that is logged or raised.

A note that bears on the result has a `caveat`, which `compare` and `tune` repeat. The code that warns marks its text with
`gossip.utils.caveat.Caveat`, or logs it with `extra={"caveat": …}`.
"""

import logging
import shlex
import threading
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from experiments._overrides import read_spelling, read_value
from experiments.record.files import printable

log = logging.getLogger(__name__)
NO_GRAPH = "no_graph"  # the kind of the note that a method ignores the chosen graph
NO_COMPRESSOR = "no_compressor"  # the kind of the note that a method takes no compressor
NO_OPTION = "no_option"  # the kind of the note that a job lacks an option which its sweep adds
CAUGHT = "caught"  # the kind of a warning that was logged or raised
# The caveat of `gossip.utils.caveat`, whose import would load torch.
UNREAD_RATE = "the method does not read run.lr, so the learning rate has no effect"
REPORTED = {
    "is_reported": True
}  # the `extra` of a log record that must not become a note, as the job reports it itself
_MOST_NAMES = 4


class _MarkedText(str):
    """A text with a caveat, like `gossip.utils.caveat.Caveat`, for readers of records, which do not import torch."""

    caveat: str


def _mark(text: str, caveat: str) -> str:
    if not caveat:
        return text
    marked = _MarkedText(text)
    marked.caveat = caveat
    return marked


def _find_caveat(warning: logging.LogRecord | Warning | str) -> str:
    """Return the caveat with which a logged or raised warning is marked, or ""."""
    arguments = getattr(warning, "args", None)
    parts = [warning, getattr(warning, "msg", None), *(arguments if isinstance(arguments, tuple) else ())]
    marks = (getattr(part, "caveat", "") for part in parts if part is warning or isinstance(part, str))
    return next((mark for mark in marks if mark and isinstance(mark, str)), "")


class Note(NamedTuple):
    """One note or warning about a run.

    Args:
        text: what the user reads.
        kind: what the note is about, for programs. It is empty if nothing depends on it.
        level: "note" or "warning", the word with which it is printed.
        tune: the arguments of a `gossip-sgd tune` command that removes the cause.

    >>> print(Note("the run ended at chance", level="warning"))
    warning: the run ended at chance
    """

    text: str
    kind: str = ""
    level: str = "note"
    tune: tuple[str, ...] = ()

    @property
    def _caveat(self) -> str:
        """The reason to doubt the run's result, in brief, or "" if the note gives none."""
        return _find_caveat(self.text)

    def _to_json(self) -> dict[str, Any]:
        return self._asdict() | ({"caveat": self._caveat} if self._caveat else {})

    def __str__(self) -> str:
        line = printable(f"{self.level}: {self.text}", 2000)
        if self.tune:
            return f"{line}. To tune:\n  {printable(shlex.join(['gossip-sgd', 'tune', *self.tune]), 4000)}"
        return line


class NoteLog:
    """Collects the notes of a run, each once. `show` prints one.

    Any thread may add a note, but only the one that writes the record stores it.
    """

    def __init__(self, show: Callable[[Note], object]) -> None:
        self._show = show
        self._store: Callable[[list[Note]], object] | None = None
        self._storing_thread = 0
        self._stored = 0  # the number of notes in the record
        self.notes: list[Note] = []

    def add(self, *notes: Note) -> None:
        """Show, log and store those notes that are new."""
        for note in notes:
            if note not in self.notes:
                log.log(logging.WARNING if note.level == "warning" else logging.INFO, "%s", note, extra=REPORTED)
                self._show(note)
                self.keep(note)

    def keep(self, note: Note) -> None:
        """Store a note without showing it, because the run reports the same in more detail."""
        if note not in self.notes:
            self.notes.append(note)
            self._flush()

    def warn(self, text: str) -> None:
        """Add a warning."""
        self.add(Note(text, level="warning"))

    def store_with(self, store: Callable[[list[Note]], object]) -> None:
        """Call `store` with all notes, now and after each new one."""
        self._store = store
        self._storing_thread = threading.get_ident()
        self._stored = 0
        self._flush()

    def _flush(self) -> None:
        """Store the notes if some are new, such as those of other threads."""
        notes = list(self.notes)
        if self._store is not None and len(notes) > self._stored and threading.get_ident() == self._storing_thread:
            self._store(notes)
            self._stored = len(notes)


class JobNotes(NamedTuple):
    """The notes of one job of a sweep, with the overrides in which it differs from the others."""

    varied: Sequence[str]
    notes: Sequence[Note]
    uses_graph: bool = True


def merge_notes(jobs: Sequence[JobNotes]) -> list[Note]:
    """Return each distinct note once. One that concerns only some jobs names them, and one `tune` command covers them all.

    A method without a graph needs no note on that beside methods that use the graph. Nor does a job that lacks an added
    option beside jobs that have it.

    >>> jobs = [JobNotes([f"n={n}", f"seed={seed}"], [Note("few")] * (n < 8)) for n in (2, 4, 8) for seed in (0, 1)]
    >>> print(*merge_notes(jobs))
    note: few (jobs with n=2,4)
    """
    is_graph_used = any(job.uses_graph for job in jobs)
    concerned: dict[Note, dict[int, Note]] = defaultdict(dict)
    for index, job in enumerate(jobs):
        for note in job.notes:
            if note.kind != NO_GRAPH or not is_graph_used:
                keys = (read_spelling(argument) for argument in note.tune[1:])
                concerned[note._replace(tune=(*note.tune[:1], *keys))][index] = note
    merged = []
    for note, by_job in concerned.items():
        others = [job.varied for index, job in enumerate(jobs) if index not in by_job]
        if note.kind == NO_OPTION and others:
            continue
        names = _name_jobs([jobs[index].varied for index in by_job], others)
        tune = tuple(map(_join_values, zip(*(each.tune for each in by_job.values()))))
        merged.append(
            note._replace(text=f"{note.text.removesuffix('.')} (jobs with {names})" if names else note.text, tune=tune)
        )
    return merged


def _join_values(overrides: Iterable[str]) -> str:
    """Join overrides of one key into a sweep, such as "n=2,4"."""
    first, *rest = dict.fromkeys(overrides)
    return ",".join([first, *(read_value(override) for override in rest)])


def _name_jobs(jobs: Sequence[Sequence[str]], others: Sequence[Sequence[str]]) -> str:
    """Name some jobs by as few overrides as tell them from the `others`."""

    def select(group: Sequence[Sequence[str]], keys: Sequence[str]) -> dict[str, None]:
        return dict.fromkeys(" ".join(each for each in job if read_spelling(each) in keys) for job in group)

    keys = list(dict.fromkeys(read_spelling(override) for job in jobs for override in job))
    for key in keys[::-1]:
        fewer = [each for each in keys if each != key]
        if select(jobs, fewer).keys().isdisjoint(select(others, fewer)):
            keys = fewer
    names = list(select(jobs, keys))
    if len(keys) == 1:
        return _join_values(filter(None, names))
    more = f" and {len(names) - _MOST_NAMES} more" if len(names) > _MOST_NAMES else ""
    return "; ".join(names[:_MOST_NAMES]) + more


def read_notes(header: Mapping[str, Any], status: Mapping[str, Any]) -> list[Note]:
    """Return the notes of a record. If its status has none, they are one text in the header.

    Raises:
        ValueError: the notes are malformed.
    """
    if "notes" not in status:
        return [Note(str(header["note"]))] if header.get("note") else []
    entries = status["notes"]
    if not isinstance(entries, list) or not all(map(_is_note, entries)):
        raise ValueError(f"notes must be a list of objects with text, kind, level and tune, got {entries!r:.40}")
    return [
        Note(_mark(entry["text"], entry.get("caveat", "")), entry["kind"], entry["level"], tuple(entry["tune"]))
        for entry in entries
    ]


def _is_note(entry: Any) -> bool:
    if not isinstance(entry, dict) or not isinstance(entry.get("tune"), list):
        return False
    texts = (*map(entry.get, ("text", "kind", "level")), entry.get("caveat", ""), *entry["tune"])
    return all(isinstance(text, str) for text in texts)
