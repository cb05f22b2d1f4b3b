"""Keeps all threads of a live worker on the same accelerator stream."""

import torch
from torch import Tensor


class SharedStream:
    """The stream on which the training loop last used the model x. Call its methods under the clock's lock.

    Each thread has a current stream of its own, and a lock orders only the launches of kernels. On two streams, a step and an
    exchange could write the model at once. On the CPU this does nothing.
    """

    def __init__(self, x: Tensor) -> None:
        self._device = x.device
        self._stream = None if x.is_cpu or x.is_meta else torch.accelerator.current_stream(x.device)

    def lead(self) -> None:
        """Make the training loop's current stream the shared one, and let it wait for the work queued on the previous one."""
        if self._stream is None:
            return
        current = torch.accelerator.current_stream(self._device)
        if current != self._stream:
            current.wait_stream(self._stream)
            self._stream = current

    def join(self) -> None:
        """Switch the calling thread, which serves an edge, to the shared stream."""
        if self._stream is not None:
            torch.accelerator.set_stream(self._stream)
