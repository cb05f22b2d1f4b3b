"""W&B's own agents run the sweep file of the manual against a stand-in server, and their jobs follow the rules of a sweep."""

import json
import os
import signal
import subprocess
import sys
import warnings
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import pytest
import torch
import wandb
import yaml
from wandb.agents import pyagent

import experiments
import gossip
import graphs
from experiments.comparison.comparison import compare
from experiments.config.cli import command_line
from experiments.config.sweeps import wandb_sweeps
from experiments.config.validation.schema import CONF
from experiments.record import records, tracking
from tests.support import PATIENCE
from tests.support.guides import DOCS, ROOT
from tests.support.wandb_runs import server as server  # a fixture
from tests.support.wandb_server import ENTITY, PROJECT, SWEEP

FILE = ROOT / "experiments" / "examples" / "wandb_sweep.yaml"
ADDRESS = f"wandb:{ENTITY}/{PROJECT}"
SMALL = ["task=quadratic", "n=4", "rounds=2", "progress=false", "track=off"]
NO_GAMMA = "note: algorithm.gamma=… has no effect, as the chosen algorithm has no such option"
OWN = """
from dataclasses import dataclass
import gossip

@dataclass(frozen=True)
class Lazy(gossip.DPSGD):
    laziness: float = 0.0
"""
X = torch.randn(200, 4, generator=torch.Generator().manual_seed(0))
DATA = (X, (X[:, 0] > 0).long())


def job(recipe, **more):
    return {"algorithm.gamma": 0.5, "optimizer.lr": 0.3, "recipe": recipe, **more}


@pytest.fixture
def sweep(server, tmp_path, monkeypatch):
    """The server, with the manual's sweep on it. W&B's agents leave variables behind."""
    monkeypatch.chdir(tmp_path)
    with mock.patch.dict(os.environ, WANDB_X_FILE_STREAM_TRANSMIT_INTERVAL="0.2", PYTHONPATH=str(ROOT)):
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # W&B calls its own former API
            wandb.sweep(yaml.safe_load(FILE.read_text()), project=PROJECT)
        yield server


@pytest.fixture
def choose(tmp_path, monkeypatch):
    """A function that sets the variables and writes the file by which an agent gives a job its parameters."""

    def write(parameters):
        chosen = {"wandb_version": 1} | {key: {"value": value} for key, value in parameters.items()}
        (tmp_path / "chosen.yaml").write_text(yaml.safe_dump(chosen, sort_keys=False))
        monkeypatch.setenv("WANDB_SWEEP_ID", "abc")
        monkeypatch.setenv("WANDB_SWEEP_PARAM_PATH", str(tmp_path / "chosen.yaml"))
        return [f"{key}={value}" for key, value in parameters.items()]

    return write


def summaries(served, key):
    return [json.loads(run.summary)[key] for run in served.runs.values()]


def local_runs():
    return [records.read(folder) for folder in sorted(records.find(Path("runs")))]


def assert_same_comparison(**options):
    here, there = (compare(runs, figure=False, **options) for runs in ("runs", ADDRESS))
    assert there.table("csv") == here.table("csv")
    assert len(there.notes) == len(here.notes)
    return there


def test_the_manual_shows_the_shipped_sweep_file():
    assert FILE.read_text().partition("\n")[2] in (DOCS / "how-to" / "tracking.md").read_text()
    assert yaml.safe_load(FILE.read_text())["parameters"].keys() == job("dpsgd").keys()


def run_agent(served, *jobs):
    """Let `wandb agent` run the jobs, and give up at the first failure. Return their records."""
    served.jobs = list(jobs)
    # By default, the agent kills a job that has not ended 30 s after the order to stop.
    environment = os.environ | {"WANDB_AGENT_MAX_INITIAL_FAILURES": "1", "WANDB_AGENT_KILL_DELAY": f"{PATIENCE:.0f}"}
    environment["PATH"] = os.pathsep.join([str(Path(sys.executable).parent), environment["PATH"]])
    command = [sys.executable, "-m", "wandb", "agent", "--count", str(len(jobs)), SWEEP]
    agent = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=500, check=True)
    runs = local_runs()
    assert len(runs) == len(jobs), agent.stderr
    assert summaries(served, "record/status") == [run.status["status"] for run in runs]
    assert summaries(served, "record/reason") == [run.reason for run in runs]
    return runs


