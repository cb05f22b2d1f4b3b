"""The benchmark's scenarios. Its methods are in entries.py, and the rest of the protocol is in conf/study/benchmark*.yaml.

The searches use no reported seed. But the three ways to deal with a straggler were chosen with knowledge of those seeds, and so
was DiLoCo's setting on the rings of 32 and 64; see "Limits" in docs/results/benchmark.md.

Three costs are left out, for all entries alike: the processor time of compression, that of Muon, and, but for the scenario
`calibrated`, the handshake and the processor time of a message. There AD-PSGD pays for a handshake that real workers do not need.
"""

import math
from collections.abc import Mapping
from typing import NamedTuple

from experiments.studies.benchmark import entries
from experiments.studies.benchmark.entries import Entry

FIRST_TUNING_SEED = 1000
FIRST_REPORTED_SEED = 600
INTERVALS = [0.025, 0.05, 0.1, 0.15, 0.2, 0.3]
FRESH_SEED = 4000  # for scenarios that were designed after the results from FIRST_REPORTED_SEED on were known
FINALISTS_SEED = 8000  # for scenarios that were designed after the results from FRESH_SEED on were known
FINAL_AVERAGES = [False, "timed"]  # not True, which would average the models at no cost in time
FIRST_INTERVAL = "local_steps=1 interval=0.1 overlap=0"  # one step of the straggler
WAITING = "local_steps=1 overlap=1"  # one step of the straggler hides any exchange


class Scenario(NamedTuple):
    """One setting of the benchmark: a task, a network, the competing methods and how they are tuned.

    Attributes:
        options: overrides for `gossip-sgd train` that all entries share. The ceiling drops the network and the straggler.
        metric: "accuracy" or "loss". It is tuned on the validation set, and reported on the test set.
        trials: the number of full-length tuning trials for each entry.
        tuning_seeds: the number of runs that each trial averages.
        seeds: the number of reported runs.
        parent: the scenario from whose tuned options, including the optimizer, the search starts.
        restart: overrides that replace the parent's tuned options for all entries.
        first: the options that the search varies first, because they matter most here.
        finalists: if set, only this number of entries and the ceiling run. The parent's validation results select them.
        in_equal_time: whether entries with local steps have three starts. In two they take as many steps as fit into an
            `interval`, without overlap and with it. In the third they wait for the slowest worker. These need different
            learning rates, so each start has its own search, with a third of the trials.
        further: entries that run only if `only=` names them.
        paces: like `restart`, but by entry. Most set the number of steps that fit into one exchange on this network.
        fixed: the options that are not tuned here.
        first_seed: the seed of the first reported run.
        second_paces: by entry, the options in which a second start differs from the first.
        tunes_workers: whether to tune for the workers' own models instead of the averaged model. The search then also decides
            whether a run ends with a timed average.
        prior_trials: by entry, the trials that were spent elsewhere to find its start. They count towards `trials`.
    """

    title: str
    options: str
    metric: str
    entries: Mapping[str, Entry]
    trials: int = 6
    tuning_seeds: int = 1
    seeds: int = 10
    parent: str | None = None
    restart: str = ""
    first: tuple[str, ...] = ()
    finalists: int | None = None
    in_equal_time: bool = False
    further: Mapping[str, Entry] = {}
    paces: Mapping[str, str] = {}
    fixed: tuple[str, ...] = ()
    first_seed: int = FIRST_REPORTED_SEED
    second_paces: Mapping[str, str] = {}
    tunes_workers: bool = False
    prior_trials: Mapping[str, int] = {}


_RATES = (entries.OUTER_MUON_RATE, "optimizer.lr")
_DECAYS = (entries.OUTER_MUON_DECAY, entries.MUON_DECAY)
_PACE = ("overlap", "local_steps", "accumulate")
_IMAGES = Scenario(
    "8 workers", "study=benchmark", "accuracy", entries.ON_IMAGES, trials=12, further=entries.FURTHER_ON_IMAGES
)


def _vary_images(title: str, options: str, first: tuple[str, ...] = _RATES) -> Scenario:
    return _IMAGES._replace(
        title=title, options=f"{_IMAGES.options} {options}", trials=6, parent="images_8", first=first
    )


