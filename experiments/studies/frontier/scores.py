"""The results of the benchmark: their file, their tables and their figure.

`scores.jsonl` in this folder is output of the study. The manual's tables are generated from it, and a new entry is shown
beside it.
"""

import json
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean
from typing import TYPE_CHECKING, Any, NamedTuple

from experiments.comparison.pareto import undominated
from experiments.comparison.statistics import Stat
from experiments.comparison.styles import assign_styles
from experiments.comparison.table import markdown

if TYPE_CHECKING:
    from matplotlib.figure import Figure

STORED = Path(__file__).with_name("scores.jsonl")
COSTS = {"bits": "bits", "LAN": "LAN, s", "WAN": "WAN, s", "straggler": "straggler, s"}
_AXES = {
    "bits": "bits sent per parameter and step",
    "LAN": "seconds on a LAN",
    "WAN": "seconds on a WAN",
    "straggler": "seconds with a straggler",
}
_SYMBOLS = {"optimizer.lr": "η", "algorithm.gamma": "γ", "algorithm.outer.lr": "outer η"}


class Run(NamedTuple):
    """The end of a run; all NaN if it diverged.

    Attributes:
        average, workers: the test accuracy of the averaged model and the mean accuracy of the workers, in percent.
        bits: sent by a worker, per parameter and step.
        seconds: simulated.
    """

    average: float
    workers: float
    bits: float
    seconds: float


class Score(NamedTuple):
    """What an entry reaches on a split: its tuned options, and its runs with each seed on each network."""

    name: str
    split: str
    tuned: dict[str, float]
    runs: dict[str, list[Run]]

    def accuracy(self, network: str = "WAN", of: str = "average") -> Stat:
        """Mean and standard error over the seeds."""
        return Stat.over(getattr(run, of) for run in self.runs[network])

    def point(self, cost: str) -> tuple[float, float]:
        """The mean of one of `COSTS`, and the mean accuracy for it. NaN if a run diverged."""
        runs = self.runs["WAN" if cost == "bits" else cost]
        return fmean(run.bits if cost == "bits" else run.seconds for run in runs), fmean(run.average for run in runs)


def load(path: Path = STORED) -> list[Score]:
    """The scores in a file; by default those of the manual."""
    lines = map(json.loads, path.read_text(encoding="utf-8").splitlines())
    return [Score(**line | {"runs": {k: [Run(*run) for run in v] for k, v in line["runs"].items()}}) for line in lines]


def save(scores: Sequence[Score], path: Path) -> None:
    """Write one score per line."""
    path.write_text("".join(json.dumps(score._asdict()) + "\n" for score in scores), encoding="utf-8")


def front(scores: Sequence[Score], cost: str) -> list[str]:
    """The entries that no other beats in both accuracy and this cost."""
    return undominated({score.name: score.point(cost) for score in scores})


def table(scores: Sequence[Score], split: str, brief: bool = False) -> str:
    """Markdown, the most accurate entry first. A cost is bold if no other entry is both as cheap and more accurate.

    Args:
        brief: leave out the workers' accuracy and the tuned values.
    """
    scores = sorted(
        (score for score in scores if score.split == split), key=lambda s: -s.accuracy().mean if s.accuracy().n else 0
    )
    fronts = {cost: front(scores, cost) for cost in COSTS}

    def cell(score: Score, cost: str) -> str:
        value, accuracy = score.point(cost)
        text = "–" if value != value else f"{value:.3g}" if value < 100 else f"{value:.0f}"
        text = f"**{text}**" if score.name in fronts[cost] else text
        return f"{text} ({accuracy:.1f} %)" if abs(accuracy - score.point("WAN")[1]) > 0.005 else text

    head = ["method", "averaged model, %", "workers, %", *COSTS.values(), "tuned"]
    rows = [head, ["---", *["---:"] * (len(head) - 2), "---"]]
    for score in scores:
        tuned = ", ".join(f"{_SYMBOLS.get(key, markdown(key))} {value:g}" for key, value in score.tuned.items())
        accuracies = (str(score.accuracy(of=of)) for of in ("average", "workers"))
        rows.append([markdown(score.name), *accuracies, *(cell(score, cost) for cost in COSTS), tuned])
    shown = [row[:2] + row[3:-1] for row in rows] if brief else rows
    return "\n".join(f"| {' | '.join(row)} |" for row in shown)


def figure(scores: Sequence[Score]) -> "Figure":
    """A row of panels for each split and a column for each cost. The line joins the entries that no other beats."""
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure
    from matplotlib.ticker import FuncFormatter, LogLocator, NullFormatter

    splits, names = (list(dict.fromkeys(getattr(score, key) for score in scores)) for key in ("split", "name"))
    styles, markers = assign_styles(names), "osD^vP*Xph<>"
    drawn = Figure(figsize=(12, 1.2 + 3 * len(splits)), layout="constrained")
    FigureCanvasAgg(drawn)
    panels: Any = drawn.subplots(len(splits), len(COSTS), sharex="col", sharey="row", squeeze=False)
    for row, split in zip(panels, splits):
        shown = {score.name: score for score in scores if score.split == split}
        best = max(score.accuracy().mean if score.accuracy().n else 0 for score in shown.values())
        floor = best - 8  # an entry far behind would squeeze all others together
        for panel, cost in zip(row, COSTS):
            line = sorted(shown[name].point(cost) for name in front(list(shown.values()), cost))
            panel.plot([x for x, _ in line], [max(y, floor) for _, y in line], color="0.7", drawstyle="steps-post")
            for name, score in shown.items():
                (x, y), error = score.point(cost), score.accuracy("WAN" if cost == "bits" else cost).error
                look = {"color": styles[name][0], "marker": markers[names.index(name) % len(markers)], "linestyle": ""}
                panel.errorbar(x, max(y, floor), error if y >= floor else None, label=name.replace("$", r"\$"), **look)
                if y < floor:
                    panel.annotate(f"↓ {y:.0f}", (x, floor), xytext=(6, 2), textcoords="offset points", fontsize=8)
            panel.set(xscale="log", xlabel=_AXES[cost])
            panel.xaxis.set_major_locator(LogLocator(subs=(1,) if cost == "bits" else (1, 2, 5)))
            panel.xaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:g}"))
            panel.xaxis.set_minor_formatter(NullFormatter())
            panel.grid(color="0.92")
            panel.label_outer()
        row[0].set_ylabel(f"{split} data\naccuracy of the averaged model, %")
    drawn.legend(*panels[0][0].get_legend_handles_labels(), loc="outside lower center", ncols=4, frameon=False)
    return drawn