@pytest.mark.integration
def test_the_agent_command_outlasts_a_stopped_job(sweep):
    sweep.stop = {"job0"}
    runs = run_agent(
        sweep,
        job("dpsgd", n=4, rounds=10**7, evaluate_every=100),
        job("choco_block_sign", n=4, rounds=4, optimizer={"weight_decay": 0.001}),
    )
    assert [run.state for run in sweep.runs.values()] == ["finished", "finished"]
    assert [run.status["status"] for run in runs] == ["interrupted", "done"]
    assert [NO_GAMMA in notes for notes in summaries(sweep, "record/notes")] == [True, False]
    choco = runs[1].config["algorithm"]
    assert (choco["gamma"], choco["optimizer"]["lr"], choco["optimizer"]["weight_decay"]) == (0.5, 0.3, 0.001)
    assert all(sweep.sweep["metric"]["name"] in json.loads(run.summary) for run in sweep.runs.values())
    assert len(assert_same_comparison(by="recipe").rows) == 2


@pytest.mark.integration
@pytest.mark.slow
def test_the_agent_command_outlasts_a_refused_job(sweep):
    short = {"n": 4, "rounds": 4}
    runs = run_agent(sweep, job("choco_block_sign", **short, topology="exponential"), job("adpsgd", **short))
    assert [run.state for run in sweep.runs.values()] == ["failed", "finished"]
    assert [run.status["status"] for run in runs] == ["incompatible", "done"]
    assert [NO_GAMMA in notes for notes in summaries(sweep, "record/notes")] == [False, True]
    assert sweep.sweep["metric"]["name"] in json.loads(sweep.runs["job1"].summary)
    there = assert_same_comparison(by="recipe")
    assert len(there.rows) == 1
    assert f"{ADDRESS}/job0: incompatible, left out: {runs[0].reason}" in there.notes


@pytest.mark.integration
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Exception ignored while finalizing file.*config-job")  # W&B leaves the file open
def test_the_function_of_the_manual_outlasts_a_refused_job(sweep, monkeypatch):
    monkeypatch.setattr(pyagent.Agent, "HEARTBEAT_SLEEP_SECONDS", 0.2, raising=False)
    monkeypatch.setenv("WANDB_AGENT_MAX_INITIAL_FAILURES", "0")
    short = {"n": 4, "rounds": 4, "progress": False}
    sweep.jobs = [job("choco_block_sign", **short, topology="exponential"), job("dpsgd", **short)]
    names = {"wandb": wandb, "experiments": experiments, "gossip": gossip}
    names |= {"model": "logreg", "train_set": DATA, "test_set": DATA}
    page = (DOCS / "how-to" / "tracking.md").read_text()
    exec(page[page.index("def train():") : page.index("wandb.agent(")], names)
    wandb.agent(SWEEP, function=names["train"], count=2)
    assert summaries(sweep, "record/status") == ["incompatible", "done"]


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore:Exception ignored while finalizing file.*config-job")  # W&B leaves the file open
def test_an_agent_gets_the_metrics_of_a_function_and_can_stop_it(sweep, monkeypatch):
    monkeypatch.setattr(pyagent.Agent, "HEARTBEAT_SLEEP_SECONDS", 0.2, raising=False)
    sweep.jobs = [job("dpsgd", rounds=10**7), job("adpsgd", optimizer={"weight_decay": 0.001}), job("choco_block_sign")]
    sweep.stop = {"job0"}
    unchanged = []

    def train():
        run = wandb.init(name="mine")
        chosen = dict(run.config)
        options = {"n": 4, "rounds": 4, "validation": 0.1, "cost": "stragglers", "progress": False}
        experiments.run("logreg", DATA, DATA, track="online", **options | chosen)
        unchanged.append(dict(run.config) == chosen)
        run.log({"train/extra": 1.0})  # an error if the run was finished

    wandb.agent(SWEEP, function=train, count=3)

    assert unchanged == [True, True]
    runs = local_runs()
    assert (
        summaries(sweep, "record/status") == [run.status["status"] for run in runs] == ["interrupted", "done", "done"]
    )
    assert runs[1].config["optimizer"]["weight_decay"] == 0.001
    assert [NO_GAMMA in notes for notes in summaries(sweep, "record/notes")] == [True, True, False]
    shown = [(run.values["displayName"], run.config["method"], run.config["clock_kind"]) for run in sweep.runs.values()]
    assert shown == [("mine", "DPSGD", "lockstep"), ("mine", "adpsgd", "asynchronous"), ("mine", "Choco", "lockstep")]
    assert all(sweep.sweep["metric"]["name"] in json.loads(run.summary) for run in sweep.runs.values())
    assert len(assert_same_comparison(by="recipe", where={"rounds": 4}).rows) == 2


