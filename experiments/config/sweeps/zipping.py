"""Lets options of a sweep vary together: `-m batch=32,128 optimizer.lr=0.1,0.4 zip=batch,optimizer.lr` has two jobs.

Hydra takes `zip=…` for one more axis, and so leaves it alone until the jobs are made. It is replaced here by entries `zip(…)`
among the sweep's overrides, which `extending.overrides_of_jobs` reads and no job gets. A user's own key `zip` stays an axis.
"""

import re
from collections.abc import Sequence
from typing import Any

from hydra.errors import HydraException
from omegaconf import DictConfig
from omegaconf.errors import OmegaConfBaseException

from experiments._overrides import ZIP_USAGE, read_path, read_spelling, read_value, split_grids, split_zips
from experiments.config.sweeps import extending


def is_zip(override: str) -> bool:
    """Return whether an override is `zip=…`."""
    return read_spelling(override) == "zip"


def find_groups(config: DictConfig, loader: Any, overrides: Sequence[str]) -> list[str]:
    """Return an entry `zip(…)` for each group that the overrides name, or [] if `zip` is a key of the user's config."""
    if not any(map(is_zip, overrides)) or _has_own_key(config, loader, overrides):
        return []
    return [entry for override in filter(is_zip, overrides) for entry in _parse_groups(override)]


def replace_in_grids(config: DictConfig, loader: Any, shared: Sequence[str], entries: Sequence[str]) -> list[str]:
    """Replace `CHOICE -> zip=…` by its groups in the entries of swept grids. `shared` are the overrides of all jobs."""
    replaced = []
    for choice, grid in split_grids(entries)[1].items():
        if any(map(is_zip, grid)) and not _has_own_key(config, loader, [*shared, *grid, choice]):
            grid = [
                entry for override in grid for entry in (_parse_groups(override) if is_zip(override) else [override])
            ]
        replaced += [f"{choice} -> {entry}" for entry in grid]
    return replaced


def _has_own_key(config: DictConfig, loader: Any, overrides: Sequence[str]) -> bool:
    """Return whether the config has a key `zip`, or gets one from the first value of each override."""
    if "zip" in config.keys():  # noqa: SIM118, as `in config` is false for the value ???
        return True
    first_values = {}
    for override in split_zips(overrides)[0]:
        for (value,) in extending.overrides_of_jobs([override], loader)[:1]:
            first_values[read_spelling(override)] = value
    try:
        loader.load_sweep_config(config, list(first_values.values()))
    except HydraException, OmegaConfBaseException:
        return False
    return True


def _parse_groups(override: str) -> list[str]:
    """Read `zip=a,b` as one group, and `zip=[a,b],[c,d]` as two, because a study's grid cannot repeat a key.

    A list in YAML arrives as Python's text for it. It is one group, unless its items are lists or hold commas.

    >>> _parse_groups("zip=['n', 'batch']"), _parse_groups("zip=[['a', 'b'], ['c', 'd']]"), _parse_groups("zip=['a,b', 'c,d']")
    (['zip(n,batch)'], ['zip(a,b)', 'zip(c,d)'], ['zip(a,b)', 'zip(c,d)'])
    >>> _parse_groups("zip=n,task/model"), _parse_groups("zip=[n, batch], [algorithm, ++algorithm.gamma]")
    (['zip(n,task.model)'], ['zip(n,batch)', 'zip(algorithm,algorithm.gamma)'])
    """
    value = re.sub(r"\s", "", read_value(override))
    value = re.sub(r"""(['"])(.*?)\1""", lambda item: f"[{item[2]}]" if "," in item[2] else item[2], value)
    groups = re.split(r"\]+,\[*|,\[+", value.strip("[]"))
    return [f"zip({','.join(map(read_path, group.split(',')))})" for group in groups]


def as_axis(override: str) -> str:
    """Rewrite a list so that Hydra takes it for an axis, and not for the value of a key.

    >>> as_axis("zip=[a,b]"), as_axis("zip=[[a,b],[c,d]]")
    ('zip=a,b', 'zip=[a,b],[c,d]')
    """
    groups = [entry.removeprefix("zip(").removesuffix(")") for entry in _parse_groups(override)]
    return "zip=" + (groups[0] if len(groups) == 1 else ",".join(f"[{group}]" for group in groups))


def has_groups(overrides: Sequence[str]) -> bool:
    """Return whether a sweep or one of its grids has an entry `zip(…)`."""
    shared, grids = split_grids(overrides)
    return any(split_zips(entries)[1] for entries in (shared, *grids.values()))


def check_groups(overrides: Sequence[str], loader: Any) -> None:
    """Raise ValueError if a group of a sweep, or of one of its grids, cannot be zipped."""
    shared, grids = split_grids(overrides)
    in_grids = [entry for grid in grids.values() for entry in split_zips(grid)[0]]
    _check_keys([*in_grids, *shared])
    for choice, grid in grids.items():
        groups = split_zips([*shared, *grid])[1]
        _refuse_overlap(groups)
        _check_keys([*split_zips(shared)[0], *grid])
        for group in groups:
            if read_path(choice) in group and not set(group).isdisjoint(map(read_path, grid)):
                raise ValueError(
                    f"zip={','.join(group)} pairs {choice} with an option of its own grid. Give that option's values "
                    "on the command line."
                )
    extending.overrides_of_jobs(overrides, loader)  # it compares the numbers of values


def _check_keys(overrides: Sequence[str]) -> None:
    options, groups = split_zips(overrides)
    axes = {read_path(override): override for override in options}
    for group in groups:
        written = f"zip={','.join(group)}"
        if len(group) < 2:
            raise ValueError(f"{written}: {ZIP_USAGE}")
        for key in group:
            if key not in axes:
                raise ValueError(
                    f"{written}: the sweep has no values for {key}. It sets {', '.join(axes) or 'nothing'}."
                )
            if re.match(r"(\w+\()*shuffle\(", read_value(axes[key])):
                raise ValueError(f"{written}: {axes[key]} would pair the values at random. Remove shuffle(…).")
    _refuse_overlap(groups)


def _refuse_overlap(groups: Sequence[Sequence[str]]) -> None:
    named = [key for group in groups for key in group]
    for key in named:
        if named.count(key) > 1:
            written = " and ".join(f"zip={','.join(group)}" for group in groups if key in group)
            raise ValueError(
                f"{key} is named twice, in {written}. The groups of the command and of a study's grid must not overlap. "
                "Name all options that vary together in one zip=."
            )


def format_command(overrides: Sequence[str]) -> str:
    """Join a sweep's overrides, with its groups as they are typed.

    >>> format_command(["n=4,8", "batch=2,1", "zip(n,batch)"])
    'n=4,8 batch=2,1 zip=n,batch'
    """
    return " ".join(re.sub(r"(^| -> )zip\((.*)\)$", r"\1zip=\2", override) for override in overrides)