def _on_routed_network(title: str, options: str, topology: str, paces: Mapping[str, str]) -> Scenario:
    """Return an image scenario whose messages share the links of `topology`, which is also every entry's gossip graph."""
    scenario = _vary_images(title, f"cost=routed cost.links.topology={topology} {options}")
    return scenario._replace(
        restart=f"topology={topology} schedule=static", fixed=("topology", "schedule"), paces=paces
    )


def _on_larger_ring(n: int, steps: int, momentum: float, choco_rate: float) -> Scenario:
    """Return the scenario for a ring of `n` workers, on which a compressed all-reduce takes `steps` gradient steps.

    Each baseline starts once with `steps` steps per round, and once with a quarter of them. They have fewer rounds than on the
    ring of 16, so their Muon starts with a smaller `momentum`. CHOCO-SGD has smaller batches, so it starts with a smaller rate.
    """
    paces = {
        "compressed_allreduce": f"accumulate={steps} optimizer.matrices.momentum={momentum}",
        "diloco": f"local_steps={steps} overlap={steps} algorithm.outer.optimizer.matrices.momentum={momentum}",
        "choco": f"optimizer.lr={choco_rate}",
    }
    quarter = 2 * math.ceil(steps / 8)  # an even number, as in the lists that are searched
    second_paces = {
        "compressed_allreduce": f"accumulate={quarter} overlap=0",
        "diloco": f"local_steps={quarter} overlap={quarter}",
    }
    scenario = _on_routed_network(f"a ring of {n}", f"n={n} batch={256 // n} cost.links.latency=0.01", "ring", paces)
    return scenario._replace(
        entries=_select_leaders(scenario), parent="ring_16", trials=10, first_seed=FRESH_SEED, second_paces=second_paces
    )


def _select_leaders(scenario: Scenario) -> dict[str, Entry]:
    """Select the two best gossip methods, the two best baselines and the ceiling."""
    keys = ("demuon", "choco", "diloco", "compressed_allreduce", entries.CEILING)
    return {key: scenario.entries[key] for key in keys}


def _retune_ring(parent_name: str, diloco_start: str, prior_trials: int) -> Scenario:
    """Return the scenario that tunes DeMuon and DiLoCo further on a larger ring, for the workers' own models.

    DiLoCo starts from `diloco_start`, the best of `prior_trials` pilot runs, and gets 14 trials. DeMuon gets the sum of both.
    """
    parent = SCENARIOS[parent_name]
    return parent._replace(
        title=f"{parent.title}, tuned further",
        entries={key: entries.RING_FINALISTS[key] for key in ("demuon", "diloco")},
        further={},
        parent=parent_name,
        paces={"diloco": diloco_start},
        second_paces={},
        first=("final_average", *_DECAYS, *_RATES),
        trials=14 + prior_trials,
        prior_trials={"diloco": prior_trials},
        tunes_workers=True,
        first_seed=FINALISTS_SEED,
    )


def _with_conv_net(parent_name: str) -> Scenario:
    """Return the scenario that trains a conv net on the parent's ring. Muon also updates the convolution kernels."""
    parent = SCENARIOS[parent_name]
    return parent._replace(
        title=f"{parent.title}, conv net",
        options=f"{parent.options} task/model=cnn ~task.model.hidden",
        entries=entries.RING_FINALISTS,
        further={},
        parent=parent_name,
        paces={
            "demuon": "optimizer.kernels=true",
            "diloco": "+algorithm.outer.optimizer.kernels=true",
            entries.CEILING: "optimizer.kernels=true",
        },
        first=(*_RATES, *_DECAYS, "final_average"),
        trials=10,
        seeds=5,
        tunes_workers=True,
        first_seed=FINALISTS_SEED,
    )


def _with_diloco_sgd(scenario: Scenario) -> Scenario:
    """Return the scenario with DiLoCo on SGD alone among its entries.

    Where DiLoCo has a pace, this entry takes it too, and has a second start with a short overlap, whose averages are less stale.
    """
    key = "diloco_sgd"
    if "diloco" in scenario.paces:
        scenario = scenario._replace(
            paces={**scenario.paces, key: scenario.paces["diloco"]}, second_paces={key: "overlap=2"}
        )
    further = {other: entry for other, entry in scenario.further.items() if other != key}
    return scenario._replace(entries={**scenario.entries, key: scenario.further[key]}, further=further)


