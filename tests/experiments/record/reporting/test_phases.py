"""A run says where its time went."""

import json
import math
import os
from types import SimpleNamespace

import psutil
import pytest

import experiments
from experiments import train
from experiments.config.options import make_config
from experiments.jobs import idle_cores
from experiments.record import metrics, records
from experiments.record.reporting import phases, round_counter
from experiments.runners import loop, trainer

pytestmark = pytest.mark.integration
SMALL = ["task=quadratic", "n=2", "rounds=8", "evaluate_every=2", "checkpoint_every=4", "track=off", "progress=false"]


def run(folder, *options, say=lambda text: None):
    train.run(make_config([*SMALL, *options]), folder, say=say)
    return records.read(folder)


@pytest.fixture
def clock(monkeypatch):
    """A clock that only moves by the seconds of a start, a round, an evaluation or a checkpoint."""
    clock = SimpleNamespace(now=0.0, start=7, round=100, evaluation=10, checkpoint=1, interrupt_at=None)
    monkeypatch.setattr(phases, "time", SimpleNamespace(perf_counter=lambda: clock.now))

    def charge(owner, name, price):
        function = getattr(owner, name)

        def charged(*arguments, **options):
            before = arguments[0].round if price == "round" else None
            result = function(*arguments, **options)
            clock.now += getattr(clock, price) * (1 if before is None else arguments[0].round - before)
            if clock.now == clock.interrupt_at:
                raise KeyboardInterrupt
            return result

        monkeypatch.setattr(owner, name, charged)

    charge(loop.TrainingLoop, "__init__", "start")
    charge(trainer.SynchronousRun, "advance", "round")
    charge(trainer.EventRun, "advance", "round")
    charge(metrics, "measure_models", "evaluation")
    charge(loop.checkpoint, "save", "checkpoint")
    return clock


@pytest.mark.parametrize(
    ("options", "evaluations"),
    [("algorithm=choco", 5), ("algorithm=adpsgd cost=stragglers", 5), ("clock=live clock.consensus=2", 6)],
)
def test_each_second_counts_towards_its_phase(options, evaluations, clock, tmp_path):
    record = run(tmp_path, *options.split(), say=(said := []).append)
    tested = 10 * evaluations
    assert record.status["time"] == {
        "training": 800,
        "evaluation": tested,
        "saving": 2,
        "startup": 7,
        "total": 809 + tested,
    }
    assert (
        said[-2]
        == f"time: {809 + tested}.0 s in all; training 800.0 s, evaluation {tested}.0 s, saving 2.0 s, start-up 7.0 s"
    )
    assert "slow_evaluation" not in [note.kind for note in record.notes]


def test_a_resumed_run_adds_the_time_before_its_interruption(clock, tmp_path):
    clock.interrupt_at = 7 + 600 + 40 + 1  # in the evaluation of round 6, after the checkpoint of round 4
    with pytest.raises(KeyboardInterrupt):
        run(tmp_path)
    seconds = run(tmp_path, f"resume={tmp_path}").status["time"]
    assert seconds == {"training": 1000, "evaluation": 60, "saving": 2, "startup": 14, "total": 1076}


@pytest.mark.parametrize("stored", [{}, {"time": {"training": "long"}}])
def test_a_record_without_valid_times_passes_on_its_seconds_of_training(stored, clock, tmp_path):
    trained = run(tmp_path, "rounds=4").rows[-1]["seconds"]
    (tmp_path / records.RUN).write_text(json.dumps({"status": "running", **stored}))
    assert run(tmp_path, f"resume={tmp_path}").status["time"]["training"] == pytest.approx(400 + trained, abs=1e-5)


@pytest.mark.parametrize(("round", "evaluation", "noted_at"), [(1, 30, [39]), (30, 30, []), (0.1, 8, [])])
def test_slow_evaluation_of_a_long_run_is_noted_before_the_second_one(round, evaluation, noted_at, clock, tmp_path):
    clock.round = round
    clock.evaluation = evaluation
    said = []
    run(tmp_path, say=lambda text: said.append((clock.now, text)))
    assert [now for now, text in said if "a larger evaluate_every, evaluate_workers=false" in text] == noted_at


