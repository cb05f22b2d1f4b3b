"""The arguments with which the manual shows each algorithm. Tests that run every algorithm take them from there."""

import runpy

from omegaconf import OmegaConf

from experiments.config.own_files import find_target
from experiments.config.validation.schema import CONF

_USAGE = runpy.run_path(str(CONF.parents[1] / "docs/_ext/algorithm_usage.py"))


def find_setup(algorithm):
    """Return the manual's `Setup` for a choice of `algorithm=`, without secret noise, which no run can repeat."""
    cls = find_target(OmegaConf.load(CONF / "algorithm" / f"{algorithm}.yaml"))
    setup = _USAGE["SETUPS"].get(cls, _USAGE["Setup"]())
    return setup._replace(overrides=setup.overrides.replace(" algorithm.secret=true", ""))
