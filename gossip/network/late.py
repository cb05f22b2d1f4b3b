"""Checks without a wait whether rows on an accelerator are finite: the host reads each result some rounds later."""

from collections import deque
from typing import Any

import torch
from torch import Tensor

from gossip.devices import pins
from gossip.network.payload import refuse_non_finite, rows_finite


class Late:
    """Checks rows that stay in this process. They are mixed before the result is known, so a run stops some rounds later."""

    def __init__(self) -> None:
        self._results: deque[tuple[Tensor, Any]] = deque()

    def check(self, rows: Tensor) -> None:
        """Start to check rows (m, …). Raises `NotFinite` if a former call had a row that is not finite."""
        while self._results and self._results[0][1].query():
            self._read()
        if pins(rows.device) and rows.is_floating_point():  # not on the meta device, which has no values
            finite = torch.empty(len(rows), dtype=torch.bool, pin_memory=True)
            finite.copy_(rows_finite(rows), non_blocking=True)
            event = torch.accelerator.current_stream(rows.device).record_event()
            self._results.append((finite, event))

    def settle(self) -> None:
        """Wait for all results, before the models are read."""
        while self._results:
            self._results[0][1].synchronize()
            self._read()

    def _read(self) -> None:
        refuse_non_finite(self._results.popleft()[0])
