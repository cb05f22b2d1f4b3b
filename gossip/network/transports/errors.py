"""The errors of communication between processes."""


class PeerError(RuntimeError):
    """An exchange has failed. The text names the rank, the peer, the round and the message."""
