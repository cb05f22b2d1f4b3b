"""Whether a metric is better when higher or lower: as the user has declared, or else as its name suggests."""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from experiments.record.evaluation import keys
from experiments.record.evaluation.metric_names import read_direction, strip_statistic

HIGHER = "higher_is_better"
LOWER = "lower_is_better"
_SAMPLES = re.compile(f"^(val_|train_|{keys.OWN_TEST})+")
_RUN_STATISTICS = re.compile(r"(consensus|idle|staleness|privacy|live|nonfinite)/.*|train/(lr|compression)|workers")


@dataclass(frozen=True)
class Directions:
    """The names of the metrics that were declared better when higher, and when lower.

    >>> declared = Directions.read({"higher_is_better": "fit"})
    >>> [declared.grows(key) for key in ("eval/worst/val_fit", "eval/std/fit", "eval/average/accuracy_top3", "other")]
    [True, False, True, False]
    """

    higher: frozenset[str] = frozenset()
    lower: frozenset[str] = frozenset()

    @classmethod
    def read(cls, config: Mapping[str, Any]) -> "Directions":
        """Return the declarations of a config, which may be that of any stored run."""
        higher = _read_names(config.get(HIGHER))
        lower = _read_names(config.get(LOWER))
        if config.get("evaluate_objective"):
            lower |= set(keys._OBJECTIVE_METRICS) - higher
        return cls(higher, lower)

    @classmethod
    def parse(cls, options: Mapping[str, Any]) -> "Directions":
        """Return the declarations among a user's options. Raise ValueError if they are malformed or contradictory."""
        for option in (HIGHER, LOWER):
            value = options.get(option)
            names = value if isinstance(value, list | tuple) else [value]
            if value is not None and not all(isinstance(name, str) for name in names):
                raise ValueError(f"{option} must be the name of a metric or a list of names, got {value!r}")
        declared = cls.read(options)
        if both := declared.higher & declared.lower:
            raise ValueError(f"{', '.join(sorted(both))} cannot be in both {HIGHER} and {LOWER}")
        return declared

    def get_declared(self, key: str) -> bool | None:
        """Return whether higher values were declared better, or None without a declaration."""
        name = get_base_name(key)
        return name in self.higher if name in self.higher | self.lower else None

    def grows(self, key: str) -> bool:
        """Return whether higher values of a metric are better."""
        declared = self.get_declared(key)
        if declared is None or key.startswith("eval/std/"):
            return keys.higher_is_better(key)
        return declared

    def is_known(self, key: str) -> bool:
        """Return whether a metric's direction is declared or clear from its name. Otherwise nothing may be selected by it."""
        is_ours = key in keys.AXES or key.startswith("eval/std/") or _RUN_STATISTICS.fullmatch(key)
        return bool(is_ours) or read_direction(key)[1] or self.get_declared(key) is not None

    def require(self, key: str) -> bool:
        """Return whether higher values of a metric are better. Raise ValueError if that is unknown."""
        if not self.is_known(key):
            raise ValueError(f"{self.describe_unknown(key)}.")
        return self.grows(key)

    def drop_guesses(self, evaluation: Mapping[str, Any]) -> dict[str, Any]:
        """Return an evaluation without the best and the worst worker of each metric whose direction is unknown."""
        return {key: value for key, value in evaluation.items() if not is_of_extreme_worker(key) or self.is_known(key)}

    @staticmethod
    def describe_unknown(key: str) -> str:
        return f"It is unknown whether higher or lower values of {get_base_name(key)} are better. {advise_on_direction(key)}"

    def describe_unused(self, recorded: Iterable[str]) -> str:
        """Name the declarations that match none of the recorded keys, or return "" if all match."""
        names = set(map(get_base_name, recorded))
        unused = sorted((self.higher | self.lower) - names)
        return f"a direction is declared for {', '.join(unused)}, but there is no such metric" if unused else ""


def advise_on_direction(key: str) -> str:
    name = get_base_name(key)
    return f"Declare it with {HIGHER}={name} or {LOWER}={name}"


def is_maximized(key: str, runs: Iterable[Any]) -> bool:
    """Return whether higher values of a metric are better, as the first of the runs that declares it says, or else its name."""
    for run in runs:
        if (declared := Directions.read(run.config)).get_declared(key) is not None:
            return declared.grows(key)
    return keys.higher_is_better(key)


def is_of_extreme_worker(key: str) -> bool:
    """Return whether a key is that of the best or the worst worker, whose value depends on the direction."""
    return key.startswith(("eval/best/", "eval/worst/"))


def get_base_name(key: str) -> str:
    """Return a metric's name without the models and the samples on which it was measured.

    >>> get_base_name("eval/worst/val_local_pearson")
    'pearson'
    """
    return _SAMPLES.sub("", strip_statistic(key))


def _read_names(value: Any) -> frozenset[str]:
    if isinstance(value, str):
        value = value.removeprefix("[").removesuffix("]").split(",")
    if not isinstance(value, list | tuple):
        return frozenset()
    return frozenset(get_base_name(str(name).strip()) for name in value) - {""}
