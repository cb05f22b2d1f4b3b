"""Tells a peer that is late from one that is lost."""


class TimeoutReason(str):
    """The message of a `PeerError` whose peer did not answer in time.

    Workers regroup with the message alone, because the error's traceback would keep the connections open.
    """


def get_reason(error: BaseException) -> str:
    """Return an error's message. Unlike `str(error)`, it keeps the type of a `TimeoutReason`."""
    if error.args and isinstance(error.args[0], TimeoutReason):
        return error.args[0]
    return str(error)
