"""A config in the terms of `gossip.support`, which refuses the options that cannot be used together."""

from collections.abc import Mapping
from typing import Any, Literal

import gossip
from experiments.runners.outcome import under_torchrun
from gossip.support import check_support


def refuse_conflicts(
    config: Mapping[str, Any], clock: gossip.Asynchronous | Literal["live"] | None, faults: gossip.Faults | None
) -> None:
    """Raise `gossip.Incompatible` or `ValueError` for the first two options of a config that conflict."""
    clock_name = "lockstep" if clock is None else "live" if clock == "live" else "asynchronous"
    launch = config["launch"]["kind"]
    timed = faults is not None and any(kill.seconds is not None for kill in faults.kills)
    settings = {
        clock_name: f"clock={clock_name}",
        launch: f"launch={launch}",
        "torchrun": "torchrun" if under_torchrun() else None,
        "interval": f"interval={config['interval']}" if config.get("interval") else None,
        "local_steps": f"local_steps={config['local_steps']}" if config["local_steps"] != 1 else None,
        "overlap": f"overlap={config['overlap']}".lower() if config["overlap"] else None,
        "buffers": "buffers=mix" if config.get("buffers") == "mix" else None,
        "nonfinite": "nonfinite=skip" if config["nonfinite"] == "skip" else None,
        "faults": "faults" if faults is not None else None,
        "timed_death": "a death at seconds of real time" if timed else None,
        "attack": "an attack" if config["attack"] else None,
        "cost": "a cost" if config["cost"] else None,
        "resume_average": "resume_average=true" if config["resume"] is not None and config["resume_average"] else None,
    }
    check_support("command", settings)
