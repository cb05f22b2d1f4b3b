"""Where gossip wins: D-PSGD and CHOCO against the fastest exact average, as maps over bandwidth and latency.

python -m experiments.studies.where_gossip_wins [overrides of the sweep, for example seed=0]

With latency ℓ, bandwidth B, messages of M bytes and d neighbours, a round of gossip takes ℓ + d M/B. The fastest all-reduce takes
ℓ + (n − 1) M/B or 2ℓ + 2 (n − 1)/n M/B, and PowerSGD needs two all-reduces. The maps multiply these times by the rounds that
training needs on heterogeneous data. All methods exchange after every step, so DiLoCo is not among the baselines. For it, see
`python -m experiments.studies.benchmark`.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

import gossip
from experiments.compare import find
from experiments.config.own_files import find_algorithm_class
from experiments.studies import command, sweep

if TYPE_CHECKING:
    from matplotlib.figure import Figure

TARGET = 0.9
KEY = "eval/average/accuracy"
WORK = 0.01  # seconds of a local step
LATENCIES = np.logspace(-5, 0, 101)  # seconds
RATES = np.logspace(4, 10, 121)  # bytes per second
# LAN and WAN are cost=lan and cost=wan
PLACES = {"data centre": (2e-5, 3.125e9), "LAN": (1e-4, 1.25e8), "WAN": (1e-2, 1.25e7), "radio": (5e-2, 1e5)}
GOSSIP = ("D-PSGD, ring", "D-PSGD, one-peer", "CHOCO, ring")
AVERAGES = {"all-reduce": 1, "PowerSGD": 2}  # exact averages in a round
_NAMES: dict[object, str] = {gossip.AllReduce: "all-reduce", gossip.PowerSGD: "PowerSGD", gossip.Choco: "CHOCO, ring"}


class Need(NamedTuple):
    """A method's mean number of rounds to the target accuracy, and the bytes that a worker sends per round."""

    rounds: float
    bytes: float


def read_needs(folder: Path) -> tuple[dict[str, Need], int]:
    """Read each method's rounds to the target and bytes per round from a sweep. Also returns the number of workers.

    Raises ValueError if a run never reaches the target.
    """
    needs: dict[str, list[Need]] = {}
    n = 0
    for run in find(folder)[0]:
        n = run.config["n"]
        last = run.rows[-1]
        graph = "ring" if run.config["schedule"]["_target_"] == "graphs.as_schedule" else "one-peer"
        name = _NAMES.get(find_algorithm_class(run.config["algorithm"]), f"D-PSGD, {graph}")
        reached = next((row["round"] for row in run.rows if row[KEY] >= TARGET), None)
        if reached is None:
            raise ValueError(f"{run.folder}: {name} did not reach {KEY}={TARGET:g}. Increase rounds.")
        needs.setdefault(name, []).append(Need(reached, last["bits"] / 8 / last["round"]))
    return {name: Need(*np.mean(needs[name], 0)) for name in (*AVERAGES, *GOSSIP) if name in needs}, n


def time_round(name: str, bytes: float, n: int, latency: Any, rate: Any) -> Any:
    """Return the seconds of a round in which each worker takes one local step and sends `bytes` bytes.

    For methods with exact averages, `bytes` is what a ring all-reduce sends. They are timed with the faster of the two direct
    all-reduce algorithms: if a host's network card is the only limit, a ring and recursive doubling are never faster.
    """
    if name not in AVERAGES:
        return WORK + latency + bytes / rate
    bytes_per_average = bytes / AVERAGES[name]
    one_phase = latency + bytes_per_average * n / 2 / rate
    two_phases = 2 * latency + bytes_per_average / rate
    return WORK + AVERAGES[name] * np.minimum(one_phase, two_phases)


