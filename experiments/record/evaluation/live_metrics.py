"""What readers of a live run's last evaluation must know: its final gossip rounds, and the exchanges that it skipped."""

from collections.abc import Mapping, Sequence
from typing import Any

FINAL_ROUNDS = "live/final_rounds"
BEFORE_FINAL_ROUNDS = "live/before_final_rounds/"  # the prefix of the metrics from before these rounds
SKIPPED = "live/skipped"
MANY_SKIPPED = 0.2  # from this fraction on, summaries and comparisons mention the skipped exchanges


def describe_live_run(last: Mapping[str, Any], keys: Sequence[str] = ()) -> list[str]:
    """Return the lines that a run's summary adds for its `last` evaluation. Other clocks have none.

    The earlier values of the metrics `keys` are named without slashes, so that a script finds each key on one line only.
    """
    lines = []
    if (before := last.get(f"{BEFORE_FINAL_ROUNDS}megabytes")) is not None:
        lines.append(
            f"The run ended with {last[FINAL_ROUNDS]:g} final gossip rounds (clock.consensus). Before them, a worker had sent "
            f"{before:.4g} MB."
        )
    for key in keys:
        if (value := last.get(BEFORE_FINAL_ROUNDS + key)) is not None:
            lines.append(f"Before the final rounds: {key.removeprefix('eval/').replace('/', ' ')} {value:.6g}")
    if last.get(SKIPPED, 0) >= MANY_SKIPPED:
        lines.append(
            f"The workers skipped {100 * last[SKIPPED]:.0f} % of their exchanges, because another was in flight."
        )
    return lines
