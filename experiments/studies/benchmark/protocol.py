"""The benchmark's scenarios and entries. The rest of the protocol is in conf/study/benchmark*.yaml.

Everything here is fixed before any reported seed runs. The starts come from pilot runs on other seeds, and from the papers.
"""

from collections.abc import Mapping
from typing import NamedTuple

from experiments.tuning import ranges

FIRST_TUNING_SEED, FIRST_REPORTED_SEED = 1000, 200


class Entry(NamedTuple):
    """A method.

    Attributes:
        options: of `gossip-sgd train`. Its search begins at their values.
        over: what is tuned, see `ranges.read`. The options take turns in this order.
    """

    name: str
    options: tuple[str, ...]
    over: Mapping[str, ranges.Values]


class Scenario(NamedTuple):
    """A task on a network, with its entries.

    Attributes:
        options: of `gossip-sgd train`, the same for all entries.
        metric: of the averaged model. It is tuned on the validation set, and reported on the test set.
        trials, tuning_seeds: the full-length trials of each entry, and the runs that each trial averages.
        seeds: how many are reported.
        parent: the scenario at whose tuned options the search begins.
        restart: options that replace those found in the parent.
        first: the options that have the first turns in a search, as they matter most here.
        finalists: only so many entries take part, those with the parent's best validation results.
        in_equal_time: entries with local steps take as many as fit into an `interval`, which is tuned in their place.
    """

    title: str
    options: str
    metric: str
    entries: Mapping[str, Entry]
    trials: int = 8
    tuning_seeds: int = 2
    seeds: int = 10
    parent: str | None = None
    restart: str = ""
    first: tuple[str, ...] = ()
    finalists: int | None = None
    in_equal_time: bool = False


def _entry(name: str, options: str, over: str) -> Entry:
    return Entry(name, tuple(options.split()), ranges.read(f"{{{over}}}"))


_RATE = "optimizer.lr: loguniform(0.002, 16)"
_MOMENTUM = "optimizer.momentum: [0.0, 0.5, 0.8, 0.9, 0.95]"
_ACCUMULATE = "accumulate: [1, 2, 3, 4, 6, 8, 12, 16]"
_STEPS = "local_steps: [1, 2, 3, 4, 6, 8, 12, 16, 24, 32]"
_OVERLAP = "overlap: [0, 1, 2, 3, 4, 6, 8, 12, 16]"
_OUTER_RATE = "algorithm.outer.lr: loguniform(0.1, 8)"
_OUTER_MOMENTUM = "algorithm.outer.momentum: [0.05, 0.2, 0.4, 0.6, 0.75, 0.85, 0.9, 0.95]"
_GAMMA = "algorithm.gamma: loguniform(0.1, 1.5)"
_BITS = "compressor.bits: [2, 3, 4]"
_GRAPH = "topology: [hypercube, ring, complete]"
_PEERS = "schedule.peers: [1, 2, 4, 6]"
LEARNING_RATE = ranges.read(f"{{{_RATE}}}")
INTERVALS = [0.025, 0.05, 0.1, 0.15, 0.2, 0.3]
FIRST_INTERVAL = "local_steps=1 interval=0.1 overlap=0"  # one step of the straggler

