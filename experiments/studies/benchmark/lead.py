"""Shows how far the best gossip method is ahead of the best baseline, against the time that an all-reduce takes.

python -m experiments.studies.benchmark.lead [out=FILE]

The command prints a row and draws a point for each network in the benchmark's stored results. It simulates one round on each
network to time the all-reduce, so it needs the data sets. The figure is written to runs/benchmark/lead.png, or to FILE.
"""

import warnings
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from experiments.comparison.stats.statistics import subtract
from experiments.comparison.tables.standings import rank_entries
from experiments.config.options import make_config, split_options
from experiments.runners.building import build
from experiments.runners.trainer import train
from experiments.studies import command
from experiments.studies.benchmark.entries import CEILING
from experiments.studies.benchmark.protocol import SCENARIOS, Scenario
from experiments.studies.benchmark.results import Result, load_results, rank_results

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

# scenario → its name in the figure. The straggler is left out, as it changes the steps and not the network.
NETWORKS = {
    "images_8": "WAN of 8",
    "images_32": "WAN of 32",
    "calibrated": "WAN, gloo",
    "geant": "GÉANT",
    "ring_16": "ring of 16",
    "ring_16_cnn": "ring of 16, conv net",
    "ring_32": "ring of 32",
    "ring_64": "ring of 64",
    "language_32": "WAN of 32, language",
}
# On these networks, the best gossip method and the best baseline were tuned further in another scenario.
_RETUNED = {"ring_32": "ring_32_retuned", "ring_64": "ring_64_retuned"}
# The points at which that tuning made the gossip method end with a timed all-reduce.
_FINAL_ALL_REDUCE = {NETWORKS[name] for name in _RETUNED}
ONE_ALL_REDUCE = (
    "algorithm=compressed_allreduce compressor=nearest compressor.bits=4 budget=null epochs=null tokens=null rounds=1 "
    "task.test_samples=64 progress=false"
)


class Lead(NamedTuple):
    """How far the best gossip method is ahead of the best baseline. A baseline averages over all workers.

    Attributes:
        gossip, baseline: their names.
        mean: in points of accuracy or in nats of loss, paired by seed. It is positive if gossip is better.
        error: half of its 95 % interval.
    """

    gossip: str
    baseline: str
    mean: float
    error: float


class Point(NamedTuple):
    """One network in the figure: the time of an all-reduce in gradient `steps`, and the lead of gossip."""

    label: str
    metric: str
    steps: float
    lead: Lead


def find_lead(scenario: Scenario, results: Sequence[Result], *, averaged: bool = False) -> Lead:
    """Compute the lead of gossip, for the workers' own models or for the `averaged` model. The ceiling is ignored."""
    averages_all = {each.name: (each.setup or {})["graph"] == "all" for each in results if each.key != CEILING}
    standings = rank_results(scenario, results, averaged=averaged)
    ranked = [standing for standing in standings if standing.name in averages_all]
    gossip = next(standing for standing in ranked if not averages_all[standing.name])
    baseline = next(standing for standing in ranked if averages_all[standing.name])
    difference = subtract(gossip.value, baseline.value)
    sign = 1 if scenario.metric == "accuracy" else -1
    return Lead(gossip.name, baseline.name, sign * difference.mean, difference.error)


def time_all_reduce(scenario: Scenario) -> float:
    """Return the simulated time of the fastest all-reduce of a 4-bit model, in gradient steps."""
    config = make_config([*scenario.options.split(), *ONE_ALL_REDUCE.split()])
    rows: list[dict[str, Any]] = []
    with warnings.catch_warnings(action="ignore"):  # advice on training does not concern a single round
        train(config, build(config), rows.append)
    seconds = max(row.get("simulated", 0.0) for row in rows)
    cost = config["cost"]
    assert cost is not None
    return seconds / cost["work"]["seconds"] - 1


def _find_stored_lead(network: str, *, averaged: bool = False) -> Lead:
    name = _RETUNED.get(network, network)
    return find_lead(SCENARIOS[name], load_results(name), averaged=averaged)


def find_smallest_lead(network: str) -> Lead:
    """Return the lead of the workers' own models over the best known baseline, which may have other options than tuning chose."""
    tuned = _find_stored_lead(network)
    alternatives = find_leads_over_alternatives(network) if network in _RETUNED else []
    return min([tuned, *alternatives], key=lambda lead: lead.mean)._replace(baseline=tuned.baseline)


def find_point(name: str) -> Point:
    """Compute the figure's point for one of the `NETWORKS`."""
    scenario = SCENARIOS[name]
    return Point(NETWORKS[name], scenario.metric, time_all_reduce(scenario), find_smallest_lead(name))


def find_averaged_leads() -> dict[str, Lead]:
    """Return the lead of the averaged model on each of the `NETWORKS`, by the label of its point."""
    return {label: _find_stored_lead(name, averaged=True) for name, label in NETWORKS.items()}


def find_leads_over_alternatives(network: str) -> list[Lead]:
    """Return DeMuon's lead over each other stored setting of DiLoCo on `ring_32` or `ring_64`, the smallest lead first."""
    metric = "eval/mean/accuracy"
    (demuon,) = (result for result in load_results(_RETUNED[network]) if result.key == "demuon")
    results = [demuon, *load_results(f"{network}_alternatives")]
    scores = {result.name: {metric: result.scores[metric]} for result in results}
    accuracies = {standing.name: standing.value for standing in rank_entries(scores, metric, scale=100)}
    demuon_accuracy = accuracies.pop(demuon.name)
    leads = []
    for name, accuracy in accuracies.items():
        difference = subtract(demuon_accuracy, accuracy)
        leads.append(Lead(demuon.name, name, difference.mean, difference.error))
    return leads


