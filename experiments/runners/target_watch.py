"""Decides, for all processes of a run, whether an evaluation has reached the target of `stop`."""

import math
from collections.abc import Mapping
from typing import Any

import gossip
from experiments.record.evaluation.target import Target, parse_stop
from experiments.run_config import RunConfig
from experiments.runners.processes.outcome import OptionError
from gossip.state.metrics import PREFIX

WATCHED = "watched"  # a field of the checkpoints of a run with `stop`, see `TargetWatch.describe`


class TargetWatch:
    """Compares the evaluations of a run with its target."""

    def __init__(self, config: RunConfig, algorithm: gossip.Algorithm) -> None:
        self._config = config
        self._has_later_metrics = isinstance(algorithm, gossip.Method) and algorithm._has_metrics()
        self._target: Target | None = None
        self._latest: dict[str, Any] = {}

    def judge(
        self, evaluation: Mapping[str, float], transport: gossip.Transport | None, saved: Mapping[str, Any]
    ) -> dict[str, Any] | None:
        """Return the `metric` and the `target` if the evaluation reaches it, else None. Every process must call this.

        Rank 0 decides. At a resume, `saved` is the checkpoint's field. If that is about the same metric it decides instead, so
        that the run ends where it would have without the interruption.
        """
        target = self._target or self._find_target(evaluation)
        key = target.key
        if key in evaluation:
            self._target = target
        value = saved["value"] if saved.get("metric") == key else evaluation.get(key, math.nan)
        if transport is not None:
            value = transport.gather(value, "compare with the target")[0]
        is_reached = evaluation["round"] > 0 and target.is_reached({key: value})  # a common start is a consensus
        self._latest = {"metric": key, "round": evaluation["round"], "value": float(value), "is_reached": is_reached}
        return {"metric": key, "target": target.value} if is_reached else None

    def _find_target(self, evaluation: Mapping[str, float]) -> Target:
        recorded = list(evaluation)
        name, _ = parse_stop(self._config["stop"])
        if self._has_later_metrics and name.startswith(PREFIX) and not evaluation["round"]:
            # A `Method` has no metrics before its `start`, so the next evaluation checks the name.
            recorded.append(name)
        try:
            return Target.find(self._config, recorded)
        except ValueError as error:
            raise OptionError(str(error)) from None

    def describe(self, round: float) -> dict[str, Any]:
        """Return the field of a checkpoint: `metric`, `round`, `value` (NaN if it was not evaluated) and `is_reached`."""
        if self._latest.get("round") == round:
            return self._latest
        return {"metric": self._latest.get("metric"), "round": round, "value": math.nan, "is_reached": False}
