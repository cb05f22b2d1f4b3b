"""Pictures: the graph with its weights, the spectrum of W, and consensus predicted, bounded and measured. Needs matplotlib.

The colours are those of Okabe and Ito, which colour-blind readers can tell apart; curves also differ by line style.
"""

from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor

from graphs.analysis import cayley
from graphs.analysis.predict import consensus_bound, predict_consensus
from graphs.analysis.spectral import gap, slem, spectrum
from graphs.io.convert import from_adjacency
from graphs.mixing.schedules import Schedule, as_schedule
from graphs.mixing.weights import metropolis, uniform
from graphs.properties import checked, offence
from graphs.topology import Topology

__all__ = ["draw", "layout", "plot_consensus", "plot_spectrum"]

BLUE, ORANGE, GREEN, RED, BLACK, GREY = "#0072B2", "#E69F00", "#009E73", "#D55E00", "#222222", "#8c8c8c"
CYCLE = (BLUE, RED, GREEN, ORANGE, "#CC79A7", "#56B4E9", BLACK)
STYLES = ("-", "--", "-.", ":")


def _axes(ax: Any, size: tuple[float, float]) -> Any:
    if ax is not None:
        return ax
    import matplotlib.pyplot as plt

    with plt.rc_context({"figure.max_open_warning": 0}):  # a notebook may draw many in one cell
        return plt.subplots(figsize=size, layout="constrained")[1]


def layout(topology: Topology) -> np.ndarray:
    """Node positions for drawing, shape (n, 2).

    These are the known positions, a circle for circulant graphs, or else a Kamada–Kawai layout that starts from a circle.

    >>> from graphs import ring
    >>> layout(ring(4)).round(6).tolist()
    [[0.0, 1.0], [1.0, 0.0], [0.0, -1.0], [-1.0, -0.0]]
    """
    n = topology.n
    angle = 2 * np.pi * np.arange(n) / n
    circle = np.stack([np.sin(angle), np.cos(angle)], 1)
    if topology.positions is not None:
        places = topology.positions.numpy().copy()
        if np.abs(places[:, 1]).max() <= 90:
            # a degree of longitude is shorter away from the equator
            places[:, 0] *= np.cos(np.radians(places[:, 1].mean()))
        return places
    if n <= 3 or not topology.messages or cayley.group(uniform(topology)) == (n,):
        return circle
    import networkx as nx

    graph = topology.to_networkx().to_undirected()
    start = dict(enumerate(circle))
    if n <= 300 and nx.is_connected(graph):
        places = nx.kamada_kawai_layout(graph, pos=start)
    else:
        places = nx.spring_layout(graph, pos=start, seed=0)
    return np.array([places[worker] for worker in range(n)])


