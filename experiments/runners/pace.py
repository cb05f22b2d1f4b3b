"""`clock.pace`, the minimum duration of each worker's steps, which imitates slow machines."""

import time

from experiments.run_config import RunConfig


def read_paces(config: RunConfig) -> list[float]:
    """Return each worker's minimum duration of a step in seconds, which is 0 if it has none."""
    pace = (config.get("clock") or {}).get("pace")
    n = config["n"]
    paces = list(pace) if isinstance(pace, list | tuple) else [pace] * n
    if len(paces) != n or not all(each is None or (isinstance(each, int | float) and each >= 0) for each in paces):
        raise ValueError(
            f"clock.pace must be a non-negative number of seconds per step, or a list with one for each of the {n} workers, "
            f"got {pace!r}."
        )
    return [each or 0.0 for each in paces]


def fill_step(start: float, seconds: float) -> None:
    """Wait until a step that began at the `time.perf_counter()` of `start` has lasted `seconds`."""
    if seconds:
        time.sleep(max(0.0, seconds - (time.perf_counter() - start)))
