"""Errors keep their types, messages and facts on the way to another process."""

import pickle

import pytest

from experiments.runners.processes.failures import Cause, Failure
from experiments.runners.processes.outcome import WorkerError
from gossip import CheckpointError, PeerError
from gossip.checkpoint.mismatch import OptionMismatch
from gossip.network.transports.timeouts import TimeoutReason


@pytest.mark.parametrize(
    ("error", "base", "cause"),
    [
        (OptionMismatch("n differs.", "Keep it.", key="n", can_average=True), CheckpointError, Cause.LOCAL),
        (WorkerError("rank 1 failed", divergence="row 1"), RuntimeError, Cause.LOCAL),
        (PeerError(TimeoutReason("rank 1 is late")), PeerError, Cause.TIMEOUT),
        (PeerError("no answer from rank 1"), PeerError, Cause.LOST_PEER),
    ],
)
def test_error_survives_pickling(error, base, cause):
    copied, failure = pickle.loads(pickle.dumps((error, Failure.from_error(error))))
    assert isinstance(copied, base)
    assert (type(copied), str(copied), vars(copied)) == (type(error), str(error), vars(error))
    assert failure == Failure.from_error(copied)
    assert failure.cause is cause
