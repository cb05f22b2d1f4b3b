"""The objects of `register_state`. A worker that joins gets the state of all of them, and a checkpoint holds the modules."""

import copy
import logging
from typing import Any

from torch import Tensor, nn
from torch.optim.lr_scheduler import LRScheduler

from gossip.checkpoint.description import strip_wrappers
from gossip.checkpoint.lazy import map_tensors
from gossip.network.serialization import encode
from gossip.wrapping.model.fitting import STRICT, StateMismatch

log = logging.getLogger("gossip")
_STATE_DICT_KEYS = {"_last_lr", "param_groups", "_growth_tracker"}  # of torch's schedulers, optimizers and GradScaler


class _Values:
    """Saves and loads a plain dict in place. A key that the checkpoint lacks keeps the script's value."""

    def __init__(self, values: dict[Any, Any]) -> None:
        self._values = values

    def state_dict(self) -> dict[Any, Any]:
        return dict(self._values)

    def load_state_dict(self, state: dict[Any, Any]) -> None:
        for key, value in state.items():  # The `update` of a Counter would add them.
            self._values[key] = value


class RegisteredState:
    """Holds the objects that a user has registered, such as an LR scheduler or a moving average, by name.

    Their state may arrive, from a neighbour or a checkpoint, before the script has built them. It is kept until then.

    Attributes:
        is_strict: whether registering a module that does not fit its loaded state raises an error, and does not only warn.
    """

    def __init__(self) -> None:
        self.is_strict = False
        self._objects: dict[str, Any] = {}
        self._received: dict[str, Any] = {}  # from the neighbour that this worker has joined from
        self._loaded: dict[str, dict[str, Any]] = {}  # from a checkpoint
        self._loaded_objects: dict[str, Any] = {}  # the checkpoint's states of the other objects, until the next step
        self._has_new_modules = False  # whether modules were loaded since the last step
        self._options: list[dict[str, Any]] = []  # of that neighbour's parameter groups

    def register_objects(self, objects: dict[str, Any], groups: list[dict[str, Any]]) -> None:
        """Register `objects`, and load any state that has arrived for them. `groups` are the optimizer's parameter groups."""
        objects = {name: _Values(each) if _is_plain_dict(each) else each for name, each in objects.items()}
        for name, stateful in objects.items():
            if not all(callable(getattr(stateful, method, None)) for method in ("state_dict", "load_state_dict")):
                raise TypeError(
                    f"register_state got a {type(stateful).__name__} for {name}, but expects an object with state_dict() and "
                    "load_state_dict(), or a dict of your own values. Pass the object itself, such as the scheduler."
                )
            try:
                encode(stateful.state_dict())
            except TypeError as error:
                raise TypeError(f"The state_dict() of {name} cannot be sent to other workers. {error}") from None
        if self.is_strict:
            _check_modules(objects, self._loaded)
        for name, stateful in objects.items():
            if name in self._received:
                _load_object(stateful, self._received.pop(name))
            elif name in self._loaded and isinstance(stateful, nn.Module):
                _load_module(name, stateful, self._loaded[name])
            self._loaded.pop(name, None)
        self._objects |= objects
        for group, options in zip(groups, self._options):  # a new scheduler has set the learning rate of step 0
            group.update(copy.deepcopy(options))

    def begin_step(self) -> None:
        """Drop the received optimizer options, which a step outdates, and warn about loaded modules that are not registered."""
        self._options = []
        self._loaded_objects = {}
        if self._has_new_modules and self._loaded:
            log.warning(
                "The checkpoint holds the modules %s, which are not registered. Pass them to register_state to load them.",
                list(self._loaded),
            )
        self._has_new_modules = False

    # -- joining workers ---------------------------------------------------------------------------------------------

    def capture_values(self) -> dict[str, Any]:
        """Return the state dicts of all registered objects, to be sent to a joining worker."""
        return self._received | {name: stateful.state_dict() for name, stateful in self._objects.items()}

    def receive_values(self, values: dict[str, Any], groups: list[dict[str, Any]]) -> None:
        """Store a neighbour's state dicts and the options of its parameter groups, until the objects are registered."""
        self._received = values
        self._options = [copy.deepcopy({k: v for k, v in group.items() if k != "params"}) for group in groups]

    # -- checkpoints -------------------------------------------------------------------------------------------------

    @property
    def _modules(self) -> dict[str, nn.Module]:
        return self.find(nn.Module)

    def list_objects(self) -> list[Any]:
        return list(self._objects.values())

    def find(self, kind: type) -> dict[str, Any]:
        return {name: each for name, each in self._objects.items() if isinstance(each, kind)}

    def capture_objects(self, skipped: type) -> dict[str, Any]:
        """Return the state dicts of the objects that are neither modules nor of the type `skipped`, by name."""
        objects = self._objects.items()
        return {name: each.state_dict() for name, each in objects if not isinstance(each, (nn.Module, skipped))}

    def load_objects(self, saved: dict[str, Any], groups: list[dict[str, Any]]) -> None:
        """Load the result of `capture_objects`. Objects that are not registered yet get their state when they are."""
        self._loaded_objects = copy.deepcopy(saved)
        for name in saved.keys() & self._objects.keys():
            _load_object(self._objects[name], saved[name])
        if later := {name: state for name, state in saved.items() if name not in self._objects}:
            self.receive_values(later, groups)

    def was_loaded(self, name: str) -> bool:
        """Return whether the checkpoint that was loaded since the last step held an object of this name."""
        return name in self._loaded_objects

    def undo_changes(self, before: dict[str, Any]) -> None:
        """After a resume, load those objects again that have changed since `capture_objects` returned `before`.

        They get the checkpoint's state, as a stream or sampler may not show a loaded state before its next pass. Only a scheduler
        gets that of `before`, as it may have taken the script's schedule since the load.
        """
        for name, state in before.items():
            stateful = self._objects[name]
            if _is_same_state(state, stateful.state_dict()):
                continue
            if not isinstance(stateful, LRScheduler):
                state = self._loaded_objects.get(name, state)
            _load_object(stateful, state)

    def capture_modules(self) -> dict[str, dict[str, Any]]:
        """Return the state dict of each registered or loaded module, by name. The tensors are views."""
        states = dict(self._loaded)
        for name, module in self._modules.items():
            states[name] = {strip_wrappers(key): value for key, value in module.state_dict().items()}
        return states

    def check_modules(self, saved: dict[str, dict[str, Any]]) -> None:
        """Raise `StateMismatch` if a saved module does not fit the registered one."""
        _check_modules(self._objects, saved)

    def load_modules(self, saved: dict[str, dict[str, Any]]) -> None:
        """Load the result of `capture_modules`."""
        for name, module in self._modules.items():
            if name in saved:
                _load_module(name, module, saved[name])
            else:
                log.warning("The checkpoint does not hold the registered module %s, so it keeps its values.", name)
        self._loaded = {name: state for name, state in saved.items() if name not in self._objects}
        self._has_new_modules = True
        self.is_strict = False


