"""What W&B's sweep agent tells a job: that it is one, which values it has chosen, and when to stop."""

import os
import re
import threading
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from experiments._overrides import strip_plus
from experiments.record.provenance.settings import flatten_config
from experiments.run_config import GROUPS

STOPPED = "stopped by W&B's agent"


def is_job() -> bool:
    """Return whether an agent has started this process, or has called the running function."""
    return "WANDB_SWEEP_ID" in os.environ


def is_stop(error: BaseException | None) -> bool:
    """Return whether `error` is how an agent stops its job early.

    A command gets a signal. A function gets a bare `Exception`, which the agent raises once in the function's thread.
    """
    if not is_job():
        return False
    if isinstance(error, KeyboardInterrupt):
        return True
    return type(error) is Exception and not error.args and threading.current_thread() is not threading.main_thread()


def read_parameters() -> dict[str, Any]:
    """Return the parameters that the agent has chosen for this job, nested as in the sweep file."""
    path = Path(os.environ.get("WANDB_SWEEP_PARAM_PATH", ""))
    if not path.is_file():
        return {}
    import yaml

    chosen = yaml.safe_load(path.read_text(encoding="utf-8")) or {}
    return {str(key): node["value"] for key, node in chosen.items() if isinstance(node, dict) and "value" in node}


def read_values() -> dict[str, Any]:
    """Return the agent's parameters by the dotted keys of the options that they set."""
    return {strip_plus(key): value for key, value in flatten_config(read_parameters()).items()}


def find_differences(config: Mapping[str, Any], choices: Mapping[str, str]) -> dict[str, Any]:
    """Return the run's own value of each option for which the agent has chosen another.

    `choices` has the chosen file of each config group. A parameter that names no option is not judged.
    """
    options = {key: value for key, value in flatten_config(config).items() if key not in GROUPS}
    differences = {}
    for key, chosen in read_values().items():
        # An algorithm that was passed as an object has its own optimizer and compressor.
        keys = [f"algorithm.{key}", key] if key.startswith(("optimizer.", "compressor.")) else [key]
        used = [choices[group] for group in (key, key.replace(".", "/")) if group in choices]
        used += [options[each] for each in keys if each in options]
        if used and key != "algorithm.secret" and _differ(chosen, used[0]):  # a record masks the secret
            differences[key] = used[0]
    return differences


def _differ(chosen: Any, used: Any) -> bool:
    """Return whether two values surely differ. Text may stand for another value, as "1e-3", "auto" and "${n}" do."""
    if isinstance(chosen, str):
        return isinstance(used, str) and re.fullmatch(r"[\w.:/-]+", chosen) is not None and chosen != used
    return isinstance(used, int | float | list | None) and chosen != used


def list_varied(config: Mapping[str, Any], choices: Mapping[str, str]) -> list[str]:
    """Return the agent's values as `key=value`, for the name of a run. Those that the run does not have are left out."""
    differences = find_differences(config, choices)
    return [
        f"{key}={value:.4g}" if isinstance(value, float) and len(str(value)) > 8 else f"{key}={value}"
        for key, value in read_values().items()
        if key not in differences and key != "algorithm.secret"
    ]


def describe_differences(config: Mapping[str, Any], choices: Mapping[str, str]) -> str:
    """Return a warning if W&B files the run under values that it does not have, or else an empty string."""
    if not (differences := find_differences(config, choices)):
        return ""
    values = read_values()
    chosen = " ".join(f"{key}={values[key]}" for key in differences)
    used = " ".join(f"{key}={value}" for key, value in differences.items())
    return f"W&B's agent has chosen {chosen}, and files the run under that, but the run has {used}"
