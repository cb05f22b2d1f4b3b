"""Every setting changes a run's results, is refused, or gets a note."""

import gc
import pickle
import warnings

import pytest
from hydra.errors import InstantiationException
from omegaconf import OmegaConf, open_dict

from experiments.config.resolving import resolve_config
from experiments.config.validation.schema import CONF
from experiments.jobs import notes
from experiments.runners.live_clock import live_worker
from experiments.runners.trainer import build, train
from tests.support import configs
from tests.support.examples import find_setup
from tests.support.live_turns import train_in_turns

COMMON = ["task=random_quadratic", "n=8", "dtype=float64", "rounds=12", "optimizer.lr=0.02", "cost=wan"]
SETTINGS = [
    "topology=torus",
    "weights=best_constant",
    "schedule=matchings",
    "schedule=lazy",
    "schedule=every",
    "schedule=drop",
    "schedule=participation",
    "compressor=randk",
    "faults=drop",
    "attack=sign_flip",
    "local_steps=2",
    "overlap=true",
    "optimizer=momentum",
    "optimizer.lr=0.01",
    "scheduler=cosine",
    "clip=0.01",
    "warmup_steps=3",
    "warmup_from=0.001",
    "init=independent",
]
ALGORITHMS = sorted(path.stem for path in (CONF / "algorithm").glob("*.yaml"))
CLOCKS = sorted(path.stem for path in (CONF / "clock").glob("*.yaml"))
QUICK = {("adpsgd", "asynchronous"), ("allreduce", "lockstep"), ("choco", "lockstep"), ("dpsgd", "lockstep")}


def list_needs(algorithm, clock):
    """The overrides of the manual's example, without secret noise, and without graphs on which all weights are equal."""
    overrides = find_setup(algorithm).overrides.replace("topology=complete", "topology=barbell").split()
    if clock == "paced":  # with the default, the run would end before its first exchange
        overrides.append("clock.interval=0.02")
    if clock == "live":
        overrides += ["launch=workers", "cost=none"]
    return [each for each in overrides if each != "topology=hypercube"]


def run(composed, *settings):
    """A run's results and notes, or None if it is refused. Editing a copy is much faster than composing again."""
    config = pickle.loads(composed)
    for setting in settings:
        key, value = setting.split("=")
        node = (
            OmegaConf.load(CONF / key / f"{value}.yaml") if (CONF / key).is_dir() else OmegaConf.create(f"[{value}]")[0]
        )
        with open_dict(config):
            OmegaConf.update(config, key, node, merge=False)
    evaluations = []
    with warnings.catch_warnings(action="ignore"):
        try:
            config = resolve_config(config)
            setup = build(config)
            if setup.clock == "live":
                results = train_in_turns(config, setup, turns=6)
            else:
                models = train(config, setup, evaluations.append, keep=1)
                results = models.tolist(), evaluations[-1]["bits"], evaluations[-1]["simulated"]
        except ValueError, InstantiationException:
            return None
        return results, set(notes.find_notes(config, setup, settings))


def find_silent(algorithm, clock, settings):
    composed = pickle.dumps(
        configs.composed(*COMMON, f"algorithm={algorithm}", f"clock={clock}", *list_needs(algorithm, clock))
    )
    plain = run(composed)
    if plain is None:
        assert clock != ("asynchronous" if algorithm == "adpsgd" else "lockstep")
        pytest.skip("the clock refuses this algorithm")
    if clock == "live":
        assert run(composed) == plain  # or any setting would seem to have an effect
    changed = {setting: run(composed, setting) for setting in settings}
    if clock == "live":
        gc.collect()  # The runs' process groups are in cycles, and their threads would pile up.
    assert any(changed.values())
    return [setting for setting, each in changed.items() if each and each[0] == plain[0] and each[1] <= plain[1]]


@pytest.mark.parametrize(
    ("algorithm", "clock"),
    [
        pytest.param(algorithm, clock, marks=() if (algorithm, clock) in QUICK else pytest.mark.slow)
        for algorithm in ALGORITHMS
        for clock in CLOCKS
    ],
)
def test_no_setting_is_ignored_silently(algorithm, clock):
    assert find_silent(algorithm, clock, SETTINGS) == []


def test_parameter_server_names_the_options_of_the_clock_that_it_ignores(monkeypatch):
    settings = ["clock.interval=0.05", "clock.geometric=true", "clock.adapt_first=true", "clock.wait=false"]
    assert find_silent("allreduce", "asynchronous", settings) == []
    monkeypatch.setattr(notes, "describe_unused_mixing", lambda *_: "")
    assert find_silent("allreduce", "asynchronous", settings) == settings


def test_a_missing_note_is_caught(monkeypatch):
    monkeypatch.setattr(notes, "describe_unused_mixing", lambda *_: "")
    assert find_silent("adpsgd", "asynchronous", ["schedule=drop", "clip=0.01"]) == ["schedule=drop"]


@pytest.mark.slow
def test_a_setting_that_live_workers_lose_is_caught(monkeypatch):
    train_worker = live_worker.train_worker
    monkeypatch.setattr(
        live_worker, "train_worker", lambda config, *rest: train_worker(config | {"local_steps": 1}, *rest)
    )
    assert find_silent("adpsgd", "live", ["local_steps=2", "faults=drop"]) == ["local_steps=2"]
