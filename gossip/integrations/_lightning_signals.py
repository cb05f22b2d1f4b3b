"""Calls Lightning's signal handlers at a batch on which the ranks agree. These handlers communicate, and save under Slurm."""

import signal
from typing import Any

from lightning.pytorch.callbacks import Callback
from lightning.pytorch.plugins.environments import SLURMEnvironment
from lightning.pytorch.utilities import CombinedLoader
from torch.utils.data import BatchSampler, DataLoader, IterableDataset

from gossip.integrations._saving import DeferredSignals
from gossip.network.transports.transport import Transport


class SignalRelay(Callback):
    """Defers SIGTERM and Slurm's signal during `fit`.

    It goes directly before the checkpoint callbacks, so that its saves hold what the others have made of a batch.

    Attributes:
        transport: that of the running fit, or None.
    """

    def __init__(self) -> None:
        self.transport: Transport | None = None
        self._signals: DeferredSignals | None = None
        self._numbers: list[int] = []
        self._polls_in_validation = False

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        if self._signals is not None or self.transport is None:
            return
        self._numbers = [signal.SIGTERM]
        cluster = trainer.strategy.cluster_environment
        deferred = []
        if (
            isinstance(cluster, SLURMEnvironment)
            and cluster.requeue_signal
            and cluster.requeue_signal != signal.SIGTERM
        ):
            self._numbers.insert(0, cluster.requeue_signal)
            # Lightning leaves this signal to a handler of the script or of submitit, and so do we.
            if type(signal.getsignal(cluster.requeue_signal)).__module__.startswith("lightning."):
                deferred.append(cluster.requeue_signal)
        self._signals = DeferredSignals(self.transport, deferred)

    on_sanity_check_start = on_train_start

    def on_train_batch_end(self, trainer: Any, pl_module: Any, outputs: Any, batch: Any, batch_idx: int) -> None:
        if 0 <= trainer.max_steps <= trainer.global_step:  # The data may end here at some ranks only.
            return
        if trainer.is_last_batch:  # A resume from here skips the epoch's end, so this is only for epochs of one step.
            may_save = batch_idx < trainer.accumulate_grad_batches
        else:
            may_save = (batch_idx + 1) % trainer.accumulate_grad_batches == 0
        if may_save:
            self._relay(*self._numbers)

    def on_train_epoch_end(self, trainer: Any, pl_module: Any) -> None:
        self._restart_poll()
        self._relay(signal.SIGTERM)  # Lightning acts on it after the remaining hooks.

    def on_train_end(self, trainer: Any, pl_module: Any) -> None:
        self._restart_poll()
        self._relay(*self._numbers)

    def on_validation_start(self, trainer: Any, pl_module: Any) -> None:
        self._polls_in_validation = False
        if self.transport is not None and not trainer.sanity_checking:
            counts = self.transport.gather(_count_validation_batches(trainer), "count the validation batches")
            self._polls_in_validation = None not in counts and len(set(counts)) == 1
            self._restart_poll()

    def before_validation_step(self) -> None:
        """Poll if all ranks have equally many batches. From a save at this place, Lightning repeats the validation."""
        if self._polls_in_validation:
            self._relay(*self._numbers)

    def on_validation_end(self, trainer: Any, pl_module: Any) -> None:
        self._restart_poll()

    def close(self) -> None:
        """Give the signals back to Lightning."""
        if self._signals is not None:
            self._signals.close()
        self._signals = None
        self.transport = None

    def _restart_poll(self) -> None:
        if self._signals is not None:
            self._signals.restart_poll()

    def _relay(self, *numbers: int) -> None:
        if self._signals is None:
            return
        for number in self._signals.agree(*numbers):
            if handler := self._signals.handlers.get(number):
                handler(number, None)


def _count_validation_batches(trainer: Any) -> tuple[int, ...] | None:
    """Return the number of batches of each validation loader, or None if a length may be only an estimate."""
    for loader in CombinedLoader(trainer.val_dataloaders).flattened:
        if not isinstance(loader, DataLoader) or isinstance(loader.dataset, IterableDataset):
            return None
        if type(loader.batch_sampler) is not BatchSampler:
            return None
    return tuple(trainer.num_val_batches)
