"""Describes which vector `clip` limits: the local optimizer's input, which in some methods is not the worker's gradient."""

from typing import Protocol, runtime_checkable

from experiments.config import own_files
from experiments.record.provenance.effective import class_of
from experiments.run_config import RunConfig


@runtime_checkable
class NamesOptimizerInput(Protocol):
    """An algorithm whose local optimizer gets another vector than the worker's gradient, such as "the tracked gradient"."""

    optimizer_input: str


def describe_clipping(config: RunConfig) -> str:
    """Return a note if `clip` limits a vector other than each worker's gradient, or else an empty string."""
    if config.get("clip") is None or (cls := own_files.find_algorithm_class(config["algorithm"])) is None:
        return ""
    vector = cls.optimizer_input if isinstance(cls, NamesOptimizerInput) else None
    if cls.averages_gradients is True:  # a subclass may make the flag a property
        is_server = class_of(config.get("clock")) == "Asynchronous"
        vector = "each gradient divided by n, at the parameter server" if is_server else "the averaged gradient"
    elif cls.adds_noise is True:
        vector = "the gradient after the noise is added"
    if not isinstance(vector, str):
        return ""
    return f"clip={config['clip']:g} does not limit each worker's gradient in {cls.__name__}. It limits {vector}"
