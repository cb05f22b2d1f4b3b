"""Chooses the path of a step."""

from collections.abc import Callable, Mapping, Sequence

from gossip.oracle.objective import Objective
from gossip.oracle.paths.batched import Batched
from gossip.oracle.paths.closed_form import ClosedForm
from gossip.oracle.paths.protocol import Path, Step
from gossip.oracle.runner import Runner

# The paths that may be faster than the loop, with the preferred one first. A compiled path goes before them.
PATHS: list[Callable[[Runner, Objective], Path | None]] = [ClosedForm.of, Batched]


def choose(paths: Sequence[Path], dropped: Mapping[str, str], step: Step) -> Path | str:
    """Return the first path that takes the step, or else why it needs the loop. `dropped` has the reasons of failed paths."""
    reasons = []
    for path in paths:
        reason = dropped.get(path.label.name) or path.find_obstacle(step)
        if reason is None:
            return path
        reasons.append(reason)
    return ", and ".join(dict.fromkeys(reasons))
