"""Whether a state dict fits the optimizer that is to load it."""

import logging
from typing import Any

from torch import Tensor

from gossip.checkpoint.schema import without_room
from gossip.wrapping.model_row import ModelRow

log = logging.getLogger("gossip")


def misfit(saved: dict[str, Any], row: ModelRow, leaves: dict[str, Tensor], kinds: dict[str, str]) -> str:
    """The reason why a state dict does not fit; an empty string if it fits.

    Args:
        saved: the state dict.
        row: the parameters of this run.
        leaves: the tensors of its gossip state.
        kinds: the classes of the algorithm's own optimizers.
    """
    if "gossip" not in saved:
        return (
            f"it holds {', '.join(map(str, saved)) or 'nothing'} and no gossip state, so it is not of an optimizer that "
            "was wrapped (a plain optimizer's is loaded before wrap)"
        )
    here, there = (
        {name: (tuple(leaf.shape), leaf.dtype) for name, leaf in tensors.items()}
        for tensors in (leaves, without_room(saved["gossip"], leaves))
    )
    for name in here | there:
        if here.get(name) != there.get(name):
            return f"{name} is {there.get(name, 'missing')} as saved and {here.get(name, 'missing')} here"
    own = {name: plain["kind"] for name, (_, plain) in saved.get("optimizers", {}).items()}
    if own != kinds:
        return f"the algorithm's optimizers are {own or 'none'} as saved and {kinds or 'none'} here"
    return _other_parameters(saved, row)


def _other_parameters(saved: dict[str, Any], row: ModelRow) -> str:
    names = saved.get("names", []), row.names
    if names[0] != names[1] and sorted(names[0]) == sorted(names[1]):
        return f"the parameters are in another order, {', '.join(names[0])} as saved and {', '.join(names[1])} here"
    sizes = [
        [len(group["params"]) for group in groups] for groups in (saved["param_groups"], row.optimizer.param_groups)
    ]
    if sizes[0] != sizes[1]:
        return f"parameter groups of {sizes[0]} parameters as saved and {sizes[1]} here"
    for i, (there, here) in enumerate(zip(saved.get("shapes", []), row.shapes)):
        if tuple(there) != here:
            return f"parameter {i} has shape {tuple(there)} as saved and {here} here"
    if [b.shape for b in saved["buffers"]] != [b.shape for b in row.buffers]:
        return "the model has other buffers here, or model=… was given to wrap in one of the two"
    here, there = row.frozen, saved.get("frozen", {})
    if others := [name for name in here if name in there and here[name] != there[name]]:
        log.warning(
            "The frozen %s had other numbers when the run was saved. A checkpoint does not contain frozen parameters. Load "
            "them before wrap, or initialise them by the same seed.",
            others[0],
        )
    if not any(row.names) and len(row.names) > 1:
        log.warning(
            "The parameters have no names, so what is loaded is checked for their shapes only, not for their order. Build the "
            "optimizer from model.named_parameters(), or pass model= to wrap."
        )
    return ""
