"""Which vector `clip` limits. It acts on what the local optimizer gets, and in some methods that is not a worker's gradient."""

from experiments.config import own_files
from experiments.record.effective import class_of
from experiments.run_config import RunConfig

_AVERAGE = "the averaged gradient"
_TRACKED = "the tracked gradient"
_ADAPTIVE = "the adaptive step direction"
CLIPPED = {  # a class of the library → what its local optimizer gets
    "AllReduce": _AVERAGE,
    "CompressedAllReduce": _AVERAGE,
    "PowerSGD": _AVERAGE,
    "DeMo": "the signs of the averaged momentum",
    "AugDGM": _TRACKED,
    "BEER": _TRACKED,
    "DIGing": _TRACKED,
    "GradientTracking": _TRACKED,
    "GTHSGD": _TRACKED,
    "MomentumTracking": "the tracked momentum",
    "PushDIGing": _TRACKED,
    "DAMSGrad": _ADAPTIVE,
    "QGAdam": _ADAPTIVE,
    "APIBCD": "the gradient plus the pull to the tokens",
}


def describe_clipping(config: RunConfig) -> str:
    """A note if `clip` limits another vector than each worker's own gradient; else empty."""
    if config.get("clip") is None or (cls := own_files.find_algorithm_class(config["algorithm"])) is None:
        return ""
    bases = [base.__name__ for base in cls.__mro__ if base.__module__.startswith("gossip.")]
    vector = next((CLIPPED[name] for name in bases if name in CLIPPED), None)
    if cls.averages_gradients is True:  # a subclass may make the flag a property
        is_server = class_of(config.get("clock")) == "Asynchronous"
        vector = "each gradient divided by n, at the parameter server" if is_server else _AVERAGE
    elif cls.adds_noise is True:
        vector = "the gradient after the noise is added"
    if vector is None:
        return ""
    return f"clip={config['clip']:g} does not limit each worker's gradient in {cls.__name__}. It limits {vector}"
