"""The state that a user has registered for the hand-over to newcomers, such as that of an LR scheduler."""

import copy
from typing import Any

from gossip.network.plain import encode


class RegisteredState:
    """Objects with `state_dict` and `load_state_dict`, by name.

    A newcomer builds them after `wrap`, so it keeps its donor's values until they are registered.
    """

    def __init__(self) -> None:
        self._objects: dict[str, Any] = {}
        self._received: dict[str, Any] = {}
        self._options: list[dict[str, Any]] = []  # of the donor's parameter groups

    def register(self, objects: dict[str, Any], groups: list[dict[str, Any]]) -> None:
        """Add objects, and load the donor's values into them. `groups` are the optimizer's."""
        for name, stateful in objects.items():
            if not all(callable(getattr(stateful, method, None)) for method in ("state_dict", "load_state_dict")):
                raise TypeError(
                    f"register_state got a {type(stateful).__name__} for {name}. It takes objects with state_dict() and "
                    "load_state_dict(). Pass the object itself, such as the scheduler."
                )
            try:
                encode(stateful.state_dict())
            except TypeError as error:
                raise TypeError(f"The state_dict() of {name} cannot be handed over. {error}") from None
        self._objects |= objects
        for name in [name for name in objects if name in self._received]:
            objects[name].load_state_dict(self._received.pop(name))
        for group, options in zip(groups, self._options):  # a new scheduler has set the learning rate of step 0
            group.update(copy.deepcopy(options))

    def capture(self) -> dict[str, Any]:
        """The values for a newcomer."""
        return self._received | {name: stateful.state_dict() for name, stateful in self._objects.items()}

    def receive(self, values: dict[str, Any], groups: list[dict[str, Any]]) -> None:
        """Keep a donor's values, and the options that its optimizer has."""
        self._received = values
        self._options = [copy.deepcopy({k: v for k, v in group.items() if k != "params"}) for group in groups]

    def begin_step(self) -> None:
        """From the first step on, the donor's options are out of date."""
        self._options = []
