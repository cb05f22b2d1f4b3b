"""The command runs the simulations of a sweep side by side, with the records and the endings of one after the other."""

import gzip
import os
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from experiments import train
from experiments.config.sweeps import launcher, sweep
from experiments.jobs import job
from experiments.record import records, tracking, writing
from experiments.runners.processes import pool
from tests.support import until
from tests.support.short_runs import ENV, ROOT
from tests.support.wandb_runs import parsed

SMALL = ["-m", "task=quadratic", "task.sigma=0.5", "n=4", "rounds=4", "evaluate_every=2", "hydra.sweep.dir=s"]
MEETING = '''
import os, pathlib, time
import gossip

class Meeting(gossip.DPSGD):
    """Waits in its first round until a second process trains too, and then edits this file."""

    def compute(self, *arguments, **options):
        pathlib.Path(f"{os.getpid()}.pid").touch()
        deadline = time.monotonic() + 100
        while len(list(pathlib.Path().glob("*.pid"))) < 2:
            assert time.monotonic() < deadline
            time.sleep(0.01)
        pathlib.Path("mine.py").write_text("raise RuntimeError")
        return super().compute(*arguments, **options)

class Dying(gossip.DPSGD):
    def compute(self, *arguments, **options):
        os._exit(5)
'''
KILLED_ONCE = """
import os, pathlib, signal
import gossip
from tests.support import until

class Killed(gossip.DPSGD):
    def compute(self, *arguments, **options):
        '''Once two processes train, the one with the lower id is killed.'''
        pathlib.Path(f"{os.getpid()}.pid").touch()
        until(lambda: len(list(pathlib.Path().glob("*.pid"))) >= 2)
        if os.getpid() == min(int(path.stem) for path in pathlib.Path().glob("*.pid")):
            os.kill(os.getpid(), signal.SIGKILL)
        return super().compute(*arguments, **options)
"""
STATEFUL = """
import random
import graphs

generator = random.Random(0)

def ring(n):
    with open("draws.txt", "a") as file:
        print(generator.random(), file=file)
    return graphs.ring(n)
"""
LOGGING = """
import atexit, gzip, os
import torch
from torch.utils.data import DataLoader

X = torch.randn(40, 6)
Y = (X[:, 0] > 0).long()
test = X, Y
LOG = open("log.txt", "a")
PACKED = gzip.open(f"{os.getpid()}.gz", "wt")
atexit.register(lambda: open(f"{os.getpid()}.exit", "w").close())

class Samples(torch.utils.data.Dataset):
    def __len__(self):
        return len(X)

    def __getitem__(self, index):
        return X[index], Y[index]

def model():
    return torch.nn.Linear(6, 2)

def train():
    return tuple(next(iter(DataLoader(Samples(), batch_size=40, num_workers=1))))

def logged(outputs, targets):
    print(os.getpid(), file=LOG)
    print(os.getpid(), file=PACKED)
    return 0.0

metrics = {"logged": logged}
"""


@pytest.fixture
def command(here, monkeypatch):
    """The command as `gossip-sgd train` calls it, on two cores."""
    monkeypatch.setattr(pool, "cores", lambda: 2)
    monkeypatch.setattr(pool, "end_fork_server", lambda: None)  # later tests need it
    monkeypatch.setattr(sweep.Sweep, "processes", None)
    monkeypatch.setattr(train, "_is_own_process", lambda: True)
    return here


def read_numbers(folder):
    return [[row | {"seconds": 0} for row in run.rows] for run in sweep.read_jobs(Path(folder))]


def test_pool_sweep_matches_serial_records_and_extension_rules(command, capsys):
    words = [*SMALL, "track=off", "algorithm=dpsgd,choco"]
    command(*words, "seed=1")
    first = Path("s/0/metrics.jsonl").read_bytes()
    command(*words, "seed=0,1")
    said = capsys.readouterr()
    assert "sweep: 4 jobs, up to 2 at a time" in said.out
    assert "note:" not in said.err
    assert "4/4" in said.err
    assert Path("s/1/metrics.jsonl").read_bytes() == first
    command(*words, "seed=0,1", "hydra/launcher=basic", "hydra.sweep.dir=basic")
    assert read_numbers("s") == read_numbers("basic")
    Path("s/0").rename("s/first")
    Path("s/1").rename("s/0")
    writing.write_status("s/0", records.read("s/0").status | {"overrides": []})
    with pytest.raises(SystemExit, match="holds a run with seed=1, and this job has seed=0"):
        command(*words, "seed=0,1")


