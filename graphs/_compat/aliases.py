"""Keeps the old names that each package lists in its `deprecated.py` importable, with a DeprecationWarning.

Only the standard library is imported here: `experiments` loads this file without importing torch.
"""

import importlib
import pkgutil
import sys
import warnings
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import cached_property, partial
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import CodeType, ModuleType
from typing import Any


def warn(former: str, replacement: str, stacklevel: int = 2) -> None:
    """Issue the DeprecationWarning for `former`; `stacklevel` counts from the caller, as in `warnings.warn`."""
    warnings.warn(f"{former} is deprecated. Use {replacement}.", DeprecationWarning, stacklevel=stacklevel + 1)


def add_attributes(cls: type, **makers: Callable[[Any], Any]) -> None:
    """Add lazy defaults to `cls` for attributes that instances pickled by an earlier release lack.

    Each of the `makers` computes its attribute from the instance on first access.
    """
    for name, make in makers.items():
        attribute = cached_property(make)
        attribute.__set_name__(cls, name)
        setattr(cls, name, attribute)


class Aliases:
    """An import hook that redirects the deprecated modules and names of one package to their replacements.

    Args:
        moved: {module: the modules that now define its names}. The module itself may be gone or still exist.
        renamed: {old dotted name: current dotted name}, for attributes of modules.
        quiet: the moved modules that give no warning.
        relocated: {old name: current name} of modules that moved as a whole. Both give the same object, without a warning.
    """

    def __init__(
        self,
        moved: Mapping[str, Sequence[str]],
        renamed: Mapping[str, str],
        quiet: Collection[str] = (),
        relocated: Mapping[str, str] | None = None,
    ) -> None:
        self.moved = moved
        self.renamed = renamed
        self.quiet = quiet
        self.relocated = relocated or {}
        self.modules = {*moved, *(name.rpartition(".")[0] for name in (*moved, *renamed, *self.relocated))}

    def install(self) -> None:
        """Enable the deprecated names, both in modules that are already imported and in those imported later."""
        sys.meta_path.insert(0, self)
        for name in self.modules & sys.modules.keys():
            self.extend(sys.modules[name])

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None, /
    ) -> ModuleSpec | None:
        if name in self.relocated:
            same: Any = _SameModuleLoader(self.relocated[name])
            return ModuleSpec(name, same, origin=name)
        if name not in self.modules:
            return None
        spec = PathFinder.find_spec(name, path)
        if spec is not None and spec.origin is not None:  # a folder with only a stale __pycache__ has no origin
            spec.loader = _ExtendingLoader(name, spec.origin, self)
            return spec
        if name not in self.moved:
            return None
        loader: Any = _FormerLoader(self)
        is_package = any(former.startswith(f"{name}.") for former in (*self.moved, *self.relocated))
        return ModuleSpec(name, loader, origin=name, is_package=is_package)

    def extend(self, module: ModuleType) -> None:
        """Add a `__getattr__` to the module that resolves its deprecated names, and falls back on the existing one."""
        fallback = vars(module).get("__getattr__")

        def __getattr__(name: str) -> Any:
            former = f"{module.__name__}.{name}"
            if current := self._find_current_name(module, name):
                if module.__name__ not in self.quiet or former in self.renamed:
                    warn(former, current)
                return pkgutil.resolve_name(":".join(current.rsplit(".", 1)))
            if former in self.moved or former in self.relocated:
                return importlib.import_module(former)
            if fallback is not None:
                return fallback(name)
            raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")

        vars(module)["__getattr__"] = __getattr__

    def successors(self, module: str) -> list[ModuleType]:
        """Import and return the modules to which the contents of `module` have moved."""
        return [importlib.import_module(name) for name in self.moved.get(module, ())]

    def _find_current_name(self, module: ModuleType, name: str) -> str | None:
        former = f"{module.__name__}.{name}"
        if former in self.renamed:
            return self.renamed[former]
        # `from package import submodule` asks for the attribute before it imports the submodule.
        # Private names are resolved too, because pickles refer to them.
        if name.startswith("__") or PathFinder.find_spec(former, vars(module).get("__path__", [])):
            return None
        successors = (successor for successor in self.successors(module.__name__) if name in vars(successor))
        return next((f"{successor.__name__}.{name}" for successor in successors), None)


class _ExtendingLoader(SourceFileLoader):
    """Loads a module that still exists, and adds aliases for the names that were moved out of it or renamed."""

    def __init__(self, name: str, path: str, aliases: Aliases) -> None:
        super().__init__(name, path)
        self.aliases = aliases

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        self.aliases.extend(module)


class _SameModuleLoader:
    """Registers a relocated module under its old name too, so that patches and assignments reach the code that runs."""

    def __init__(self, current: str) -> None:
        self.current = current

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        current = importlib.import_module(self.current)
        sys.modules[module.__name__] = current  # `import` returns this entry
        # A thread that has waited for this import gets the placeholder.
        vars(module)["__getattr__"] = partial(getattr, current)

    def get_code(self, name: str) -> CodeType:
        """Return the code for `python -m name`."""
        source = f"import runpy; runpy.run_module({self.current!r}, run_name='__main__', alter_sys=True)"
        return compile(source, name, "exec")


class _FormerLoader:
    """Creates a stand-in for a removed module, which forwards to the modules that replace it."""

    def __init__(self, aliases: Aliases) -> None:
        self.aliases = aliases

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        name = module.__name__
        if name not in self.aliases.quiet:
            warn(name, " and ".join(self.aliases.moved[name]))
        successors = self.aliases.successors(name)
        names = {key for successor in successors for key in vars(successor) if not key.startswith("_")}
        names |= {key.rpartition(".")[2] for key in self.aliases.renamed if key.rpartition(".")[0] == name}
        vars(module)["__all__"] = sorted(names)
        module.__file__ = successors[0].__file__
        module.__doc__ = successors[0].__doc__
        self.aliases.extend(module)
        parent, _, child = name.rpartition(".")
        if child in vars(sys.modules[parent]):
            sys.modules[parent].__class__ = _Package

    def get_code(self, name: str) -> CodeType:
        """Return the code for `python -m name`, which warns and then runs the replacement module."""
        current = self.aliases.moved[name][0]
        message = f"python -m {name} is deprecated. Use python -m {current}."
        source = (
            f"import runpy, warnings; warnings.warn({message!r}, DeprecationWarning)\n"
            f"runpy.run_module({current!r}, run_name='__main__', alter_sys=True)"
        )
        return compile(source, name, "exec")


class _Package(ModuleType):
    """A package in which importing a removed module does not replace the function of that name, such as `gossip.simulate`."""

    def __setattr__(self, name: str, value: Any) -> None:
        if name not in vars(self) or not isinstance(getattr(value, "__loader__", None), _FormerLoader):
            super().__setattr__(name, value)
