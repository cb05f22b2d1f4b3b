"""Finds the pages of the manual and their code blocks, and runs blocks in order, as a reader would."""

import re
import textwrap
from pathlib import Path
from typing import Any, NamedTuple

import torch

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
README = ROOT / "README.md"
SETUPS = ROOT / "experiments/conf/study/README.md"
SECTIONS = ("tutorials", "how-to", "reference", "results", "development")
PAGES = [README, *(path for section in SECTIONS for path in sorted((DOCS / section).glob("*.md")))]
FENCE = re.compile(r"^(?: *<!-- (\w+)(?:: ([^\n]*?))? -->\n)? *```([^\n]*)\n(.*?)^ *```", re.DOTALL | re.MULTILINE)


class Block(NamedTuple):
    """A code block, with the comment `<!-- directive: argument -->` before it, if there is one."""

    directive: str
    argument: str
    language: str
    code: str


def page(name: str | Path) -> str:
    """Return the text of a page, such as "how-to/sweeps.md"."""
    return (DOCS / name).read_text(encoding="utf-8")


def parse(text: str) -> list[Block]:
    """All code blocks of a page."""
    return [Block(*head, textwrap.dedent(code)) for *head, code in FENCE.findall(text)]


def blocks(text: str, language: str = "python") -> list[str]:
    """Return the code of a page's blocks in one language."""
    return [block.code for block in parse(text) if block.language == language]


def ran(*code: str) -> tuple[dict[str, Any], list[tuple]]:
    """Run code blocks in order, and return the names that they define and the arguments of each `print`."""
    printed: list[tuple] = []
    names: dict[str, Any] = {"__name__": "guide", "print": lambda *arguments: printed.append(arguments)}
    torch.manual_seed(0)
    for block in code:
        exec(block, names)
    return names, printed


PROTOCOL_PAGES = page("how-to/protocol.md") + page(SETUPS)


def read_protocol_file(name):
    """Return the text of a file that the page shows."""
    return PROTOCOL_PAGES.partition(f"<!-- file: {name} -->\n```python\n")[2].partition("```")[0]
