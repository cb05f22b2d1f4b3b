"""The options that a user has given to a job of `train`, in the form that the other commands take."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from hydra.core.override_parser.overrides_parser import OverridesParser

from experiments._overrides import read_key
from experiments.config.validation.schema import CONF, CONFIG_NAME
from experiments.record.provenance.settings import format_override


def list_given(
    hydra_config: Any, overrides: Sequence[str], recipes: Mapping[str, Sequence[str]], removed: Sequence[str]
) -> list[str]:
    """Return a job's overrides, and those that stand for the flags --config-dir, --config-path and --config-name.

    `recipes` has the options in each recipe file of the sweep. They replace the override that names the file.
    `removed` are the keys that a sweep has added with ++ only for its other jobs. They are left out.
    """
    given: list[str] = []
    for override in overrides:
        if recipes and override.startswith("recipe="):
            given += recipes.get(str(OverridesParser.create().parse_override(override).value()), [override])
        else:
            given.append(override)
    given = [override for override in given if read_key(override) not in removed]
    paths = [f"{each.schema}://{each.path}" for each in hydra_config.runtime.config_sources if _is_from_user(each)]
    if paths:
        given.append(format_override("hydra.searchpath", paths))
    if hydra_config.job.config_name not in (None, "train"):
        given.append(format_override(CONFIG_NAME, hydra_config.job.config_name))
    return given


def _is_from_user(source: Any) -> bool:
    if source.schema == "file":
        return Path(source.path).resolve() != CONF.resolve()
    return source.provider.startswith("hydra.searchpath")
