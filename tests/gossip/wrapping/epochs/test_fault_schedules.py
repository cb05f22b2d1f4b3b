"""A loop over `epochs` with a straggler meets a seeded fault. It holds every step once, or ends promptly and resumes correctly.

A step of rank r adds 1 to entry r of the mean model. No timeout can expire, so a run that waits for one fails its test.
"""

import copy
import itertools
import os
import random
import signal
import subprocess
import time
from typing import NamedTuple

import pytest
import torch
from torch import nn

import gossip
import graphs
from gossip.wrapping.base import get_manager
from tests.support import NEVER, launch, slow_unless, until, values

pytestmark = pytest.mark.integration

SIZE, EPOCHS, STEPS = 3, 2, 4
METHODS = {
    "adpsgd": (gossip.ADPSGD(), {}),
    "live choco": (gossip.Choco(compressor=gossip.TopK(0.5), gamma=0.5), {"clock": "live"}),
    "dpsgd": (gossip.DPSGD(), {}),
}
IN_STEPS = ("before a step", "in an accumulation", "after a step", "in the last step")
IN_BODY = ("before validation", "in validation", "after validation")
PLACES = ("before the loop", *IN_STEPS, *IN_BODY, "in the save", "in finish")
FAULTS = ("signal", "signal to all", "kill", "stop", "exception", "exception, then finish")
ROLLBACKS = ("load_state_dict", "load_state_dict, average_", "gossip.load")  # which all ranks make, between two epochs
KINDS = [*itertools.product(FAULTS, PLACES), *itertools.product(ROLLBACKS, ("before validation", "after validation"))]


class Schedule(NamedTuple):
    method: str
    fault: str
    place: str
    rank: int
    epoch: int
    straggler: int
    rollback: str | None  # in addition to the fault

    @classmethod
    def draw(cls, seed):
        """Consecutive seeds go through all pairs of a method and a kind of fault, in a shuffled order."""
        pairs = list(itertools.product(METHODS, KINDS))
        random.Random(0).shuffle(pairs)
        method, (fault, place) = pairs[seed % len(pairs)]
        draw = random.Random(seed)
        rollback = fault if fault in ROLLBACKS else draw.choice([None, *ROLLBACKS])
        return cls(method, fault, place, draw.randrange(SIZE), draw.randrange(EPOCHS), draw.randrange(SIZE), rollback)


class Ledger:
    """What the model should hold of this worker's steps, and the epochs that were validated. It is saved as registered state."""

    def __init__(self):
        self.values = {"kept": 0, "validated": [], "has_rolled_back": False}
        self.on_save = lambda: None

    def state_dict(self):
        self.on_save()
        return copy.deepcopy(self.values)

    def load_state_dict(self, state):
        self.values = copy.deepcopy(state)


def suffer(fault):
    if fault.startswith("signal"):
        os.kill(os.getpid(), signal.SIGTERM)
    elif fault == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    elif fault == "stop":
        with subprocess.Popen(["sh", "-c", f"while sleep 0.3; do kill -CONT {os.getpid()} || exit; done"]) as waker:
            os.kill(os.getpid(), signal.SIGSTOP)
            waker.kill()
    else:
        raise ValueError("planted")


