"""The tables of the benchmark, made from its stored results."""

from functools import partial

from experiments.comparison.stats.statistics import subtract
from experiments.studies.benchmark.protocol import SCENARIOS
from experiments.studies.benchmark.results import format_results, load_results, rank_results
from tests.tables import table

HEADLINE = {
    "images_8": "WAN, 8 workers",
    "images_32": "WAN, 32 workers",
    "ring_16": "ring, 16 workers",
    "geant": "GÉANT, 37 workers",
}


def with_setups(name):
    """The command's table without the paired differences and the averaged model, which the page's summary covers."""
    text = format_results(SCENARIOS[name], load_results(name), costs=["megabytes"])
    rows = [line.split("|") for line in text.splitlines()]
    kept = [k for k, title in enumerate(rows[0]) if not title.startswith((" difference", " averaged model"))]
    return "\n".join("|".join(row[k] for k in kept) for row in rows)


def find_accuracies(name, averaged=False):
    standings = rank_results(SCENARIOS[name], load_results(name), averaged=averaged)
    assert all(standing.value.n == standing.value.of for standing in standings), "a run diverged"
    return {standing.name: standing.value for standing in standings}


def format_cell(name, entry):
    own = find_accuracies(name)[entry]
    return f"{own.mean:.1f} ± {own.error:.1f}"


def against(baseline, scenarios):
    entries = ["CHOCO-SGD", "D-PSGD", "AD-PSGD"]
    rows = []
    for name, title in scenarios.items():
        own = find_accuracies(name)
        leads = [subtract(own[entry], own[baseline]) for entry in entries]
        rows.append([title, baseline, *(f"{lead.mean:+.2f} ± {lead.error:.2f}" for lead in leads)])
    return rows


def against_sgd():
    rows = against("DiLoCo with SGD", HEADLINE)
    rows += against("all-reduce SGD", HEADLINE | {"straggler": "WAN, 8 workers, a straggler"})
    return table("network | baseline | CHOCO-SGD | D-PSGD | AD-PSGD", rows)


def briefly():
    entries = ["CHOCO-SGD", "D-PSGD", "AD-PSGD", "all-reduce SGD", "DiLoCo with SGD"]
    rows = [[entry, format_cell("images_8", entry), format_cell("ring_16", entry)] for entry in entries]
    return table("method | 8 workers, all linked | ring of 16", rows)


TABLES = {f"benchmark_{name}": partial(with_setups, name) for name in SCENARIOS}
TABLES["benchmark_brief"] = briefly
TABLES["benchmark_sgd"] = against_sgd
