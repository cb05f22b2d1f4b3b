"""Turns a subclass of `Method` into a dataclass, and refuses the names that would not do what they seem to."""

import dataclasses
import inspect
from typing import Any

_OF_THE_RUN = {
    "lr": "The run has the learning rate, so that schedulers and sweeps reach it. Read run.lr, or choose another name",
    "local_steps": "The run has that number. Define local_step(self, s, run) for one step, or choose another name",
}
_OF_ALGORITHM = {
    "init": "Give the variables their first values in start(self, s, run)",
    "compute": "Write the step in round(self, s, run) or local_step(self, s, run)",
    **dict.fromkeys(("send", "receive", "communicate", "mixes"), "Call run.mix or run.neighbours in round"),
    **dict.fromkeys(("skip", "restart", "params"), "Choose another name"),
}


def define(cls: Any, base: type) -> None:
    """Make each annotated attribute of `cls`, a new subclass of `base`, a keyword-only option."""
    name = cls.__name__
    members = {*vars(cls), *inspect.get_annotations(cls)}
    for member in sorted(members & _OF_THE_RUN.keys()):
        raise TypeError(f"{name} cannot define {member}. {_OF_THE_RUN[member]}.")
    for member in sorted(members & _OF_ALGORITHM.keys()):
        raise TypeError(f"{name} cannot define {member}, which gossip.Method needs itself. {_OF_ALGORITHM[member]}.")
    for option, kind in inspect.get_annotations(cls).items():
        if option != "optimizer" and hasattr(base, option) and "ClassVar" not in str(kind):
            raise TypeError(
                f"{name} cannot have the option {option}, because gossip.Method has a member of that name. Choose another "
                "name. To set a flag of gossip.Algorithm, leave out the annotation."
            )
    dataclasses.dataclass(cls, frozen=True, kw_only=True)
    # The base class refuses all assignments. These would allow new attributes, and clash with a user's own decorator.
    del cls.__setattr__
    del cls.__delattr__