def figure(needs: Mapping[str, Need], n: int) -> "Figure":
    """Plot each gossip method's speed-up in time to the target, as a map over bandwidth and latency.

    Each method has a column. The first row compares it with all-reduce, and the second with the faster of all-reduce and
    PowerSGD.
    """
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.colors import TwoSlopeNorm
    from matplotlib.figure import Figure

    total = {
        name: rounds * time_round(name, bytes, n, LATENCIES[:, None], RATES) for name, (rounds, bytes) in needs.items()
    }
    baselines = {
        "all-reduce": total["all-reduce"],
        "all-reduce or PowerSGD": np.minimum.reduce([total[name] for name in AVERAGES if name in total]),
    }
    names = [name for name in GOSSIP if name in total]
    fig = Figure(figsize=(11.5, 7.2), layout="constrained")
    FigureCanvasAgg(fig)
    panels = fig.subplots(2, len(names), sharex=True, sharey=True, squeeze=False)
    image = None
    axes = (RATES, 1e3 * LATENCIES)
    for row, (baseline, seconds) in zip(panels, baselines.items()):
        for panel, name in zip(row, names):
            gain = np.log2(seconds / total[name])
            image = panel.pcolormesh(
                *axes, gain, cmap="RdBu", norm=TwoSlopeNorm(0, -4, 4), shading="nearest", rasterized=True
            )
            if levels := [level for level in range(-4, 5) if gain.min() < level < gain.max()]:
                widths = [0.6 if level else 1.8 for level in levels]
                lines = panel.contour(*axes, gain, levels=levels, colors="black", linewidths=widths)
                panel.clabel(lines, fmt=lambda v: f"×{2**v:g}", fontsize=8)
            for place, (latency, rate) in PLACES.items():
                panel.plot(rate, 1e3 * latency, "o", color="black", markersize=4)
                label = f"{place}\n×{_gain_at(gain, latency, rate):.2g}"
                side = "right" if rate > 1e9 else "center"
                text = panel.annotate(label, (rate, 1e3 * latency), (0, 6), textcoords="offset points", ha=side)
                text.set(fontsize=8, bbox={"color": "white", "alpha": 0.85, "pad": 1}, zorder=6)
            panel.set(xscale="log", yscale="log")
            panel.set_title(f"{name}, against {baseline}", fontsize="small")
        row[0].set_ylabel("latency, ms one way")
    for panel in panels[1]:
        panel.set_xlabel("bytes per second of a host's card")
    assert image is not None
    bar = fig.colorbar(image, ax=panels, ticks=range(-4, 5), shrink=0.8)
    bar.ax.set_yticklabels([f"{2.0**v:.3g}" for v in range(-4, 5)])
    bar.set_label("seconds of the baseline / seconds of gossip (blue: gossip wins)")
    model_bytes = needs["all-reduce"].bytes * n / (2 * (n - 1))
    fig.suptitle(
        f"Time to {100 * TARGET:.0f} % accuracy of the averaged model: {n} workers, a model of {model_bytes / 1e3:.0f} kB, "
        f"a local step of {WORK * 1e3:g} ms",
        fontsize="medium",
    )
    return fig


def _gain_at(gain: np.ndarray, latency: float, rate: float) -> float:
    return 2 ** gain[np.abs(np.log(LATENCIES / latency)).argmin(), np.abs(np.log(RATES / rate)).argmin()]


def table(needs: Mapping[str, Need], n: int) -> str:
    """Format a Markdown table of each method's rounds, and its seconds to the target on each network in `PLACES`."""
    lines = [["", "rounds", "kB a round", *PLACES], ["---", *["---:"] * (2 + len(PLACES))]]
    for name, (rounds, bytes) in needs.items():
        seconds = (f"{rounds * time_round(name, bytes, n, *link):.3g} s" for link in PLACES.values())
        lines.append([name, f"{rounds:.0f}", f"{bytes / 1e3:.1f}", *seconds])
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def main(overrides: list[str]) -> None:
    """Run the sweep, print the table, and save the speed-up maps."""
    folder = sweep("where_gossip_wins", overrides)
    needs, n = read_needs(folder)
    print(f"\nto {TARGET:.0%} accuracy of the averaged model\n{table(needs, n)}")
    path = folder / "where_gossip_wins.png"
    figure(needs, n).savefig(path, dpi=150)
    print(f"figure: {path}")


if __name__ == "__main__":
    command(main)
