"""AD-PSGD by the command under torchrun, srun and mpirun: on loopback, and between hosts that share no disk."""

import contextlib
import multiprocessing
import os
import signal
import socket
import subprocess
import sys

import pytest

from experiments import train
from experiments.record import records
from gossip import checkpoint
from tests import netlab
from tests.support import PATIENCE, until
from tests.support.pace import Pace, follow_pace, live_workers_in_step
from tests.support.preloaded import PRELOADED

WORDS = ("algorithm=adpsgd", "launch=workers", "task=quadratic", "task.spread=0.1", "track=off", "progress=false")
WORDS += ("optimizer.lr=0.05", "scheduler=constant", "evaluate_every=10")
VARIABLES = {  # of the rank, the size and the processes on this host
    "srun": ("SLURM_PROCID", "SLURM_STEP_NUM_TASKS", "SLURM_STEP_TASKS_PER_NODE"),
    "mpirun": ("OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE", "OMPI_COMM_WORLD_LOCAL_SIZE"),
}


def recorded_rounds(folder):
    """The number of rows that a running job has written."""
    return (folder / records.METRICS).read_text().count("\n") - 1 if (folder / records.METRICS).exists() else 0


def saved_steps(folder, n):
    return [checkpoint.read(folder / f"live-{worker}.pt")["steps"] for worker in range(n)]


def _command(folder, variables, words, pace):
    if pace is not None:
        follow_pace(pace, int(folder.name))
    folder.mkdir(exist_ok=True)
    os.chdir(folder)
    output = os.open(folder.with_suffix(".out"), os.O_CREAT | os.O_WRONLY | os.O_TRUNC)
    os.dup2(output, 1)
    os.dup2(output, 2)
    os.environ.update(variables)
    sys.argv = ["train", *(word.replace("RANK", folder.name) for word in words)]
    with live_workers_in_step(pace) if pace else contextlib.nullcontext():  # rank 0 trains in a child process
        train.cli()


@contextlib.contextmanager
def on_loopback(launcher, folder, *words, pace=None):
    """Three ranks with the variables of a launcher. Each has a working directory of its own, which is its disk."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(PRELOADED)
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = str(free.getsockname()[1])
    ranks = []
    try:
        for rank in range(3):
            variables = dict(zip(VARIABLES[launcher], (str(rank), "3", "3"))) | {"MASTER_PORT": port}
            ranks.append(
                context.Process(target=_command, args=(folder / str(rank), variables, [*WORDS, "n=3", *words], pace))
            )
            ranks[-1].start()
        yield ranks
    finally:
        for process in ranks:
            process.kill()
            process.join()


def exit_codes(ranks):
    for process in ranks:
        process.join(PATIENCE)
    return [process.exitcode for process in ranks]


@pytest.mark.integration
def test_sigterm_to_one_rank_checkpoints_all_at_rank_0_and_run_resumes(tmp_path):
    first, second, words = tmp_path / "0/first", tmp_path / "0/second", ["checkpoint_every=1000000"]
    pace = Pace([1, 1, 10])
    with on_loopback("srun", tmp_path, *words, "rounds=1000000", "hydra.run.dir=first", pace=pace) as ranks:
        until(lambda: recorded_rounds(first) > 10 or not ranks[0].is_alive(), 250)
        os.kill(ranks[1].pid, signal.SIGTERM)
        assert exit_codes(ranks) == [143, -15, -15], (tmp_path / "0.out").read_text()
    before, steps = records.read(first), saved_steps(first, 3)
    assert before.status["status"] == "interrupted"
    assert steps[2] < min(steps[:2])

    rounds = sum(steps) // 30 * 10 + 30
    words += [f"rounds={rounds}", "resume=first", "hydra.run.dir=second"]
    with on_loopback("mpirun", tmp_path, *words, pace=Pace([1, 1, 10])) as ranks:
        assert exit_codes(ranks) == [0, 0, 0], (tmp_path / "0.out").read_text()
    after = records.read(second)
    assert after.status["status"] == "done"
    assert str(after.rows[: len(before.rows)]) == str(before.rows)  # the first loss is NaN
    assert [row["round"] for row in after.rows[-3:]] == [rounds - 20, rounds - 10, rounds]
    assert all(row["workers"] == 3 for row in after.rows)
    errors = [row["eval/worst/suboptimality"] for row in after.rows]
    assert max(errors[-3:]) < 0.1 * errors[0]  # no worker has started anew
    assert all(now > then for now, then in zip(saved_steps(second, 3), steps))
    assert not [*(tmp_path / "1").iterdir(), *(tmp_path / "2").iterdir(), *second.glob("*.tmp")]


@pytest.mark.integration
@pytest.mark.parametrize(("word", "told"), [("resume=nowhere", "no checkpoint at"), ("seed=RANK", "differ in")])
def test_every_rank_prints_startup_error(tmp_path, word, told):
    with on_loopback("srun", tmp_path, word) as ranks:
        assert exit_codes(ranks) == [1, 1, 1]
    for rank in range(3):
        assert told in (tmp_path / f"{rank}.out").read_text()


@pytest.mark.slow
def test_a_run_that_diverges_is_recorded_as_on_one_host(tmp_path):
    with on_loopback("srun", tmp_path, "optimizer.lr=1e20", "clock.pace=0.02", "hydra.run.dir=run") as ranks:
        assert exit_codes(ranks) == [3, 0, 0], (tmp_path / "0.out").read_text()
    record = records.read(tmp_path / "0/run")
    assert (record.status["status"], record.rows[0]["round"]) == ("diverged", 0)


@pytest.fixture
def hosts():
    if (reason := netlab.unavailable()) is not None:
        pytest.skip(reason)
    with netlab.bridged(3, "100mbit") as hosts:
        yield hosts


@contextlib.contextmanager
def on_hosts(hosts, folder, *words, torchrun=False):
    """The command on each host, started by torchrun or as srun does. Only host 0 sees the run's folder, `folder`/disk/run."""
    disk, processes = folder / "disk", []
    disk.mkdir(exist_ok=True)
    try:
        for i in range(hosts.n):
            variables = {"GLOO_SOCKET_IFNAME": "", "PYTHONPATH": str(netlab.ROOT)}
            command = ["sh", "-c", 'mount -t tmpfs none "$0" && exec "$@"', str(disk)] if i else []
            command += [sys.executable]
            if torchrun:
                command += ["-m", "torch.distributed.run", "--nnodes", str(hosts.n), "--node-rank", str(i)]
                command += ["--master-addr", hosts.address(0)]
            else:
                variables |= dict(zip(VARIABLES["srun"], (str(i), str(hosts.n), f"1(x{hosts.n})")))
                variables |= {"MASTER_ADDR": hosts.address(0), "MASTER_PORT": "29500"}
            command += ["-m", "experiments.train", *WORDS, f"n={hosts.n}", f"hydra.run.dir={disk / 'run'}", *words]
            with (folder / f"{i}.out").open("w") as output:
                processes.append(hosts.start(i, command, variables, stdout=output, stderr=subprocess.STDOUT))
        yield processes
    finally:
        for process in processes:
            process.terminate()  # torchrun passes it on
        for process in processes:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(PATIENCE)
            process.kill()
            process.wait()


