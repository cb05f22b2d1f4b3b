"""Runs a pass over the workers in blocks, and halves the block size whenever the device runs out of memory."""

import gc
import logging
import sys
from collections.abc import Callable
from typing import TypeVar

import torch

from gossip.utils.once import is_first_mention

log = logging.getLogger(__name__)
T = TypeVar("T")

# MPS, cuDNN, cuBLAS and the CPU's allocator raise a plain RuntimeError with one of these texts.
_OUT_OF_MEMORY_TEXTS = (
    "out of memory",
    "Invalid buffer size",  # above the largest buffer of MPS
    "ALLOC_FAILED",
    "ALLOCATION_FAILED",
    "can't allocate memory",
    "unable to find an engine",  # torch skips the plans of a convolution whose workspace does not fit
    "Unable to find a valid cuDNN algorithm",
)


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether torch raised this error because an allocation failed."""
    return isinstance(error, torch.OutOfMemoryError) or any(text in str(error) for text in _OUT_OF_MEMORY_TEXTS)


class Halving:
    """Runs one kind of pass over all workers, as many at a time as fit the memory.

    Args:
        name: what the pass computes, such as "Gradients", for the log message.

    Attributes:
        limit: the largest number of workers in a block. It never grows, so that later rounds do not fail again.

    >>> Halving("Gradients").run(lambda block: block, 5, most=3)
    [slice(0, 3, None), slice(3, 5, None)]
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.limit = sys.maxsize

    def run(self, compute: Callable[[slice], T], rows: int, most: int = sys.maxsize) -> list[T]:
        """Call `compute` on consecutive blocks of at most `most` rows, and return the results.

        A call that runs out of memory is repeated with half the rows, so it must change nothing that the next call reads. If
        even a single row does not fit, the error is raised.
        """
        results: list[T] = []
        begin = 0
        failed = 0  # the size of the largest block that did not fit
        while begin < rows or not results:
            size = min(self.limit, most, rows - begin)
            try:
                results.append(compute(slice(begin, begin + size)))
                begin += size
                continue
            except RuntimeError as error:
                if not is_out_of_memory(error):
                    raise
                self.limit = max(1, (size + 1) // 2)
                if size <= 1:
                    raise
            # Outside the handler, the traceback no longer holds the activations of the failed pass.
            gc.collect()
            failed = max(failed, size)
        if failed:
            self.tell(failed)
        return results

    def tell(self, failed: int) -> None:
        """Log that a block of `failed` workers ran out of memory. Only the first such message is a warning."""
        log.log(
            logging.WARNING if is_first_mention("halved", self) else logging.INFO,
            "%s of %d workers at once do not fit the device's memory, so they are computed for %d at a time. The results are the "
            "same up to rounding, but a round takes longer.",
            self.name,
            failed,
            self.limit,
        )
