"""Keeps the weights of a recurrent layer in one buffer in each copy of a model. cuDNN warns and copies them otherwise."""

from torch import nn


def prepare(model: nn.Module) -> bool:
    """Patch the recurrent layers of a working copy, and return whether it has any. Call `flatten` when its weights have moved."""
    stacks = [module for module in model.modules() if isinstance(module, nn.RNNBase)]
    for stack in stacks:
        vars(stack)["flatten_parameters"] = (
            _do_nothing  # in a forward pass, it would count as a write to the parameters
        )
    return bool(stacks)


def flatten(model: nn.Module) -> None:
    """Move the weights of each recurrent layer into a new buffer."""
    for stack in model.modules():
        if isinstance(stack, nn.RNNBase):
            nn.RNNBase.flatten_parameters(stack)


def _do_nothing() -> None:
    pass
