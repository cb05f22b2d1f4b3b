"""Reads the arguments that would build a torch optimizer again."""

import copy
from functools import partial
from typing import Any

import torch

from gossip.state._schedule_free import is_schedule_free
from graphs.signatures import read_signature

_NO_OPTIONS = ("params", "param_names")


def get_options(optimizer: torch.optim.Optimizer) -> dict[str, Any]:
    """Return the learning rate and the other options that differ from their defaults. Raise `ValueError` if they miss something.

    >>> get_options(torch.optim.AdamW([torch.zeros(1)], weight_decay=0.1))
    {'lr': 0.001, 'weight_decay': 0.1}
    """
    if "step" in vars(optimizer) or optimizer._optimizer_step_pre_hooks or optimizer._optimizer_step_post_hooks:
        raise ValueError("it has a scheduler or a hook")
    first, *others = ({k: v for k, v in group.items() if k not in _NO_OPTIONS} for group in optimizer.param_groups)
    if any(group != first for group in others):
        raise ValueError("its parameter groups have different options")
    parameters = read_signature(type(optimizer)).parameters
    return {k: v for k, v in first.items() if k in parameters and (k == "lr" or v != parameters[k].default)}


def as_factory(optimizer: torch.optim.Optimizer, model: object) -> partial[torch.optim.Optimizer]:
    """Return the factory of optimizers like this one, which must be unused and hold the trainable parameters of `model`."""
    held = {p for group in optimizer.param_groups for p in group["params"] if p.requires_grad}
    try:
        if not isinstance(model, torch.nn.Module) or held != {p for p in model.parameters() if p.requires_grad}:
            raise ValueError("it does not hold exactly the trainable parameters of the model")
        if any(state and state.get("step", 1) != 0 for state in optimizer.state.values()):  # Adagrad starts with some
            raise ValueError("it has already taken steps")
        factory = partial(type(optimizer), **get_options(optimizer))
        rebuilt = factory(model.parameters())
        settings = _list_settings(optimizer)
        # An optimizer loses its attributes when it is copied or pickled, as for the processes of a sweep.
        if settings != _list_settings(rebuilt) and settings != _list_settings(copy.copy(rebuilt)):
            raise ValueError("its parameter group does not have all of its options")
    except Exception as error:  # a constructor may raise anything for arguments that it has not asked for
        name = type(optimizer).__name__
        if is_schedule_free(optimizer):
            remedy = "Pass a function of the parameters instead, which builds the optimizer, calls its train() and returns it."
        elif len(optimizer.param_groups) > 1:
            remedy = (
                "To exempt parameters from weight decay, pass one group, with decay_biases=False and decay_norms=False. For "
                "other groups, pass a function that builds the optimizer from parameters."
            )
        else:
            remedy = "Pass a factory instead, such as functools.partial(torch.optim.SGD, lr=0.1)."
        raise ValueError(f"The workers cannot copy this {name}: {error}. {remedy}") from error
    return factory


def _list_settings(optimizer: torch.optim.Optimizer) -> list[dict[str, Any]]:
    ignored = ("state", "param_groups", "defaults", "train_mode")  # a run calls `train()` itself
    attributes = {k: v for k, v in vars(optimizer).items() if k not in ignored}
    return [attributes, {k: v for k, v in optimizer.param_groups[0].items() if k not in (*_NO_OPTIONS, "train_mode")}]
