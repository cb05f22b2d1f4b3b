"""One run has one result, whether `simulate`, the command or `wrap` drives it."""

import copy
import json
import os
import signal
from dataclasses import dataclass, fields
from functools import partial
from itertools import pairwise
from pathlib import Path

import pytest
import torch
from hydra.utils import instantiate
from torch.optim.lr_scheduler import CosineAnnealingLR

import gossip
import graphs
from experiments import train
from experiments.record import records
from experiments.runners.building import build
from gossip.faults import Cut, Drop, Kill
from gossip.wrapping.base import get_manager
from tests.support import configs, until
from tests.support.elastic import Cluster

N, ROUNDS, DEATH, BACK = 5, 12, 4, 8
SGD = partial(torch.optim.SGD, lr=0.05, momentum=0.9)
COSINE = partial(CosineAnnealingLR, T_max=ROUNDS)
COMMAND = ("task=quadratic", "task.sigma=0.5", "partition=iid", "dtype=float64", f"n={N}", f"rounds={ROUNDS}", "seed=3")
COMMAND += ("optimizer=momentum", "optimizer.lr=0.05", "scheduler=cosine", "topology=complete", "evaluate_every=1")
COMMAND += ("track=off", "progress=false", "launch.threads=1")
REJOIN = ("faults=rejoin", f"faults.round={DEATH}", f"faults.back={BACK}")


def config_of(*options):
    """The config of `COMMAND` with more options, which may name another task."""
    other_task = any(option.startswith("task=") for option in options)
    return configs.config(*(word for word in COMMAND if not (other_task and word.startswith("task"))), *options)


def commanded(folder, *options, faults=None):
    """The models (rounds, n, d) after each round of the command, and its record."""
    config = config_of(*options)
    if faults is not None:
        events = [{"_target_": f"gossip.faults.{type(each).__name__}", **vars(each)} for each in faults]
        config["faults"] = {"_target_": "gossip.Faults", "_convert_": "all", "events": json.loads(json.dumps(events))}
    return train.run(config, folder, keep=True)[1:], records.read(folder)


def same(one, other):
    torch.testing.assert_close(one, other, rtol=0, atol=1e-10, equal_nan=True)


def _user_loop(rank, n, folder, note, task, schedule, **connect):
    """Worker 1 is killed before step `DEATH`, and the others wait before step `BACK` until it has applied again."""
    gossip.connect(rank, n, elastic=True, **connect)
    task = copy.deepcopy(task)  # multiprocessing has shared its tensors
    x = torch.nn.Parameter(task.initial())
    optimizer = gossip.wrap(SGD([x]), gossip.DPSGD(), schedule, on_loss="continue")
    scheduler, models = COSINE(optimizer), {}
    optimizer.register_state(scheduler=scheduler)
    while (step := optimizer.steps) < ROUNDS:
        if step == DEATH:
            optimizer.transport.barrier()
            if rank == 1:
                note(trapped=True)
                os.kill(os.getpid(), signal.SIGKILL)
            optimizer.transport.barrier()
        if step == BACK and not optimizer.joined:
            note(waits=True)
            until(get_manager(optimizer).member.changes.decided_change)
        x.grad = task.gradient(x.detach()[None], torch.tensor([rank]), step)[0][0].clone()
        optimizer.step()
        scheduler.step()
        models[step] = x.tolist()
        note(models=models)
    gossip.disconnect()


def wrapped(folder, task, schedule):
    folder.mkdir()
    with Cluster(folder, N, _user_loop, task=task, schedule=schedule) as cluster:
        cluster.start(*range(N))
        cluster.until(lambda: 1 not in cluster.workers and all(worker["waits"] for worker in cluster.workers.values()))
        cluster.start(1)
        cluster.until(lambda: all(worker.process.exitcode == 0 for worker in cluster.workers.values()))
    models = torch.full((ROUNDS, N, len(task.initial())), torch.nan, dtype=torch.float64)
    for rank, worker in zip([*range(N), 1], cluster.started):
        for step, x in worker["models"].items():
            models[int(step), rank] = torch.tensor(x, dtype=torch.float64)
    return models


