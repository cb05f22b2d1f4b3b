"""Keeps the value of `algorithm.secret` out of records. Only whether it is set matters, see `gossip.PrivateSGD`."""

import re

from omegaconf import DictConfig, flag_override


def mask_option(option: str) -> str:
    """An option of the command with true in place of a secret number.

    >>> mask_option("algorithm.secret=123"), mask_option("algorithm.secret=0"), mask_option("seed=123")
    ('algorithm.secret=true', 'algorithm.secret=0', 'seed=123')
    """
    return re.sub(r"^(\+*algorithm(?:\.secret=|=\{.*\bsecret: *))-?[1-9][\d_]*", r"\1true", option)


def mask_config(config: DictConfig) -> None:
    """The same in a composed config, whose secret may come from a file or from the environment."""
    algorithm = config.get("algorithm")
    if (
        isinstance(algorithm, DictConfig)
        and algorithm.get("_target_", "").endswith(".PrivateSGD")
        and algorithm.get("secret")
    ):
        with flag_override(algorithm, "readonly", False):
            algorithm.secret = True
