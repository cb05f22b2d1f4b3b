"""The best learning rate, γ or any other option of each method, at equal budget and on seeds of their own.

gossip-sgd tune over='{optimizer.lr: loguniform(1e-3,1)}' algorithm=dpsgd,exact_diffusion topology=ring,torus
"""

import itertools
import math
import re
import shlex
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import torch
import yaml
from hydra.core.override_parser.overrides_parser import OverridesParser

from experiments.config import command_line
from experiments.config.options import answered, config, refused, separated, whole
from experiments.record import metrics
from experiments.record.files import say
from experiments.record.keys import tuning_metric, value
from experiments.record.settings import word
from experiments.runners.building import build
from experiments.runners.pool import parallel_map
from experiments.runners.trainer import started
from experiments.train import CONF
from experiments.tuning import ranges, sampling
from experiments.tuning.halving import Trial, Tuner, lengths, measured, words
from experiments.tuning.report import figure, table

USAGE = """gossip-sgd tune over='{key: values, …}' [option=value …] [any option of experiments.train]

Tunes the options in `over` for every method, and says which values are best. An option with several values, as in
algorithm=dpsgd,choco, stands for several methods, which get equally many trials. All train a little, and the best third goes on.

over=…         '{optimizer.lr: loguniform(1e-3, 1), algorithm.gamma: [0.1, 0.3, 1]}': lists, uniform(…) and loguniform(…)
trials=18      points of each method, where there are ranges
sampler=even   or optuna: points that learn from those before, for many options (pip install '.[tune]' in the clone)
metric=…       what is tuned for (the accuracy of the average model, or what comes near)
validation=0.1 holds out this share of the training samples, and tunes on it instead of the test set
seeds=1        runs of each trial; their seeds begin at 1000, so that no reported run has them
rounds=…       of the longest trials
jobs=0         processes; 0: one per core
out=FOLDER     for the trials, the figure and the options found (default runs/tuned/DATE). A search with the same folder goes on

It ends with the commands that run the methods as they were tuned, and compare them.
"""
OWN = {"over": "", "trials": "18", "sampler": "even", "metric": "", "seeds": "1", "jobs": "0", "out": ""}
MOST = 10_000  # trials


def main(arguments: Sequence[str], say: Callable[[str], None] = print) -> int:
    """The command; returns its exit status."""
    return answered(USAGE, arguments, say, partial(_tuned, arguments, say))


def _tuned(arguments: Sequence[str], say: Callable[[str], None]) -> None:
    own, given = separated(arguments, OWN)
    if not own["over"]:
        raise ValueError(f"over=… is missing. It says what is tuned. {ranges.REMEDY}")
    trials, seeds = (whole(name, own[name], OWN[name]) for name in ("trials", "seeds"))
    jobs = whole("jobs", own["jobs"], "2", least=0)
    if trials > MOST:
        raise ValueError(f"trials={trials} is beyond {MOST}. Each is several runs. Give trials={OWN['trials']}, say.")
    if own["sampler"] not in ("even", "optuna"):
        raise ValueError(
            f"sampler={own['sampler']} is neither even nor optuna. It chooses the points. Give one of these."
        )
    if own["sampler"] == "optuna":
        sampling.check()
    if any(re.match(r"\+*seed=", option) for option in given):
        raise ValueError(
            "seed=… has no effect here. Trials have seeds of their own, from 1000 on. Give seeds=3 for three runs of each trial."
        )
    given_ranges = ranges.read(own["over"])
    points = ranges.points(given_ranges, trials)
    named = methods(given)
    # what is wrong is said before anything runs
    firsts = [config([*options, *words(points[0])]) for options in named.values()]
    tasks = [started(first, build(first)).setup.task for first in firsts]
    metric = _metric(own["metric"], tasks[0])
    folder = Path(own["out"] or time.strftime("runs/tuned/%Y-%m-%d_%H-%M-%S"))
    folder.mkdir(parents=True, exist_ok=True)
    torch.set_num_threads(1)

    def run(todo: list[tuple]) -> Iterator[Any]:
        return parallel_map(measured, *zip(*todo), unit="trial", processes=jobs) if todo else iter(())

    several = {} if jobs == 1 else {"run": run}
    tuner = Tuner(folder / "trials.jsonl", metric, range(1000, 1000 + seeds), **several)
    found: dict[str, list[Trial]] = {}
    commands = []
    for name, options in named.items():
        rounds = config(options)["rounds"]
        if own["sampler"] == "optuna":
            points = sampling.points(given_ranges, trials, partial(tuner.costs, options, lengths(trials, rounds)[0]))
        found[name] = tuner(options, points, rounds, trials if own["sampler"] == "optuna" else 0)
        best = found[name][0]
        if math.isnan(best.value):
            continue
        text = yaml.safe_dump([*options, *words(best.point)], allow_unicode=True)
        file = re.sub(r"[^\w.-]+", "-", name)
        (folder / f"{file}.yaml").write_text(text, encoding="utf-8")
        place = f"recipe={folder}/{file}.yaml", word("hydra.sweep.dir", f"{folder}/runs/{file}")
        commands.append(shlex.join(["gossip-sgd", "train", "-m", *place, "seed=0,1,2"]))
    say(f"\n{table(found, metric)}\n")
    path = folder / "tuned.png"
    figure(found, metric).savefig(path, dpi=150)
    say(f"figure: {path}")
    if commands:
        commands.append(shlex.join(["gossip-sgd", "compare", f"{folder}/runs", f"y={metric.replace('/val_', '/')}"]))
        say("\n".join(["to run them as tuned, on other seeds, and compare:", *commands]))


def _metric(asked: str, task: Any) -> str:
    """The metric that is asked for, or the first accuracy of the average model; ValueError where the task does not measure it."""
    measured = metrics.measured(task, metrics.Here(), task.initial()[None], torch.zeros(1), individually=False)
    if not asked:
        return tuning_metric(measured)
    if asked.startswith("eval/average/"):
        value(measured, asked)
    return asked


def methods(options: Sequence[str]) -> dict[str, list[str]]:
    """Every combination of options with several values, written as for a sweep, by the words in which they differ.

    >>> methods(["algorithm=dpsgd,choco", "topology.edges=[[0,1],[1,2]]"])["algorithm=choco"]
    ['algorithm=choco', 'topology.edges=[[0,1],[1,2]]']
    """
    each, parser = [], OverridesParser.create()
    with refused():
        for word in command_line.words(options, CONF):
            found = parser.parse_override(word)
            values = found.sweep_string_iterator() if found.is_sweep_override() else ()
            each.append([f"{found.get_key_element()}={value}" for value in values] or [word])
    several = [k for k, values in enumerate(each) if len(values) > 1]
    return {" ".join(chosen[k] for k in several) or "all": list(chosen) for chosen in itertools.product(*each)}


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:], say))
