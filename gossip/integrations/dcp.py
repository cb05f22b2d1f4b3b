"""A gossip worker as an entry of `torch.distributed.checkpoint` (DCP)."""

from typing import Any

import torch

from gossip.checkpoint import CheckpointError, random_state, set_random_state
from gossip.network.serialization import decode, encode
from gossip.wrapping.base import WrappedOptimizer, get_manager, get_state_manager
from gossip.wrapping.manager import refuse_partial_checkpoint


class GossipState:
    """The model, the optimizer and the gossip state of this worker, for `dcp.save`, `dcp.async_save` and `dcp.load`.

    Pass it in place of the model and the optimizer. DCP takes tensors under equal keys for replicas and keeps one of each, which
    would store a patchwork of the workers' models. This object has a key for each worker and shard. Its value is bytes, because
    DCP loads only into tensors that exist already, and a new optimizer has no moments. The number of workers must stay the same.

    Args:
        optimizer: what `gossip.wrap` returned.
        random: whether the global random generators are saved and restored, too.

    >>> import gossip, graphs, tempfile, torch
    >>> import torch.distributed.checkpoint as dcp
    >>> folder, model = tempfile.mkdtemp(), torch.nn.Linear(2, 1)
    >>> transport, sgd = gossip.connect(0, 1, f"file://{folder}/store"), torch.optim.SGD(model.parameters())
    >>> optimizer = gossip.wrap(sgd, gossip.DPSGD(), graphs.complete(1), model=model, transport=transport)
    >>> list(dcp.save({"gossip": GossipState(optimizer)}, checkpoint_id=f"{folder}/step-0").state_dict_metadata)
    ['gossip.worker 0 of 1']
    >>> dcp.load({"gossip": GossipState(optimizer)}, checkpoint_id=f"{folder}/step-0")
    >>> gossip.disconnect()
    """

    def __init__(self, optimizer: WrappedOptimizer, *, random: bool = True) -> None:
        if not isinstance(optimizer, WrappedOptimizer):
            raise TypeError(
                f"GossipState got a {type(optimizer).__name__}. Pass the optimizer that gossip.wrap returned."
            )
        refuse_partial_checkpoint("GossipState", [get_manager(optimizer)])
        self.optimizer = optimizer
        self.random = random
        transport = optimizer.transport
        self._key = f"worker {transport.rank} of {transport.size}"
        if transport.group is not None:  # the ranks of one worker differ in their shards or their random state
            self._key += f" at rank {transport.ranks[transport.rank]}"

    def state_dict(self) -> dict[str, Any]:
        """Return this worker's serialized state under a key that no other rank uses."""
        saved = get_state_manager(self.optimizer).capture_state_dict(copy=False)
        random = random_state() if self.random else None
        data = encode((saved, random))
        # DCP stores a tuple as one object of any size. Pickled `bytes` would be larger, and limited to 4 GB.
        return {self._key: (torch.frombuffer(data, dtype=torch.uint8),)}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore this worker from its entry in `state_dict`."""
        if self._key not in state_dict:
            raise CheckpointError(
                f"The state holds {list(state_dict)}, and this is {self._key}. Each rank must load its own state."
            )
        saved, random = decode(state_dict[self._key][0].cpu().numpy().data)
        with get_state_manager(self.optimizer).resuming():
            self.optimizer.load_state_dict(saved)
        if self.random and random is not None:
            set_random_state(random)
