"""Catches the warnings of a process, whether they are logged or raised, and passes each once to a listener.

A job listens with `keep_warnings`, which makes them notes. Its other processes listen too, and send what they catch to the
process that writes the record, which calls `relay`. The user's filters and log levels apply first, so a silenced warning stays
silent. A warning is printed as it would be without a listener, except that one that logging would only write to a file is
printed too.

Listeners nest. The innermost one of a thread gets its warnings, and begins with those that the enclosing one has caught. A
thread without a listener, such as that of a connection, reports to the latest one. A process that the job forks, such as a
DataLoader's, writes its warnings into a temporary file, which the listener reads when it ends.
"""

import contextlib
import json
import logging
import os
import sys
import tempfile
import threading
import warnings
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from typing import Any, BinaryIO, NamedTuple

from experiments.record.notes import CAUGHT, REPORTED, Note, NoteLog, _find_caveat, _mark
from experiments.record.warning_lines import WarningHandler, print_warning

MOST_PER_PLACE = 20  # different warnings from one line of code; further ones are only logged
_RAISED = "py.warnings"  # the logger's name for raised warnings, as in `logging.captureWarnings`
# Hydra replaces the root logger's handlers whenever it sets up logging, so the packages' loggers get the handler too.
_LOGGERS = ("", "experiments", "gossip", "graphs")


class Caught(NamedTuple):
    """A warning as plain data, which can be sent to another process.

    Attributes:
        logger: the name of its logger.
        place: the file and line that gave it.
        text: the message.
        summary: the text of its note. A log record can bring one without measurements, which is equal for a sweep's jobs.
        is_printed: whether the process that caught it has printed it.
        caveat: the reason that it gives to doubt the result, if it is marked with one.
    """

    logger: str
    place: str
    text: str
    summary: str
    is_printed: bool = False
    caveat: str = ""

    def to_note(self) -> Note:
        """Return the note that the record keeps."""
        return Note(_mark(" ".join(self.summary.split()), self.caveat), CAUGHT, "warning")


class Listener:
    """Passes each new warning to `receive`. `prints` says whether this process also prints it."""

    def __init__(self, receive: Callable[[Caught], object], prints: bool) -> None:
        self.caught: list[Caught] = []
        self.prints = prints
        self.thread = threading.get_ident()
        self.pid = os.getpid()
        self._receive = receive
        self._summaries: set[str] = set()
        self._counts: Counter[str] = Counter()
        self._from_forks: BinaryIO | None = None
        with contextlib.suppress(OSError):  # forks then print their warnings themselves
            self._from_forks = tempfile.TemporaryFile("a+b", buffering=0)  # noqa: SIM115

    def take(self, warning: Caught) -> bool:
        """Pass a warning on, and return whether it was new and within `MOST_PER_PLACE`."""
        if os.getpid() != self.pid:
            return self._leave_for_parent(warning)
        with _lock:
            if warning.summary in self._summaries:
                return False
            self._counts[warning.place] += 1
            count = self._counts[warning.place]
            if count > MOST_PER_PLACE + 1:
                return False
            self._summaries.add(warning.summary)
            if count > MOST_PER_PLACE:
                text = f"{warning.place} gives more than {MOST_PER_PLACE} warnings. The others are only logged."
                warning = Caught(warning.logger, "", text, text)
            self.caught.append(warning)
        self._receive(warning)
        if count > MOST_PER_PLACE and self.prints:
            print_warning(warning.text)
        return count <= MOST_PER_PLACE

    def relay_from_forks(self) -> None:
        """Relay the warnings that forked processes have left, and close their file."""
        if self._from_forks is None or os.getpid() != self.pid:
            return
        with self._from_forks as file, contextlib.suppress(OSError, ValueError):  # a killed fork may leave half a line
            file.seek(0)
            for line in file.read().splitlines():
                relay(Caught(*json.loads(line)))

    def _leave_for_parent(self, warning: Caught) -> bool:
        """Write a fork's warning into the file, and return whether that has failed. A fork must not take `_lock`."""
        if self._from_forks is None:
            return True
        if warning.summary not in self._summaries and self._counts[warning.place] <= MOST_PER_PLACE:
            self._summaries.add(warning.summary)
            self._counts[warning.place] += 1
            try:
                self._from_forks.write(f"{json.dumps(warning)}\n".encode())
            except OSError:
                return True
        return False


_lock = threading.RLock()
_listeners: list[Listener] = []
_state = threading.local()  # `is_showing` is set while Python shows a raised warning, which it may do by logging it


@contextlib.contextmanager
def listen(receive: Callable[[Caught], object] = lambda warning: None, prints: bool = True) -> Iterator[Listener]:
    """Pass each new warning to `receive`, which any thread may call. Restore logging and `warnings` on exit."""
    with _lock:
        enclosing = _find_listener(own_thread=True)
        listener = Listener(receive, prints and (enclosing is None or enclosing.prints))
        if not isinstance(warnings.showwarning, _ShowWarning):
            warnings.showwarning = _ShowWarning(warnings.showwarning)
        for name in _LOGGERS:
            logging.getLogger(name).addHandler(_handler)
        _listeners.append(listener)
    try:
        if enclosing is None:
            forget_shown_warnings()
        else:
            for warning in list(enclosing.caught):
                listener.take(warning)
        try:
            yield listener
        finally:
            listener.relay_from_forks()
    finally:
        with _lock:
            _listeners.remove(listener)
            if not _listeners:
                for name in _LOGGERS:
                    logging.getLogger(name).removeHandler(_handler)
                if isinstance(warnings.showwarning, _ShowWarning):
                    warnings.showwarning = warnings.showwarning.show


