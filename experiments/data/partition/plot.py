"""Draws a partition: how many samples of each label every worker has."""

import io
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch import Tensor

from experiments.data.partition import Partition

if TYPE_CHECKING:
    from matplotlib.figure import Figure

NAMED = 40  # maximum number of workers or labels for which each gets an axis tick
MOST = 5000  # maximum number of label counts that a run's record stores


class LabelCounts(NamedTuple):
    """The summary of a partition that a run's record stores: the sample counts (n, c) per worker and label, and the c labels."""

    counts: Tensor
    classes: Tensor

    @property
    def sizes(self) -> Tensor:
        return self.counts.sum(1)


def to_record(partition: Partition) -> dict[str, Any] | None:
    """Convert a partition's label counts to lists for a run's record, or return None if there are more than `MOST` counts.

    The result is {"classes": [c labels], "counts": n lists of c counts}.
    """
    if partition.counts.numel() > MOST:
        return None
    return {"classes": partition.classes.tolist(), "counts": partition.counts.tolist()}


def from_record(split: Mapping[str, Any]) -> LabelCounts:
    """Read the label counts that `to_record` wrote. Raise ValueError, TypeError or LookupError if they are malformed.

    >>> from_record({"classes": [3, 7], "counts": [[5, 0], [1, 4]]}).sizes.tolist()
    [5, 5]
    """
    table = LabelCounts(*(torch.tensor(split[key], dtype=torch.int64) for key in ("counts", "classes")))
    if table.counts.ndim != 2 or table.counts.shape[1:] != table.classes.shape or table.counts.numel() > MOST:
        raise ValueError(f"label counts must have one row per worker, one column per label, and at most {MOST} entries")
    if not len(table.counts) or table.counts.min() < 0 or table.sizes.min() < 1:
        raise ValueError("label counts must be non-negative, with at least one worker and one sample per worker")
    return table


def image(partition: Partition | LabelCounts, format: str = "svg") -> bytes:
    """Render the figure of a partition, and return it as the bytes of an image file."""
    buffer = io.BytesIO()
    draw(partition).savefig(buffer, format=format, dpi=110)
    return buffer.getvalue()


def draw(partition: Partition | LabelCounts, title: str = "") -> "Figure":
    """Draw a partition with one row per worker: a heatmap of its label frequencies, and a bar for its number of samples.

    >>> from experiments.data.partition import dirichlet
    >>> left, right = draw(dirichlet(torch.arange(10).repeat(30), 8, 0.1)).axes
    >>> left.get_xlabel(), right.get_xlabel(), len(right.patches)
    ('label', 'samples', 8)
    """
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure

    n, classes = partition.counts.shape
    figure = Figure(figsize=(7.0, min(2.0 + 0.22 * n, 10.0)), layout="constrained")
    FigureCanvasAgg(figure)
    left, right = figure.subplots(1, 2, sharey=True, width_ratios=(3, 1))
    fractions = partition.counts / partition.counts.sum(1, keepdim=True)
    left.imshow(fractions.numpy(), aspect="auto", cmap="Blues", vmin=0, vmax=1, interpolation="nearest")
    if classes <= NAMED:
        left.set_xticks(range(classes), [str(c) for c in partition.classes.tolist()])
    if n <= NAMED:
        left.set_yticks(range(n))
    if n * classes <= 400:
        for worker, label in torch.nonzero(partition.counts).tolist():
            dark = float(fractions[worker, label]) > 0.5
            count = str(int(partition.counts[worker, label]))
            left.text(label, worker, count, ha="center", va="center", fontsize=7, color="white" if dark else "black")
    right.barh(range(n), partition.sizes.numpy(), color="#0072B2")
    left.set(xlabel="label", ylabel="worker")
    right.set_xlabel("samples")
    figure.suptitle(title)
    return figure
