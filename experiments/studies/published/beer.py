"""The BEER paper's training runs on a9a and MNIST. This group downloads the data, and runs only if you name it.

The expected values are read from the plots in the authors' notebook, `experiments/experiments.ipynb` in liboyue/beer (ebd11e0):
cell 10 for a9a and cell 30 for MNIST, counted from 0. They come from the second panel, but BEER on a9a from the fourth. A pixel
is 0.28 points on a9a and 0.15 on MNIST.

The tolerances were chosen after pilot runs on the seeds 0 to 2, and before any of `SEEDS` ran. The order of two methods is
checked if their published values differ by more than the tolerance. On a9a, D-PSGD and CHOCO-SGD end so close to the share of the
larger class, as the authors' runs do, that a run may warn of an accuracy at chance.

If one data set is unavailable, the command runs the other experiment and exits with an error. It records its runs in `runs/beer`,
and reuses the finished ones.
"""

import math
from collections.abc import Sequence
from functools import partial
from itertools import permutations
from pathlib import Path
from statistics import fmean
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from experiments.comparison.stats.statistics import spread
from experiments.config.options import make_config
from experiments.data.files.download import Source
from experiments.data.tasks.beer import A9A
from experiments.data.tasks.fashion import MNIST
from experiments.jobs import job
from experiments.record import records
from experiments.studies import find_place, run_once
from experiments.studies.published.claim import CODE, Claim

if TYPE_CHECKING:
    from matplotlib.figure import Figure

SOURCE = "BEER (Zhao et al. 2022)"
FOLDER = Path("runs/beer")
SEEDS = range(9000, 9005)
WINDOW = (1800, 2000)  # the rounds over which the accuracy is averaged, because single evaluations are noisy
METRIC = "eval/average/accuracy"
METHODS = {"dpsgd": "D-PSGD", "choco": "CHOCO-SGD", "exact_diffusion": "D²", "beer": "BEER"}


class Experiment(NamedTuple):
    """A study, its data, the authors' test accuracy in percent by algorithm, and the tolerance in points."""

    study: str
    data: Source
    published: dict[str, float]
    tolerance: float


EXPERIMENTS = (
    Experiment("beer_a9a", A9A, {"dpsgd": 77.2, "choco": 76.9, "exact_diffusion": 79.2, "beer": 79.1}, 0.4),
    Experiment("beer_mnist", MNIST, {"dpsgd": 89.4, "choco": 80.8, "exact_diffusion": 92.5, "beer": 90.4}, 1.5),
)


def train_curves(experiment: Experiment, algorithm: str) -> list[dict[int, float]]:
    """Return each seed's test accuracy in percent, by round. Runs that `FOLDER` already holds are reused."""
    shared = [f"study={experiment.study}", f"algorithm={algorithm}", "track=off", "progress=false"]
    place = find_place(FOLDER / experiment.study, algorithm, make_config([*shared, f"seed={SEEDS[0]}"]))
    curves = []
    for seed in SEEDS:
        folder = place / str(seed)
        run_once(folder, partial(_record_run, [*shared, f"seed={seed}"], folder))
        curves.append({row["round"]: 100 * row[METRIC] for row in records.read(folder).rows if METRIC in row})
    return curves


def _record_run(options: list[str], folder: Path) -> None:
    job.run(make_config(options), folder, overrides=options)


def measure_seeds(experiment: Experiment, algorithm: str) -> list[float]:
    """Return each seed's mean accuracy over the rounds of `WINDOW`, or NaN if the run diverged before their end."""
    first, last = WINDOW
    return [
        fmean(accuracy for step, accuracy in curve.items() if step >= first) if last in curve else math.nan
        for curve in train_curves(experiment, algorithm)
    ]


def measure(experiment: Experiment, algorithm: str) -> float:
    """Return the mean of `measure_seeds`, which is compared with the authors' value."""
    return fmean(measure_seeds(experiment, algorithm))


