"""The header field that says where a run lies on the axes of an `experiments.sweep`. It is no part of the run's identity."""

from collections.abc import Mapping
from typing import Any, NotRequired, TypedDict

SWEEP_POINT = "sweep_point"
ARCHITECTURE = "architecture"  # beside it if the model is on the seed's axis: a hash of that model without its weights


class SweepPoint(TypedDict):
    """Runs with the same `sweep` and `cell` differ only along the axis that holds the seed, so they are repetitions."""

    sweep: str  # identifies the sweep
    cell: dict[
        str, int
    ]  # the position of the run's grid, and its position on each other axis, by that axis's first key
    repetition: int  # its position on the seed's axis
    seed_axis: list[str]  # the arguments on that axis
    seed_labels: list[str]  # the keys of the labels on that axis
    values: NotRequired[
        dict[str, str]
    ]  # a hash of its value on each axis, by which a continued sweep finds its position


def list_positions(point: SweepPoint) -> dict[str, int]:
    """Return the position on each axis. That of the seed is called "seed"."""
    return {axis: position for axis, position in point["cell"].items() if axis != "grid"} | {
        "seed": point["repetition"]
    }


def with_positions(point: SweepPoint, positions: Mapping[str, int]) -> SweepPoint:
    """Return a copy of the point with other `list_positions`."""
    cell = {axis: positions.get(axis, position) for axis, position in point["cell"].items()}
    return {**point, "cell": cell, "repetition": positions["seed"]}


def check_sweep_point(point: Any) -> None:
    """Raise ValueError unless a header's value is a `SweepPoint`."""
    match point:
        case {"sweep": str(), "cell": dict(cell), "repetition": int(), "seed_axis": [*axis], "seed_labels": [*labels]}:
            values = point.get("values", {})
            texts = [*axis, *labels, *(values.values() if isinstance(values, dict) else [None])]
            if all(type(each) is int for each in cell.values()) and all(type(each) is str for each in texts):
                return
    raise ValueError(f"{SWEEP_POINT} must be a position on the axes of a sweep, got {point!r:.80}")
