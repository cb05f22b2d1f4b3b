"""Catches the warnings of a process, whether they are logged or raised, and passes each once to a listener.

A job listens with `keep_warnings`, which makes them notes. Its other processes listen too, and send what they catch to the
process that writes the record, which calls `relay`. The user's filters and log levels apply first, so a silenced warning stays
silent.

In a user's program, a listener only observes. It adds no handler, which `logging.basicConfig` and `hasHandlers` would see, and
which would miss loggers that do not propagate. It wraps `Logger.callHandlers` instead, the one place that every record reaches
with its `extra` and after its logger's filters. In the command's processes, where the root logger writes to the run's log file, a
listener also prints once what would only be written there.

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
from types import MethodType
from typing import Any, BinaryIO, NamedTuple, cast

from experiments.record.diagnostics.notes import CAUGHT, REPORTED, Note, NoteLog, _find_caveat, _mark
from experiments.record.diagnostics.warning_lines import WarningHandler, print_warning

MOST_PER_PLACE = 20  # different warnings from one line of code; further ones are only logged
_RAISED = "py.warnings"  # the logger's name for raised warnings, as in `logging.captureWarnings`
_PACKAGES = ("experiments", "gossip", "graphs")


class Caught(NamedTuple):
    """A warning as plain data, which can be sent to another process.

    Attributes:
        logger: the name of its logger.
        place: the file and line that gave it.
        text: the message.
        summary: the text of its note. A log record can bring one without measurements, which is equal for a sweep's jobs.
        is_printed: whether the process that caught it has printed it, or left that to the user's logging.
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
    """Passes each new warning to `receive`.

    Attributes:
        prints: whether this process also prints it.
        owns_logging: whether the toolkit has set up the root logger, rather than a user's program.
    """

    def __init__(self, receive: Callable[[Caught], object], prints: bool, owns_logging: bool) -> None:
        self.caught: list[Caught] = []
        self.prints = prints
        self.owns_logging = owns_logging
        self.thread = threading.get_ident()
        self.pid = os.getpid()
        self._receive = receive
        self._summaries: set[str] = set()
        self._counts: Counter[str] = Counter()
        self._from_forks: BinaryIO | None = None
        with contextlib.suppress(OSError):  # forks then print their warnings themselves
            self._from_forks = tempfile.TemporaryFile("a+b", buffering=0)  # noqa: SIM115

    def only_observes(self, logger: str) -> bool:
        """Return whether showing the warnings of a logger is up to Python and the user's program."""
        return self.prints and not self.owns_logging and not _is_ours(logger)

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
                warning = Caught(warning.logger, "", text, text, warning.is_printed)
            self.caught.append(warning)
        self._receive(warning)
        if count > MOST_PER_PLACE and self.prints and not warning.is_printed:
            print_warning(warning.text)
        return count <= MOST_PER_PLACE

    def relay_from_forks(self) -> None:
        """Take the warnings that forked processes have logged and left, and close their file."""
        if self._from_forks is None or os.getpid() != self.pid:
            return
        with self._from_forks as file, contextlib.suppress(OSError, ValueError):  # a killed fork may leave half a line
            file.seek(0)
            for line in file.read().splitlines():
                warning = Caught(*json.loads(line))
                if self.take(warning) and self.prints and not warning.is_printed:
                    print_warning(warning.text)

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
_state = threading.local()  # `is_showing` is set while a caught warning is passed on, which may reach a hook again


@contextlib.contextmanager
def listen(
    receive: Callable[[Caught], object] = lambda warning: None, prints: bool = True, *, owns_logging: bool = False
) -> Iterator[Listener]:
    """Pass each new warning to `receive`, which any thread may call. Restore logging and `warnings` on exit."""
    with _lock:
        enclosing = _find_listener(own_thread=True)
        if enclosing is not None:
            prints &= enclosing.prints
            owns_logging |= enclosing.owns_logging
        listener = Listener(receive, prints, owns_logging)
        if not isinstance(warnings.showwarning, _ShowWarning):
            warnings.showwarning = _ShowWarning(warnings.showwarning)
        if not isinstance(logging.Logger.callHandlers, _CallHandlers):
            logging.Logger.callHandlers = cast("Any", _CallHandlers(logging.Logger.callHandlers))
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
                if isinstance(logging.Logger.callHandlers, _CallHandlers):
                    logging.Logger.callHandlers = logging.Logger.callHandlers.call_handlers
                if isinstance(warnings.showwarning, _ShowWarning):
                    warnings.showwarning = warnings.showwarning.show


def forget_shown_warnings() -> None:
    """Forget which warnings have been given, so that an earlier run in this process hides none from the next."""
    with _lock, warnings.catch_warnings():  # it counts as a change of the filters, which clears Python's memory
        pass
    if once := sys.modules.get("gossip.utils.once"):  # an import would load torch, which --help does not need
        once.forget_warnings()


@contextlib.contextmanager
def keep_warnings(
    notes: NoteLog, prints: bool = True, earlier: Iterable[Caught] = (), *, owns_logging: bool = False
) -> Iterator[None]:
    """Keep each warning in `notes`. The `earlier` ones, which the command printed before the job began, are logged too."""

    def keep(warning: Caught) -> None:
        with contextlib.suppress(OSError):  # a full disk must not fail the code that warns
            notes.keep(warning.to_note())

    try:
        with listen(keep, prints, owns_logging=owns_logging) as listener:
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
    """Print a warning that was logged, unless the logger's handlers decide whether it reaches the terminal."""
    if not _is_left_to_handlers(logger):
        with contextlib.suppress(OSError, ValueError):  # the stream is closed
            print_warning(text)