def train(rank, size, store, schedule, folder, is_faulty):
    gossip.checkpoint.random_state = lambda: None  # Nothing here is random, and it takes half of a save's time.
    transport = gossip.connect(rank, size, store, timeout=NEVER)
    model = nn.ParameterDict({"counts": torch.zeros(SIZE, dtype=torch.float64)})
    algorithm, options = METHODS[schedule.method]
    sgd = torch.optim.SGD(model.parameters(), lr=1.0)
    optimizer = gossip.wrap(sgd, algorithm, graphs.path(SIZE), model=model, transport=transport, **options)
    ledger = Ledger()
    optimizer.register_state(ledger=ledger)
    is_due = is_faulty and schedule.fault in FAULTS and (rank == schedule.rank or schedule.fault == "signal to all")
    number = None

    def reach(place, any_epoch=False):
        nonlocal is_due
        if is_due and place == schedule.place and (any_epoch or number == schedule.epoch):
            is_due = False
            suffer(schedule.fault)

    def check_model():
        assert model.counts.tolist() == pytest.approx(transport.gather(ledger.values["kept"]), abs=1e-6)

    def roll_back(place):
        """Load other weights after the first epoch, or its checkpoint after the second. Return whether the epoch is repeated."""
        planned = schedule.place if schedule.fault in ROLLBACKS else "after validation"
        repeats = schedule.rollback == "gossip.load"
        if number != repeats or place != planned or schedule.rollback is None or ledger.values["has_rolled_back"]:
            return False
        if repeats:
            gossip.load(folder / "run.pt", optimizer)
        else:
            time.sleep(0.05 * (rank == schedule.straggler))
            model.load_state_dict({"counts": torch.zeros(SIZE)})
            ledger.values["kept"] = 0
            if "average_" in schedule.rollback:
                gossip.average_(optimizer)
        ledger.values["has_rolled_back"] = True
        return repeats

    def take_steps(epoch):
        for i, _ in enumerate(epoch):
            if i % 2 == 0:
                reach("before a step")
            (-SIZE / 2 * model.counts[rank]).backward()
            time.sleep(0.01 if rank == schedule.straggler else 0.001)
            if i % 2 == 0:
                reach("in an accumulation")
                continue
            end = STEPS * (number + 1)
            if is_due and schedule.place == "in the last step" and number == schedule.epoch:
                if optimizer.clock == "live" and (schedule.fault != "signal to all" or rank == schedule.rank):
                    until(lambda end=end: optimizer.mean_steps >= end or get_manager(optimizer).is_meeting_due())
                if optimizer.mean_steps >= end - 1:
                    reach("in the last step")
            optimizer.step()
            optimizer.zero_grad()
            ledger.values["kept"] += 1
            reach("after a step")
        reach("in the last step")  # if the others have ended the epoch first
        assert model.counts.grad is None

    finish = optimizer.finish
    optimizer.finish = lambda: (reach("in finish", any_epoch=True), finish())
    ledger.on_save = lambda: reach("in the save")
    try:
        reach("before the loop", any_epoch=True)
        for epoch in optimizer.epochs(range(5), EPOCHS, steps=STEPS, checkpoint=folder / "run.pt"):
            number = epoch.number
            take_steps(epoch)
            reach("before validation")
            if roll_back("before validation"):
                continue
            with optimizer.average_model():
                reach("in validation")
                check_model()
                ledger.values["validated"].append(number)
            reach("after validation")
            roll_back("after validation")
    except SystemExit as exit:
        return exit.code
    except Exception:
        if schedule.fault == "exception, then finish" and schedule.place not in ("in validation", "in the save"):
            finish()  # In those two places, the others wait in a collective that is no meeting.
        raise
    with optimizer.average_model():
        check_model()
    assert ledger.values["validated"] == list(range(EPOCHS))
    assert optimizer.mean_steps >= EPOCHS * STEPS
    assert optimizer.clock == "live" or optimizer.steps == EPOCHS * STEPS
    assert schedule.rollback or ledger.values["kept"] == optimizer.steps
    gossip.disconnect()
    return "done"


def check_checkpoint(path):
    kept = [worker["loop"]["objects"]["ledger"]["kept"] for worker in gossip.checkpoint.read(path)["workers"]]
    assert gossip.export(path)["counts"].tolist() == pytest.approx(kept, abs=1e-6)


def run_schedule(schedule, folder):
    outcomes = launch(train, SIZE, folder, schedule, folder, True, timeout=120)
    is_handled = schedule.place not in ("before the loop", "in finish")
    if schedule.fault in ("stop", *ROLLBACKS):
        assert values(outcomes) == ["done"] * SIZE
        return
    if schedule.fault.startswith("signal") and is_handled:
        is_too_late = (schedule.place, schedule.epoch) == ("in the save", EPOCHS - 1)
        assert values(outcomes) == [143] * SIZE or (is_too_late and values(outcomes) == ["done"] * SIZE)
        assert (folder / "run.pt").exists()
    elif schedule.fault.startswith("exception"):
        assert "ValueError: planted" in outcomes[schedule.rank].error
    elif schedule.fault == "kill":
        assert outcomes[schedule.rank].exitcode == -signal.SIGKILL
    for outcome in outcomes:
        assert "AssertionError" not in (outcome.error or ""), outcome.error
    if (folder / "run.pt").exists():
        check_checkpoint(folder / "run.pt")
    assert values(launch(train, SIZE, folder, schedule, folder, False, timeout=120)) == ["done"] * SIZE
    check_checkpoint(folder / "run.pt")


@pytest.mark.parametrize("seed", [slow_unless(seed < 12, seed) for seed in range(200)])
def test_run_holds_every_step_once_or_ends_promptly_and_resumes(seed, tmp_path):
    schedule = Schedule.draw(seed)
    print(schedule)
    run_schedule(schedule, tmp_path)
