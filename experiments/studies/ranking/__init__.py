"""The scores of `experiments.studies.all_algorithms`: their files, table and figure.

`digits.jsonl` in this folder is output of that study. If only some algorithms are run, it supplies the rows of the others.
"""

import json
import math
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from experiments.comparison.stats.statistics import Stat

if TYPE_CHECKING:
    from matplotlib.figure import Figure

STEPS = 100  # a worker's budget of gradients
MODELS = 20  # a worker's budget of bytes, in multiples of the model size
BUDGETS = {"gradients": f"{STEPS} gradients", "bytes": f"bytes of {MODELS} models"}
_SYMBOLS = {
    "lr": "η",
    "momentum": "μ",
    "gamma": "γ",
    "theta": "θ",
    "pull": "τ",
    "outer": "outer η",
    "beta": "β",
    "rho": "ρ",
    "gossip_steps": "K",
}
_STYLES = {
    "none": ("*", "#000000"),
    "ring": ("o", "#0072B2"),
    "one-peer": ("s", "#D55E00"),
    "tree": ("^", "#009E73"),
    "CECA": ("D", "#CC79A7"),
}


class Score(NamedTuple):
    """An algorithm's result for one graph and budget: its tuned options, and each seed's metrics (None if the run failed)."""

    algorithm: str
    graph: str
    budget: str
    options: dict[str, Any]
    runs: list[dict[str, float] | None]

    def mean(self, key: str = "workers") -> float:
        """Return the mean of the metric `key` over the runs that finished, or NaN if none did."""
        values = [run[key] for run in self.runs if run]
        return sum(values) / len(values) if values else math.nan

    def cell(self) -> str:
        """Format the workers' accuracy as a table cell. Failed runs are counted, and are not part of the mean.

        >>> Score("DPSGD", "ring", "bytes", {}, [{"workers": 88.0}, None, {"workers": 92.0}]).cell()
        '90.0 ± 2.0 (1 of 3 failed)'
        """
        failed = self.runs.count(None)
        if failed == len(self.runs):
            return "failed"
        accuracy = Stat.over(run["workers"] for run in self.runs if run)
        return f"{accuracy} ({failed} of {len(self.runs)} failed)" if failed else str(accuracy)

    def settings(self) -> str:
        """Format the tuned options with the symbols that the papers use, such as η for the learning rate."""
        return ", ".join(v if isinstance(v, str) else f"{_SYMBOLS.get(k, k)} {v:g}" for k, v in self.options.items())


def load(data: str) -> list[Score]:
    """Load the stored scores for a data set. Only "digits" has any."""
    path = Path(__file__).with_name(f"{data}.jsonl")
    lines = path.read_text(encoding="utf-8").splitlines() if path.exists() else []
    return [Score(**json.loads(line)) for line in lines]


def save(scores: Sequence[Score], path: Path) -> None:
    """Write one score per line, in a fixed order."""
    path.write_text("".join(sorted(json.dumps(score._asdict()) + "\n" for score in scores)), encoding="utf-8")


def _ranked(scores: Sequence[Score]) -> list[Score]:
    """Return the scores under the gradient budget, best first."""
    at_gradients = [score for score in scores if score.budget == "gradients"]
    return sorted(at_gradients, key=lambda s: (-s.mean() if any(s.runs) else 0, s.algorithm, s.graph))


def table(scores: Sequence[Score]) -> str:
    """Format the scores as a Markdown table, with a row for each algorithm and graph."""
    at_bytes = {(score.algorithm, score.graph): score for score in scores if score.budget == "bytes"}
    rows = [["algorithm", "graph", BUDGETS["gradients"], "tuned", BUDGETS["bytes"], "gradients used", "tuned"]]
    rows.append(["---", "---", "---:", "---", "---:", "---:", "---"])
    for score in _ranked(scores):
        byte_score = at_bytes[score.algorithm, score.graph]
        byte_cells = [byte_score.cell(), f"{byte_score.mean('gradients'):.0f}", byte_score.settings()]
        rows.append([score.algorithm, score.graph, score.cell(), score.settings(), *byte_cells])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def figure(scores: Sequence[Score]) -> "Figure":
    """Plot each algorithm's accuracy, with a panel per budget. Filled markers are the workers, hollow ones the averaged model."""
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure

    names = list(dict.fromkeys(score.algorithm for score in _ranked(scores)))
    fig = Figure(figsize=(10, 1.2 + 0.22 * len(names)), layout="constrained")
    FigureCanvasAgg(fig)
    panels = fig.subplots(1, 2, sharey=True)
    for panel, (budget, title) in zip(panels, BUDGETS.items()):
        for graph, (marker, color) in _STYLES.items():
            shown = [score for score in scores if (score.graph, score.budget) == (graph, budget)]
            positions = [names.index(score.algorithm) for score in shown]
            panel.plot([s.mean("average") for s in shown], positions, marker, color=color, mfc="none", alpha=0.6)
            panel.plot(
                [s.mean() for s in shown],
                positions,
                marker,
                color=color,
                label=graph.replace("none", "no graph") if shown else None,
            )
        panel.set(title=f"{title} per worker", xlabel="accuracy, %", xlim=(0, 100))
        panel.set_yticks(range(len(names)), names)
        panel.grid(color="0.9")
        panel.set_axisbelow(True)
    panels[0].set_ylim(len(names), -1)
    title = "filled: mean accuracy of the workers; hollow: accuracy of the averaged model"
    fig.legend(*panels[0].get_legend_handles_labels(), loc="outside lower center", ncols=5, title=title)
    return fig