def forget_shown_warnings() -> None:
    """Forget which warnings have been given, so that an earlier run in this process hides none from the next."""
    with _lock, warnings.catch_warnings():  # it counts as a change of the filters, which clears Python's memory
        pass
    if once := sys.modules.get("gossip._once"):  # an import would load torch, which --help does not need
        once.forget_warnings()


@contextlib.contextmanager
def keep_warnings(notes: NoteLog, prints: bool = True, earlier: Iterable[Caught] = ()) -> Iterator[None]:
    """Keep each warning in `notes`. The `earlier` ones, which the command printed before the job began, are logged too."""

    def keep(warning: Caught) -> None:
        with contextlib.suppress(OSError):  # a full disk must not fail the code that warns
            notes.keep(warning.to_note())

    try:
        with listen(keep, prints) as listener:
            for warning in list(earlier):
                _write_to_log_files(warning)
                listener.take(warning)
            yield
    finally:
        with contextlib.suppress(OSError):  # must not hide the job's error
            notes._flush()


def relay(warning: Caught) -> None:
    """Treat a warning from another process of the job like one that is logged here, unless it is known already."""
    logger = logging.getLogger(warning.logger)
    listener = _find_listener()
    if not logger.isEnabledFor(logging.WARNING) or (listener is not None and not listener.take(warning)):
        return
    if warning.is_printed:
        _write_to_log_files(warning)
        return
    logger.handle(_make_record(warning))
    if listener is not None and listener.prints:
        print_unless_logging_does(logger, warning.text)


def print_unless_logging_does(logger: logging.Logger, text: str) -> None:
    """Print a warning that was logged, unless one of the logger's handlers writes to the terminal."""
    streams = (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__)
    for handler in _list_handlers(logger):
        is_stream = isinstance(handler, logging.StreamHandler) and handler.stream in streams
        if is_stream or isinstance(handler, WarningHandler) or hasattr(handler, "console"):  # the last is rich's
            return
    with contextlib.suppress(OSError, ValueError):  # the stream is closed
        print_warning(text)


def _find_listener(own_thread: bool = False) -> Listener | None:
    listeners = [listener for listener in list(_listeners) if not own_thread or listener.pid == os.getpid()]
    own = [listener for listener in listeners if listener.thread == threading.get_ident()]
    candidates = own if own or own_thread else listeners
    return candidates[-1] if candidates else None


def _list_handlers(logger: logging.Logger | None) -> Iterator[logging.Handler]:
    while logger is not None:
        yield from (handler for handler in logger.handlers if handler.level <= logging.WARNING)
        logger = logger.parent if logger.propagate else None


def _make_record(warning: Caught) -> logging.LogRecord:
    fields = {"name": warning.logger, "levelno": logging.WARNING, "levelname": "WARNING", "msg": warning.text}
    return logging.makeLogRecord(fields | REPORTED)


def _write_to_log_files(warning: Caught) -> None:
    for handler in _list_handlers(logging.getLogger(warning.logger)):
        if isinstance(handler, logging.FileHandler):
            with contextlib.suppress(OSError):  # the file opens with its first record
                handler.handle(_make_record(warning))


class _Handler(logging.Handler):
    """Catches logged warnings."""

    def handle(self, record: logging.LogRecord) -> bool:  # unlike `emit`, it holds no lock while a listener waits
        if REPORTED.keys() <= vars(record).keys() or getattr(_state, "is_showing", False):
            return False
        vars(record).update(REPORTED)  # the handler of the next logger skips it
        try:
            text = record.getMessage()
        except Exception:  # arguments that do not fit the message never raise in logging
            self.handleError(record)
            return False
        place = f"{record.filename}:{record.lineno}"
        listener = _find_listener()
        warning = Caught(record.name, place, text, str(getattr(record, "summary", text)), caveat=_find_caveat(record))
        if listener is None or (listener.take(warning) and listener.prints):
            print_unless_logging_does(logging.getLogger(record.name), text)
        return True


class _ShowWarning:
    """Catches raised warnings, in place of `show`, the former `warnings.showwarning`."""

    def __init__(self, show: Callable[..., None]) -> None:
        self.show = show

    def __call__(
        self, message: Warning | str, category: type[Warning], filename: str, lineno: int, *more: Any, **options: Any
    ) -> None:
        listener = _find_listener()
        is_nested = getattr(_state, "is_showing", False)  # a user's hook lies between two of these
        if listener is not None and not is_nested:
            place = f"{os.path.basename(filename)}:{lineno}"
            warning = Caught(_RAISED, place, str(message), str(message), caveat=_find_caveat(message))
            _write_to_log_files(warning)
            if not (listener.take(warning) and listener.prints):
                return
        _state.is_showing = True
        try:
            self.show(message, category, filename, lineno, *more, **options)
        finally:
            _state.is_showing = is_nested


_handler = _Handler(logging.WARNING)
