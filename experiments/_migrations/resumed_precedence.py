"""Lets the command that began a single run before 0.10.0 resume it, although its recipe file would now lose to typed options."""

import os
from collections.abc import Callable, Sequence

from experiments._migrations.former_precedence import IN_ORDER
from experiments.config.cli.precedence import Arranged, Option
from experiments.record import records
from experiments.record.files import resolve_latest
from experiments.runners.processes.outcome import under_torchrun


def choose(today: Arranged, translate: Callable[[str], Arranged]) -> Arranged:
    """Return today's translation, unless only that under `IN_ORDER` gives the overrides of the run that is resumed."""
    if not (stored := _read_resumed_overrides(today.overrides)):
        return today
    former = translate(IN_ORDER)
    repeated = [text for text in stored if text in (*today.overrides, *former.overrides)]

    def repeats_run(translated: Arranged) -> bool:
        return [text for text in translated.overrides if text in stored] == repeated

    if repeats_run(today) or not repeats_run(former):
        return today
    return former._replace(
        unused=["As when this run began, all options of its recipe file apply, at the file's place."]
    )


def _read_resumed_overrides(overrides: Sequence[str]) -> Sequence[str]:
    """Return the recorded overrides of the single run that these resume, if all of its processes can read them."""
    sources = [option.value for option in map(Option, overrides) if option.key == "resume"]
    has_other_hosts = under_torchrun() and os.environ.get("LOCAL_WORLD_SIZE") != os.environ.get("WORLD_SIZE")
    if not sources or has_other_hosts or {"-m", "--multirun"} & set(overrides):
        return ()
    try:
        path = resolve_latest(sources[-1])
        return records.read(path.parent if path.suffix == ".pt" else path).status.get("overrides", ())
    except OSError, ValueError:  # resuming reports it
        return ()
