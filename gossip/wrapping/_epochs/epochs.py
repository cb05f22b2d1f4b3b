"""`optimizer.epochs`: the training loop that resumes, ends each epoch together, saves, handles SIGTERM and finishes.

It builds on `save` and `load`, which build on the optimizers' base class. So the two subclasses take `epochs` as their method.
"""

import contextlib
import os
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Self, SupportsIndex

import torch

from gossip.wrapping._epochs.live_loop import LiveLoop
from gossip.wrapping._epochs.lockstep_loop import LockstepLoop
from gossip.wrapping._epochs.loop import Loop, average_lengths
from gossip.wrapping.base import WrappedOptimizer, get_manager
from gossip.wrapping.position.passes import read_length
from graphs.numbers import whole


class Epoch[Batch](int):
    """The number of an epoch of `optimizer.epochs`. Iterate over it once for its batches."""

    ndim = 0  # Otherwise pandas takes anything iterable for a list.
    _loop: Loop | None  # until the batches are over
    _extent: tuple[int, int] | None  # fixed at the first batch, as the script may resize its data until then

    @classmethod
    def _of(cls, loop: Loop, number: int) -> Self:
        epoch = cls(number)
        epoch._loop = loop
        epoch._extent = None
        return epoch

    @property
    def number(self) -> int:
        """The epoch as a plain integer, counted from 0 at the start of the run."""
        return int(self)

    @property
    def first_batch(self) -> int:
        """The index in the pass of the first batch that is yielded. It is 0 unless the run has resumed within this epoch."""
        return self._measure()[0]

    def _measure(self) -> tuple[int, int]:
        if self._extent is not None:
            return self._extent
        assert self._loop is not None
        return self._loop.measure_epoch()

    def __len__(self) -> int:
        first, length = self._measure()
        return max(0, length - first)

    def __iter__(self) -> Iterator[Batch]:
        self._extent = self._measure()
        if self._loop is not None:
            yield from self._loop.take_batches()
            self._loop = None

    def __reduce_ex__(self, protocol: SupportsIndex) -> Any:
        # Pickle stores a subclass as a call, and `torch.load` by default allows none that returns an integer.
        if protocol == torch.serialization.DEFAULT_PROTOCOL:
            return torch.tensor(int(self), device="cpu").__reduce_ex__(protocol)
        return int, (int(self),)


