"""The weights that a record keeps of its graph, and the picture and the spectral properties that follow from them.

Records are read without torch, so the functions that need it import it themselves.
"""

import contextlib
import io
import math
from collections.abc import Mapping
from typing import Any

import numpy as np

from experiments.record.effective import OWN_MIXING, uses_graph

MAX_ROUNDS = 32  # rounds of which the graph is recorded
MAX_WORKERS = 1024  # workers up to which the spectral gap is recorded: its time can grow with n³


def describe_mixing(config: Mapping[str, Any], algorithm: Any, schedule: Any) -> dict[str, Any]:
    """Return the header fields `gamma`, `personalized`, `own_mixing`, `mixing` and `spectral_gap` for a prepared algorithm.

    The last two are None if the config uses no graph. `own_mixing` is False until the run shows otherwise, see `MixingHeader`.
    """
    import graphs

    fields: dict[str, Any] = {"gamma": algorithm.get_gamma(), "mixing": None, "spectral_gap": None}
    fields["personalized"] = bool(algorithm.personalizes)
    fields[OWN_MIXING] = False
    if not uses_graph(config):
        return fields
    fields["mixing"] = mixing = average_weights(schedule)
    if mixing and "contraction" in mixing:
        fields["spectral_gap"] = 1 - mixing["contraction"]
    elif schedule.n <= (MAX_WORKERS if schedule.period is not None and schedule.period <= MAX_ROUNDS else 128):
        with contextlib.suppress(graphs.Incompatible):  # weights that were forced may have no gap
            fields["spectral_gap"] = 1 - graphs.contraction(schedule)
    return fields


def average_weights(schedule: Any) -> dict[str, Any] | None:
    """The mean weights over the rounds, from which the graph is drawn later; None for a large graph.

    Their eigenvalues say nothing about rounds that differ, so these are recorded with their contraction.
    """
    import graphs

    n, rounds = schedule.n, min(schedule.period or MAX_ROUNDS, MAX_ROUNDS)
    if len(graphs.properties.entries(schedule(0))[2]) > 2000 or (rounds > 1 and n > 128):
        return None
    mean = sum((schedule(k).to_dense() for k in range(1, rounds)), schedule(0).to_dense()) / rounds
    rows, columns, values = graphs.properties.entries(mean)
    found = {"n": n, "entries": list(zip(rows.tolist(), columns.tolist(), values.tolist()))}
    return found | ({"contraction": graphs.contraction(schedule)} if rounds > 1 else {})


def read_weights(mixing: dict[str, Any]) -> Any:
    """W (n, n) from {"n", "entries": [[i, j, W_ij], …]}; ValueError if these are no weights."""
    import torch

    return torch.from_numpy(_read_matrix(mixing))


def _read_matrix(mixing: dict[str, Any]) -> np.ndarray:
    n, entries = int(mixing["n"]), mixing["entries"]
    if not 0 < n <= 1000 or not all(0 <= i < n and 0 <= j < n and math.isfinite(w) for i, j, w in entries):
        raise ValueError("no weights of a graph")
    W = np.zeros((n, n))
    for i, j, weight in entries:
        W[int(i), int(j)] = weight
    return W


def recorded_gap(mixing: Any) -> float | None:
    """The spectral gap from recorded weights, without torch; None if there are none, or they are of more than 256 workers.

    >>> recorded_gap({"n": 2, "entries": [[0, 0, 0.75], [0, 1, 0.25], [1, 0, 0.25], [1, 1, 0.75]]})
    0.5
    """
    try:
        if "contraction" in mixing:
            return 1 - float(mixing["contraction"])
        if mixing["n"] > 256:
            return None
        moduli = [0.0, *np.sort(np.abs(np.linalg.eigvals(_read_matrix(mixing))))]
        return round(1 - float(moduli[-2]), 12)
    except (ValueError, TypeError, LookupError, ArithmeticError):  # a record may hold anything
        return None


def spectral_summary(W: Any, contraction: float | None = None) -> dict[str, str]:
    """Number of neighbours, spectral gap and speed of W: {name: value as text}. If W is a mean of rounds that differ, their
    contraction takes the place of its second eigenvalue."""
    import graphs

    neighbours = (W.clone().fill_diagonal_(0) != 0).sum(1).tolist()
    degree = "–".join(map(str, dict.fromkeys((min(neighbours), max(neighbours)))))
    slem = graphs.slem(W) if contraction is None else float(contraction)
    rounds = math.log(1e-3) / math.log(slem) if 0 < slem < 1 else math.inf if slem >= 1 else 1
    soon = "within a period" if contraction == 0 else f"{math.ceil(rounds)}" if math.isfinite(rounds) else "never"
    return {
        "neighbours": degree,
        "spectral gap": f"{1 - slem:.4g}",
        "second largest |eigenvalue|" if contraction is None else "contraction a round": f"{slem:.4g}",
        "rounds to a thousandth of the disagreement": soon,
    }


def draw_graph(W: Any, format: str = "svg") -> bytes:
    """The graph as an image."""
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure

    import graphs

    figure = Figure(figsize=(3.4, 3.4), layout="constrained")
    FigureCanvasAgg(figure)
    graphs.draw(W, ax=figure.subplots())
    buffer = io.BytesIO()
    figure.savefig(buffer, format=format, dpi=110)
    return buffer.getvalue()
