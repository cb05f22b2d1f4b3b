"""The options in which the jobs of a sweep differ. They go into the name of each run."""

from collections.abc import Mapping, Sequence
from typing import Any

from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.errors import HydraException

from experiments.config import extending


def find_varied(definition: Mapping[str, Any], overrides: Sequence[str]) -> list[str]:
    """Those overrides of a job for which its sweep has several values. `definition` is the content of sweep.json.

    A recipe file stands for those of its options in which the sweep's recipe files differ.

    >>> recipes = {"a.yaml": ["n=4", "optimizer.lr=0.1"], "b.yaml": ["n=4", "optimizer.lr=0.5"]}
    >>> find_varied({"overrides": ["recipe=a.yaml,b.yaml", "seed=0"], "recipes": recipes}, ["recipe=b.yaml", "seed=0"])
    ['optimizer.lr=0.5']
    """
    parser = OverridesParser.create()
    shared, grids = extending.split_grids(definition.get("overrides", ()))
    last = _index([*shared, *(word for choice in grids if choice in overrides for word in grids[choice])])
    own = _index(overrides)
    varied = []
    for position, (key, word) in enumerate(own.items()):
        if key not in last or word == last[key] or not _is_sweep(parser, last[key]):
            continue
        if key == "recipe":
            file = str(parser.parse_override(word).value())
            later = list(own)[position + 1 :]
            varied += _find_varied_in_recipe(file, definition.get("recipes"), later) or [word]
        else:
            varied.append(word)
    return list(_index(varied).values())


def _find_varied_in_recipe(file: str, recipes: Any, overridden: Sequence[str]) -> list[str]:
    """The options of a recipe file that another of the `recipes` lacks or sets differently."""
    if not isinstance(recipes, dict) or file not in recipes:
        return []
    all_options = [_index(words) for words in recipes.values()]
    varied = []
    for key, word in _index(recipes[file]).items():
        if key not in overridden and not key.startswith("hydra") and any(each.get(key) != word for each in all_options):
            varied.append(word)
    return varied


def _index(words: Sequence[str]) -> dict[str, str]:
    """The last override of each key."""
    return {word.partition("=")[0].lstrip("+"): word for word in words}


def _is_sweep(parser: OverridesParser, word: str) -> bool:
    try:
        return parser.parse_override(word).is_sweep_override()
    except HydraException:  # a sweeper with a syntax of its own
        return True