@pytest.mark.parametrize("schedule", ["matchings", pytest.param("one_peer_exponential", marks=pytest.mark.slow)])
def test_worker_failure_and_rejoin_match_across_simulate_cli_and_wrap(schedule, tmp_path):
    options = (f"schedule={schedule}", *REJOIN)
    setup = build(configs.config(*COMMAND, *options))
    algorithm, kill = gossip.DPSGD(gossip.scheduled(SGD, COSINE)), Kill(1, DEATH, back=BACK)
    simulated = list(gossip.simulate(setup.task, algorithm, setup.schedule, ROUNDS, seed=3, faults=kill))
    models = torch.stack([record.x for record in simulated])
    assert models[:, :, 0].isnan().nonzero().tolist() == [[k, 1] for k in range(DEATH, BACK)]
    assert max(b.messages - a.messages for a, b in zip(simulated, simulated[1:])) <= N  # still one peer a round

    here, record = commanded(tmp_path / "here", *options)
    processes, their_record = commanded(tmp_path / "processes", *options, "launch=workers")
    same(here, models)
    same(processes, models)
    same(wrapped(tmp_path / "wrap", setup.task, setup.schedule), models)

    assert record.status["reason"] == "worker 1 lost at round 4; 4 of 5 go on; worker 1 is back at round 8"
    assert their_record.status["reason"] == record.status["reason"]
    assert record.rows[-1]["bits"] * N == simulated[-1].bits
    for row, theirs in zip(record.rows[1:], their_record.rows[1:], strict=True):
        assert theirs | {"seconds": 0} == pytest.approx(row | {"seconds": 0}, abs=1e-10)


@pytest.mark.parametrize(
    "options",
    [
        ("schedule=matchings", "local_steps=2", "overlap=1", "cost=wan", "nonfinite=skip"),
        pytest.param(("algorithm=sgp", "topology=exponential", "weights=push"), marks=pytest.mark.slow),
    ],
    ids=["one peer", "push-sum"],
)
def test_processes_match_simulation_under_injected_faults(options, tmp_path):
    faults = (Kill(4, 2, back=6), Kill(3, 6), Cut((1, 2), 3, 9), Drop(0.2))
    here, record = commanded(tmp_path / "here", *options, faults=faults)
    processes, their_record = commanded(tmp_path / "processes", *options, "launch=workers", faults=faults)
    same(processes, here)
    assert their_record.rows[-1] | {"seconds": 0} == pytest.approx(record.rows[-1] | {"seconds": 0}, abs=1e-10)
    assert [row["workers"] for row in record.rows] == [5] * 3 + [4] * 10


class Counting:
    """Each worker's gradient is −1 at every step. Worker 2 kills its process in step 5, which no plan foresees."""

    batch_size = size = None

    def __init__(self, n):
        self.n = n

    def initial(self):
        return torch.zeros(3, dtype=torch.float64)

    def gradient(self, x, workers, step):
        if (int(workers), step) == (2, 5):
            os.kill(os.getpid(), signal.SIGKILL)
        return -torch.ones_like(x), torch.zeros(1)

    def evaluate(self, x):
        return {"moved": x.mean(1)}


def test_after_an_unplanned_death_every_worker_takes_each_step_once(tmp_path):
    """All models move alike, so exchanges change nothing, and only a step that is repeated or left out would show."""
    config = configs.config(*COMMAND, "topology=ring", "launch=workers", "faults=list", f"evaluate_every={ROUNDS}")
    models = train.run(config | {"task": {"_target_": f"{__name__}.Counting", "n": N}}, tmp_path, keep=True)[-1]
    x = torch.zeros(3, dtype=torch.float64)
    algorithm = gossip.DPSGD(gossip.scheduled(SGD, COSINE))
    *_, alone = gossip.simulate(lambda x, *_: -torch.ones_like(x), algorithm, graphs.complete(1), ROUNDS, x0=x)
    same(models[[0, 1, 3, 4]], alone.x.expand(4, -1))
    assert "worker 2 lost at round" in records.read(tmp_path).status["reason"]


@pytest.mark.parametrize("launch", ["here", pytest.param("workers", marks=pytest.mark.slow)])
def test_legacy_post_fault_checkpoint_resumes_on_configured_schedule(launch, tmp_path, recwarn):
    """They replaced any schedule by the topology after a fault. A run whose schedule is that topology saves the same."""
    options = ("faults=kill", "faults.round=2", "checkpoint_every=6", "scheduler=constant")
    commanded(tmp_path / "first", *options, "rounds=6")
    options += ("schedule=matchings", "resume_changed=true")
    _, record = commanded(tmp_path / "second", *options, f"resume={tmp_path / 'first'}", f"launch={launch}")
    bits = [row["bits"] for row in record.rows]
    peers = [
        (after - before) / 640 * N / 4 for before, after in pairwise(bits)
    ]  # in each round, of the 4 that are left
    assert peers[5] == 3
    assert 0 < min(peers[6:]) <= max(peers[6:]) <= 1
    assert [row["workers"] for row in record.rows[3:]] == [4] * 10
    assert not [warning for warning in recwarn if "another graph" in str(warning.message)]


