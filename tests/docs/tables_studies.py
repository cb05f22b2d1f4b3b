"""The tables of the benchmark, made from its stored results."""

from functools import partial

from experiments.studies.benchmark.protocol import SCENARIOS
from experiments.studies.benchmark.results import format_results, load_results, rank_results
from tests.tables import table

HEADLINE = {
    "images_8": "WAN, 8 workers",
    "images_32": "WAN, 32 workers",
    "ring_16": "ring, 16 workers",
    "geant": "GÉANT, 37 workers",
}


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


def format_cell(name, entry):
    """The accuracy of the workers' own models, and that of the averaged model if it differs by 0.1 points or more."""
    own, averaged = (
        {s.name: s.value for s in rank_results(SCENARIOS[name], load_results(name), averaged=averaged)}[entry]
        for averaged in (False, True)
    )
    assert own.n == own.of, "a run diverged"
    cell = f"{own.mean:.1f} ± {own.error:.1f}"
    return cell if abs(averaged.mean - own.mean) < 0.1 else f"{cell} ({averaged.mean:.1f})"


def headline(entries):
    rows = [
        [title, describe_setup(entry), *(format_cell(name, entry) for name in HEADLINE)]
        for entry, title in entries.items()
    ]
    return table(" | ".join(["method", "setup", *HEADLINE.values()]), rows)


TABLES = {f"benchmark_{name}": partial(in_full, name) for name in SCENARIOS}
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
        "ceiling": "all-reduce with free messages",
    },
)
