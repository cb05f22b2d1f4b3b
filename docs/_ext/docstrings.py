"""Adapts docstrings to reStructuredText: they have Markdown tables, and |x| and x* are mathematics, not markup."""

import re

import pasted_doctests
from docutils import nodes
from sphinx.application import Sphinx

TABLE = re.compile(r"(?:^\|.*\|\n)+", re.MULTILINE)
VERBATIM_OR_SYMBOL = re.compile(
    r"(^ *(?:>>>|\.\. math::)(?:.+\n|\n(?=.))+?(?=\n|\Z)|`+[^`]*`+|^ *\* )|[|*]", re.MULTILINE
)
# Indices of a single letter, which may have an accent. Names such as local_steps and x_axis are left alone.
INDEX = re.compile(r"(?:(?<=\b\w)|(?<=[\u0300-\u036f]))((?:[_^](?:\{[^{}]*\}|[^\W_]{1,3}(?![^\W_])))+)")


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
    """Show a default that is a function or a class by its name."""
    return signature and re.sub(r"<function (\w+)>|<class '[\w.]*?(\w+)'>|functools\.", r"\1\2", signature), result


def typeset_indices(app: Sphinx, tree: nodes.document) -> None:
    """Show x_i and x^{k+1} in running text with subscripts and superscripts."""
    for text in list(tree.findall(nodes.Text)):
        if not isinstance(text.parent, nodes.paragraph) or len(parts := INDEX.split(text.astext())) == 1:
            continue
        pieces: list[nodes.Node] = [nodes.Text(parts[0])]
        for indices, rest in zip(parts[1::2], parts[2::2]):
            for mark, index in re.findall(r"([_^])(\{[^{}]*\}|[^_^]+)", indices):
                pieces.append((nodes.subscript if mark == "_" else nodes.superscript)("", index.strip("{}")))
            pieces.append(nodes.Text(rest))
        text.parent.replace(text, pieces)


def setup(app: Sphinx) -> None:
    """Adapt the markup before Napoleon adds its own, and replace the doctests after that."""
    app.connect("autodoc-process-docstring", adapt, priority=400)
    app.connect("autodoc-process-docstring", pasted_doctests.replace_doctests, priority=600)
    app.connect("doctree-read", typeset_indices)
    app.connect("autodoc-process-signature", shorten)