def draw(mixing: Any, W: Any = None, *, ax: Any = None, labels: bool | None = None) -> Any:
    """Draw the graph: workers as dots, messages as lines whose width is their weight, arrows for one-way messages.

    Args:
        mixing: a `Topology`, or a matrix W, whose non-zero entries are the edges.
        W: weights for the widths (default: Metropolis, or uniform if directed). Negative ones are red and dashed.
        ax: matplotlib axes; by default those of a new pyplot figure, which a script closes by `plt.close`.
        labels: worker numbers or names; by default up to 40 workers. Labels without a free place are left out.

    Returns the matplotlib axes.
    """
    if not isinstance(mixing, Topology):
        W = checked(mixing)
        topology = from_adjacency((W.to_dense().t() != 0).fill_diagonal_(False))
    else:
        topology = mixing
    if W is None:
        W = metropolis(topology) if not topology.directed else uniform(topology)
    W = checked(W)
    if W.shape[0] != topology.n:
        raise ValueError(f"W mixes {W.shape[0]} workers and the topology has {topology.n}. Both must have the same n.")
    weight = W.to_dense()[topology.target, topology.source].numpy()
    ax = _axes(ax, (6, 6))
    places, n = layout(topology), topology.n
    i, j = topology.edge_index.numpy()
    edges = {(a, b) for a, b in zip(i.tolist(), j.tolist())}
    top = np.abs(weight).max() if len(weight) else 1.0
    dot = float(np.clip(1200 / n, 18, 220))
    from matplotlib.collections import LineCollection
    from matplotlib.patches import FancyArrowPatch

    paired = np.array([(b, a) in edges for a, b in zip(i.tolist(), j.tolist())], dtype=bool)
    two_way = paired & (i < j)
    crowd = float(np.clip(60 / max(1, len(weight)), 0.35, 1.0))
    widest = (2.7 if paired.all() else 1.5) * min(1.0, (50 / n) ** 0.5)
    for sign, colour, style in ((1, GREY, "solid"), (-1, RED, "dashed")):
        chosen = two_way & (np.sign(weight) == sign)
        lines = np.stack([places[i[chosen]], places[j[chosen]]], 1)
        widths = 0.3 + widest * np.abs(weight[chosen]) / max(top, 1e-12)
        ax.add_collection(
            LineCollection(
                list(lines), linewidths=widths, colors=colour, linestyles=style, zorder=1, alpha=0.4 + 0.6 * crowd
            )
        )
    if (~paired).any():
        for a, b, w in zip(i[~paired], j[~paired], weight[~paired]):
            arrow = FancyArrowPatch(
                tuple(places[a]),
                tuple(places[b]),
                arrowstyle="-|>",
                mutation_scale=4 + 8 * crowd,
                shrinkA=np.sqrt(dot) / 2,
                shrinkB=np.sqrt(dot) / 2,
                color=GREY if w >= 0 else RED,
                linewidth=(0.3 + 1.5 * abs(w) / max(top, 1e-12)) * (0.5 + crowd / 2),
                alpha=0.4 + 0.6 * crowd,
                zorder=1,
            )
            ax.add_patch(arrow)
    alone = np.isin(np.arange(n), topology.isolated)
    ax.scatter(*places[~alone].T, s=dot, color=BLUE, edgecolors="white", linewidths=0.6, zorder=2)
    ax.scatter(*places[alone].T, s=dot, facecolors="white", edgecolors=RED, linewidths=1.2, zorder=2)
    ax.set_aspect("equal")
    ax.set_axis_off()
    ax.margins(0.12)
    if labels if labels is not None else n <= 40:
        _label(ax, places, topology, dot)
    return ax


def _label(ax: Any, places: np.ndarray, topology: Topology, dot: float) -> None:
    """Put each label at the first free one of eight places around its dot, outward first; leave it out if none is free."""
    ax.autoscale_view()
    figure = ax.figure
    figure.canvas.draw()
    renderer = figure.canvas.get_renderer()
    points = ax.transData.transform(places)
    radius = np.sqrt(dot) / 2 * figure.dpi / 72
    inside = topology.names is None and dot > 100
    taken: list[tuple[float, float, float, float]] = []
    if not inside:
        taken = [(x - radius, y - radius, x + radius, y + radius) for x, y in points]
    angles = np.pi / 4 * np.array([0, 4, 2, 6, 1, 3, 7, 5])
    offsets = points - points.mean(0)
    outward = np.arctan2(offsets[:, 1], offsets[:, 0])
    for worker in np.argsort(-topology.degree.numpy(), kind="stable"):
        text = topology.names[worker] if topology.names is not None else str(worker)
        if inside:
            ax.text(*places[worker], text, ha="center", va="center", fontsize=7, color="white", zorder=3)
            continue
        mark = ax.text(0, 0, text, fontsize=7, color=BLACK, zorder=3, va="center", ha="center")
        box = mark.get_window_extent(renderer)
        w, h = box.width / 2 + 1, box.height / 2
        for angle in sorted(angles, key=lambda angle: -round(float(np.cos(angle - outward[worker])), 3)):
            x = points[worker][0] + np.cos(angle) * (radius + w + 1)
            y = points[worker][1] + np.sin(angle) * (radius + h + 1)
            frame = (x - w, y - h, x + w, y + h)
            if not any(frame[0] < c and a < frame[2] and frame[1] < d and b < frame[3] for a, b, c, d in taken):
                taken.append(frame)
                mark.set_position(ax.transData.inverted().transform((x, y)))
                break
        else:
            mark.remove()


