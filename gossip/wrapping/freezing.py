"""Parameters that are frozen or thawed during training. A frozen one stays in the row; for a thawed one, the row grows."""

from torch import Tensor

from gossip.checkpoint.state import WorkerState
from gossip.wrapping.fitting import saved_order
from gossip.wrapping.model_row import ModelRow


def saved_row(state: WorkerState, row: ModelRow) -> list[Tensor] | None:
    """The parameters that the row had when a state was saved, if it has grown since or has yet to grow; else None."""
    names = [name or f"parameter {i}" for i, name in enumerate(state.names)]
    held = [name not in state.frozen for name in names]
    if state.version < 3 or len(held) != len(row.every) or sum(held) == len(row.params):
        return None
    order = saved_order(state.names, row.names)
    if [tuple(state.shapes[i]) for i in order] != row.shapes:
        return None
    params = [p for p, i in zip(row.every, order) if held[i]]
    return params if set(params) > set(row.params) or set(params) < set(row.params) else None
