"""Serves the former names that each package lists in its `deprecated.py`, with a DeprecationWarning.

Only the standard library is imported here: `experiments` loads this file without importing torch.
"""

import importlib
import pkgutil
import sys
import warnings
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import cached_property
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import CodeType, ModuleType
from typing import Any


def warn(former: str, replacement: str, stacklevel: int = 2) -> None:
    """Issue the DeprecationWarning for `former`; `stacklevel` counts from the caller, as in `warnings.warn`."""
    warnings.warn(f"{former} is deprecated. Use {replacement}.", DeprecationWarning, stacklevel=stacklevel + 1)


def add_attributes(cls: type, **makers: Callable[[Any], Any]) -> None:
    """Give instances that an earlier release pickled the attributes that they lack, each made of the instance when first read."""
    for name, make in makers.items():
        attribute = cached_property(make)
        attribute.__set_name__(cls, name)
        setattr(cls, name, attribute)


class Aliases:
    """An import hook for the former modules and names of one package.

    Args:
        moved: {module: the modules that now define its names}. The module itself may be gone or still exist.
        renamed: {former dotted name: present dotted name}, for attributes of modules.
        quiet: the moved modules that give no warning.
    """

    def __init__(
        self, moved: Mapping[str, Sequence[str]], renamed: Mapping[str, str], quiet: Collection[str] = ()
    ) -> None:
        self.moved, self.renamed, self.quiet = moved, renamed, quiet
        self.modules = {*moved, *(name.rpartition(".")[0] for name in (*moved, *renamed))}

    def install(self) -> None:
        """Serve the former names, in modules that are imported already and in those imported later."""
        sys.meta_path.insert(0, self)
        for name in self.modules & sys.modules.keys():
            self.extend(sys.modules[name])

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None, /
    ) -> ModuleSpec | None:
        if name not in self.modules:
            return None
        spec = PathFinder.find_spec(name, path)
        if spec is not None and spec.origin is not None:  # a folder with only a stale __pycache__ has no origin
            spec.loader = _ExtendingLoader(name, spec.origin, self)
            return spec
        if name not in self.moved:
            return None
        loader: Any = _FormerLoader(self)
        return ModuleSpec(name, loader, origin=name, is_package=any(m.startswith(f"{name}.") for m in self.moved))

    def extend(self, module: ModuleType) -> None:
        """Give a module a `__getattr__` that finds its former names, and otherwise calls the one it had."""
        fallback = vars(module).get("__getattr__")

        def __getattr__(name: str) -> Any:
            former = f"{module.__name__}.{name}"
            if present := self._present(module, name):
                if module.__name__ not in self.quiet or former in self.renamed:
                    warn(former, present)
                return pkgutil.resolve_name(":".join(present.rsplit(".", 1)))
            if former in self.moved:
                return importlib.import_module(former)
            if fallback is not None:
                return fallback(name)
            raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}")

        vars(module)["__getattr__"] = __getattr__

    def successors(self, module: str) -> list[ModuleType]:
        """The modules that define the names of a former one."""
        return [importlib.import_module(name) for name in self.moved.get(module, ())]

    def _present(self, module: ModuleType, name: str) -> str | None:
        former = f"{module.__name__}.{name}"
        if former in self.renamed:
            return self.renamed[former]
        # `from package import submodule` asks for the attribute before it imports the submodule.
        # Private names are served too, as pickles hold them.
        if name.startswith("__") or PathFinder.find_spec(former, vars(module).get("__path__", [])):
            return None
        homes = (home for home in self.successors(module.__name__) if name in vars(home))
        return next((f"{home.__name__}.{name}" for home in homes), None)


class _ExtendingLoader(SourceFileLoader):
    """Loads a module that still exists, but has lost names."""

    def __init__(self, name: str, path: str, aliases: Aliases) -> None:
        super().__init__(name, path)
        self.aliases = aliases

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        self.aliases.extend(module)


class _FormerLoader:
    """Loads a module that is gone."""

    def __init__(self, aliases: Aliases) -> None:
        self.aliases = aliases

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        name = module.__name__
        if name not in self.aliases.quiet:
            warn(name, " and ".join(self.aliases.moved[name]))
        homes = self.aliases.successors(name)
        names = {key for home in homes for key in vars(home) if not key.startswith("_")}
        names |= {key.rpartition(".")[2] for key in self.aliases.renamed if key.rpartition(".")[0] == name}
        vars(module)["__all__"] = sorted(names)
        module.__file__, module.__doc__ = homes[0].__file__, homes[0].__doc__
        self.aliases.extend(module)
        parent, _, child = name.rpartition(".")
        if child in vars(sys.modules[parent]):
            sys.modules[parent].__class__ = _Package

    def get_code(self, name: str) -> CodeType:
        """What `python -m` runs."""
        present = self.aliases.moved[name][0]
        message = f"python -m {name} is deprecated. Use python -m {present}."
        source = (
            f"import runpy, warnings; warnings.warn({message!r}, DeprecationWarning)\n"
            f"runpy.run_module({present!r}, run_name='__main__', alter_sys=True)"
        )
        return compile(source, name, "exec")


class _Package(ModuleType):
    """A package in which importing a former module does not replace the function of that name, such as `gossip.simulate`."""

    def __setattr__(self, name: str, value: Any) -> None:
        if name not in vars(self) or not isinstance(getattr(value, "__loader__", None), _FormerLoader):
            super().__setattr__(name, value)