_ON_IMAGES = {
    "allreduce": _entry(
        "all-reduce", "algorithm=allreduce accumulate=2 optimizer.lr=0.16", f"{_RATE}, {_ACCUMULATE}, {_MOMENTUM}"
    ),
    "powersgd": _entry(
        "PowerSGD",
        "algorithm=powersgd algorithm.rank=4 accumulate=2 optimizer.lr=0.11",
        f"{_RATE}, {_ACCUMULATE}, {_MOMENTUM}, algorithm.rank: [1, 2, 4, 8, 16]",
    ),
    "diloco": _entry(
        "DiLoCo",
        "algorithm=diloco local_steps=6 overlap=2 compressor=nearest compressor.bits=4 optimizer.lr=0.11 "
        "optimizer.momentum=0.0 algorithm.outer.lr=1.5 algorithm.outer.momentum=0.85",
        f"{_OVERLAP}, {_STEPS}, {_RATE}, {_OUTER_RATE}, {_OUTER_MOMENTUM}, {_BITS}, {_MOMENTUM}, {_ACCUMULATE}",
    ),
    "sparseloco": _entry(
        "SparseLoCo",
        "algorithm=sparseloco algorithm.by=direct local_steps=4 overlap=1 optimizer.lr=0.2 optimizer.momentum=0.0 "
        "algorithm.outer.lr=1.0",
        f"{_OVERLAP}, {_STEPS}, {_RATE}, {_OUTER_RATE}, compressor.ratio: [0.0078125, 0.015625, 0.03125, 0.0625, 0.125], "
        f"{_MOMENTUM}, {_ACCUMULATE}",
    ),
    "dpsgd": _entry(
        "D-PSGD",
        "algorithm=dpsgd algorithm.message_dtype=bfloat16 schedule=one_peer_exponential topology=hypercube local_steps=2 "
        "overlap=2 optimizer.lr=0.08",
        f"{_OVERLAP}, {_STEPS}, {_RATE}, {_MOMENTUM}, {_ACCUMULATE}, schedule: [one_peer_exponential, static]",
    ),
    "adpsgd": _entry(
        "AD-PSGD",
        "algorithm=adpsgd algorithm.message_dtype=bfloat16 clock.wait=false topology=hypercube local_steps=2 "
        "optimizer.lr=0.08",
        f"{_STEPS}, {_RATE}, {_MOMENTUM}, {_GRAPH}, {_ACCUMULATE}, clock.wait: [false, true]",
    ),
    "choco": _entry(
        "CHOCO-SGD",
        "algorithm=choco compressor=block_sign algorithm.gamma=1.0 topology=hypercube overlap=1 optimizer.lr=0.16",
        f"{_OVERLAP}, {_STEPS}, {_RATE}, {_GAMMA}, {_MOMENTUM}, {_GRAPH}, compressor: [block_sign, nearest], {_BITS}, "
        f"{_ACCUMULATE}",
    ),
    "corrected_choco": _entry(
        "corrected CHOCO",
        "algorithm=corrected_choco compressor=nearest compressor.bits=3 algorithm.gamma=1.0 topology=hypercube overlap=0 "
        "optimizer.lr=0.06",
        f"{_OVERLAP}, {_STEPS}, {_RATE}, {_BITS}, {_GAMMA}, {_MOMENTUM}, {_GRAPH}, {_ACCUMULATE}",
    ),
}
_ON_LANGUAGE = {
    "allreduce": _entry("all-reduce", "algorithm=allreduce accumulate=2 optimizer.lr=0.032", f"{_RATE}, {_ACCUMULATE}"),
    "diloco": _entry(
        "DiLoCo",
        "algorithm=diloco local_steps=4 overlap=2 compressor=nearest compressor.bits=4 optimizer.lr=0.048 "
        "algorithm.outer.lr=0.7 algorithm.outer.momentum=0.6",
        f"{_OUTER_RATE}, {_RATE}, {_OVERLAP}, {_STEPS}, {_OUTER_MOMENTUM}",
    ),
    "choco": _entry(
        "CHOCO-SGD",
        "algorithm=choco compressor=block_sign algorithm.gamma=1.0 topology=hypercube overlap=1 optimizer.lr=0.048",
        f"{_RATE}, {_GAMMA}, {_OVERLAP}, {_STEPS}, {_GRAPH}",
    ),
    "gasloc": _entry(
        "GASLoC",
        "recipe=gasloc algorithm.message_dtype=bfloat16 local_steps=4 optimizer.lr=0.048 algorithm.outer.lr=0.8 "
        "algorithm.outer.momentum=0.4",
        f"{_RATE}, {_OUTER_MOMENTUM}, {_STEPS}, {_PEERS}",
    ),
    "spice": _entry(
        "SPICE",
        "algorithm=spice schedule=random_circle schedule.peers=4 algorithm.density=0.0625 local_steps=1 overlap=0 "
        "optimizer.lr=0.032",
        f"{_RATE}, algorithm.density: [0.015625, 0.03125, 0.0625, 0.125, 0.25], {_OVERLAP}, {_PEERS}, {_STEPS}",
    ),
}

_IMAGES, _LANGUAGE = "study=benchmark", "study=benchmark_language"
_PACE = ("overlap", "local_steps", "accumulate")
_MUON = "optimizer=muon_hidden optimizer.others.lr=0.016 optimizer.lr=2.0"


def _vary_images(title: str, options: str, first: tuple[str, ...]) -> Scenario:
    return Scenario(title, f"{_IMAGES} {options}", "accuracy", _ON_IMAGES, parent="images_8", first=first)


def _with_muon(parent: Scenario, name: str) -> Scenario:
    return parent._replace(
        title=f"{parent.title}, Muon", parent=name, restart=_MUON, first=("optimizer.lr",), finalists=2
    )


SCENARIOS = {
    "images_8": Scenario("8 workers", _IMAGES, "accuracy", _ON_IMAGES, trials=20),
    "images_32": _vary_images("32 workers", "n=32 batch=8", ("optimizer.lr", "local_steps", "accumulate")),
    "straggler": _vary_images("a straggler", "cost/work=slow", ("optimizer.lr", "interval", "overlap"))._replace(
        restart="accumulate=1", in_equal_time=True
    ),
    "short_step": _vary_images("a step of 4 ms", "cost.work.seconds=0.004 budget=simulated:3", _PACE),
    "long_step": _vary_images("a step of 25 ms", "cost.work.seconds=0.025 budget=simulated:18.75", _PACE),
    "language_8": Scenario("8 workers", _LANGUAGE, "loss", _ON_LANGUAGE, tuning_seeds=1, seeds=5),
    "language_32": Scenario("32 workers", f"{_LANGUAGE} n=32 batch=2", "loss", _ON_LANGUAGE, tuning_seeds=1, seeds=5),
}
SCENARIOS |= {f"{name}_muon": _with_muon(SCENARIOS[name], name) for name in ("language_8", "language_32")}