def plot_spectrum(W: Any, *, ax: Any = None) -> Any:
    """Plot the eigenvalues of one or more mixing matrices, with the SLEM in the legend.

    They are sorted curves if all matrices are symmetric, and points in the unit disc otherwise.

    Args:
        W: a matrix, or several as {name: matrix}.
        ax: matplotlib axes; a new figure by default.
    """
    matrices = {"W": W} if not isinstance(W, Mapping) else W
    matrices = {name: checked(M) for name, M in matrices.items()}
    ax = _axes(ax, (6, 4.5))
    symmetric = all(offence(M, "symmetric") is None for M in matrices.values())
    for k, (name, M) in enumerate(matrices.items()):
        values, colour = spectrum(M).numpy(), CYCLE[k % len(CYCLE)]
        label = f"{name}: SLEM {slem(M):.4f}"
        if symmetric:
            rank = np.linspace(0, 1, len(values)) if len(values) > 1 else np.zeros(1)
            marker = "o" if len(values) <= 64 else None
            ax.plot(rank, values, STYLES[k % 4], color=colour, marker=marker, markersize=3, linewidth=1.2, label=label)
        else:
            ax.scatter(values.real, values.imag, s=18, color=colour, marker="osD^v"[k % 5], alpha=0.8, label=label)
    if symmetric:
        ax.axhline(0, color=GREY, linewidth=0.6)
        drawn = np.concatenate([(-1, 1), *(line.get_ydata() for line in ax.lines)])
        ends = drawn.min() - 0.05, drawn.max() + 0.05
        ax.set(xlabel="rank of the eigenvalue / n", ylabel="eigenvalue of W", ylim=ends)
    else:
        angle = np.linspace(0, 2 * np.pi, 200)
        ax.plot(np.cos(angle), np.sin(angle), color=GREY, linewidth=0.8)
        ax.set(xlabel="real part", ylabel="imaginary part", xlim=(-1.1, 1.1), ylim=(-1.1, 1.2 + 0.16 * len(matrices)))
        ax.set(xticks=(-1, -0.5, 0, 0.5, 1), yticks=(-1, -0.5, 0, 0.5, 1))
        ax.set_aspect("equal")
    ax.legend(frameon=False, loc="best" if symmetric else "upper center")
    return ax


def start(n: int) -> Tensor:
    """(n, 16) normal numbers from a fixed seed, the default start of `plot_consensus`."""
    return torch.from_numpy(np.random.RandomState(0).standard_normal((n, 16)))


def plot_consensus(mixing: Any, x0: Any = None, rounds: int = 100, *, measured: Any = None, ax: Any = None) -> Any:
    """Plot the consensus distance (1/n) Σ‖x_i − x̄‖² per round: exact prediction, bound by the SLEM, and measured values.

    Args:
        mixing: topology, matrix or schedule. The bound is drawn where it holds: symmetric and static.
        x0: the start, (n, …); by default normal numbers from a fixed seed.
        rounds: the length of the prediction.
        measured: distances after each round, drawn as dots: `gossip.consensus(x0, …, history=True)` returns them.
        ax: matplotlib axes; a new figure by default.
    """
    schedule: Schedule = as_schedule(mixing)
    x0 = start(schedule.n) if x0 is None else x0
    ax = _axes(ax, (6, 4.5))
    curve = predict_consensus(schedule, x0, rounds).numpy()
    floor = 1e-16 * (float(curve[0]) or 1.0)  # zero has no place on a logarithmic axis
    below = bool((curve < floor).any())

    def shown(values: np.ndarray) -> np.ndarray:
        return np.clip(values, floor, 1e250)

    ax.semilogy(shown(curve), color=BLUE, linewidth=1.6, label="predicted, exact")
    if schedule.static and schedule.symmetric and schedule.doubly_stochastic:
        bound = consensus_bound(schedule(0), x0, rounds).numpy()
        ax.semilogy(shown(bound), "--", color=RED, linewidth=1.2, label=f"bound, gap {gap(schedule(0)):.3g}")
    if measured is not None:
        dots = torch.as_tensor(measured, dtype=torch.float64).detach().cpu().numpy()
        step = max(1, len(dots) // 40)
        below |= bool((dots < floor).any())
        ax.semilogy(
            np.arange(1, len(dots) + 1)[::step], shown(dots)[::step], "o", color=BLACK, markersize=3.5, label="measured"
        )
    if below:
        ax.axhline(floor, color=GREY, linewidth=0.6, linestyle=":", label=f"below {floor:.0e}, or 0")
    ax.set(xlabel="round", ylabel=r"consensus distance $\frac{1}{n}\sum_i \|x_i-\bar x\|^2$")
    ax.legend(frameon=False)
    return ax
