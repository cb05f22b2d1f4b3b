"""The laboratory: tasks, Hydra configs, the trainer, records and comparisons."""

import importlib
from typing import TYPE_CHECKING, Any

from experiments import deprecated

if TYPE_CHECKING:
    from experiments.compare import compare  # at run time the module, which can be called like this function
    from experiments.comparison.frame import load
    from experiments.notebook import run
    from experiments.record.recorder import Recorder

__version__ = "0.7.0"
__all__ = ["Recorder", "compare", "load", "run"]
# imported when first used: the commands start without
_FROM = {
    "run": "experiments.notebook",
    "load": "experiments.comparison.frame",
    "Recorder": "experiments.record.recorder",
}


def __getattr__(name: str) -> Any:
    if name == "compare":
        return importlib.import_module("experiments.compare")
    if name not in _FROM:
        raise AttributeError(f"module 'experiments' has no attribute {name!r}")
    _OWN_FOLDERS.warn_if_hidden(f"experiments.{name}")
    return getattr(importlib.import_module(_FROM[name]), name)


deprecated.install()
_OWN_FOLDERS = deprecated.load_from_graphs("own_folders").OwnFolders("experiments", deprecated.MOVED)
_OWN_FOLDERS.install()
