"""The tables of the benchmark, made from its stored results, and a copy of the reproduced results for other pages."""

from functools import partial

from experiments.comparison.statistics import subtract
from experiments.studies.benchmark.protocol import SCENARIOS
from experiments.studies.benchmark.results import format_results, load_results, rank_results
from tests.results.tables import tables
from tests.tables import table

HEADLINE = {
    "images_8": "WAN, 8 workers",
    "images_32": "WAN, 32 workers",
    "ring_16": "ring, 16 workers",
    "geant": "GÉANT, 37 workers",
}
BEER_SECTION = "Training results of the BEER paper"


def in_full(name):
    return format_results(SCENARIOS[name], load_results(name), costs=["megabytes"])


def describe_setup(entry):
    """The optimizer and the messages of an entry, with each value that it has in a scenario of the headline."""
    setups = [result.setup for name in HEADLINE for result in load_results(name) if result.name == entry]
    optimizer, compression = (" or ".join(sorted({s[key] for s in setups})) for key in ("optimizer", "compression"))
    words = {"yes": "overlap", "no": "no overlap", "asynchronous": "asynchronous"}
    overlap = words.get(" ".join({s["overlap"] for s in setups}), "overlap as tuned")
    compression = compression.replace(" bits or", " or").replace("none", "no compression")
    return f"{optimizer}; {compression}; {overlap}"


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


def headline(entries):
    rows = [
        [title, describe_setup(entry), *(format_cell(name, entry) for name in HEADLINE)]
        for entry, title in entries.items()
    ]
    return table(" | ".join(["method", "setup", *HEADLINE.values()]), rows)


def copy_beer_table():
    head, *rows = tables("published")[BEER_SECTION]
    return table(" | ".join(head), rows)


TABLES = {f"benchmark_{name}": partial(in_full, name) for name in SCENARIOS}
TABLES["beer_accuracy"] = copy_beer_table
TABLES["benchmark_sgd"] = against_sgd
TABLES["benchmark_headline"] = partial(
    headline,
    {
        "DeMuon": "DeMuon (gossip)",
        "CHOCO-SGD": "CHOCO-SGD (gossip)",
        "D-PSGD": "D-PSGD (gossip)",
        "AD-PSGD": "AD-PSGD (gossip)",
        "compressed all-reduce": "compressed all-reduce",
        "DiLoCo": "DiLoCo",
        "all-reduce": "all-reduce",
        "DiLoCo with SGD": "DiLoCo with SGD",
        "all-reduce SGD": "all-reduce SGD",
        "ceiling": "all-reduce with free messages",
    },
)
