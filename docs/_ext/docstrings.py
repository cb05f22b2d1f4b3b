"""Adapts docstrings to reStructuredText: they have Markdown tables, and |x| and x* are mathematics, not markup."""

import re

from sphinx.application import Sphinx

TABLE = re.compile(r"(?:^\|.*\|\n)+", re.MULTILINE)
VERBATIM_OR_SYMBOL = re.compile(
    r"(^ *(?:>>>|\.\. math::)(?:.+\n|\n(?=.))+?(?=\n|\Z)|`+[^`]*`+|^ *\* )|[|*]", re.MULTILINE
)


def list_table(found: re.Match) -> str:
    """A Markdown table as a directive."""
    rows = [line[1:-1].replace(r"\|", "|").split(" | ") for line in found[0].splitlines() if not line.startswith("|--")]
    body = "".join("   * - " + "\n     - ".join(cell.strip() for cell in row) + "\n" for row in rows)
    return f".. list-table::\n   :header-rows: 1\n\n{body}"


def adapt(app: Sphinx, what: str, name: str, obj: object, options: object, lines: list[str]) -> None:
    """Rewrite the lines of a docstring in place."""
    if lines and what in ("property", "attribute", "data"):  # Napoleon would read the words before a colon as a type
        lines[0] = lines[0].replace(": ", " – ")
    text = TABLE.sub(list_table, "\n".join(lines) + "\n")
    lines[:] = VERBATIM_OR_SYMBOL.sub(lambda found: found[1] or "\\" + found[0], text).split("\n")


def shorten(
    app: Sphinx, what: str, name: str, obj: object, options: object, signature: str | None, result: str | None
) -> tuple[str | None, str | None]:
    """Show a default that is a function by its name."""
    return signature and re.sub(r"<function (\w+)>", r"\1", signature), result


def setup(app: Sphinx) -> None:
    """Run before Napoleon, which adds markup of its own."""
    app.connect("autodoc-process-docstring", adapt, priority=400)
    app.connect("autodoc-process-signature", shorten)
