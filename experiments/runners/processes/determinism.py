"""Applies the option `deterministic_algorithms` to the process that trains."""

import contextlib
from collections.abc import Iterator

import torch

from experiments.run_config import RunConfig


@contextlib.contextmanager
def deterministic_if_asked(config: RunConfig) -> Iterator[None]:
    """Use only torch's deterministic algorithms if the config says so, and restore the process's settings on exit."""
    with contextlib.ExitStack() as undo:
        if config.get("deterministic_algorithms"):
            # Unlike `use_deterministic_algorithms`, this neither imports the compiler nor overwrites its settings.
            undo.callback(torch.set_deterministic_debug_mode, torch.get_deterministic_debug_mode())
            torch.set_deterministic_debug_mode("error")
            undo.callback(setattr, torch.backends.cudnn, "benchmark", torch.backends.cudnn.benchmark)
            torch.backends.cudnn.benchmark = False  # it chooses kernels by their timing
        yield
