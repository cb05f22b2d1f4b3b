"""Errors for unknown attributes and keywords that name what does the job instead."""

import inspect
import re
from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache
from typing import TYPE_CHECKING, Any, ClassVar

from graphs.signatures import read_signature


def find_hint(name: str, hints: Mapping[str, str], default: str) -> str:
    """Return the first of the `hints` whose regular expression occurs in `name`, in any case, or else `default`."""
    return next((hint for pattern, hint in hints.items() if re.search(pattern, name, re.IGNORECASE)), default)


class AttributeHints:
    """A base class whose `AttributeError` says what to use instead.

    Attributes:
        _attribute_hints: {a regular expression for the unknown name: what does that job}.
        _default_hint: the few things that one can do with the object.
    """

    _attribute_hints: ClassVar[Mapping[str, str]] = {}
    _default_hint: ClassVar[str] = ""

    if not TYPE_CHECKING:  # type checkers would accept any attribute

        def __getattr__(self, name: str) -> Any:
            if fallback := getattr(super(), "__getattr__", None):  # that of a user's other base class
                return fallback(name)
            if hasattr(type(self), name):  # a property has raised an AttributeError, which Python has discarded
                return object.__getattribute__(self, name)
            raise AttributeError(_describe_unknown_attribute(type(self), name))


@lru_cache(maxsize=512)  # the library asks for optional attributes in every round
def _describe_unknown_attribute(cls: type[AttributeHints], name: str) -> str:
    message = f"{cls.__name__!r} object has no attribute {name!r}"
    if name.startswith("_"):
        return message
    return f"{message}. {find_hint(name, cls._attribute_hints, cls._default_hint)}"


def refuse_unknown_keywords(
    name: str, function: Callable[..., Any], keywords: Iterable[str], hints: Callable[[list[str]], Mapping[str, str]]
) -> None:
    """Raise a `TypeError` that lists the parameters of a Python function, if it would reject one of the `keywords`.

    Args:
        name: what the user has called.
        hints: takes the function's parameters, and returns {a regular expression for the keyword: what does that job}.
    """
    code = getattr(function, "__code__", None)  # `inspect.signature` takes longer than most constructors
    if code is None or code.co_flags & inspect.CO_VARKEYWORDS:
        return
    known = list(code.co_varnames[: code.co_argcount + code.co_kwonlyargcount])
    for keyword in keywords:
        if keyword not in known:
            options = [option for option in known if option != "self"]
            takes = f"It takes {', '.join(options) or 'no arguments'}."
            hint = find_hint(keyword, hints(options), "")
            raise TypeError(f"{name}() got an unexpected keyword argument {keyword!r}. {takes} {hint}".rstrip())


class InitSignature:
    """A `__signature__` descriptor that reports __init__. Sphinx would report __new__."""

    def __get__(self, instance: Any, owner: Any) -> inspect.Signature | None:
        if instance is not None:
            return None
        if owner.__init__ is object.__init__:
            return inspect.Signature()
        signature = read_signature(owner.__init__)
        return signature.replace(parameters=list(signature.parameters.values())[1:])
