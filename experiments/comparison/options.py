"""The options of a comparison, and the metrics and axes that they stand for in some runs."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from numbers import Integral
from typing import Any, NamedTuple

from experiments.comparison import hyperparameters, labels, percent, personal
from experiments.comparison.runs import available, metric
from experiments.record.keys import AXES, higher_is_better
from experiments.record.records import Run
from experiments.record.settings import dump, extract_setting

Keys = str | Sequence[str]  # a list, or a text with commas


@dataclass(frozen=True)
class Options:
    """The arguments of `experiments.compare`, which describes them."""

    x: Keys = "round"
    y: Keys | None = None
    by: Keys | None = None
    target: float | None = None
    at: tuple[str, float] | None = None
    baseline: str | None = None
    interval: str = "se"
    where: Mapping[str, Any] | None = None
    plot: Keys | None = None
    figure: bool = True
    width: float | None = None
    xscale: str = "auto"
    yscale: str = "auto"
    best: bool = False
    columns: Keys | None = None
    names: Mapping[Any, str] | str | None = None
    percent: bool = False
    last: int = 1

    def __post_init__(self) -> None:
        if isinstance(self.last, bool) or not isinstance(self.last, Integral) or self.last < 1:
            raise ValueError(f"last must be an integer >= 1, got {self.last!r}")
        for name in ("x", "y", "by", "plot", "columns"):
            keys = getattr(self, name)
            if keys is not None and not keys_of(keys):
                raise ValueError(f"{name}={keys} names no key. It takes one or several. Leave it out for the default.")


class Measures(NamedTuple):
    """What every row of a comparison measures.

    Attributes:
        xs, ys: the axes and the metrics of the table. It has no metrics if `y` names only config keys.
        plotted: the metrics of the figure.
        hidden: metrics that only a program gets, which reads the default metric of runs that do not personalize.
        target, at: as in `Options`, but in percent if their metrics are.
        personalized: whether the workers of any run keep their own models.
        local: the metric of these models, see `personal.choose_metric`.
        config_keys: the config keys in `y`, whose values the table shows.
        last: the number of evaluations whose mean is the final value of a metric.
    """

    xs: list[str]
    ys: list[str]
    plotted: list[str]
    hidden: list[str]
    target: float | None
    at: tuple[str, float] | None
    personalized: bool
    local: str
    config_keys: Sequence[str] = ()
    last: int = 1

    def name_costs(self) -> dict[str, str]:
        """Return the name of the column with the cost to reach the target, for each axis. It is empty without a target."""
        if self.target is None:
            return {}
        return {axis: f"{axis} to {self.target:g}" for axis in self.xs}

    def name_column(self, key: str) -> str:
        """The name of the table's column with the final value of a metric."""
        return f"{key} at {self.at[1]:g} {self.at[0]}" if self.at else key


def choose_measures(
    options: Options, xs: Sequence[str], finished: list[Run], runs: list[Run], shares: Sequence[str]
) -> Measures:
    """The measures of some runs, of which the metrics in `shares` are in percent. Raises ValueError for an unknown metric."""
    local = personal.choose_metric(finished) or personal.choose_metric(runs)
    named = keys_of(options.y or [])
    config_keys = [key for key in dict.fromkeys(named) if hyperparameters.is_config_key(key, runs)]
    metrics = [key for key in named if key not in config_keys]
    if config_keys and not metrics:
        _check_no_metric_is_needed(options)
        asked = []
    else:
        asked = _choose_ys(metrics, local, finished)
    hidden = [_default(finished)] if (local and not options.y) or not asked else []
    plot = asked if options.plot in (None, "pareto") else options.plot
    xs, ys, plotted = (
        list(dict.fromkeys(metric(key, finished, runs) for key in keys_of(keys))) for keys in (xs, asked, plot)
    )
    target, at = options.target, options.at
    if target is not None and ys[0] in shares:
        target = percent.convert_threshold("target=", target)
    if at is not None:
        axis = metric(at[0], finished, runs)
        at = axis, percent.convert_threshold(f"at={at[0]}:", at[1]) if axis in shares else at[1]
    personalized = any(run.personalized for run in runs)
    return Measures(xs, ys, plotted, hidden, target, at, personalized, local, config_keys, options.last)


def _check_no_metric_is_needed(options: Options) -> None:
    needs_metric = {
        "target": options.target is not None,
        "baseline": options.baseline is not None,
        "best": options.best,
        "last": options.last > 1,
        "plot": options.plot == "pareto",
    }
    for name, is_given in needs_metric.items():
        if is_given:
            raise ValueError(
                f"{name}= needs a metric in y, but y={','.join(keys_of(options.y or []))} has only config keys"
            )


def split_x(options: Options, runs: Sequence[Run]) -> tuple[list[str], str | None]:
    """The recorded axes in `x`, and its config key if it has one. A name that is both counts as an axis."""
    recorded, xs, keys = available(runs), [], []
    for key in dict.fromkeys(keys_of(options.x)):
        if key in recorded or not any(labels.has(run.config, key) for run in runs):
            xs.append(key)
        elif len({dump(extract_setting(labels.get(run.config, key))) for run in runs}) > 1:
            keys.append(key)
        elif key in AXES:  # tokens is also an option
            xs.append(key)
        else:
            axes = ", ".join(axis for axis in AXES if axis in recorded)
            raise ValueError(
                f"x={key} is a config key that has the same value in all runs. A line needs two values or more. "
                f"Sweep over {key}, or give an axis: {axes}."
            )
    if len(keys) > 1:
        raise ValueError(
            f"x={','.join(keys)} names {len(keys)} config keys, but the x-axis shows one. "
            f"Give x={keys[0]} columns={','.join(keys[1:])}."
        )
    if keys and options.plot == "pareto":
        raise ValueError(
            f"plot=pareto needs a cost on the x-axis, but x={keys[0]} is a config key. Give x=megabytes columns={keys[0]}."
        )
    return xs or ["round"], keys[0] if keys else None


def _choose_ys(y: Keys | None, local: str, finished: list[Run]) -> list[str]:
    """The metrics that are asked for, or the default. The `local` metric of personalized runs joins one of the averaged model."""
    if local not in available(finished):
        local = ""
    if not y:
        return [local or _default(finished)]
    asked = keys_of(y)
    if local and any(personal.is_averaged(key) or re.fullmatch("eval/[^/]+", key) for key in asked):
        return [*asked, local]
    return asked


def _default(runs: list[Run]) -> str:
    """The default y: the first accuracy of the average model, else its first metric, else any metric."""
    keys = available(runs)
    average = [k for k in keys if k.startswith("eval/average/")]
    best = [k for k in average if higher_is_better(k)] or average
    return (best or [k for k in keys if "/" in k] or [k for k in keys if k not in AXES] or ["round"])[0]


def keys_of(keys: Keys) -> list[str]:
    """A list of names, from a list or a text with commas."""
    return [k.strip() for k in keys.split(",") if k.strip()] if isinstance(keys, str) else list(keys)