def test_simulate_skips_nonfinite_worker_after_another_worker_dies():
    def gradient(x, workers, step):
        return torch.where((workers[:, None] == 3) & (step == 4), torch.nan, x - workers[:, None])

    simulate = partial(
        gossip.simulate, gradient, gossip.DPSGD(), graphs.ring(5), 8, x0=torch.zeros(2), faults=Kill(1, 2)
    )
    with pytest.raises(gossip.NotFinite, match="worker 3"):
        list(simulate())
    last = list(simulate(nonfinite="skip"))[-1]
    assert last.x.isfinite().all(1).tolist() == [True, False, True, True, True]


# -- attacks, private SGD, and the names of a user's options -------------------------------------------------------------

DIGITS = ("task=digits", "task.model.hidden=[4]", "rounds=3", "batch=4", "scheduler=constant")
ATTACKS = sorted({file.stem for file in (train.CONF / "attack").glob("*.yaml")} - {"none"})


def simulate_config(*options):
    """The models after each round of `simulate` on the parts of a config as a user makes them, and the task."""
    config = config_of(*options)
    task, algorithm, schedule = (instantiate(config[part]) for part in ("task", "algorithm", "schedule"))
    more = {key: config[key] for key in ("seed", "accumulate", "label_smoothing")}
    attack = instantiate(config["attack"]) if config["attack"] else None
    run = partial(gossip.simulate, task, algorithm, schedule, config["rounds"], attack=attack, **more)
    return lambda: torch.stack([record.x for record in run()]), task


@pytest.mark.parametrize("attack", ATTACKS)
def test_an_attack_is_the_same_in_simulate_and_the_command(attack, tmp_path):
    options = (*DIGITS, f"attack={attack}", "attack.workers=[0,3]")
    simulate, _ = simulate_config(*options)
    models = simulate()
    same(commanded(tmp_path, *options)[0], models)
    assert (models - simulate_config(*DIGITS)[0]()).abs().max() > 1e-4
    same(simulate(), models)  # the task is as it was


def test_labels_that_the_caller_has_flipped_stay_flipped():
    simulate, task = simulate_config(*DIGITS, "attack=label_flip", "attack.workers=[0,3]")
    expected = simulate()
    task.flip_labels([3])
    same(simulate(), expected)


class Signs:
    """Each worker pulls its model to its label, 1 or −1."""

    n = 3

    def __init__(self):
        self.labels = torch.ones(self.n, 1)

    def initial(self):
        return torch.zeros(1)

    def gradient(self, x, workers, step):
        return x - self.labels[workers]

    def flip_labels(self, workers):
        self.labels[list(workers)] *= -1


@pytest.mark.parametrize("accumulate", [1, 2])
def test_label_flip_does_not_modify_custom_task(accumulate):
    task, attack = Signs(), gossip.attacks.LabelFlip((1,))
    (last,) = gossip.simulate(task, gossip.DPSGD(), graphs.complete(3), 1, attack=attack, accumulate=accumulate)
    assert last.x.flatten().tolist() == pytest.approx([0.1 / 3] * 3)
    assert task.labels.flatten().tolist() == [1, 1, 1]


@pytest.mark.parametrize(
    "more", [(), ("accumulate=2", "label_smoothing=0.1", "attack=label_flip")], ids=["plain", "all"]
)
def test_private_sgd_clips_the_same_examples_in_simulate_and_the_command(more, tmp_path):
    options = (*DIGITS, "algorithm=private_sgd", "algorithm.clip=0.1", "algorithm.sigma=0.5", *more)
    models = simulate_config(*options, "algorithm.batch=4")[0]()
    same(commanded(tmp_path, *options, "algorithm.batch=4")[0], models)
    assert (models - simulate_config(*options)[0]()).abs().max() > 1e-4


@dataclass(frozen=True)
class Namesakes(gossip.Algorithm):
    """D-PSGD with unused options, which are named like those of the library's algorithms."""

    optimizer: object = gossip.sgd
    batch: int = 4
    rank: int = 2
    by: str = "neighbours"
    clip: float = 1e-3
    sigma: float = 1.0
    secret: int = 7
    chunk: int = 8
    period: int = 2
    alpha: float = 0.5
    outer: float = 0.5
    private: str = "*"
    fragments: int = 2

    mixes = ("x",)
    overlaps = True
    adds_noise = False  # or batch and clip together ask for clipped examples, as in 0.3.0

    def init(self, x, net):
        return gossip.ModelState(x, gossip.LocalOptimizer(self.optimizer, x))

    def compute(self, state, grad):
        assert (self.batch, self.outer) == (4, 0.5)
        state.opt.step(state.x, grad(state.x))
        return state