def format_points(points: Sequence[Point], averaged: Mapping[str, Lead] = {}) -> str:
    """Tabulate in Markdown how far the best gossip method is ahead of the best baseline on each network.

    `averaged` maps a point's label to that margin for the averaged model.
    """
    lines = [
        "| network | steps per all-reduce | best gossip method | best baseline | lead of gossip | lead of the averaged model |",
        "|---|---:|---|---|---:|---:|",
    ]
    for label, metric, steps, lead in points:
        leads = f"{_format_lead(lead, metric)} | {_format_lead(averaged.get(label), metric)}"
        method = f"{lead.gossip}, final all-reduce" if label in _FINAL_ALL_REDUCE else lead.gossip
        lines.append(f"| {label} | {steps:.1f} | {method} | {lead.baseline} | {leads} |")
    return "\n".join(lines)


def _format_lead(lead: Lead | None, metric: str) -> str:
    if lead is None:
        return "–"
    if metric == "accuracy":
        return f"{lead.mean:+.2f} ± {lead.error:.2f} points"
    return f"{lead.mean:+.3f} ± {lead.error:.3f} nats"


def draw(points: Sequence[Point], averaged: Mapping[str, Lead] = {}, *, retuned: Mapping[str, Lead] = {}) -> "Figure":
    """Plot the lead of gossip against the time of an all-reduce, with one panel for accuracy and one for loss.

    `averaged` and `retuned` map a point's label to the lead of the averaged model, and to that over DiLoCo's best known options.
    """
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7.5, 5.2), layout="constrained")
    images, language = figure.subplots(2, sharex=True, height_ratios=(5, 2))
    _draw_panel(images, [point for point in points if point.metric == "accuracy"], averaged, retuned, "o", "#0072B2")
    _draw_panel(language, [point for point in points if point.metric == "loss"], averaged, retuned, "s", "#D55E00")
    images.legend(loc="upper left", frameon=False, fontsize=9)
    images.set_title("Skewed Fashion-MNIST, with an MLP unless noted", loc="left", fontsize=10)
    images.set_ylabel("lead, points of accuracy")
    language.set_title("Transformer on Shakespeare", loc="left", fontsize=10)
    language.set_ylabel("lead, nats")
    ticks = [2, 5, 10, 20, 40]
    language.set(xscale="log", xlim=(1.6, 64), xlabel="time of one all-reduce, in gradient steps")
    language.set_xticks(ticks, list(map(str, ticks)))
    language.minorticks_off()
    figure.suptitle("Lead of the best gossip method over the best known baseline, with 95 % intervals", fontsize=11)
    return figure


def _draw_panel(
    axes: "Axes",
    points: Sequence[Point],
    averaged: Mapping[str, Lead],
    retuned: Mapping[str, Lead],
    marker: str,
    colour: str,
) -> None:
    def draw_leads(leads: Sequence[tuple[float, Lead]], label: str, **style: Any) -> None:
        steps = [position for position, _ in leads]
        means = [lead.mean for _, lead in leads]
        errors = [lead.error for _, lead in leads]
        axes.errorbar(steps, means, errors, fmt=marker, capsize=3, label=label, **style)

    draw_leads([(point.steps, point.lead) for point in points], "the workers' own models", color=colour)
    beside = [(1.06 * point.steps, averaged[point.label]) for point in points if point.label in averaged]
    if beside:
        draw_leads(beside, "the averaged model", color="0.6", markerfacecolor="white")
    smallest = [(point.steps / 1.06, retuned[point.label]) for point in points if point.label in retuned]
    if smallest:
        draw_leads(smallest, "own models, against DiLoCo's\nbest known options", color="#E69F00")
    for label, _, steps, lead in points:
        if label == NETWORKS["ring_16"]:  # the conv net's point is above this one
            axes.annotate(label, (steps / 1.05, lead.mean - lead.error / 2), ha="right", va="center", fontsize=9)
            continue
        side, edge = (1, "bottom") if lead.mean > 0 else (-1, "top")  # away from the line at zero
        text = label.removesuffix(", language").replace(", ", ",\n")  # the panel's title names the model
        if label in _FINAL_ALL_REDUCE:
            text += ",\nfinal all-reduce"
        end = (steps, lead.mean + side * lead.error)
        axes.annotate(text, end, xytext=(0, 4 * side), textcoords="offset points", ha="center", va=edge, fontsize=9)
    reach = max(abs(point.lead.mean) + 4 * point.lead.error for point in points)
    axes.set_ylim(-reach, reach)
    axes.axhline(0, color="black", linewidth=0.8)
    axes.axhspan(-reach, 0, color="0.95", zorder=0)
    for text, y, side in (("gossip is better", 0.97, "top"), ("a baseline is better", 0.03, "bottom")):
        axes.text(0.99, y, text, transform=axes.transAxes, ha="right", va=side, color="0.4", fontsize=9)
    axes.spines[["top", "right"]].set_visible(False)


def main(words: list[str]) -> None:
    """Print the table and write the figure."""
    given, others = split_options(words, {"out": "runs/benchmark/lead.png"})
    if others:
        raise ValueError(f"Unknown option {others[0]}. This command plots stored results, and accepts only out=FILE.")
    points = [find_point(name) for name in NETWORKS]
    # After a final all-reduce, the workers' own models are the averaged model.
    averaged = {label: lead for label, lead in find_averaged_leads().items() if label not in _FINAL_ALL_REDUCE}
    print(format_points(points, averaged))
    path = Path(given["out"])
    path.parent.mkdir(parents=True, exist_ok=True)
    draw(points, averaged).savefig(path, dpi=150)
    print(f"figure: {path}")


if __name__ == "__main__":
    command(main)
