"""Shell quoting for the commands that are printed for the user to run."""

import re
import shlex
from collections.abc import Sequence

Value = str | float | bool | Sequence[str] | None


def quote_option(key: str, value: Value) -> str:
    """Return `key=value`, quoted so that the value survives a POSIX shell and then Hydra's override parser.

    >>> from graphs.commands import quote_option
    >>> print(quote_option("topology.path", "W (1).txt"), quote_option("n", 4), quote_option("topology.path", "a/W.npy"))
    'topology.path="W (1).txt"' n=4 topology.path=a/W.npy
    """
    return shlex.quote(f"{key}={_format_value(value)}")


def _format_value(value: Value) -> str:
    if value is None:
        return "null"
    if isinstance(value, bool | int | float):
        return str(value).lower()
    if not isinstance(value, str):
        return f"[{','.join(map(_format_value, value))}]"
    is_plain = re.fullmatch(r"(?:\.*/|[A-Za-z])[\w./-]*", value, re.ASCII)
    if is_plain and value.lower() not in ("null", "none", "true", "false", "inf", "nan"):
        return value
    # A backslash is an escape only before a quote, and at the end.
    value = re.sub(r'(\\*)("|\Z)', lambda match: 2 * match[1] + ('\\"' if match[2] else ""), value)
    return f'"{value}"'
