"""Decides whether a recorded run trained a personal model for each worker, so that nobody uses the averaged model."""

import ast
from collections.abc import Mapping
from functools import lru_cache
from typing import Any

from experiments.record.provenance.effective import class_of

BUILT_IN = "PrivateHeads"  # the only personalized algorithm in the releases whose headers lack `personalized`


def is_personalized(header: Mapping[str, Any]) -> bool:
    """Return whether the run with this header trained a personal model for each worker.

    Headers before format 4 lack `personalized`. The answer then comes from the algorithm's source, which is parsed but never run.

    >>> source = "class Base(gossip.Algorithm):\\n    personalizes = True\\nclass Mine(Base): ..."
    >>> is_personalized({"config": {"algorithm": {"_file_": "mine.py:Mine"}}, "sources": {"mine.py": source}})
    True
    """
    if isinstance(header.get("personalized"), bool):
        return header["personalized"]
    algorithm = header.get("config", {}).get("algorithm")
    if not isinstance(algorithm, Mapping):
        return False
    sources = header.get("sources")
    texts = tuple(text for text in sources.values() if isinstance(text, str)) if isinstance(sources, Mapping) else ()
    declared = _find_flag(class_of(algorithm), texts)
    if declared is not None:
        return declared
    # These are the fields of `PrivateHeads`, as `describe_object` records them.
    return "private" in algorithm and "layout" in algorithm


@lru_cache(256)
def _find_flag(name: str, sources: tuple[str, ...]) -> bool | None:
    """Search `sources` for `personalizes` in the class `name` and its bases. Return its value, or None if it is not found.

    If `name` is a function, the classes that it instantiates are searched.
    """
    definitions = {}
    for text in sources:
        try:
            nodes = ast.walk(ast.parse(text))
        except SyntaxError, ValueError, RecursionError, MemoryError:  # a record may hold anything
            continue
        definitions |= {node.name: node for node in nodes if isinstance(node, ast.ClassDef | ast.FunctionDef)}
    pending = [name]
    while pending:
        name = pending.pop(0)
        node = definitions.pop(name, None)
        if isinstance(node, ast.ClassDef):
            if (value := _read_flag(node)) is not None:
                return value
            pending[:0] = map(_last_name, node.bases)
        elif node is not None:
            pending[:0] = [_last_name(call.func) for call in ast.walk(node) if isinstance(call, ast.Call)]
        elif name == BUILT_IN:
            return True
    return None


def _read_flag(node: ast.ClassDef) -> bool | None:
    for statement in node.body:
        match statement:
            case ast.Assign(targets=[ast.Name("personalizes")], value=ast.Constant(value)):
                return bool(value)
            case ast.AnnAssign(target=ast.Name("personalizes"), value=ast.Constant(value)):
                return bool(value)
    return None


def _last_name(node: ast.expr) -> str:
    return getattr(node, "attr", None) or getattr(node, "id", "")
