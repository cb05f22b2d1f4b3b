"""Finds the warnings that the recommended candidate's run would give, as the pilots give none."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager

from experiments.jobs.job import _resolve_gamma
from experiments.planning.candidates import Candidate
from experiments.planning.pilot import LAG, built
from experiments.record.diagnostics.warning_capture import keep_warnings
from experiments.tuning.trial_warnings import _SilentLog


@contextmanager
def keep_lag_warning(found: dict[str, str], name: str) -> Iterator[None]:
    """Within this context, keep the warning that compression lags behind the model under `name`."""

    def keep(record: logging.LogRecord) -> bool:
        found[name] = getattr(record, "summary", None) or record.getMessage()
        return True

    LAG.addFilter(keep)
    try:
        yield
    finally:
        LAG.removeFilter(keep)


def list_start_warnings(candidate: Candidate) -> list[str]:
    """Return what `train` warns of when it builds a candidate and checks its γ."""
    notes = _SilentLog(lambda note: None)
    with keep_warnings(notes, prints=False):
        config = candidate.config()
        _resolve_gamma(config, built(config), lambda text: None, notes)
    return [str(note.text) for note in notes.notes if note.level == "warning"]
