"""The simulated results of the README and the manual, each with the code that computes it anew.

The scores that the benchmark stores have rows too, because its command prints them beside new results.
`.ci/run` reruns the quick rows, and `make verify` all. A row that needs a data set skips without it.
"""

import math
import re
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

import pytest

import gossip
from experiments.config.options import make_config
from experiments.jobs import job
from experiments.record import records
from experiments.studies import (
    SEEDS,
    attacks,
    compression_choice,
    planning_slowdown,
    topologies,
    worker_killed,
)
from experiments.studies.benchmark import lead
from experiments.studies.benchmark.protocol import SCENARIOS
from experiments.studies.benchmark.results import load_results
from experiments.studies.benchmark.running import list_shared_options
from experiments.studies.published import beer, choco
from experiments.studies.published.claim import checked
from tests.results import founding
from tests.results.tables import printed_cells, printed_row
from tests.results.training import last_row

BEER_SECTION = "Training results of the BEER paper"
PLANNER_SECTION = "Accuracy of the planner"
AVERAGE, MEAN = "eval/average/accuracy", "eval/mean/accuracy"
# Another processor adds in another order, and training in float32 amplifies that.
EXACT = {"rel": 0.01}


class Row(NamedTuple):
    """A row of a table. `compute` returns {column: (value, keywords of pytest.approx)}.

    The expected values are those that the page prints, or `stored()` for a stored score and for a cell with several numbers.
    """

    page: str
    section: str
    label: str
    compute: Callable[[], dict[str, tuple[float, dict]]]
    quick: bool = False
    data: str = ""
    stored: Callable[[], dict[str, float]] | None = None

    def expected(self):
        return self.stored() if self.stored else printed_row(self.page, self.section, self.label)


def mean_of(key, rows):
    return fmean(row[key] for row in rows)


def ends(command, seeds=SEEDS):
    return [last_row(f"{command} seed={seed}") for seed in seeds]


# -- robustness.md -------------------------------------------------------------------------------------------------------


def under_attack(graph, rule, names):
    topology, attackers = (attacks.RING, attacks.FEW) if graph == "ring" else (attacks.REGULAR, attacks.MANY)
    algorithm = attacks.methods(attacks.most(topology, attackers))[rule]
    if (graph, rule) == ("ring", "mean"):
        algorithm = gossip.DPSGD(attacks.SGD)
    found = {}
    for name in names:
        attack = attacks.ATTACKS[name] and attacks.ATTACKS[name](attackers)
        value = attacks.accuracy(f"{graph}, {rule}, {name}", algorithm, topology, attack)
        tolerance = {"abs": 1.0 if value > 85 else 5.0, "nan_ok": True}
        if value < attacks.COLLAPSED:  # the page gives only this bound
            value, tolerance = attacks.COLLAPSED, {"abs": 0}
        found[name.replace("nobody", "no attack")] = value, tolerance
    return found


def after_a_kill(way):
    found = {}
    for data, split in worker_killed.DATA.items():
        command = " ".join(["study=worker_killed", *split, *worker_killed.runs(200)[way]])
        if "clock=live" not in command:
            found[data] = 100 * mean_of(MEAN, ends(command, worker_killed.SEEDS)), {"abs": 0.5}
        elif data == "IID data":  # in real time, the result on skewed data depends on the machine's load
            job.run(make_config(command.split()), Path("live"))
            found[data] = 100 * records.read(Path("live")).rows[-1][MEAN], {"abs": 3.0}
    return found


def of_robustness():
    rules = [("ring", "mean"), ("ring", "ClippedGossip")]
    rules += [("regular", rule) for rule in ("mean", "gts", "trimmed mean", "krum", "nearest", "ClippedGossip")]
    for graph, rule in rules:
        compute = partial(under_attack, graph, rule, attacks.ATTACKS)
        yield Row("robustness", "Attacks", f"{graph}, {rule}", compute, (graph, rule) == ("ring", "mean"))
    for way in ("no failure", "killed", "killed, restarted later", "killed, live clock"):
        yield Row(
            "robustness", "A killed worker", way, partial(after_a_kill, way), way in ("killed", "killed, live clock")
        )


# -- compressors.md and planning.md ------------------------------------------------------------------------------------


def with_compressors(case, names):
    study = compression_choice
    gammas = printed_row("compressors", "Compressors", "γ")
    printed = printed_row("compressors", "Compressors", ", ".join(case[:2]))

    def accuracy(setting):
        return fmean(study.train(case, setting, printed["η"], seed)["accuracy"] for seed in SEEDS)

    exact = accuracy(study.EXACT)
    found = {"D-PSGD": (exact, {"abs": 2.0})}
    for name in names:
        if not math.isnan(printed[name]):  # rounding decides the result of an unstable setting
            difference = accuracy(study.METHODS[name][0]._replace(gamma=gammas[name])) - exact
            is_erratic = name.startswith(("signs", "top 3"))  # the page gives both spreads
            found[name] = difference, {"abs": 5.0 if is_erratic else 2.5}
    return found


def on_graph(graph):
    lr = printed_row("compressors", "Graphs", graph)["η"]
    rows = [topologies.trained(graph, lr, seed, None) for seed in SEEDS]
    return {
        "mean accuracy": (mean_of(MEAN, rows), {"abs": 0.015}),
        "accuracy of the averaged model": (mean_of(AVERAGE, rows), {"abs": 0.01}),
    }


def slowdown(label, seed):
    setting, run = planning_slowdown.REPEATED["D-PSGD, ring of 8"]
    setting = setting._replace(seed=seed)
    spread = float(printed_cells("planning", PLANNER_SECTION, label)["measured"].partition("±")[2])
    return {
        "measured": (planning_slowdown.measured(setting, run), {"abs": spread}),
        "predicted": (planning_slowdown.predicted(setting, run), {"abs": 0.1}),
    }


