"""Renders formulas as MathML when the site is built, so that a browser needs no script to show them."""

import re

from docutils import nodes
from latex2mathml.converter import convert
from sphinx.application import Sphinx
from sphinx.writers.html5 import HTML5Translator

# Docstrings write these operators as characters, which the converter would typeset as variables.
OPERATORS = str.maketrans({"−": "-", "←": r"\leftarrow ", "Σ": r"\sum ", "∈": r"\in ", "≤": r"\le ", "≥": r"\ge "})


def inline(writer: HTML5Translator, node: nodes.Element) -> None:
    """Write a formula within a line."""
    writer.body.append(convert(node.astext().translate(OPERATORS)))
    raise nodes.SkipNode


def block(writer: HTML5Translator, node: nodes.Element) -> None:
    """Write a displayed formula. Outside an environment, each of its lines is centred on its own."""
    latex = node.astext().translate(OPERATORS).strip()
    for line in [latex] if r"\begin" in latex else re.split(r"\\\\|\n\n", latex.replace("&", "")):
        writer.body.append(f'<div class="formula">{convert(line, display="block")}</div>')
    raise nodes.SkipNode


def setup(app: Sphinx) -> None:
    """Register the renderer."""
    app.add_html_math_renderer("mathml", (inline, None), (block, None))
