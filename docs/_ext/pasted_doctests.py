"""Shows the doctests of docstrings as code that runs when it is pasted.

A doctest may use the names of its module. Here it gets their imports, by public names where there are any. It loses its prompts,
and its output becomes comments. The result runs as a script and in the interactive interpreter.
"""

import ast
import builtins
import doctest
import inspect
import re
import sys
import textwrap
from importlib import import_module
from types import ModuleType

CONTINUED = "# continued"
WIDTH = 90  # a comment that would end beyond this column moves above its line
DOCTEST = re.compile(r"^( *)>>> .*(?:\n.*\S.*)*", re.MULTILINE)
COMMENT = re.compile(r"(.*\S) {2,}(# .*)")
PUBLIC_MODULES = ("gossip", "graphs", "experiments", "gossip.work", "gossip.attacks", "gossip.robust", "graphs.design")


def find_module(obj: object) -> ModuleType:
    """The module in whose namespace the doctest of a function, class or property runs."""
    function = getattr(obj, "fget", None) or getattr(obj, "func", None) or obj
    return sys.modules[function.__module__]


def make_scripts(docstring: str, module: ModuleType) -> list[str]:
    """The text that the site shows for each doctest of a docstring."""
    scripts = []
    defined: set[str] = set()
    inherited: list[ast.Import | ast.ImportFrom] = []
    for found in DOCTEST.finditer(docstring):
        examples = doctest.DocTestParser().get_examples(textwrap.dedent(found[0]) + "\n")
        imports = [_parse(example) for example in examples if _is_import(example)]
        body = [example for example in examples if not _is_import(example)]
        read, bound = _find_names("".join(example.source for example in body))
        inherited += imports

        missing = read - bound - defined - {alias.asname or alias.name for node in inherited for alias in node.names}
        missing = {name for name in missing if name in vars(module) and not hasattr(builtins, name)}
        added = [ast.parse(_write_import(name, module)).body[0] for name in sorted(missing)]
        header = _merge_imports([*inherited, *added], read)
        if (read - bound) & defined:
            header.insert(0, CONTINUED)
        defined |= bound
        remarks = [line[2] for example in examples if _is_import(example) and (line := COMMENT.match(example.source))]
        scripts.append("\n".join([*header, "", *remarks, *map(_write_statement, body)]).strip() + "\n")
    return scripts


def _parse(example: doctest.Example) -> ast.stmt:
    return ast.parse(example.source).body[0]


def _is_import(example: doctest.Example) -> bool:
    statements = ast.parse(example.source).body
    return len(statements) == 1 and isinstance(statements[0], ast.Import | ast.ImportFrom)


def _find_names(source: str) -> tuple[set[str], set[str]]:
    """The names that the code reads, and those that it binds."""
    read, bound = set(), set()
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Name):
            (read if isinstance(node.ctx, ast.Load) else bound).add(node.id)
        elif isinstance(node, ast.FunctionDef | ast.ClassDef):
            bound.add(node.name)
        elif isinstance(node, ast.arg):
            bound.add(node.arg)
    return read, bound


def _write_import(name: str, module: ModuleType) -> str:
    """The statement that gives a name of the module to a user."""
    value = vars(module)[name]
    if inspect.ismodule(value):
        parent, _, last = value.__name__.rpartition(".")
        statement = f"from {parent} import {last}" if parent else f"import {last}"
        return statement if last == name else f"{statement} as {name}"
    home = getattr(value, "__module__", None) or module.__name__
    for candidate in (*PUBLIC_MODULES, home.partition(".")[0], home):
        if vars(import_module(candidate)).get(name) is value:
            return f"from {candidate} import {name}"
    return f"from {module.__name__} import {name}"


def _merge_imports(statements: list[ast.Import | ast.ImportFrom], read: set[str]) -> list[str]:
    """One line for all modules and one for each source of names, with only what the code reads."""
    sources: dict[str, set[str]] = {}
    for statement in statements:
        start = f"from {statement.module} import" if isinstance(statement, ast.ImportFrom) else "import"
        for alias in statement.names:
            if (alias.asname or alias.name).partition(".")[0] in read:
                sources.setdefault(start, set()).add(ast.unparse(alias))
    order = sorted(sources, key=lambda start: (start != "import", start))
    return [f"{start} {', '.join(sorted(sources[start]))}" for start in order]


def _write_statement(example: doctest.Example) -> str:
    """A statement, followed by its output as comments."""
    source = re.sub(r" *# doctest:.*", "", example.source).rstrip()
    code = "\n".join(map(_fit_comment, source.splitlines()))
    output = example.want
    if example.exc_msg:
        code = f"try:\n{textwrap.indent(code, '    ')}\nexcept Exception as error:\n    print(error)"
        output = example.exc_msg.partition(": ")[2]
    lines = [code, *(f"# {line}".replace(" <BLANKLINE>", "") for line in output.splitlines())]
    if hasattr(ast.parse(code).body[-1], "body"):
        lines.append("")  # the interactive interpreter needs it to end the block
    return "\n".join(lines)


def _fit_comment(line: str) -> str:
    found = COMMENT.fullmatch(line)
    if not found:
        return line
    code, comment = found.groups()
    if len(code) + len(comment) + 2 <= WIDTH:
        return f"{code}  {comment}"
    indent = code[: len(code) - len(code.lstrip())]
    return f"{indent}{comment}\n{code}"


def replace_doctests(app: object, what: str, name: str, obj: object, options: object, lines: list[str]) -> None:
    """Replace the doctests among the lines of a docstring by code blocks."""
    text = "\n".join(lines)
    if not DOCTEST.search(text):
        return
    scripts = iter(make_scripts(text, find_module(obj)))

    def write_block(found: re.Match) -> str:
        return textwrap.indent(f".. code-block:: python\n\n{textwrap.indent(next(scripts), '   ')}", found[1])

    lines[:] = DOCTEST.sub(write_block, text).split("\n")
