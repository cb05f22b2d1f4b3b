"""Keeps the value of `algorithm.secret` out of records. Only whether it is set matters, see `gossip.PrivateSGD`."""

import re

from omegaconf import DictConfig, flag_override

from experiments.config.own_files import find_algorithm_class


def mask_option(option: str) -> str:
    """Replace a nonzero `algorithm.secret` in a command-line override with true.

    >>> mask_option("algorithm.secret=123"), mask_option("algorithm.secret=0"), mask_option("seed=123")
    ('algorithm.secret=true', 'algorithm.secret=0', 'seed=123')
    """
    return re.sub(r"^(\+*algorithm(?:\.secret=|=\{.*\bsecret: *))-?[1-9][\d_]*", r"\1true", option)


def mask_config(config: DictConfig) -> None:
    """Replace the secret in a composed config with True, in place. It may have come from a file or the environment."""
    algorithm = config.get("algorithm")
    if not isinstance(algorithm, DictConfig) or not algorithm.get("secret"):
        return
    cls = find_algorithm_class(algorithm)
    if cls is not None and cls.adds_noise:
        with flag_override(algorithm, "readonly", False):
            algorithm.secret = True