def test_pool_jobs_run_concurrently_and_survive_edits_and_other_jobs_failing(command, capsys):
    Path("mine.py").write_text(MEETING)
    words = [*SMALL, "track=off", "hydra/launcher=pool"]
    with pytest.raises(SystemExit) as ended:
        command(*words, "optimizer.lr=0.1,0.2,0.3,bad", "algorithm=mine.py:Meeting", "progress=false")
    assert ended.value.code == 1
    assert "sweep: 3 done, 1 failed" in capsys.readouterr().out
    Path("mine.py").write_text(MEETING)
    with pytest.raises(SystemExit):
        command(*words, "algorithm=mine.py:Dying,dpsgd", "hydra.sweep.dir=died")
    dead, done = sweep.read_jobs(Path("died"))
    assert (dead.status["status"], "exit code 5" in dead.reason, done.complete) == ("failed", True, True)


def test_a_sweep_with_user_code_is_serial_and_says_so_once(command, capsys):
    Path("stateful.py").write_text(STATEFUL)
    command(*SMALL, "track=off", "topology=ring,stateful.py:ring", "seed=0,1,2", "hydra.sweeper.max_batch_size=4")
    assert {run.status["pid"] for run in sweep.read_jobs(Path("s"))} == {os.getpid()}
    draws = Path("draws.txt").read_text().split()
    assert len(set(draws)) == len(draws) >= 3
    (note,) = [line for line in capsys.readouterr().err.splitlines() if "hydra/launcher=pool" in line]
    assert "stateful.py:ring" in note


def test_a_callback_in_a_folder_named_like_our_package_gets_all_its_calls(command, monkeypatch, capsys):
    Path("experiments").mkdir()
    Path("experiments/sweep_hooks.py").write_text(
        "from hydra.experimental.callback import Callback\n"
        "class Note(Callback):\n"
        "    def on_job_start(self, config, **options):\n"
        "        print('began', config.seed)\n"
    )
    monkeypatch.syspath_prepend(Path.cwd())
    command(*SMALL, "track=off", "seed=0,1", "+hydra.callbacks.note._target_=experiments.sweep_hooks.Note")
    assert capsys.readouterr().out.count("began") == 2


def test_user_code_in_the_pool_starts_loaders_and_keeps_its_output(command):
    Path("logging_task.py").write_text(LOGGING)
    words = ["task=python", "task.path=logging_task.py", "n=4", "rounds=2", "batch=4", "seed=0,1", "track=off"]
    command("-m", *words, "hydra/launcher=pool", "hydra.sweep.dir=s")
    pids = {str(run.status["pid"]) for run in sweep.read_jobs(Path("s"))}
    assert str(os.getpid()) not in pids
    lines = Path("log.txt").read_text().split()
    assert set(lines) == pids
    for pid in pids:
        assert Path(f"{pid}.exit").exists()
        assert gzip.decompress(Path(f"{pid}.gz").read_bytes()).decode().split() == [pid] * lines.count(pid)


@pytest.mark.integration
def test_a_job_that_is_repeated_after_a_kill_has_a_complete_wandb_run(command, capsys):
    Path("killed.py").write_text(KILLED_ONCE)
    tracking.start_service("offline", 60)  # as the command does to log in
    command(*SMALL, "track=offline", "algorithm=killed.py:Killed", "seed=0,1", "hydra/launcher=pool")
    assert "It will run again" in capsys.readouterr().err
    for run in sweep.read_jobs(Path("s")):
        parts = [parsed(file.read_bytes()) for file in sorted(run.folder.glob("wandb/offline-run-*/*.wandb"))]
        rows = [row for _, rows, _, _ in parts for row in rows]
        assert parts[-1][-1]  # it has ended
        assert [row["round"] for row in rows if "round" in row] == [row["round"] for row in run.rows]


def test_a_debugger_in_the_pool_fails_with_the_remedy(command, monkeypatch):
    monkeypatch.delenv("PYTHONBREAKPOINT", raising=False)
    Path("stopping.py").write_text("import graphs\ndef ring(n):\n    breakpoint()\n    return graphs.ring(n)")
    with pytest.raises(SystemExit):
        command(*SMALL, "track=off", "seed=0,1", "topology=stopping.py:ring", "hydra/launcher=pool")
    assert ["hydra/launcher=basic" in run.reason for run in sweep.read_jobs(Path("s"))] == [True, True]


