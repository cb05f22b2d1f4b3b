"""The options in which the jobs of a sweep differ. They go into the name of each run."""

from collections.abc import Mapping, Sequence
from typing import Any

from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.errors import HydraException

from experiments._overrides import read_key
from experiments.config.cli import precedence
from experiments.config.sweeps import extending


def find_varied(definition: Mapping[str, Any], overrides: Sequence[str]) -> list[str]:
    """Return those overrides of a job that vary within its sweep. `definition` is the content of sweep.json.

    A recipe file stands for those of its options in which the sweep's recipe files differ.

    >>> recipes = {"a.yaml": ["n=4", "optimizer.lr=0.1"], "b.yaml": ["n=4", "optimizer.lr=0.5"]}
    >>> find_varied({"overrides": ["recipe=a.yaml,b.yaml", "seed=0"], "recipes": recipes}, ["recipe=b.yaml", "seed=0"])
    ['optimizer.lr=0.5']
    """
    parser = OverridesParser.create()
    shared, grids = extending.split_grids(definition.get("overrides", ()))
    from_grids = [override for choice in grids if choice in overrides for override in grids[choice]]
    sweep_overrides = _index_by_key([*shared, *from_grids])
    job_overrides = _index_by_key(overrides)
    varied = []
    for key, override in job_overrides.items():
        sweep_override = sweep_overrides.get(key)
        if sweep_override is None or override == sweep_override or not _is_sweep(parser, sweep_override):
            continue
        if key == "recipe":
            file = str(parser.parse_override(override).value())
            applied = _index_by_key(precedence.arrange_job(definition, overrides).overrides)
            varied += _find_varied_in_recipe(file, definition.get("recipes"), applied, job_overrides) or [override]
        else:
            varied.append(override)
    return list(_index_by_key(varied).values())


def _find_varied_in_recipe(file: str, recipes: Any, applied: Mapping[str, str], typed: Mapping[str, str]) -> list[str]:
    """Return the applied options of a recipe file that another of the `recipes` lacks or sets differently."""
    if not isinstance(recipes, dict) or file not in recipes:
        return []
    all_options = [_index_by_key(overrides) for overrides in recipes.values()]
    varied = []
    for key, override in _index_by_key(recipes[file]).items():
        if applied.get(key) != override or typed.get(key) == override or key.startswith("hydra"):
            continue
        if any(options.get(key) != override for options in all_options):
            varied.append(override)
    return varied


def _index_by_key(overrides: Sequence[str]) -> dict[str, str]:
    """Map each key to its last override."""
    return {read_key(override): override for override in overrides}


def _is_sweep(parser: OverridesParser, override: str) -> bool:
    try:
        return parser.parse_override(override).is_sweep_override()
    except HydraException:  # a sweeper with a custom syntax
        return True
