"""Runs of the command in this process, without a record."""

import contextlib
import warnings

from experiments.config.options import make_config
from experiments.runners.building import build
from experiments.runners.trainer import train


class Reached(Exception):
    """Ends a run early."""


def last_row(command, until=lambda row: False):
    """The metrics at the end of `gossip-sgd train COMMAND`, or the first that fulfil `until`."""
    return evaluations(command, until)[-1]


def evaluations(command, until):
    """The metrics of all evaluations up to the `last_row`."""
    chosen, rows = make_config([*command.split(), "track=off", "progress=false"]), []

    def keep(row):
        if "round" in row and "event" not in row:
            rows.append(row)
            if until(row):
                raise Reached

    with (
        contextlib.suppress(Reached),
        warnings.catch_warnings(action="ignore"),
    ):  # advice on settings is tested elsewhere
        train(chosen, build(chosen), keep)
    return rows
