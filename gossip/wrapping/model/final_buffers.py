"""The average of the model's buffers at the end of a live run, which one rank may show later without the others."""

import logging
from collections.abc import Callable
from typing import Any

from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from gossip.network.transports.transport import PeerError, Transport
from gossip.state.buffers import find_mixable, get_writable_view
from gossip.wrapping.model.changes import compute_checksum
from gossip.wrapping.model.model_row import ModelRow
from gossip.wrapping.model.row_state import restoring_buffers

log = logging.getLogger("gossip")


class FinalBuffers:
    """Keeps the averages that differ from this worker's own buffers."""

    def __init__(self, row: ModelRow) -> None:
        self._row = row
        self._averages: dict[str, Tensor] = {}
        self._checksums: dict[str, Any] = {}  # of this worker's buffers at the end

    def compute(self, transport: Transport, average: Callable[[], None]) -> None:
        """Record the buffers as `average` leaves them, and restore this worker's own. Every rank must call it."""
        checksums = self._checksum_buffers()
        try:
            if not all(transport.gather(bool(checksums), "finish: compare the buffers")):
                return
            with restoring_buffers(self._row):
                average()
                for name, buffer in self._get_buffers().items():
                    if compute_checksum(buffer) != checksums.get(name):
                        self._averages[name] = buffer.clone()
        except PeerError as error:
            log.warning("finish() could not average the buffers, so this worker keeps its own. %s", error)
        self._checksums = checksums

    def show(self) -> None:
        """Overwrite the buffers with the averages, unless they have changed since. The caller restores them."""
        model = self._row.model
        if model is None or not self._averages or self._checksum_buffers() != self._checksums:
            return
        buffers = self._get_buffers()
        own_buffers = []
        for name, average in self._averages.items():
            buffers[name].copy_(average)
            if not isinstance(model.get_submodule(name.rpartition(".")[0]), nn.modules.batchnorm._NormBase):
                own_buffers.append(name)
        if own_buffers:
            self._row.warn_once(
                f"average_model() replaces the buffers {', '.join(own_buffers)} by their mean over the workers. To keep this "
                "worker's values, evaluate outside that context: after finish(), the model has the average parameters anyway."
            )

    def _get_buffers(self) -> dict[str, Tensor]:
        model = self._row.model
        if model is None:
            return {}
        if any(is_lazy(buffer) or buffer.is_meta for buffer in model.buffers()):
            self._row.warn_once("A buffer is uninitialized or on the meta device, so the buffers are not averaged.")
            return {}
        return {name: get_writable_view(model.get_buffer(name)).detach() for name in find_mixable(model)}

    def _checksum_buffers(self) -> dict[str, Any]:
        return {name: compute_checksum(buffer) for name, buffer in self._get_buffers().items()}
