"""What a process tells the others about its error. The error itself may not survive pickling."""

import traceback
from enum import IntEnum
from typing import NamedTuple

from experiments.runners.processes.outcome import OptionError, WorkerError
from gossip import NotFinite, PeerError
from gossip.network.transports.timeouts import TimeoutReason, get_reason


class Cause(IntEnum):
    """Why a process has failed. A higher value is more likely to be the root cause of a run's failure."""

    LOST_PEER = 0  # lowest, because the peer may have exited after a timeout of its own
    TIMEOUT = 1
    LOCAL = 2


class Failure(NamedTuple):
    """The failure of a process: a text for the user, and the facts on which other processes act."""

    text: str
    cause: Cause = Cause.LOCAL
    divergence: str | None = None  # see `find_divergence`

    @classmethod
    def from_error(cls, error: BaseException) -> "Failure":
        """Describe an error, with its traceback as the text."""
        if isinstance(error, OptionError):
            return cls(str(error))
        reasons = [get_reason(link) for link in _list_chain(error) if isinstance(link, PeerError)]
        if not reasons:
            cause = Cause.LOCAL
        elif any(isinstance(reason, TimeoutReason) for reason in reasons):
            cause = Cause.TIMEOUT
        else:
            cause = Cause.LOST_PEER
        return cls("".join(traceback.format_exception(error)), cause, find_divergence(error))

    def to_error(self, introduction: str) -> WorkerError:
        """Return the error that reports this failure in another process."""
        return WorkerError(introduction + self.text, divergence=self.divergence)


def find_divergence(error: BaseException) -> str | None:
    """Return where NaN or an infinity was found, if that has caused the error in any process, and otherwise None."""
    for link in _list_chain(error):
        if isinstance(link, NotFinite):
            return link._finding
        if isinstance(link, WorkerError) and link.divergence is not None:
            return link.divergence
    return None


def _list_chain(error: BaseException | None) -> list[BaseException]:
    """Return an error and the earlier ones that its traceback shows."""
    chain: list[BaseException] = []
    while error is not None and error not in chain:
        chain.append(error)
        error = error.__cause__ if error.__suppress_context__ else error.__context__
    return chain