def list_claims(experiment: Experiment) -> list[Claim]:
    """Return a claim for each method, and one for the order of those methods that differ by more than the tolerance."""
    published = experiment.published
    title = experiment.data.title
    claim = partial(Claim, SOURCE, slow=True, origin=CODE)
    claims = [
        claim(
            f"{title}, {name}",
            "test accuracy, %",
            published[algorithm],
            partial(measure, experiment, algorithm),
            within=experiment.tolerance / published[algorithm],
            remark="read from a plot",
        )
        for algorithm, name in METHODS.items()
    ]
    pairs = [(a, b) for a, b in permutations(METHODS, 2) if published[a] - published[b] > experiment.tolerance]

    def count_ordered_pairs() -> int:
        ours = {algorithm: measure(experiment, algorithm) for algorithm in METHODS}
        return sum(ours[better] > ours[worse] for better, worse in pairs)

    return [*claims, claim(title, "pairs of methods in the authors' order", len(pairs), count_ordered_pairs)]


def fetch_data() -> tuple[list[Experiment], list[FileNotFoundError]]:
    """Find or download the data sets. Return the experiments that can run, and an error for each of the others."""
    available = []
    errors = []
    for experiment in EXPERIMENTS:
        try:
            experiment.data.get()
            available.append(experiment)
        except FileNotFoundError as error:
            errors.append(error)
    return available, errors


def format_table(experiments: Sequence[Experiment]) -> str:
    """Format a Markdown table of the authors' accuracies and ours, with 95 % intervals over the seeds. A miss is marked."""
    lines = [f"| test accuracy, % | {' | '.join(METHODS.values())} |", "|---|" + "---:|" * len(METHODS)]
    for experiment in experiments:
        theirs = [f"{experiment.data.title}, authors"]
        ours = [f"{experiment.data.title}, ours"]
        for algorithm in METHODS:
            (mean,), _, (upper,) = spread(np.array(measure_seeds(experiment, algorithm))[:, None], "t")
            agrees = abs(mean - experiment.published[algorithm]) <= experiment.tolerance
            theirs.append(f"{experiment.published[algorithm]:.1f}")
            ours.append(f"{mean:.2f} ± {upper - mean:.2f}" + ("" if agrees else " (miss)"))
        lines += [f"| {' | '.join(cells)} |" for cells in (theirs, ours)]
    return "\n".join(lines)


def draw(experiments: Sequence[Experiment]) -> "Figure":
    """Plot the mean and the range of the seeds' test accuracies against the rounds, and mark the authors' final values."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(3 + 3.5 * len(experiments), 4), layout="constrained")
    panels = figure.subplots(1, len(experiments), squeeze=False)[0]
    for axes, experiment in zip(panels, experiments):
        for (algorithm, name), colour in zip(METHODS.items(), ("#0072B2", "#D55E00", "#009E73", "#CC79A7")):
            curves = train_curves(experiment, algorithm)
            rounds = list(min(curves, key=len))
            values = np.array([[curve.get(step, math.nan) for step in rounds] for curve in curves])
            axes.plot(rounds, values.mean(0), color=colour, linewidth=1.2, label=name)
            axes.fill_between(rounds, values.min(0), values.max(0), color=colour, alpha=0.2, linewidth=0)
            axes.plot(1.04 * WINDOW[1], experiment.published[algorithm], "<", color=colour)
        axes.plot([], [], "<", color="0.4", label="authors' value")
        axes.axvspan(*WINDOW, color="0.93", zorder=0, label="rounds compared")
        # The axis leaves out the untrained model, which would make the methods look alike.
        low, high = min(experiment.published.values()), max(experiment.published.values())
        axes.set_ylim(low - 1.5 * (high - low), high + 0.4 * (high - low))
        axes.set(title=experiment.data.title, xlabel="round", ylabel="test accuracy of the averaged model, %")
        axes.spines[["top", "right"]].set_visible(False)
    figure.legend(*panels[0].get_legend_handles_labels(), loc="outside right center", frameon=False)
    return figure


def report(experiments: Sequence[Experiment]) -> None:
    """Print the table, and save the curves in `FOLDER`."""
    path = FOLDER / "beer.png"
    tolerances = ", ".join(f"{experiment.tolerance} points on {experiment.data.title}" for experiment in experiments)
    print(f"\n{format_table(experiments)}\n")
    print(f"The authors' values are read from plots in their notebook. Tolerance: {tolerances}.")
    print(f"Ours are means of {len(SEEDS)} seeds over rounds {WINDOW[0]} to {WINDOW[1]}, with 95 % intervals.")
    draw(experiments).savefig(path, dpi=150)
    print(f"figure: {path}")
