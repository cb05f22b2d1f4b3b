"""The runs with faults under their names and arguments of earlier releases. Their base classes do all the work."""

from experiments.run_config import RunConfig
from experiments.runners.asynchronous import EventRun
from experiments.runners.loop import Emit
from experiments.runners.setup import Setup
from experiments.runners.synchronous import SynchronousRun


class FaultyRun(SynchronousRun):
    """A `SynchronousRun` with all workers in this process."""

    def __init__(self, config: RunConfig, setup: Setup, emit: Emit, resumed: int = 0) -> None:
        super().__init__(config, setup, emit=emit, resumed=resumed)


class FaultyEventRun(EventRun):
    """An `EventRun` with all workers in this process."""

    def __init__(self, config: RunConfig, setup: Setup, emit: Emit) -> None:
        super().__init__(config, setup, emit=emit)
