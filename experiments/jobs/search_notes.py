"""Passes what `tune` has written into a recipe on to the record of a run."""

import contextlib
from collections.abc import Sequence
from typing import Any

from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.errors import HydraException

from experiments.config.cli.command_line import is_recipe_file
from experiments.config.cli.recipe_file import read_overrides
from experiments.record.diagnostics.notes import Note, NoteLog
from experiments.record.provenance.roles import FREE_AFTER_TUNING
from experiments.record.provenance.search_origin import read_search
from gossip.utils.caveat import Caveat

OF_SEARCH = "search"  # the kind of these notes


def note_search(recipe: str, given: Sequence[str], notes: NoteLog) -> dict[str, Any]:
    """Add the caveats of the search that has written `recipe` to the notes, and return its fields for the header.

    `given` are the recipe's overrides and the user's.
    """
    search = read_search(recipe) if is_recipe_file(recipe) else None
    if search is None:
        return {}
    caveats = list(search.caveats)
    used = _by_key(given)
    tuned = {}
    with contextlib.suppress(SystemExit):  # the file has been damaged since the sweep read it
        tuned = {
            key: value
            for key, value in _by_key(read_overrides(recipe)).items()
            if not key.startswith(FREE_AFTER_TUNING)
        }
    if changed := [f"{key}={value}" for key, value in tuned.items() if used.get(key, value) != value]:
        caveats.append(f"the recipe was tuned with {', '.join(changed)}, which the run has changed")
    notes.add(*(Note(Caveat(caveat, caveat), OF_SEARCH) for caveat in caveats))
    return {"search": {"configurations": search.configurations, "keys": list(search.keys)}}


def _by_key(overrides: Sequence[str]) -> dict[str, Any]:
    """Parse the values, because a sweep spells them anew, such as 1e-3 as 0.001."""
    values = {}
    parser = OverridesParser.create()
    for override in overrides:
        with contextlib.suppress(HydraException):  # `experiments.run` gives only keys
            parsed = parser.parse_override(override)
            values[parsed.key_or_group] = parsed.value()
    return values