@pytest.mark.parametrize("more", [("accumulate=2",), ("clock=asynchronous",)], ids=["lockstep", "asynchronous"])
def test_cli_ignores_custom_fields_named_like_builtin_options(more, tmp_path):
    options = (*DIGITS, *more, "launch=here")
    own = {"_target_": f"{__name__}.Namesakes", **{f.name: f.default for f in fields(Namesakes)[1:]}}
    config = config_of(*options)
    config["algorithm"] = own | {"optimizer": config["optimizer"]}
    models = train.run(config, tmp_path / "own", keep=True)[1:]
    same(models, commanded(tmp_path / "dpsgd", *options)[0])
    assert not [key for key in records.read(tmp_path / "own").rows[-1] if key.startswith("privacy")]
    task, clock = instantiate(config["task"]), instantiate(config["clock"]) if "_target_" in config["clock"] else None
    run = gossip.simulate(
        task, Namesakes(SGD), graphs.complete(N), 3, seed=3, clock=clock, accumulate=config["accumulate"]
    )
    same(torch.stack([record.x for record in run]), models)


def test_wrap_ignores_custom_fields_named_like_builtin_options(tmp_path, recwarn):
    x = torch.nn.Parameter(torch.zeros(2))
    transport = gossip.connect(0, 1, (tmp_path / "store").as_uri())
    try:
        optimizer = gossip.wrap(SGD([x]), Namesakes(), graphs.complete(1), transport=transport)
        x.grad = torch.ones(2)
        optimizer.step()
    finally:
        gossip.disconnect()
    assert x.tolist() == pytest.approx([-0.05, -0.05])
    assert not recwarn.list


# -- the live clock ----------------------------------------------------------------------------------------------------


class Slope:
    """All gradients are 1. Workers 0 and 2 stop at their step 31 until worker 1 has stepped in its second process."""

    batch_size = size = None

    def __init__(self, n, folder):
        self.n, self.folder = n, Path(folder)

    def initial(self):
        return torch.zeros(7, dtype=torch.float64)

    def gradient(self, x, workers, step):
        if int(workers) == 1:
            (self.folder / f"worker-1-{os.getpid()}").touch()
        elif step == 31:
            until(lambda: len(list(self.folder.glob("worker-1-*"))) == 2)
        return torch.ones_like(x), torch.zeros(1)

    def evaluate(self, x):
        return {"moved": x.mean(1)}


def logged_sgd(params, folder):
    """SGD that writes the learning rate and the momentum before each step into a file of its process."""

    def log(optimizer, *_):
        (x,) = optimizer.param_groups[0]["params"]
        if x.shape == (1, 7):
            momentum = float(optimizer.state.get(x, {}).get("momentum_buffer", torch.zeros(1)).mean())
            with Path(folder, f"steps-{os.getpid()}").open("a") as file:
                print(optimizer.param_groups[0]["lr"], momentum, file=file)

    optimizer = SGD(params)
    optimizer.register_step_pre_hook(log)
    return optimizer


def test_live_worker_rejoins_with_momentum_and_lr_never_increases(tmp_path):
    options = ("n=3", "rounds=40", "clock=live", "launch=workers", "clock.pace=[0,0.05,0]", "evaluate_every=40")
    config = configs.config(*COMMAND, *options, "faults=rejoin", "faults.round=5", "faults.back=10")
    config["task"] = {"_target_": f"{__name__}.Slope", "n": 3, "folder": str(tmp_path)}
    optimizer = {"_target_": f"{__name__}.logged_sgd", "_partial_": True, "folder": str(tmp_path)}
    config["optimizer"] = config["algorithm"]["optimizer"] = optimizer
    train.run(config, tmp_path / "run")
    steps = {
        file.name.split("-")[1]: [tuple(map(float, line.split())) for line in file.read_text().splitlines()]
        for file in tmp_path.glob("steps-*")
    }
    assert max(map(len, steps.values())) > 40  # more steps than the cosine has
    for own in steps.values():
        rates = [rate for rate, _ in own]
        assert rates == sorted(rates, reverse=True)
    returned = max(tmp_path.glob("worker-1-*"), key=lambda file: file.stat().st_mtime_ns).name.split("-")[2]
    rate, momentum = steps[returned][0]
    assert rate < 0.05
    assert momentum > 1
