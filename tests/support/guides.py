"""Finds the code blocks of guides by their language, and runs them one after the other, as a reader would."""

import re
from typing import Any

import torch


def blocks(text: str, language: str = "python") -> list[str]:
    """The code blocks of a guide."""
    return re.findall(rf"```{language}\n(.*?)```", text, re.DOTALL)


def ran(*code: str) -> tuple[dict[str, Any], list[tuple]]:
    """The names that these blocks define, and the arguments of each `print`."""
    said: list[tuple] = []
    names: dict[str, Any] = {"__name__": "guide", "print": lambda *words: said.append(words)}
    torch.manual_seed(0)
    for block in code:
        exec(block, names)
    return names, said


def lines(said: list[tuple]) -> list[str]:
    """The printed lines."""
    return [" ".join(map(str, words)) for words in said]
