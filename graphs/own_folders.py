"""Lets a user's folder without __init__.py share its name with one of our packages, as `experiments/` often does.

Python prefers a package with __init__.py anywhere on sys.path, so installing ours would hide that folder. This import hook finds
its modules. They never replace a module that we import, because the folder may be an untrusted run from somebody else.
If both have a module of the same name, importing it is an error for the user. The toolkit itself gets our module, with a warning.

Only the standard library is imported here: `experiments` loads this file without importing torch.
"""

import os
import sys
import warnings
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from types import FrameType, ModuleType

ROOT = str(Path(os.path.abspath(__file__)).parents[1])
_PACKAGE_FOLDERS = tuple(os.path.join(ROOT, package, "") for package in ("graphs", "gossip", "experiments"))


class OwnFolders:
    """An import hook that finds modules in user folders with the same name as one of our packages."""

    def __init__(self, package: str) -> None:
        self.package = package

    def install(self) -> None:
        """Install the hook, and warn about user modules that are hidden by already imported modules of the package."""
        sys.meta_path.insert(0, self)
        if self._list_folders()[0]:
            for name in [name for name in sys.modules if name.rpartition(".")[0] == self.package]:
                self.warn_if_hidden(name)

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None, /
    ) -> ModuleSpec | None:
        if name.rpartition(".")[0] != self.package:
            return None
        before, after = self._list_folders()
        user_spec = _find_code(name, before + after)
        if user_spec is None or _find_code(name, path or ()) is None:
            return user_spec
        if _is_imported_by_user() and (hidden := _find_code(name, before)):
            raise ImportError(self._describe_clash(hidden), name=name)
        self.warn_if_hidden(name)
        return None

    def warn_if_hidden(self, name: str) -> None:
        """Warn if the package's module `name` hides a module in a user folder that precedes the package on sys.path."""
        if hidden := _find_code(name, self._list_folders()[0]):
            warnings.warn(self._describe_clash(hidden), stacklevel=1)

    def _list_folders(self) -> tuple[list[str], list[str]]:
        """Return the user folders named like the package, as two lists: those before it on sys.path, and those after it."""
        entries = [os.path.abspath(entry) for entry in sys.path if isinstance(entry, str)]
        folders = [os.path.join(entry, self.package) for entry in entries]
        user_folders = [
            folder for folder in folders if os.path.isdir(folder) and not os.path.exists(f"{folder}/__init__.py")
        ]
        earlier = folders[: entries.index(ROOT)] if ROOT in entries else []
        before = [folder for folder in user_folders if folder in earlier]
        after = [folder for folder in user_folders if folder not in earlier]
        return before, after

    def _describe_clash(self, spec: ModuleSpec) -> str:
        place = spec.origin or next(iter(spec.submodule_search_locations or ()))
        return (
            f"{place} clashes with {spec.name} of the installed package gossip-sgd, which hides it, as your folder "
            f"{self.package} has no __init__.py. To get your module, add an empty __init__.py there or rename the folder. To get "
            "that of gossip-sgd, use the command gossip-sgd, or python -P."
        )


def _find_code(name: str, folders: Sequence[str]) -> ModuleSpec | None:
    """Find the spec of module `name` in `folders`, or None. Subfolders without Python files, such as results, are ignored."""
    spec = PathFinder.find_spec(name, list(folders)) if folders else None
    if spec is None or spec.origin is not None:
        return spec
    # Pin the search locations: for a namespace package, Python would recompute them from the parent package's path.
    child = name.rpartition(".")[2]
    parts = [Path(folder, child) for folder in folders]
    spec.submodule_search_locations = [
        str(part) for part in parts if any(part.glob("*.py")) or any(part.glob("*/*.py"))
    ]
    return spec if spec.submodule_search_locations else None


def _is_imported_by_user() -> bool:
    """Return whether the current import comes from user code or `python -m`, not from our code or a library that unpickles."""
    frames: list[FrameType] = []
    frame = sys._getframe().f_back
    while frame is not None:
        module_name = frame.f_globals.get("__name__", "")
        if frame.f_globals is not globals() and not module_name.startswith(("importlib", "_frozen")):
            frames.append(frame)
        frame = frame.f_back
    files = [frame.f_code.co_filename for frame in frames]
    if not frames or any(file.startswith(_PACKAGE_FOLDERS) for file in files):
        return False
    module = frames[0].f_globals.get("__name__", "").partition(".")[0]
    return module == "runpy" or not (module in sys.stdlib_module_names or "site-packages" in files[0])