def _is_plain_dict(value: object) -> bool:
    """Return whether `value` is a dict of the user's values. Loading into a result of `state_dict()` would restore nothing."""
    if not isinstance(value, dict) or callable(getattr(value, "state_dict", None)):
        return False
    return not hasattr(value, "_metadata") and _STATE_DICT_KEYS.isdisjoint(value)  # A module's has that attribute.


def _is_same_state(first: Any, second: Any) -> bool:
    try:
        return encode(first) == encode(second)
    except TypeError:  # A checkpoint can hold more types than a message.
        return False


def _list_tensors(state: Any) -> list[Tensor]:
    tensors: list[Tensor] = []
    map_tensors(tensors.append, state)
    return tensors


def _move_tensors(state: Any, devices: list[Any]) -> Any:
    """Return `state` with each tensor on its entry of `devices`, or unchanged if their numbers differ."""
    if not devices or len(devices) != len(_list_tensors(state)):
        return state
    remaining = iter(devices)
    return map_tensors(lambda tensor: tensor.to(next(remaining)), state)


def _load_object(stateful: Any, state: Any) -> None:
    """Load a state. If it has arrived on the CPU, its tensors first go where the object has its own."""
    tensors = _list_tensors(state)
    if tensors and all(each.is_cpu for each in tensors) and not isinstance(stateful, nn.Module):
        state = _move_tensors(state, [each.device for each in _list_tensors(stateful.state_dict())])
    stateful.load_state_dict(state)


def _describe_misfit(name: str, module: nn.Module, saved: dict[str, Any]) -> str:
    """Return the first difference in keys or shapes between `module` and the `saved` state dict, or an empty string."""
    current = {strip_wrappers(key): value for key, value in module.state_dict(keep_vars=True).items()}
    if differing := current.keys() ^ saved.keys():
        return f"{name}.{min(differing)} exists only as saved or only here"
    for key, value in current.items():
        if isinstance(value, nn.Parameter) and value.shape != saved[key].shape:
            return f"{name}.{key} has shape {tuple(saved[key].shape)} as saved and {tuple(value.shape)} here"
    return ""


def _check_modules(objects: dict[str, Any], saved: dict[str, dict[str, Any]]) -> None:
    for name, module in objects.items():
        if name in saved and isinstance(module, nn.Module) and (misfit := _describe_misfit(name, module, saved[name])):
            raise StateMismatch(misfit)


def _load_module(name: str, module: nn.Module, saved: dict[str, Any]) -> None:
    """Load the `saved` state dict under the keys that `module` uses. If keys or shapes differ, warn and load nothing."""
    if misfit := _describe_misfit(name, module, saved):
        log.warning("The registered module %s is not loaded and keeps its values: %s. %s", name, misfit, STRICT)
    else:
        module.load_state_dict({key: saved[strip_wrappers(key)] for key in module.state_dict()})
