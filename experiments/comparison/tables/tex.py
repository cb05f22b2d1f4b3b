"""Writes text, numbers and tables in LaTeX. The output needs no package but booktabs, and compiles with pdflatex."""

import re
import textwrap
from collections.abc import Iterable, Sequence

_LETTERS = "alpha beta gamma delta varepsilon zeta eta theta iota kappa lambda mu nu xi pi rho sigma tau "
_LETTERS += "upsilon varphi chi psi omega"
_GREEK = dict(zip("αβγδεζηθικλμνξπρστυφχψω", _LETTERS.split(), strict=True))
_CAPITALS = {letter.upper(): _GREEK[letter].removeprefix("var").title() for letter in "γδθλξπσυφψω"}
_SYMBOLS = {"ϵ": "epsilon", "ϕ": "phi", "ς": "varsigma", "ℓ": "ell", "∞": "infty", "∇": "nabla", "√": "surd", "±": "pm"}
_SYMBOLS |= {"≤": "leq", "≥": "geq", "≠": "neq", "≈": "approx", "∼": "sim", "∈": "in", "⋆": "star", "∗": "ast"}
_ESCAPES = {letter: f"$\\{name}$" for letter, name in (_GREEK | _CAPITALS | _SYMBOLS).items()}
_ESCAPES |= dict(zip("ΑΒΕΖΗΙΚΜΝΟΡΤΧο", "ABEZHIKMNOPTXo"))  # Greek letters that look like Latin ones
_ESCAPES |= {letter: f"$^{{{digit}}}$" for letter, digit in zip("⁰¹²³⁴⁵⁶⁷⁸⁹⁺⁻", "0123456789+-")}
_ESCAPES |= {letter: f"$_{{{digit}}}$" for letter, digit in zip("₀₁₂₃₄₅₆₇₈₉", "0123456789")}
_ESCAPES |= {letter: f"\\{letter}" for letter in "&%$#_{}"}
_ESCAPES |= {"\\": r"\textbackslash{}", "~": r"\textasciitilde{}", "^": r"\textasciicircum{}", "−": "$-$", "�": "?"}
_ESCAPES |= {"<": r"\textless{}", ">": r"\textgreater{}", "|": r"\textbar{}"}
_ESCAPES |= {"[": "{[}", "*": "{*}"}  # at the start of a row they would be options of the previous line break
_NOTE_WIDTH = 56  # characters of a footnote that fit into one column of a two-column paper
_NUMBERS = re.compile(r"-?\d([-+.,\d\[\] ±e]|inf|nan)*( \([\w/, ?]+\))*|-inf")  # other texts may be a user's


def latex(text: str) -> str:
    """Escape text for LaTeX. Greek letters and common symbols become commands, because pdflatex does not support them.

    >>> print(latex("top_k 5 % {x} α"))
    top\\_k 5 \\% \\{x\\} $\\alpha$
    """
    return "".join(_ESCAPES.get(letter, letter) for letter in text)


def format_number(text: str, bold: bool, narrow: bool = False) -> str:
    """Convert a cell's text to LaTeX math. The text is a number with an optional interval, remark in parentheses and asterisk.

    >>> print(format_number("3.20e-09 ± 1.0e-10 (2/3)", bold=True))
    $\\mathbf{3.20 \\times 10^{-9}} \\pm 1.0 \\times 10^{-10}$ (2/3)
    >>> print(format_number("95.1 ± 0.4", bold=False, narrow=True))
    $95.1{\\scriptstyle\\,\\pm\\,0.4}$
    """
    if text.endswith("*"):
        return format_number(text[:-1], bold, narrow) + "$^*$"
    if not _NUMBERS.fullmatch(text):
        return latex(text.replace("–", "--"))
    number, _, remark = text.partition(" (")
    number = re.sub(r"e([+-])0*(\d+)", lambda m: rf" \times 10^{{{m[1].strip('+')}{m[2]}}}", number)
    mean, separator, rest = number.partition(" [" if " [" in number else " ± ")
    if bold:
        mean = rf"\mathbf{{{mean}}}"
    if not separator:
        interval = ""
    elif narrow:
        interval = rf"{{\scriptstyle\,[{rest}}}" if separator == " [" else rf"{{\scriptstyle\,\pm\,{rest}}}"
    else:
        interval = rf"\, [{rest}" if separator == " [" else rf" \pm {rest}"
    if not remark:
        return f"${mean}{interval}$"
    if narrow:
        return rf"${mean}{interval}$ {{\scriptsize ({remark}}}"
    return f"${mean}{interval}$ ({remark}"


def stack(text: str, width: int, align: str) -> str:
    """Return a LaTeX cell whose text is wrapped at `width` characters, and aligned by "l", "c" or "r"."""
    lines = textwrap.wrap(text, width, break_long_words=False, break_on_hyphens=False)
    if len(lines) < 2:
        return latex(text)
    broken = r" \\ ".join(map(latex, lines))
    return rf"\begin{{tabular}}[b]{{@{{}}{align}@{{}}}}{broken}\end{{tabular}}"


def join_cells(cells: Iterable[str]) -> str:
    """Join cells into one row of a LaTeX table."""
    return " & ".join(cells) + r" \\"


def span(count: int, align: str, content: str) -> str:
    """Return a LaTeX cell that spans `count` columns."""
    return rf"\multicolumn{{{count}}}{{{align}}}{{{content}}}"


def format_tabular(
    head: Sequence[str], body: Sequence[str], count: int, notes: Sequence[str], narrow: bool = False, align: str = "r"
) -> str:
    """Assemble a booktabs table of `count` columns from rows that are already LaTeX, with plain-text `notes` below it.

    A `narrow` table has no margins and small gaps, and its notes are broken into lines, so that they do not widen it.
    """
    edge = "@{}" if narrow else ""
    if narrow:
        notes = [line for note in notes for line in wrap(note)]
    footnotes = [join_cells([span(count, f"{edge}l{edge}", rf"\footnotesize {latex(note)}")]) for note in notes]
    if narrow:
        footnotes = [f"{line}[-2pt]" for line in footnotes[:-1]] + footnotes[-1:]
    gap = r"@{\hspace{0.9em}}" if narrow else ""
    return "\n".join(
        [
            r"% needs \usepackage{booktabs}",
            rf"\begin{{tabular}}{{{edge}l{(gap + align) * (count - 1)}{edge}}}",
            r"\toprule",
            *head,
            r"\midrule",
            *body,
            r"\bottomrule",
            *footnotes,
            r"\end{tabular}",
        ]
    )


def wrap(text: str, width: int = _NOTE_WIDTH) -> list[str]:
    """Wrap text into lines of at most `width` characters, without separating a percent sign from its number."""
    return [line.replace("\0", " ") for line in textwrap.wrap(text.replace(" %", "\0%"), width, break_on_hyphens=False)]
