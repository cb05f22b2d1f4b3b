"""A part is the table of the workers of one process, with their places under "rows". All parts together are the table."""

from typing import Any

import torch

from gossip.checkpoint.lazy import LazyTensor, loaded


def merged(parts: list[dict[str, Any]]) -> dict[str, Any]:
    """The table of all workers, with lazy rows. Fields that all workers share are taken from the first part."""
    first = parts[0]
    places = sorted((row, p, i) for p, part in enumerate(parts) for i, row in enumerate(part["rows"]))
    in_order = [row for part in parts for row in part["rows"]] == list(range(len(places)))

    def joined(name: str) -> Any:
        blocks = [LazyTensor.of(part["leaves"][name]) for part in parts]
        if not blocks[0].ndim:
            return blocks[0].load()
        return LazyTensor.cat(blocks if in_order else [blocks[p].row(i) for _, p, i in places])

    table = {key: value for key, value in first.items() if key != "rows"}
    table["leaves"] = {name: joined(name) for name in first["leaves"]}
    meters = loaded([part["meter"] for part in parts])
    table["meter"] = {
        "codes": torch.cat([meter["codes"] for meter in meters]),
        "counts": torch.cat([meter["counts"] for meter in meters], 1),
        "wire_bytes": sum(meter["wire_bytes"] for meter in meters),
    }
    if "workers" in first:
        table["workers"] = [parts[p]["workers"][i] for _, p, i in places]
    return table