def of_fashion():
    compressed = [name for name in compression_choice.METHODS if name != "D-PSGD"]
    for model in compression_choice.MODELS:
        for optimizer in compression_choice.OPTIMIZERS:
            case = compression_choice.Case(model, optimizer)
            row = partial(Row, "compressors", "Compressors", f"{model}, {optimizer}", data="fashion")
            yield row(partial(with_compressors, case, compressed))
            if case[:2] == ("MLP", "momentum"):
                yield row(partial(with_compressors, case, ["2 bits"]), quick=True)
    for graph in topologies.GRAPHS:
        yield Row("compressors", "Graphs", graph, partial(on_graph, graph), graph == "ring", "fashion")
    for label, seed in (("the fastest", 0), ("the slowest", 4)):
        yield Row("planning", PLANNER_SECTION, label, partial(slowdown, label, seed), True, "fashion")


# -- benchmark.md ------------------------------------------------------------------------------------------------------


def in_benchmark(scenario, result):
    """The first seed of an entry."""
    options = [*list_shared_options(scenario, result.key, ()), *result.options, f"seed={scenario.first_seed}"]
    row = last_row(" ".join(options))
    metric = f"eval/average/{scenario.metric}"
    tolerance = {"abs": 0.015 if scenario.metric == "accuracy" else 0.03}
    return {
        metric: (row[metric], tolerance),
        "simulated": (row["simulated"], EXACT),
        "megabytes": (row["megabytes"], EXACT),
    }


def in_figure(name):
    point = lead.find_point(name)
    rounding = 0.0051 if point.metric == "accuracy" else 0.00051
    return {"steps": (point.steps, {"abs": 0.06}), "lead of gossip": (point.lead.mean, {"abs": rounding})}


def of_benchmark():
    for name, label in lead.NETWORKS.items():
        data = "fashion" if SCENARIOS[name].metric == "accuracy" else "shakespeare"
        yield Row("benchmark", "Summary", label, partial(in_figure, name), name in ("ring_64", "geant"), data)
    for name, scenario in SCENARIOS.items():
        data = "fashion" if scenario.metric == "accuracy" else "shakespeare"
        for result in load_results(name):
            stored = {key: by_seed[str(scenario.first_seed)] for key, by_seed in result.scores.items()}
            if stored["simulated"] is not None:  # whether a run diverges may depend on the processor
                compute = partial(in_benchmark, scenario, result)
                cheapest = next(
                    key for key in ("allreduce", "compressed_allreduce", "diloco") if key in scenario.entries
                )
                quick = result.key == ("demuon" if name == "images_8" else cheapest)
                quick = quick and name != "ring_16_cnn"  # it takes longer than all other quick rows together
                yield Row("benchmark", f"benchmark_{name}", result.name, compute, quick, data, stored.copy)


# -- published.md ------------------------------------------------------------------------------------------------------


def in_beer(experiment, algorithm):
    # The loss on a9a is smooth, whereas the unscaled pixels of MNIST can amplify rounding errors.
    tolerance = {"abs": 0.1 if experiment.study == "beer_a9a" else 1.0}
    return {beer.METHODS[algorithm]: (beer.measure(experiment, algorithm), tolerance)}


def of_beer():
    row = partial(Row, "published", BEER_SECTION)
    for experiment in beer.EXPERIMENTS:
        published = {name: (experiment.published[algorithm], {}) for algorithm, name in beer.METHODS.items()}
        yield row(f"{experiment.data.title}, authors", published.copy, quick=True)
        for algorithm in beer.METHODS:
            quick = (experiment.study, algorithm) == ("beer_a9a", "dpsgd")
            yield row(
                f"{experiment.data.title}, ours", partial(in_beer, experiment, algorithm), quick, experiment.study
            )


def in_choco(index):
    [outcome] = checked([choco._list_a9a_claims()[index]])
    assert outcome.claim.origin == "authors' code"
    assert outcome.agrees, outcome.found
    tolerance = outcome.claim.within * outcome.claim.published
    close = {"abs": tolerance / 10}
    return {
        "authors' code": (outcome.claim.published, close),
        "ours": (outcome.found, close),
        "tolerance": (tolerance, {}),
    }


def of_choco():
    labels = ["D-PSGD", "CHOCO-SGD, top-1", "CHOCO-SGD, QSGD with 16 levels", "CHOCO-SGD, random-1"]
    for index, label in enumerate(labels):
        quick = label.endswith("top-1")
        yield Row("published", "The code of the CHOCO-SGD authors", label, partial(in_choco, index), quick, "beer_a9a")


def of_founding():
    for section, claim, command, numbers in founding.list_rows():
        compute, printed = partial(founding.compute, claim, command, numbers), partial(founding.printed, numbers)
        data = "shakespeare" if "task=shakespeare" in command else ""
        yield Row("founding", section, claim, compute, claim in founding.QUICK, data, printed)


ROWS = [*of_robustness(), *of_fashion(), *of_benchmark(), *of_beer(), *of_choco(), *of_founding()]


def differences(row):
    """What today's code gives otherwise than the manual says, in words."""
    expected, wrong = row.expected(), []
    for column, (value, tolerance) in row.compute().items():
        names = [column] if column in expected else [name for name in expected if re.match(re.escape(column), name)]
        assert len(names) == 1, f"{column} is not one of the columns {list(expected)}"
        if value != pytest.approx(expected[names[0]], **tolerance):
            wrong.append(f"{column}: the manual has {expected[names[0]]:.4g}, and the code gives {value:.4g}")
    return wrong