def test_a_sweep_is_serial_if_the_pool_cannot_start(command, monkeypatch, capsys):
    def refuse(preloaded):
        raise OSError("AF_UNIX path too long")

    monkeypatch.setattr(pool, "start_context", refuse)
    command(*SMALL, "track=off", "seed=range(0,4)", "hydra.sweeper.max_batch_size=2")
    assert [run.status["pid"] for run in sweep.read_jobs(Path("s"))] == [os.getpid()] * 4
    assert capsys.readouterr().err.count("cannot start (AF_UNIX path too long)") == 1


def test_all_batches_of_a_sweeper_get_their_objectives_in_order_from_one_pool(command, monkeypatch):
    returned, launch = [], launcher.PoolLauncher.launch

    def launch_and_keep(self, *arguments, **options):
        results = launch(self, *arguments, **options)
        returned.extend(result.return_value for result in results)
        return results

    monkeypatch.setattr(launcher.PoolLauncher, "launch", launch_and_keep)
    command(*SMALL, "track=off", "seed=range(0,5)", "hydra.sweeper.max_batch_size=2")
    assert returned == [job.objective(Path("s", str(number))) for number in range(5)]
    assert len(set(returned)) == 5
    processes = {run.status["pid"] for run in sweep.read_jobs(Path("s"))}
    assert len(processes) <= 2
    assert os.getpid() not in processes


@pytest.mark.parametrize(
    "words",
    [
        "hydra/launcher=basic",
        "study=basic",
        "device=cpu,cuda",
        "launch=here,workers",
        "launch.threads=2",
        "hydra.sweep.subdir=x",
        "+hydra.callbacks.mine._target_=hydra.experimental.callback.Callback",
    ],
)
def test_sweeps_that_cannot_use_the_pool_run_in_the_main_process(command, monkeypatch, words):
    Path("conf/study").mkdir(parents=True)
    Path("conf/study/basic.yaml").write_text("# @package _global_\ndefaults: [override /hydra/launcher: basic]")
    ran = []
    monkeypatch.setattr(pool, "start_context", lambda preloaded: None)
    monkeypatch.setattr(job, "main", lambda config, conf, **_: ran.append(config.seed))
    with pytest.raises(SystemExit):  # as these jobs leave no record
        command(*SMALL, "seed=0,1", words, "--config-dir", "conf")
    assert sorted(set(ran)) == [0, 1]


@pytest.mark.slow
@pytest.mark.skipif(pool.cores() < 2, reason="needs two cores")
@pytest.mark.parametrize(
    ("kill", "number"), [(os.killpg, signal.SIGINT), (os.kill, signal.SIGTERM), (os.killpg, signal.SIGHUP)]
)
def test_a_signal_is_recorded_by_all_jobs_and_leaves_no_process(tmp_path, request, kill, number):
    words = [*SMALL, "rounds=10000000", "evaluate_every=200", "checkpoint_every=100000", "seed=0,1,2", "track=offline"]
    program = [sys.executable, "-m", "experiments.train", *words]
    former = signal.signal(number, signal.SIG_DFL)  # the command would inherit a signal that `&` or nohup ignores
    request.addfinalizer(lambda: signal.signal(number, former))
    options = {"cwd": tmp_path, "env": ENV | {"PYTHONPATH": str(ROOT)}, "start_new_session": True, "text": True}
    files = [tmp_path / "s" / name / records.METRICS for name in "01"]
    with subprocess.Popen(program, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, **options) as process:
        try:
            until(lambda: all(file.exists() and file.read_text().count("\n") > 2 for file in files), 200)
            children = psutil.Process(process.pid).children(recursive=True)
            kill(process.pid, number)
            said, _ = process.communicate(timeout=100)
        finally:
            process.kill()
    assert process.returncode == 128 + number, said
    assert "sweep: 2 interrupted, 1 without a record" in said
    assert "Traceback" not in said
    assert len(list(tmp_path.glob("s/*/wandb/offline-run-*/*.wandb"))) == 2
    assert len(list(tmp_path.glob("s/*/checkpoint.pt"))) == (2 if number == signal.SIGTERM else 0)
    until(lambda: not any(child.is_running() and child.status() != psutil.STATUS_ZOMBIE for child in children))


def test_a_sweep_over_a_users_class_announces_one_job_at_a_time(command, capsys):
    Path("swept.py").write_text("import gossip\nclass Mine(gossip.DPSGD): pass\n")
    command(*SMALL, "track=off", "algorithm=dpsgd,swept.py:Mine")
    said = capsys.readouterr()
    assert "sweep: 2 jobs, one at a time" in said.out
    assert "one after the other" in said.err
