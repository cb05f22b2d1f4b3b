"""The names, signatures and options that the manual shows.

`python -m tests.releases.public` writes those of this tree to public.txt. Run it when you make a release.
"""

import importlib.util
import inspect
import re
import runpy
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType

from experiments.console import COMMANDS
from tests.support.guides import DOCS, PAGES, SETUPS, page

FILE = Path(__file__).with_name("public.txt")
HEAD = """\
# What the manual of {} shows, and so must keep working. `python -m tests.releases.public` writes this file.
# To break one of these on purpose, edit its line, and give the upgrade step in CHANGELOG.md.
"""
PACKAGES = "gossip|graphs|experiments"
P = inspect.Parameter


def resolve(name):
    """Return the object of a dotted name, or raise ImportError. A module that the name ends in is found, but not run."""
    parent, _, last = name.rpartition(".")
    if not parent:
        return importlib.import_module(name)
    owner = resolve(parent)
    if isinstance(owner, ModuleSpec):
        owner = importlib.import_module(parent)
    if hasattr(owner, last):
        return getattr(owner, last)
    if hasattr(owner, "__path__") and (spec := importlib.util.find_spec(name)):
        return spec
    if inspect.isclass(owner) and last in getattr(owner, "__dataclass_fields__", ()):
        return None
    raise ImportError(f"{parent} has no {last}")


def read_signature(thing):
    """Return the public parameters without types and default values, or None if there are none to read."""
    try:
        parameters = inspect.signature(thing).parameters.values()
    except TypeError, ValueError:
        return None
    return inspect.Signature(
        [
            P(p.name, p.kind, default=p.empty if p.default is p.empty else 0)
            for p in parameters
            if not p.name.startswith("_")
        ]
    )


def parse_signature(text):
    return read_signature(eval(f"lambda {text[1:-1].replace('…', '0')}: None"))


def describe(name):
    """Return the line of a name, such as graphs.ring(n, k=…)."""
    thing = resolve(name)
    signature = read_signature(thing) if inspect.isroutine(thing) or isinstance(thing, type | ModuleType) else None
    return name if signature is None else name + str(signature).replace("=0", "=…")


def compare_signatures(old, new):
    """Return why a call that `old` accepts may fail or mean something else under `new`, or "" if none does."""
    if new is None:
        return "cannot be called"
    kinds = {p.kind for p in new.parameters.values()}
    positional = [p.name for p in new.parameters.values() if p.kind <= P.POSITIONAL_OR_KEYWORD]
    by_keyword = {p.name for p in new.parameters.values() if p.kind in (P.POSITIONAL_OR_KEYWORD, P.KEYWORD_ONLY)}
    for place, p in enumerate(old.parameters.values()):
        if p.kind in (P.VAR_POSITIONAL, P.VAR_KEYWORD):
            if p.kind not in kinds:
                return f"has lost {p}"
        elif p.kind == P.POSITIONAL_ONLY:
            if place >= len(positional):
                return f"has lost {p.name}"
        elif p.name not in by_keyword and P.VAR_KEYWORD not in kinds:
            return f"has lost {p.name}"
        elif p.kind == P.POSITIONAL_OR_KEYWORD and positional[place : place + 1] != [p.name]:
            return f"has moved {p.name}"
    required = {p.name for p in old.parameters.values() if p.default is p.empty}
    for p in new.parameters.values():
        if p.default is p.empty and p.kind not in (P.VAR_POSITIONAL, P.VAR_KEYWORD) and p.name not in required:
            return f"requires {p.name}"
    return ""


def find_break(line):
    """Return how this tree breaks the line of a Python name, or "" if it does not."""
    name, bracket, parameters = line.partition("(")
    try:
        thing = resolve(name)
    except ImportError:
        return "is gone"
    return compare_signatures(parse_signature(bracket + parameters), read_signature(thing)) if bracket else ""


def list_commands():
    """Return each subcommand, and each option of the option pages behind the choice that has it."""
    text = runpy.run_path(DOCS / "_ext" / "option_pages.py")["write_options"]()
    lines, choice = {f"gossip-sgd {command}" for command in COMMANDS}, ""
    for new_choice, key in re.findall(r"^\.\. rubric:: ``(.*)``|^   \* - ``(.*)``", text, re.MULTILINE):
        choice = new_choice or choice
        lines.add(" ".join(filter(None, ("gossip-sgd train", choice, key))))
    shown = re.findall(r"\b(?:recipe|study)=[\w,]+", read_prose())
    for group, _, choices in (word.partition("=") for word in shown):
        lines |= {f"gossip-sgd train {group}={choice}" for choice in choices.split(",")} & list_presets()
    return lines


def list_presets():
    conf = DOCS.parent / "experiments" / "conf"
    files = [*conf.glob("recipe/*.yaml"), *conf.glob("study/*.yaml")]
    return {f"gossip-sgd train {file.parent.name}={file.stem}" for file in files}


def read_prose():
    """Return the pages for users, except that of corrections, which speaks of earlier releases."""
    pages = [path for path in (*PAGES, SETUPS) if path.parent.name != "development" and path.stem != "corrections"]
    return "\n".join(map(page, pages))


def list_python_names():
    """Return the names of the API pages with their members, and those that the prose and the option pages spell out."""
    api = runpy.run_path(DOCS / "_ext" / "api_pages.py")
    names = {name for listed in api["members"]().values() for name in listed}
    names |= {f"{name}.{member}" for name in names for member in api["list_members"](name)}
    text = read_prose() + runpy.run_path(DOCS / "_ext" / "option_pages.py")["write_options"]()
    mentioned = set(re.findall(rf"(?<![\w./-])(?:{PACKAGES})(?:\.\w+)+", text))
    for module, imported in re.findall(rf"from ((?:{PACKAGES})[\w.]*) import (\w+(?:, \w+)*)", text):
        mentioned |= {f"{module}.{name}" for name in imported.split(", ")}
    return names | {name for name in mentioned if not find_break(name)}  # others are files, loggers and resolvers


def read_lines():
    return [line for line in FILE.read_text(encoding="utf-8").splitlines() if not line.startswith("#")]


if __name__ == "__main__":
    lines = [*map(describe, sorted(list_python_names())), *sorted(list_commands())]
    FILE.write_text(HEAD.format(resolve("gossip.__version__")) + "\n".join(lines) + "\n", encoding="utf-8")
