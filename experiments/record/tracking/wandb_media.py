"""The tables and images that a W&B run gets at its end."""

import io
import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from experiments.record import records, workers


def make_media(folder: Path, seconds: float) -> dict[str, Any]:
    """Return tables and images for W&B: the per-worker metrics, the graph with its spectral properties, and the data partition.

    Drawing takes time, so the two images are left out unless the run took more than 20 `seconds`.
    """
    items: dict[str, Any] = {}
    if (table := workers.read(folder)) is not None:
        items["workers"] = _make_table(table)
    header = records.read(folder).header if seconds > 20 and (folder / records.METRICS).exists() else {}
    if mixing := header.get("mixing"):
        from experiments.record import graph

        W = graph.read_weights(mixing)
        summary = graph.spectral_summary(W, mixing.get("contraction"))
        caption = ", ".join(f"{name}: {value}" for name, value in summary.items()) + " (by plain gossip)"
        items["graph"] = _make_image(graph.draw_graph(W, "png"), caption)
    if split := header.get("split"):
        from experiments.data.partition import plot

        drawn = plot.image(plot.from_record(split), "png")
        items["split"] = _make_image(drawn, "samples of each label at each worker")
    return items


def _make_table(table: Mapping[str, Any]) -> Any:
    """Convert the result of `workers.read` to a W&B table. It is filled by column, which W&B type-checks eight times as fast."""
    import wandb

    step = max(1, -(-len(table["round"]) * len(table["workers"]) // 10_000))  # W&B shows at most 10,000 lines
    rounds = table["round"][::-step]
    ids = table["workers"]
    columns = {"round": [round for round in rounds for _ in ids], "worker": ids * len(rounds)}
    for key, rows in table["keys"].items():
        columns.setdefault(key, [value for row in rows[::-step] for value in row])
    shown = wandb.Table([])
    for key, values in columns.items():
        shown.add_column(key, values, optional=any(map(math.isnan, values)))  # NaN counts as missing
    return shown


def _make_image(png: bytes, caption: str) -> Any:
    import wandb
    from PIL import Image

    return wandb.Image(Image.open(io.BytesIO(png)), caption=caption)