@pytest.mark.slow
def test_a_slow_host_delays_nobody_and_torchrun_saves_and_resumes(hosts, tmp_path):
    folder, words = tmp_path / "disk/run", ["clock.pace=[0.01,0.01,0.2]", "checkpoint_every=20", "task.d=10000"]
    with on_hosts(hosts, tmp_path, *words, "rounds=1000000", torchrun=True) as agents:
        until(lambda: recorded_rounds(folder) > 5 or agents[0].poll() is not None, 280)
        for agent in agents:
            agent.terminate()
        for agent in agents:
            agent.wait(PATIENCE)
    assert records.read(folder).status["status"] == "interrupted", (tmp_path / "0.out").read_text()
    rounds = sum(saved_steps(folder, 3)) // 30 * 10 + 50
    with on_hosts(hosts, tmp_path, *words, f"rounds={rounds}", f"resume={folder}", torchrun=True) as agents:
        assert [agent.wait(280) for agent in agents] == [0, 0, 0], (tmp_path / "0.out").read_text()
    record, steps = records.read(folder), saved_steps(folder, 3)
    assert (record.status["status"], record.rows[-1]["round"], record.rows[-1]["workers"]) == ("done", rounds, 3)
    assert 3 * steps[2] < min(steps[:2])
    assert record.rows[-1]["exchanges"] > record.rows[-5]["exchanges"] > record.rows[1]["exchanges"] > 0
    assert "lost rank" not in (tmp_path / "0.out").read_text()
    assert record.rows[-1]["eval/average/suboptimality"] < 0.05 * record.rows[0]["eval/average/suboptimality"]


@pytest.mark.slow
@pytest.mark.parametrize("lost", [2, 0])
def test_network_partition_ends_only_ranks_cut_off_from_rank_0(hosts, tmp_path, lost):
    """The run goes on where rank 0 is, and the ranks that cannot reach it end with an error."""
    folder = tmp_path / "disk/run"
    with on_hosts(
        hosts, tmp_path, "clock.pace=0.02", "rounds=500", "launch.timeout=30", "checkpoint_every=20"
    ) as ranks:
        until(lambda: recorded_rounds(folder) > 5 or ranks[0].poll() is not None, 280)
        subprocess.run(["ip", "-n", hosts[lost], "link", "set", "eth0", "down"], check=True)
        codes = [rank.wait(PATIENCE) for rank in ranks]
    cut_off = [2] if lost else [1, 2]
    assert codes == [int(rank in cut_off) for rank in range(3)], (tmp_path / "0.out").read_text()
    record = records.read(folder)
    assert record.status["status"] == "done"
    assert [row["round"] for row in record.rows] == list(range(0, 501, 10))
    assert record.rows[5]["exchanges"] > 0
    assert (record.rows[0]["workers"], record.rows[-1]["workers"]) == (3, 3 - len(cut_off))
    for rank in cut_off:
        assert f"worker {rank} lost after round" in record.status["reason"]
        assert "connection to rank 0 is lost" in (tmp_path / f"{rank}.out").read_text()
    assert min(saved_steps(folder, 3)) > 0