def _on_language(title: str, options: str) -> Scenario:
    options = f"study=benchmark_language {options}".strip()
    return Scenario(title, options, "loss", entries.ON_LANGUAGE, seeds=5, further=entries.FURTHER_ON_LANGUAGE)


def _with_muon(parent: Scenario, name: str) -> Scenario:
    restart = "optimizer=muon_batched optimizer.others.lr=0.016 optimizer.lr=2.0"
    title = f"{parent.title}, Muon"
    return parent._replace(title=title, parent=name, restart=restart, first=("optimizer.lr",), finalists=2)


SCENARIOS = {
    "images_8": _IMAGES,
    "images_32": _vary_images("32 workers", "n=32 batch=8")._replace(
        paces={
            "compressed_allreduce": "accumulate=3",
            "choco": "topology=hypercube",
            "demuon": "compressor.bits=3 accumulate=3",
        }
    ),
    "ring_16": _on_routed_network(
        "a ring of 16",
        "n=16 batch=16 cost.links.latency=0.01",
        "ring",
        {
            "allreduce": "accumulate=12",
            "allreduce_sgd": "accumulate=12",
            "compressed_allreduce": "accumulate=10",
            "diloco": "local_steps=10 overlap=10",
        },
    )._replace(trials=12),
    "ring_32": _on_larger_ring(32, steps=20, momentum=0.6, choco_rate=0.05),
    "ring_64": _on_larger_ring(64, steps=40, momentum=0.3, choco_rate=0.03),
    "geant": _on_routed_network(
        "GÉANT",
        "n=37 batch=7",
        "geant",
        {
            "allreduce": "accumulate=8",
            "allreduce_sgd": "accumulate=8",
            "compressed_allreduce": "accumulate=6",
            "diloco": "local_steps=6 overlap=6",
        },
    ),
    # `gossip-sgd calibrate n=2` finds gloo's handshake, and 0.11 ms a message: the median of five runs on 2 cores of a Xeon.
    "calibrated": _vary_images("gloo's costs", "cost.links.handshake=true cost.links.per_message=1e-4")._replace(
        entries={key: entry for key, entry in entries.ON_IMAGES.items() if key != "allreduce_sgd"},
        further={**entries.FURTHER_ON_IMAGES, "allreduce_sgd": entries.ON_IMAGES["allreduce_sgd"]},
        paces={
            "allreduce": "accumulate=5",
            "allreduce_sgd": "accumulate=5",
            "compressed_allreduce": "accumulate=5",
            "diloco": "local_steps=5 overlap=5",
            "dpsgd": "local_steps=3 overlap=3",
            "choco": "local_steps=2 overlap=2",
            "demuon": "accumulate=3",
        },
    ),
    "language_8": _on_language("8 workers", ""),
    "language_32": _on_language("32 workers", "n=32 batch=2"),
    "straggler": _vary_images("a straggler", "cost/work=slow", (*_RATES, "interval", "overlap"))._replace(
        restart="accumulate=1", in_equal_time=True, trials=18
    ),
    "short_step": _vary_images("a step of 4 ms", "cost.work.seconds=0.004 budget=simulated:3", _PACE),
    "long_step": _vary_images("a step of 25 ms", "cost.work.seconds=0.025 budget=simulated:18.75", _PACE),
}
SCENARIOS |= {f"{name}_muon": _with_muon(SCENARIOS[name], name) for name in ("language_8", "language_32")}
SCENARIOS["ring_16_cnn"] = _with_conv_net("ring_16")
SCENARIOS["ring_32_retuned"] = _retune_ring("ring_32", f"{entries.OUTER_MUON_DECAY}=0.15", prior_trials=3)
SCENARIOS["ring_64_retuned"] = _retune_ring(
    "ring_64", f"{entries.OUTER_MUON_DECAY}=0.15 local_steps=50 optimizer.lr=0.06", prior_trials=11
)
SCENARIOS |= {name: _with_diloco_sgd(SCENARIOS[name]) for name in ("images_8", "images_32", "ring_16", "geant")}
