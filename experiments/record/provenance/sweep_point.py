"""The header field that says where a run lies on the axes of an `experiments.sweep`. It is no part of the run's identity."""

from typing import Any, TypedDict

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


def check_sweep_point(point: Any) -> None:
    """Raise ValueError unless a header's value is a `SweepPoint`."""
    match point:
        case {"sweep": str(), "cell": dict(cell), "repetition": int(), "seed_axis": [*axis], "seed_labels": [*labels]}:
            if all(type(each) is int for each in cell.values()) and all(type(each) is str for each in axis + labels):
                return
    raise ValueError(f"{SWEEP_POINT} must be a position on the axes of a sweep, got {point!r:.80}")
