"""Adapts Hydra's tab completion, which expects a program without subcommands, to `gossip-sgd train`."""

import os
import re
from collections.abc import Sequence

PROGRAM = "gossip-sgd"
FLAGS = ("-sc", "--shell-completion")


def complete_subcommand(arguments: Sequence[str], commands: Sequence[str]) -> list[str] | None:
    """Return the completions of a shell's query, or None if Hydra has to find them, because the line runs `train`."""
    if not any(argument.startswith("query=") for argument in arguments):
        return None
    words = _read_line().lstrip().split(maxsplit=1)
    rest = words[1] if len(words) > 1 else ""
    if re.match(r"train\s", rest):
        return None
    return [command for command in commands if command.startswith(rest)]


def remove_subcommand() -> None:
    """Leave only the program and the arguments of `train` in the line that Hydra completes."""
    if "COMP_LINE" in os.environ:
        os.environ["COMP_LINE"] = re.sub(r"^.*?\btrain(\.py)?\s", f"{PROGRAM} ", _read_line(), count=1)


def _read_line() -> str:
    """Return the command line up to the cursor."""
    line = os.environ.get("COMP_LINE", "")
    point = os.environ.get("COMP_POINT", "")
    return line[: int(point)] if point.isdecimal() else line
