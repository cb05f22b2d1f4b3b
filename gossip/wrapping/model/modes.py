"""Keeps layers right whose `eval()` merges or caches their weights, as those of loralib and LeViT do.

Such a layer expects its weights to change only in training mode. Otherwise `eval()` adds one adapter to its frozen weight, and
`train()` subtracts another. Layers that leave `train` as it is in `nn.Module` need no switch.
"""

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any, cast

from torch import nn

from gossip.state.mode import set_mode


@contextlib.contextmanager
def training_mode(*models: nn.Module | None) -> Iterator[None]:
    """Within this context, the layers with their own `train` are in training mode. Then each module gets its mode back."""
    modules = [module for model in models if model is not None for module in model.modules()]
    modes = {module: module.training for module in modules if hasattr(module, "training")}  # `jit.freeze` removes it
    try:
        for module in modes:
            if not module.training and type(module).train is not nn.Module.train:
                set_mode(module, True)
        yield
    finally:
        for module, was_training in modes.items():  # Parents come first, as they also switch their children.
            if module.training == was_training:
                continue
            if module in models and not was_training:  # as in a script, which reaches no layer's own `eval`
                module.eval()
            else:
                set_mode(module, was_training)


@contextlib.contextmanager
def swap_in_training_mode[T](swap: contextlib.AbstractContextManager[T], *models: nn.Module | None) -> Iterator[T]:
    """Enter and leave the context `swap` in `training_mode`. In between, the script decides on the modes."""
    with contextlib.ExitStack() as mode_at_exit, contextlib.ExitStack() as swapped:
        with training_mode(*models):
            value = swapped.enter_context(swap)
        try:
            yield value
        finally:
            mode_at_exit.enter_context(training_mode(*models))


def changes_weights[Method: Callable[..., Any]](method: Method) -> Method:
    """Run a manager's method in `training_mode`. It is for those that may follow a validation, which a step does not."""

    @functools.wraps(method)
    def run(manager: Any, *args: Any, **kwargs: Any) -> Any:
        with training_mode(manager.row.model):
            return method(manager, *args, **kwargs)

    return cast("Method", run)
