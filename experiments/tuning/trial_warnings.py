"""Keeps the warnings of each trial with its result, so that a search reports the caveats of its winners and of no other trial."""

from collections.abc import Iterable, Iterator
from typing import Any

from experiments.config.options import make_config
from experiments.jobs.job import _resolve_gamma
from experiments.jobs.notes import find_notes
from experiments.record.diagnostics.notes import Note, NoteLog
from experiments.record.diagnostics.warning_capture import Caught, keep_warnings, listen
from experiments.record.diagnostics.warning_lines import print_warning
from experiments.runners.building import build
from experiments.tuning.halving import Trial, Tuner, identify_trial, run_trial, words
from experiments.tuning.trials import _Doubted

Outcome = tuple[float | str, list[Caught]]


class _SilentLog(NoteLog):
    def add(self, *notes: Note) -> None:
        for note in notes:
            self.keep(note)


def run_quietly(*arguments: Any) -> Outcome:
    """Return the result of `run_trial`, and its warnings."""
    caught: list[Caught] = []
    with listen(caught.append, prints=False):
        result = run_trial(*arguments)
    return result, caught


def attach_caveats(outcomes: Iterable[Outcome], printed: set[str]) -> Iterator[float | str]:
    """Yield each result with its caveats. Print the other warnings, unless they are among the `printed`, and add them to it."""
    for result, caught in outcomes:
        for warning in caught:
            if not warning.caveat and warning.summary not in printed:
                printed.add(warning.summary)
                print_warning(warning.text)
        if not isinstance(result, str):
            result = _Doubted(result)
            result.caveats = list(dict.fromkeys(warning.caveat for warning in caught if warning.caveat))
        yield result


def list_caveats(tuner: Tuner, trial: Trial) -> list[str]:
    """Return the caveats that `train` finds in a trial's settings, and those that its runs have given."""
    options = [*trial.method, *words(trial.point)]
    notes = _SilentLog(lambda note: None)
    with keep_warnings(notes, prints=False):
        objects: dict[str, Any] = {}
        config = make_config(options, objects, seed=tuner.seeds[0])
        setup = build(config, objects)
        notes.add(*find_notes(config, setup, options))
        _resolve_gamma(config, setup, lambda text: None, notes)
    of_settings = [note._caveat for note in notes.notes if note._caveat]
    return [*of_settings, *list_run_caveats(tuner, trial)]


def list_run_caveats(tuner: Tuner, trial: Trial) -> list[str]:
    """Return the caveats that a trial's runs have given."""
    key = identify_trial(*tuner.plan_trial(trial.method, trial.point, trial.rounds), tuner.seeds, tuner.metric)
    return list(tuner.trials._caveats.get(key.identity, ()))