@pytest.mark.integration
def test_a_recorder_logs_to_the_open_run_that_has_the_requested_id(server, tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("WANDB_RUN_ID", "trial")
    model = torch.nn.Linear(2, 1)
    transport = gossip.connect(0, 1, (tmp_path / "store").as_uri())
    try:
        sgd = torch.optim.SGD(model.parameters(), lr=0.1)
        optimizer = gossip.wrap(sgd, gossip.DPSGD(), graphs.complete(1), model=model, transport=transport)
        with wandb.init(project=PROJECT) as run:
            for folder in ("runs/first", "second"):
                with experiments.Recorder(optimizer, folder, track="online") as record:
                    for _ in range(2):
                        model(torch.ones(2)).sum().backward()
                        optimizer.step()
                        record.log({"accuracy": optimizer.steps / 10})
            run.log({"mine": 1})
    finally:
        gossip.disconnect()
    assert [row.get("round") for row in server.runs["trial"].rows] == [1, 2, None]
    assert "holds the metrics of another training" in caplog.text
    assert_same_comparison()


@pytest.mark.integration
@pytest.mark.parametrize("macro", ["", "--", "+", "++", None], ids=lambda macro: f"prefix {macro}")
def test_the_values_of_an_agent_take_effect_with_any_macro_or_none(macro, choose, here, capsys, caplog):
    words = choose({"optimizer": {"lr": 0.25}, "algorithm.gamma": 0.5, "algorithm": "choco", "compressor.ratio": 0.5})
    here(*SMALL, "compressor=sign", *([] if macro is None else [macro + word for word in words]))
    (run,) = local_runs()
    algorithm = run.config["algorithm"]
    assert (algorithm["_target_"], algorithm["gamma"], algorithm["optimizer"]["lr"]) == ("gossip.Choco", 0.5, 0.25)
    assert any("compressor.ratio=… has no effect" in note.text for note in run.notes)
    assert not any("agent has chosen" in note.text for note in run.notes)
    assert ("Add ${args_no_hyphens}" in capsys.readouterr().err + caplog.text) == (macro is None)


@pytest.mark.integration
def test_values_that_do_not_take_effect_are_named(choose, here):
    choose({"optimizer.lr": 0.8, "topology": "small", "lr": 0.3, "algorithm": "Fast"})
    here(*SMALL, "optimizer.lr=0.4", "topology=ring")  # as a script may translate them
    (run,) = local_runs()
    said = "\n".join(map(str, run.notes))
    assert "chosen optimizer.lr=0.8 topology=small algorithm=Fast, and files the run under that, but" in said
    assert "the run has optimizer.lr=0.4 topology=ring algorithm=dpsgd" in said
    assert "lr=0.3, which is not an option of this run" in said
    assert tracking.make_labels(run.config, run.header, ())["name"] == "DPSGD ring n4 lr=0.3 seed0"


@pytest.mark.integration
def test_a_function_is_warned_only_of_the_values_that_it_ignores(choose):
    choose({"optimizer.lr": 0.8, "topology": "path", "width": 3})
    options = {"n": 4, "rounds": 1, "folder": None, "progress": False}
    results = [
        experiments.run("logreg", DATA, DATA, **options, topology="path"),
        experiments.run("logreg", DATA, DATA, **options, graph=graphs.path(4), algorithm=gossip.DPSGD(), lr=0.8),
    ]
    said = [[note.text for note in records.read(each.folder).notes if "agent" in note.text] for each in results]
    assert said == [
        ["W&B's agent has chosen optimizer.lr=0.8, and files the run under that, but the run has optimizer.lr=0.1"],
        [],
    ]


@pytest.mark.integration
@pytest.mark.parametrize("algorithm", ["dpsgd", "own.py:Lazy"])
def test_an_option_of_a_users_algorithm_reaches_only_its_jobs(algorithm, choose, here):
    Path("own.py").write_text(OWN)
    here(*SMALL, *choose({"algorithm": algorithm, "algorithm.laziness": 0.5}))
    (run,) = local_runs()
    assert run.complete
    assert run.config["algorithm"].get("laziness") == (None if algorithm == "dpsgd" else 0.5)
    assert not any("agent has chosen" in note.text for note in run.notes)


@pytest.mark.integration
def test_a_recipe_file_does_not_override_the_other_values(choose, here):
    Path("mine.yaml").write_text("- optimizer.lr=0.7\n- local_steps=2\n")
    here(*SMALL, *choose({"optimizer.lr": 0.25, "recipe": "mine.yaml"}))
    (run,) = local_runs()
    assert (run.config["optimizer"]["lr"], run.config["local_steps"]) == (0.25, 2)
    assert not any("agent has chosen" in note.text for note in run.notes)


@pytest.mark.integration
def test_only_mistakes_that_no_job_survives_count_as_failures(choose, here):
    here(*SMALL, *choose({"local_steps": 0}))
    assert local_runs()[0].reason == "local_steps must be >= 1, got 0"
    with pytest.raises(SystemExit, match="Did you mean algorithm.gamma"):
        here(*SMALL, *choose({"algorithm": "choco", "algorithm.gama": 0.1}))
    Path("crashes.py").write_text("open('missing')")
    with pytest.raises(SystemExit, match="^1$"):
        here("track=off", "task=python", *choose({"task.path": "crashes.py"}))


@pytest.mark.integration
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT], ids=["by the agent", "by the server"])
def test_a_stopped_job_exits_with_zero(number, choose, here, monkeypatch):
    monkeypatch.setattr(tracking.NullTracker, "log", lambda self, metrics: signal.raise_signal(number))
    former = signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell ignores it in the background
    try:
        with pytest.raises(SystemExit, match="^0$"):
            here(*SMALL, *choose({"seed": 1}))
    finally:
        signal.signal(signal.SIGINT, former)
    assert local_runs()[0].status["status"] == "interrupted"


