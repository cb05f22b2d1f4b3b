"""Lets a sweep continue under the rules of `precedence` with which it began. Its folder is known only once Hydra has started."""

import contextlib
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from omegaconf import DictConfig, flag_override

from experiments._migrations.former_precedence import IN_ORDER, NAME_RESETS_MODEL, list_applied, report_former_rules
from experiments.config.cli import command_line, precedence
from experiments.config.cli.precedence import CURRENT, Arranged
from experiments.config.sweeps.swept_options import mark_swept_options
from experiments.config.validation.schema import CONF
from experiments.record import records

_FORMAT_OF_IN_ORDER = (
    8  # of the records of 0.9.0, which alone had these rules. Earlier releases had `NAME_RESETS_MODEL`.
)


class Command(NamedTuple):
    """A command's arguments and their translation. `differs` says that today's rules would give another one."""

    arguments: Sequence[str]
    translated: Arranged
    differs: bool = False


def find_rules(folder: Path) -> str:
    """Return the rules of the sweep in a folder, or the current ones if it holds none."""
    definition = records.read_sweep_definition(folder) if folder.is_dir() else {}
    if not definition:
        return CURRENT
    if definition.get("precedence") in (CURRENT, IN_ORDER, NAME_RESETS_MODEL):
        return definition["precedence"]
    if any(re.match("task/model=.*[.:]", override) for override in definition["overrides"]):  # new in 0.9.0
        return IN_ORDER
    formats = []
    for job in records.find(folder):
        with contextlib.suppress(OSError, ValueError):  # the job reports a damaged record
            formats.append(records.read_header(job).get("format", 1))
    return IN_ORDER if min(formats, default=0) >= _FORMAT_OF_IN_ORDER else NAME_RESETS_MODEL


def merges_spellings(folder: Path) -> bool:
    """Return whether an override replaces a grid's axis in any spelling. A sweep from before 0.11.0 keeps its jobs."""
    definition = records.read_sweep_definition(folder) if folder.is_dir() else {}
    return not definition or bool(definition.get("merges_spellings"))


def retranslate(command: Command | None, rules: str, config: DictConfig) -> Command | None:
    """Translate a command under `rules`, and put the result into the config from which the sweeper takes its overrides."""
    if command is None or rules == CURRENT:
        return command
    former = command_line._translate(command.arguments, CONF, rules)
    if former.overrides == command.translated.overrides:
        return command
    options, _ = command_line._split_flags(mark_swept_options(former.overrides, CONF))
    with flag_override(config.hydra.overrides, "readonly", False):
        config.hydra.overrides.task = [option for option in options if not re.match(r"[+~]*hydra[./]", option)]
    applied = list_applied(former.overrides, rules)
    return Command(command.arguments, former, differs=applied != command.translated.overrides)


def report(command: Command | None, definition: Mapping[str, Any], jobs: Sequence[Sequence[str]]) -> None:
    """Say which options of the command and its `jobs` do not apply, or that former rules decide this."""
    today = [precedence.arrange_job({**definition, "precedence": CURRENT}, job) for job in jobs]
    differs = definition["precedence"] != CURRENT and any(
        precedence.arrange_job(definition, job).overrides != each.overrides for job, each in zip(jobs, today)
    )
    if differs or (command and command.differs):
        report_former_rules("sweep", "hydra.sweep.dir")
    else:
        precedence.report([command.translated, *today] if command else today)
