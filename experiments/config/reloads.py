"""Notices reloads that change a module in place, as IPython's autoreload does."""

import contextlib
import inspect
import sys
from functools import cached_property
from pathlib import Path
from types import CodeType, FunctionType, ModuleType


def is_autoreloaded(name: str, file: Path) -> bool:
    """Return whether IPython's autoreload has brought a module up to date with its file. It may have set only a constant."""
    try:
        reloader = sys.modules["IPython"].get_ipython().magics_manager.registry["AutoreloadMagics"]._reloader
        modified = file.stat().st_mtime
        return reloader.modules_mtimes[name] == modified and modified not in reloader.failed.values()
    except KeyError, AttributeError, OSError:  # it is not in use, or does not watch this module
        return False


def collect_codes(module: ModuleType) -> dict[int, CodeType]:
    """Return the code objects of a module's functions and methods by their ids, also behind decorators."""
    seen = {}
    pending = list(vars(module).values())
    while pending:
        member = pending.pop()
        if id(member) in seen:
            continue
        seen[id(member)] = member
        kind = type(member)  # `isinstance` could run the code of a user's proxy
        if issubclass(kind, type) and member.__module__ == module.__name__:
            pending += vars(member).values()
        elif kind is FunctionType:
            pending.append(member.__code__)
            for cell in member.__closure__ or ():
                with contextlib.suppress(ValueError):  # an empty cell
                    pending.append(cell.cell_contents)
        elif kind is property:
            pending += [member.fget, member.fset]
        elif kind in (staticmethod, classmethod):
            pending.append(member.__func__)
        elif kind is cached_property:
            pending.append(member.func)
        elif callable(member):
            pending.append(inspect.getattr_static(member, "__wrapped__", None))
    return {key: member for key, member in seen.items() if type(member) is CodeType}
