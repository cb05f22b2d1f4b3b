"""The errors of communication between processes."""


class PeerError(RuntimeError):
    """An exchange with another process has failed. The error message names the rank, the peer, the round and the operation."""
