"""The former modules and names of `experiments`. They keep working, with a DeprecationWarning that names the replacement."""

import importlib.util
from functools import lru_cache
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parent.parent

# A module that was moved, merged or split: the modules that now define its names. `python -m` runs the first.
MOVED: dict[str, list[str]] = {
    "experiments.fashion_loop": ["experiments.examples.fashion_loop"],
    "experiments.models": ["experiments.data.models"],
    "experiments.own_loop": ["experiments.examples.own_loop"],
    "experiments.partition": ["experiments.data.partition"],
    "experiments.sweep": ["experiments.config.sweep"],
    "experiments.tasks": ["experiments.data.tasks"],
    "experiments.tasks.digits": ["experiments.data.tasks.digits"],
    "experiments.tasks.fashion": ["experiments.data.tasks.fashion"],
    "experiments.tasks.quadratic": ["experiments.data.tasks.quadratic"],
}
# A function, class or constant: its present name. A `_target_` that has left a module which still exists belongs here, too.
RENAMED: dict[str, str] = {}


@lru_cache(1024)
def present(target: str) -> str:
    """The present name of a `_target_`. Nothing is imported, as the name may come from somebody else's record.

    >>> present("experiments.partition.iid"), present("gossip.Choco")
    ('experiments.data.partition.iid', 'gossip.Choco')
    """
    if target in RENAMED:
        return RENAMED[target]
    module, _, name = target.rpartition(".")
    if module not in MOVED:
        return target
    path = ROOT.joinpath(*module.split("."))
    exists = path.with_suffix(".py").exists() or (path / "__init__.py").exists()
    return target if exists else present(f"{MOVED[module][0]}.{name}")


def install() -> None:
    """Serve the former names."""
    # Loaded by its path: `import graphs` would import torch, which `compare` and --help do without.
    spec: Any = importlib.util.spec_from_file_location("graphs.aliases", ROOT / "graphs" / "aliases.py")
    aliases = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(aliases)
    aliases.Aliases(MOVED, RENAMED).install()
