"""Keeps the subclasses that users wrote for an earlier release working, where a base class has gained or renamed members."""

import inspect
import sys
import warnings
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

# {dataclass: how many positional fields it had in the earlier releases that had fewer than it has now}
FORMER_FIELD_COUNTS: dict[type, tuple[int, ...]] = {}
_ADAPTERS: dict[type, list[Callable[[Any], None]]] = {}


def is_built_in(cls: type) -> bool:
    """Whether this library defines the class."""
    return cls.__module__.partition(".")[0] in ("graphs", "gossip")


def warn_user(message: str, category: type[Warning] = UserWarning) -> None:
    """Warn at the nearest line of the user's code."""
    frame, level = sys._getframe(), 1
    while frame.f_back and frame.f_globals.get("__name__", "").partition(".")[0] in ("graphs", "gossip", "abc"):
        frame, level = frame.f_back, level + 1
    warnings.warn(message, category, stacklevel=level)


def on_subclass(base: Any, adapt: Callable[[Any], None]) -> None:
    """Call `adapt` with each subclass that a user defines. If `base` has an __init_subclass__, that calls `adapt_subclass`."""
    _ADAPTERS.setdefault(base, []).append(adapt)

    def __init_subclass__(cls: Any, **options: Any) -> None:
        super(base, cls).__init_subclass__(**options)
        adapt_subclass(cls, base)

    if "__init_subclass__" not in vars(base):
        base.__init_subclass__ = classmethod(__init_subclass__)


def adapt_subclass(cls: type, base: type) -> None:
    """Apply to a user's new class what `on_subclass` has registered for this base class."""
    if not is_built_in(cls):
        for adapt in _ADAPTERS.get(base, ()):
            adapt(cls)


def is_redefined(cls: type, name: str) -> bool:
    """Whether a user's class, or one of its bases that a user wrote, has a field or another member of this name."""
    own = (base for base in cls.__mro__ if not is_built_in(base))
    return any(name in vars(base) or name in inspect.get_annotations(base) for base in own)


def find_new_member(cls: type, base: type, name: str) -> Any:
    """The member of this name that a subclass defines or takes from a mixin; None if it inherits it from a kind of `base`."""
    owner = next((each for each in cls.__mro__ if name in vars(each)), base)
    return vars(owner)[name] if owner is cls or not issubclass(owner, base) else None


# -- positional fields -----------------------------------------------------------------------------------------------


class InitSignature:
    """The signature of a class by its __init__. Sphinx and early versions of Python 3.11 would take that of __new__."""

    def __get__(self, instance: Any, owner: Any) -> inspect.Signature | None:
        if instance is not None:
            return None
        if owner.__init__ is object.__init__:
            return inspect.Signature()
        signature = inspect.signature(owner.__init__)
        return signature.replace(parameters=list(signature.parameters.values())[1:])


def warn_of_shifted_fields(base: type, *counts: int) -> None:
    """Warn when a subclass is called with a positional value that its own field took while `base` had only so many fields."""
    FORMER_FIELD_COUNTS[base] = counts
    on_subclass(base, _check_calls)


def _check_calls(cls: Any) -> None:
    if "__new__" not in vars(cls):  # `dataclass` has yet to write __init__
        cls.__new__, cls.__signature__ = staticmethod(_checked_new), InitSignature()


def _checked_new(cls: Any, /, *args: Any, **options: Any) -> Any:
    base = next(filter(is_built_in, cls.__mro__))
    for count in FORMER_FIELD_COUNTS.get(base, ()):
        if len(args) <= count:
            continue
        inherited, fields = _list_positional(base), _list_positional(cls)
        own = fields[len(inherited) :]
        if fields[: len(inherited)] == inherited and len(args) <= count + len(own):
            warn_user(
                f"Argument {count + 1} of {cls.__name__} sets {inherited[count]}. In earlier releases {base.__name__} lacked "
                f"that field, and the value went to {own[0]}. Give it by name: {own[0]}=… or {inherited[count]}=…."
            )
            break
    others = (each.__new__ for each in cls.__mro__ if each is base or base not in each.__mro__)
    new = next((new for new in others if new not in (object.__new__, _checked_new)), None)
    return object.__new__(cls) if new is None else new(cls, *args, **options)


def _list_positional(cls: Any) -> list[str]:
    parameters = list(inspect.signature(cls.__init__).parameters.values())[1:]
    return [parameter.name for parameter in parameters if parameter.kind is parameter.POSITIONAL_OR_KEYWORD]


# -- properties ------------------------------------------------------------------------------------------------------


if TYPE_CHECKING:
    shadowable = property
else:

    class shadowable(property):
        """A property that is newer than its class. Older code may assign to this name, and then reads its own value."""

        def __get__(self, instance: Any, owner: type | None = None, /) -> Any:
            own = getattr(instance, "__dict__", ())  # a named tuple has none
            if self.fget.__name__ in own:
                return own[self.fget.__name__]
            return super().__get__(instance, owner)

        def __set__(self, instance: Any, value: Any, /) -> None:
            if self.fset is None and hasattr(instance, "__dict__"):
                vars(instance)[self.fget.__name__] = value
            else:
                super().__set__(instance, value)

        def __delete__(self, instance: Any, /) -> None:
            if self.fget.__name__ in getattr(instance, "__dict__", ()):
                del vars(instance)[self.fget.__name__]
            else:
                super().__delete__(instance)