def epochs[Batch](
    self: WrappedOptimizer,
    batches: Iterable[Batch],
    count: int,
    *,
    steps: int | None = None,
    checkpoint: str | os.PathLike[str] | None = None,
) -> Iterator[Epoch[Batch]]:
    """Yield the remaining epochs of a run, and then call `finish`. Every rank must run this loop.

    An epoch is an integer. Iterate over it for its batches, and validate, sum metrics or load other weights after that inner
    loop. `len(epoch)` is the number of batches that it yields, or an estimate with live workers or `steps`. `torch.save` stores
    an epoch as a tensor, and `epoch.number` is the plain integer. Do not write `epoch += 1`, which loses the batches.

    In lockstep, an epoch is one new pass over `batches`, and the weights are those of an ordinary loop. If the loaders differ in
    length, each worker takes the mean number of batches. Live workers take that number on average, and never stop within a
    gradient accumulation. In those two cases, a worker's pass continues in the next epoch. Call a sampler's `set_epoch(epoch)`
    yourself.

    A rank that has skipped more batches than others takes their further steps without a gradient, and without your loop's code.
    It trains on further batches instead if the inner loop makes a collective, as it does with `buckets`, or if the run survives
    lost workers. The others may also make their first collective, or `break`, after a step without a gradient. The rank
    then gets batches until its loop does the same, and does not train on them. A step counter of your own misses the steps
    without a gradient, whereas `optimizer.steps` counts them. Pass `steps` if such a counter decides when to stop, or when to
    make a collective.

    A `break` in the inner loop ends the epoch, under the live clock for all workers. Unless all ranks make it at the same step,
    the next call that waits for other ranks must be `average_model()`, `gossip.save` or the end of the body. After a `break` in
    the outer loop, that epoch is not saved, and you call `finish` yourself. If it has left both loops at once, a later call
    continues that epoch. Ranks that have used their batches by then end their loops too, once the rank that has left calls
    `finish` or has run on for a second. If it handles an error or has exited instead, they raise `PeerError`. `sys.exit(0)` is
    no error, nor is an exception class of your own, unless its name or that of a base class ends in "Error". The others'
    warning names the exception that the rank is still handling. A rank may leave alone only in a batch that comes after the
    epoch's last step, as with accumulation. Otherwise the others may wait for it until the timeout, so agree on when to stop.

    Args:
        batches: this worker's loader.
        count: the number of epochs of the whole run, including those before a resume and those of an earlier call.
        steps: let an epoch last until `mean_steps` has grown by this number, and repeat the loader as often as that needs. If
            the ranks' numbers differ, all take their mean. In lockstep with `interval`, the default is `len(batches)`. A loader
            that repeats for ever needs `steps=len(loader)`.
        checkpoint: a file from which the run resumes if it exists, and to which it is saved after each epoch's body. It
            also holds all objects of `register_state`, among which may be other wrapped optimizers, and the torch schedulers
            that these optimizers have when the loop begins. With another number of workers, all resume from the average model.

            A resume neither adds parameter groups nor unfreezes layers. So call `add_param_group` before the loop, also for
            frozen layers, and unfreeze them under `if epoch >= 5`, not `== 5`.

            On SIGTERM, all ranks save within about a second or a step, and raise `SystemExit(143)`. If the epoch's steps are
            over by then, the body runs first. In an elastic run, only the workers that got the signal exit, with 0.

            A resume builds the interrupted pass again, and reads and skips its used batches. To number the others as before,
            write `enumerate(epoch, epoch.first_batch)`. A loader with `state_dict` and `load_state_dict` continues by itself.
            Any other begins a new pass if it has no length, or if a run with `steps` was saved between two epochs. The random
            numbers inside `persistent_workers`, or inside the processes of a loader with `state_dict`, are not restored. Nor is a
            batch that your own code has read ahead.

            A spare checkpoint protects an epoch from a launcher that kills its validation. It is written in the first epoch,
            and in later ones if a validation has taken 5 s or a save takes under 1 % of an epoch. It is never written with
            FSDP2 or `on_loss="continue"`. For `run.pt` it is `run.pt.spare`, which replaces that file if the validation fails
            or outlasts the signal by 5 s.

    Raises:
        PeerError: a worker is lost or has called `finish`, and the run is not elastic. Start it again to resume.

    >>> import gossip, graphs, tempfile, torch                                   # a single worker
    >>> folder, model = tempfile.mkdtemp(), torch.nn.Linear(2, 1)
    >>> transport = gossip.connect(0, 1, f"file://{folder}/store")
    >>> sgd = torch.optim.SGD(model.parameters(), lr=0.1)
    >>> optimizer = gossip.wrap(sgd, gossip.ADPSGD(), graphs.complete(1), model=model, transport=transport)
    >>> for epoch in optimizer.epochs(torch.randn(5, 8, 2), 2, checkpoint=f"{folder}/run.pt"):
    ...     for inputs in epoch:
    ...         optimizer.zero_grad()
    ...         model(inputs).square().mean().backward()
    ...         optimizer.step()
    ...     with optimizer.average_model():
    ...         print(epoch, optimizer.mean_steps)
    0 5
    1 10
    >>> gossip.disconnect()
    """
    count = whole("count", count, 0)
    length = _require_length(batches, "epochs") if steps is None else whole("steps", steps, 1)
    path = None if checkpoint is None else Path(checkpoint)
    manager = get_manager(self)
    is_asynchronous = manager.clock == "live" and (len(manager.members) > 1 or manager.member is not None)
    loop_class = LiveLoop if is_asynchronous else LockstepLoop
    return _yield_epochs(loop_class(self, batches, count, length, steps is not None, path))


def _yield_epochs(loop: Loop) -> Iterator[Epoch[Any]]:
    with contextlib.closing(loop.run()) as numbers:
        for number in numbers:
            yield Epoch._of(loop, number)


def epoch_length(self: WrappedOptimizer, batches: Iterable[Any]) -> int:
    """Return the batches of an epoch of `epochs`: the mean of the ranks' `len(batches)`, rounded up. Every rank must call it.

    Use it in place of `len(batches)` in a schedule, so that ranks with uneven data build the same one.

    >>> import gossip, graphs, tempfile, torch                                   # a single worker
    >>> transport = gossip.connect(0, 1, f"file://{tempfile.mkdtemp()}/store")
    >>> sgd = torch.optim.SGD(torch.nn.Linear(2, 1).parameters(), lr=0.1)
    >>> gossip.wrap(sgd, gossip.DPSGD(), graphs.complete(1), transport=transport).epoch_length(range(5))
    5
    >>> gossip.disconnect()
    """
    manager = get_manager(self)
    if manager.is_joining and manager.epochs.position is not None:
        return manager.epochs.position.steps
    return average_lengths(manager.transport.gather(_require_length(batches, "epoch_length"), "compare the lengths"))


def _require_length(batches: object, call: str) -> int:
    length = read_length(batches)
    name = type(batches).__name__
    if length is None:
        raise TypeError(f"{call}() got a {name} without a length. Pass the steps of an epoch to epochs() as steps=.")
    if not length:
        raise ValueError(f"{call}() got an empty {name}. Every worker needs a batch.")
    return length