def _is_ours(logger: str) -> bool:
    return logger.partition(".")[0] in _PACKAGES


def _is_left_to_handlers(logger: logging.Logger) -> bool:
    """Return whether a logger writes to the terminal, is silenced, or has been given handlers below the root logger."""
    handlers = list(_list_handlers(logger))
    has_own = any(handler not in logging.root.handlers for handler in handlers)
    return has_own or any(map(_writes_to_terminal, handlers)) or _is_silenced(logger)


def _is_silenced(logger: logging.Logger) -> bool:
    handlers = list(_list_handlers(logger))
    return logging.NullHandler in map(type, handlers) and not any(map(_writes_to_terminal, handlers))


def _writes_to_terminal(handler: logging.Handler) -> bool:
    streams = (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__)
    is_stream = isinstance(handler, logging.StreamHandler) and handler.stream in streams
    return is_stream or isinstance(handler, WarningHandler) or hasattr(handler, "console")  # the last is rich's


def _find_listener(own_thread: bool = False) -> Listener | None:
    listeners = [listener for listener in list(_listeners) if not own_thread or listener.pid == os.getpid()]
    own = [listener for listener in listeners if listener.thread == threading.get_ident()]
    candidates = own if own or own_thread else listeners
    return candidates[-1] if candidates else None


def _list_handlers(logger: logging.Logger | None) -> Iterator[logging.Handler]:
    while logger is not None:
        yield from logger.handlers
        logger = logger.parent if logger.propagate else None


def _make_record(warning: Caught) -> logging.LogRecord:
    fields = {"name": warning.logger, "levelno": logging.WARNING, "levelname": "WARNING", "msg": warning.text}
    return logging.makeLogRecord(fields | REPORTED)


def _write_to_log_files(warning: Caught) -> None:
    for handler in _list_handlers(logging.getLogger(warning.logger)):
        if isinstance(handler, logging.FileHandler) and handler.level <= logging.WARNING:
            with contextlib.suppress(OSError):  # the file opens with its first record
                handler.handle(_make_record(warning))


@contextlib.contextmanager
def _showing() -> Iterator[None]:
    _state.is_showing = True
    try:
        yield
    finally:
        _state.is_showing = False


class _CallHandlers:
    """Catches logged warnings, in place of `call_handlers`, the former `logging.Logger.callHandlers`."""

    def __init__(self, call_handlers: Callable[..., None]) -> None:
        self.call_handlers = call_handlers

    def __get__(self, logger: logging.Logger | None, owner: type | None = None) -> Callable[..., None]:
        return self if logger is None else MethodType(self, logger)

    def __call__(self, logger: logging.Logger, record: logging.LogRecord) -> None:
        listener = _find_listener() if record.levelno >= logging.WARNING else None
        if listener is None or getattr(_state, "is_showing", False) or (warning := _read_record(record)) is None:
            self.call_handlers(logger, record)
            return
        is_reported = REPORTED.keys() <= vars(record).keys()
        only_observes = listener.only_observes(logger.name) and not is_reported
        if only_observes or logger.hasHandlers():  # otherwise Python's last resort would print it a second time
            with _showing():
                self.call_handlers(logger, record)
        if is_reported or (_is_silenced(logger) and not _is_ours(logger.name)):
            return
        is_printed = only_observes or _is_left_to_handlers(logger)
        if listener.take(warning._replace(is_printed=is_printed)) and listener.prints and not is_printed:
            print_unless_logging_does(logger, warning.text)


def _read_record(record: logging.LogRecord) -> Caught | None:
    try:
        text = record.getMessage()
    except Exception:  # logging itself reports arguments that do not fit the message
        return None
    summary = str(getattr(record, "summary", text))
    return Caught(record.name, f"{record.filename}:{record.lineno}", text, summary, caveat=_find_caveat(record))


class _ShowWarning:
    """Catches raised warnings, in place of `show`, the former `warnings.showwarning`."""

    def __init__(self, show: Callable[..., None]) -> None:
        self.show = show

    def __call__(
        self, message: Warning | str, category: type[Warning], filename: str, lineno: int, *more: Any, **options: Any
    ) -> None:
        listener = _find_listener()
        if listener is None or getattr(_state, "is_showing", False):
            self.show(message, category, filename, lineno, *more, **options)
            return
        text = str(message)
        place = f"{os.path.basename(filename)}:{lineno}"
        is_printed = listener.only_observes(_RAISED) or (listener.prints and _asks_for_repeats(text, category))
        warning = Caught(_RAISED, place, text, text, is_printed, _find_caveat(message))
        if listener.owns_logging:
            _write_to_log_files(warning)
        if (listener.take(warning) and listener.prints) or is_printed:
            with _showing():
                self.show(message, category, filename, lineno, *more, **options)


def _asks_for_repeats(text: str, category: type[Warning]) -> bool:
    """Return whether a filter "always" may apply to a warning. A hook does not learn the module that a filter can name."""
    for action, pattern, filtered_category, module, _ in warnings.filters:
        if issubclass(category, filtered_category) and (pattern is None or pattern.match(text)):
            if action in ("always", "all"):
                return True
            if module is None:
                return False
    return False
