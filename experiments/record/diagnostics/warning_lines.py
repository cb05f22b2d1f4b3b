"""Warnings on the standard error stream, which a pool of processes recognizes by their type and prints once."""

import logging
import sys
from typing import Self

from tqdm import tqdm


class WarningLine(str):
    """A complete line with a warning. Pass it to `sys.stderr.write` unchanged, as any operation returns a plain string."""

    @classmethod
    def of(cls, message: object) -> Self:
        """Format a message."""
        return cls(f"warning: {message}\n")


def print_warning(message: object) -> None:
    """Print a warning to the standard error stream, above any progress bar."""
    with tqdm.external_write_mode(sys.stderr, nolock=True):  # the lock would fix multiprocessing's start method
        sys.stderr.write(WarningLine.of(message))
        sys.stderr.flush()


class WarningHandler(logging.Handler):
    """Prints log records with `print_warning`, for a logging config that names it."""

    def emit(self, record: logging.LogRecord) -> None:
        try:
            print_warning(record.getMessage())
        except OSError, ValueError:  # the stream is closed
            self.handleError(record)
