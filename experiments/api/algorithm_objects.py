"""Builds the algorithm of `experiments.run` if it, its optimizer, its compressor or its scheduler is an object."""

import dataclasses
from collections.abc import Callable
from functools import partial
from typing import Any

from hydra.utils import instantiate

import gossip
from experiments.api.keywords import list_parameters
from experiments.run_config import RunConfig
from experiments.runners.protocol import _check_custom_scheduler
from gossip.privacy import with_default_secret


def build_algorithm(
    config: RunConfig, algorithm: Any, optimizer: Any, lr: float | None, names_compressor: bool
) -> gossip.Algorithm:
    """Return the algorithm with this optimizer and learning rate, and with the config's compressor if the call names one."""
    instance = instantiate(config["algorithm"]) if isinstance(algorithm, str) else algorithm
    if isinstance(optimizer, str):
        instance = dataclasses.replace(instance, optimizer=instantiate(config["optimizer"]))
    elif optimizer is not None or (lr is not None and instance is algorithm):  # a named algorithm has `lr` already
        factory = optimizer or instance.optimizer
        if lr is not None:
            factory = partial(factory, lr=lr)
        instance = dataclasses.replace(instance, optimizer=factory)
    if names_compressor and instance.get_compressor() is not None:
        instance = dataclasses.replace(instance, compressor=instantiate(config["compressor"]))
    if isinstance(instance, gossip.PrivateSGD):  # so that its record says what the command's does
        instance = with_default_secret(instance, False)
    return instance


def with_parts(
    algorithm: Any, config: RunConfig, compressor: Any = None, scheduler: Callable[..., Any] | None = None
) -> gossip.Algorithm:
    """Return the algorithm with this compressor, and with a scheduler from this factory that steps once per local step."""
    if compressor is not None:
        if "compressor" not in list_parameters(algorithm):
            raise ValueError(
                f'{type(algorithm).__name__} takes no compressor. Leave it out, or choose an algorithm such as "choco".'
            )
        algorithm = dataclasses.replace(algorithm, compressor=compressor)
    if scheduler is not None:
        if config["scheduler"] or any(config.get(f"warmup_{unit}") for unit in ("epochs", "steps", "tokens")):
            raise ValueError(
                "A scheduler's factory cannot be combined with a warm-up or a recipe's scheduler. Let it make the whole "
                'schedule, or pass a name such as scheduler="cosine".'
            )
        _check_custom_scheduler("…", scheduler, algorithm.optimizer, config)
        algorithm = dataclasses.replace(algorithm, optimizer=gossip.scheduled(algorithm.optimizer, scheduler))
    return algorithm