@pytest.fixture
def machine(clock, monkeypatch):
    """The job runs on the first of four cores. It may also use the second, but not the two others, which are idle."""
    machine = SimpleNamespace(idle=1.0, granted=2)
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    monkeypatch.setattr(idle_cores, "cores", lambda: machine.granted)
    monkeypatch.setattr(idle_cores, "os", SimpleNamespace(environ=os.environ, sched_getaffinity=lambda pid: {0, 1}))

    def cpu_times(percpu):
        return [SimpleNamespace(idle=1000 + share * clock.now) for share in (0, machine.idle, 1, 1)]

    monkeypatch.setattr(psutil, "cpu_times", cpu_times)
    clock.evaluation = 1
    return machine


@pytest.mark.parametrize("method", ["algorithm=dpsgd", "algorithm=choco", "algorithm=adpsgd"])
@pytest.mark.parametrize(("round", "noted_at"), [(10, [29]), (5, [])])
def test_a_long_job_names_the_idle_cores_early_and_once(method, round, noted_at, clock, machine, tmp_path, monkeypatch):
    monkeypatch.setattr(round_counter, "EVERY", math.inf)
    clock.round = round
    said = []
    run(tmp_path, method, say=lambda text: said.append((clock.now, text)))
    assert [now for now, text in said if "launch.threads=null" in text] == noted_at


def test_idle_cores_are_named_between_evaluations(clock, machine, tmp_path, monkeypatch):
    monkeypatch.setattr(round_counter, "EVERY", 0)
    said = []
    run(tmp_path, "evaluate_every=8", say=lambda text: said.append((clock.now, text)))
    (noted_at,) = (now for now, text in said if "launch.threads=null" in text)
    assert noted_at < 800


@pytest.mark.parametrize("reason", ["busy", "one core", "OMP_NUM_THREADS", "stated", "sweep", "resumed at the end"])
def test_no_note_on_idle_cores(reason, clock, machine, tmp_path, monkeypatch):
    options = []
    if reason == "busy":
        machine.idle = 0.5
    elif reason == "one core":
        machine.granted = 1
    elif reason == "OMP_NUM_THREADS":
        monkeypatch.setenv(reason, "1")
    elif reason == "stated":
        options = ["launch.threads=1"]
    elif reason == "resumed at the end":
        run(tmp_path)
        clock.round = 10
        options = [f"resume={tmp_path}", "rounds=10"]
    progress = "seed=0" if reason == "sweep" else ""
    train.run(make_config([*SMALL, *options]), tmp_path, progress=progress, overrides=options)
    assert idle_cores.IDLE_CORES not in records.read(tmp_path).notes


@pytest.mark.parametrize(
    "option", ["device=cuda", "launch=blocks", "launch=workers", "launch.threads=2", "launch.threads=null", "agent", ""]
)
def test_only_a_single_job_on_one_thread_of_the_cpu_is_watched(option, machine, monkeypatch):
    if option == "agent":
        monkeypatch.setenv("WANDB_SWEEP_ID", "sweep")
    config = make_config([option] if "launch" in option else [])
    if option == "device=cuda":
        config["device"] = "cuda"  # after the check that there is one
    assert idle_cores.has_default_thread(config, []) == (not option)


def test_python_names_idle_cores_only_in_a_single_run_without_a_thread_count(machine, tmp_path, capsys):
    options = {"task": "quadratic", "n": 2, "rounds": 2, "folder": tmp_path, "progress": False}
    experiments.run(**options, **{"launch.threads": 1})
    experiments.run(**options, launch={"threads": 1})
    experiments.sweep(**options, over={"seed": [0]})
    assert "launch.threads" not in "".join(capsys.readouterr())
    experiments.run(**options)
    assert "".join(capsys.readouterr()).count("launch.threads=null") == 1


@pytest.mark.parametrize("options", ["launch=blocks launch.processes=2", "launch=workers clock=live"])
def test_processes_report_every_phase(options, tmp_path):
    seconds = run(tmp_path, *options.split(), say=(said := []).append).status["time"]
    total = seconds.pop("total")
    assert all(0 < part < total for part in seconds.values())
    if "live" in options:
        assert said[-2].endswith("overlap training)")
    else:
        assert sum(seconds.values()) == pytest.approx(total, abs=1e-4)
