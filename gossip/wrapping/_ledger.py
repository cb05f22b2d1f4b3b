"""The traffic of all workers under `wrap`. A meter forgets the workers that have left, and starts at 0 after a restart."""

from collections.abc import Mapping, Sequence


class Ledger:
    """The bits that each worker has sent in the whole run, as far as one worker knows. Only a `Recorder` fills it.

    Checkpoints and joining workers get it with the worker's state. `metered` is always the bits in that worker's meter.

    >>> ledger = Ledger()
    >>> ledger.load([80, 40], worker=1, metered=0)  # it has been restarted
    >>> ledger.update({1: ledger.count_own(8)}, n=2)
    [80, 48]
    """

    def __init__(self) -> None:
        self._sent: list[int] = []
        self._unmetered = 0

    def count_own(self, metered: int) -> int:
        """Return the bits that this worker has sent, also before a restart."""
        return self._unmetered + metered

    def update(self, present: Mapping[int, int], n: int) -> list[int]:
        """Take the `count_own` of each present worker, and return the bits of all n."""
        known = self._sent if len(self._sent) == n else [0] * n
        self._sent = [present.get(worker, bits) for worker, bits in enumerate(known)]
        return self._sent

    def capture(self, worker: int, metered: int) -> list[int] | None:
        """Return the bits of all workers, with the latest of this one. Return None if the ledger is not in use."""
        return [self.count_own(metered) if i == worker else bits for i, bits in enumerate(self._sent)] or None

    def load(self, sent: Sequence[int] | None, worker: int, metered: int) -> None:
        """Continue from a result of `capture`, which may be another worker's."""
        self._sent = list(sent or ())
        self._unmetered = self._sent[worker] - metered if worker < len(self._sent) else 0


def merge_ledgers(ledgers: Sequence[Sequence[int] | None], n: int) -> list[int] | None:
    """Merge the saved workers' ledgers for a run of n workers. If n has changed, each gets the mean.

    >>> merge_ledgers([[8, 0, 4], [0, 12, 4]], 3), merge_ledgers([[8, 0, 4], [0, 12, 4]], 2)
    ([8, 12, 4], [8, 8])
    """
    sent = [max(counts) for counts in zip(*filter(None, ledgers))]
    if not sent:
        return None
    return sent if len(sent) == n else [sum(sent) // len(sent)] * n
