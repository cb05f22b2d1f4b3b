"""The options that were added after the first release, each with the value that gives the behaviour from before it existed.

The identity of a run leaves out an option with that value, so that stored runs keep theirs. If the option's default is another
value, it also needs an entry in `changed_defaults`. An option with the role `OUTPUT` needs neither.
"""

from collections.abc import Collection, Mapping
from typing import Any

from experiments._migrations.classes import (
    _WITH_TWO_GRADIENTS,
    WITH_NEWER_CLIPPED_EXAMPLES,
    WITH_NEWER_MESSAGE_DTYPE,
    WITH_NEWER_RESCALE,
    WITH_NEWER_SECRET,
)
from experiments._migrations.upgrade import FORMER_EAGER_BYTES
from experiments.record.provenance.effective import class_of, is_simulated_live

Config = Mapping[str, Any]
# The options of the first release, other than groups. A config that lacks one is incomplete, not old.
OF_EVERY_RELEASE = {
    *("n", "rounds", "seed", "batch", "local_steps", "overlap", "dtype", "device", "force"),
    *("evaluate_every", "checkpoint_every", "resume", "resume_average", "track", "progress"),
}
NEWER_KEYS: dict[str, Any] = {
    "evaluate_also": None,
    "warmup_steps": None,
    "tokens": None,
    "warmup_tokens": None,
    "evaluate_every_tokens": None,
    "cosine_floor": 0.0,
    "accumulate": 1,
    "sampling": None,
    "interval": None,
    "decay_also": None,
    "label_smoothing": 0.0,
    "cost.processing": 0.0,
    "cost.relay": True,
    "cost.all_gradients": False,
    "budget": None,
    "fitted": None,
    "before_resume": None,
    "stop": None,
    "init": "common",
    "average_attackers": False,
    "evaluate_train": False,
    "evaluate_objective": False,
    "evaluate_with": None,
    "task.lora": None,
    "clock.eager_bytes": FORMER_EAGER_BYTES,
}
# The options whose names a stored run may have used for helper keys, whose values are then in its `choices`.
FORMER_HELPER_KEYS = {"evaluate_also", "keep_best", "sampling", "stop"}
_IMAGE_TASKS = {"arrays", "cifar10", "cifar100", "digits", "fashion", "hf", "images", "mnist"}
# Like `NEWER_KEYS`, for options of certain classes and functions, anywhere in a config: option → (value, their names).
NEWER_OPTIONS: dict[str, tuple[Any, Collection[str]]] = {
    "kernels": (False, {"ByRole", "ByShape"}),
    "message_dtype": (None, WITH_NEWER_MESSAGE_DTYPE),
    "size": (None, {"cifar10", "cifar100", "digits", "fashion", "mnist"}),
    "column": (None, {"dirichlet"}),
    "balance": (False, {"given"}),
    "threshold": (0.0, {"from_file"}),
    "key": (None, {"from_file"}),
    "unit": (None, {"table"}),
    "separator": (None, {"hf"}),
    "header": (None, {"hf"}),
    "encoding": (None, {"hf"}),
    "test_rows": ("last", {"hf"}),
    "unlabelled": (None, {"hf"}),
    "shift": (None, _IMAGE_TASKS),
    "transform": (None, _IMAGE_TASKS),
    "test_transform": (None, _IMAGE_TASKS),
    "kernel": (3, {"cnn"}),
    "hidden": ([], {"vgg11"}),
    "split_by": ("spectral", {"nodes", "quotient"}),
    "edges": ("simple", {"nodes"}),
    "select_on": ("test", {"nodes"}),
    "relay": (False, {"double_tree"}),
    "l1": (0.0, {"least_squares", "logistic"}),
    "rescale": (False, WITH_NEWER_RESCALE),
    "clipped_examples": (False, WITH_NEWER_CLIPPED_EXAMPLES),
    "secret": (None, WITH_NEWER_SECRET),
}
# The newer fields that a user's subclass of an algorithm inherits, each with its default.
INHERITED_OPTIONS: dict[str, Any] = {"rescale": False, "clipped_examples": False}


def without_added_options(setting: Config, config: Config) -> dict[str, Any]:
    """Return a copy of the `setting` of a config, without the added options that have their former values."""
    counted = _without_newer_keys(setting)
    clock = counted.get("clock")
    if isinstance(clock, dict) and "_target_" in clock and clock.get("reweight") is False:
        del clock["reweight"]  # added later, like `NEWER_KEYS`, except under the live clock
    if isinstance(clock, dict) and not is_simulated_live(config):
        clock.pop("eager_bytes", None)
    if isinstance(cost := counted.get("cost"), dict) and _has_one_gradient(config.get("algorithm")):
        cost.pop("all_gradients", None)
    return counted


def _has_one_gradient(algorithm: Any) -> bool:
    """Return whether this is a built-in algorithm whose simulated time does not depend on `cost.all_gradients`."""
    target = str(algorithm.get("_target_")) if isinstance(algorithm, Mapping) else ""
    is_built_in = target.startswith(("gossip.", "experiments.runners.protocol."))
    return is_built_in and class_of(algorithm) not in _WITH_TWO_GRADIENTS


def _without_newer_keys(node: Config, path: str = "") -> dict[str, Any]:
    """Return a copy of a config without the `NEWER_KEYS` and `NEWER_OPTIONS` that have their former values."""
    newer = [(key, default) for key, (default, classes) in NEWER_OPTIONS.items() if class_of(node) in classes]
    if node.get("split_by") == "spectral" and ".named_graphs." in str(node.get("_target_")):
        unused = ("partition", "seed") if class_of(node) == "quotient" else ("partition",)  # added for other splits
        newer += [(key, node.get(key)) for key in unused]
    return {
        key: _without_newer_keys(value, f"{path}{key}.") if isinstance(value, Mapping) else value
        for key, value in node.items()
        if (f"{path}{key}", value) not in NEWER_KEYS.items() and (key, value) not in newer
    }


def is_inherited_default(key: str, value: Any) -> bool:
    """Return whether a dotted key has the default of one of the `INHERITED_OPTIONS`, which earlier records lack."""
    return key.startswith("algorithm.") and (key.rpartition(".")[2], value) in INHERITED_OPTIONS.items()