def test_the_tracker_does_not_swallow_the_stop_of_a_function(choose, tmp_path):
    choose({})
    tracker = tracking.Tracker(mock.Mock(log=mock.Mock(side_effect=Exception)), tmp_path)
    with ThreadPoolExecutor(1) as thread:
        assert type(thread.submit(tracker.log, {"round": 1}).exception(PATIENCE)) is Exception


def test_nested_parameters_become_dotted_keys():
    nested = [
        "optimizer={'lr': 0.05, 'weight_decay': 0.001}",
        "--task={'model': {'hidden': [64, 32]}, 'path': 'a, (b'}",
    ]
    assert command_line.translate_arguments([*nested, "task={'model': 'cnn'}"], CONF) == [
        *("optimizer.lr=0.05", "optimizer.weight_decay=0.001"),
        *("task.model.hidden=[64, 32]", 'task.path="a, (b"', "task/model=cnn"),
    ]
    with pytest.raises(SystemExit, match="not a valid choice"):
        command_line.translate_arguments(["optimizer={'lr': exit()}"], CONF)


def test_text_keeps_its_meaning_in_hydra_or_is_quoted(choose):
    words = choose({"task.model.hidden": "[64,32]", "task.path": "données (1).csv", "clip": None, "overlap": True})
    expected = ["task.model.hidden=[64,32]", 'task.path="données (1).csv"', "clip=null", "overlap=true"]
    assert wandb_sweeps.apply_parameters(words) == expected
