"""Programs over `epochs`: a resume keeps what it has loaded, and a failure does not look like the end of training."""

import contextlib
import itertools
import logging
import os
import time
import zipfile
from collections import Counter

import numpy as np
import pytest
import torch
from torch.optim.lr_scheduler import CosineAnnealingLR, LinearLR, MultiStepLR
from torch.utils import data

import gossip
from gossip.wrapping._epochs import leaving
from tests.support import NEVER, launch, values
from tests.support.epoch_loops import average, step, wrap


@pytest.fixture
def path(tmp_path):
    gossip.connect(0, 1, f"file://{tmp_path}/store")
    yield tmp_path / "run.pt"
    gossip.disconnect()


class Rewinding(data.Sampler):
    position = 0

    def __len__(self):
        return 6

    def __iter__(self):
        while self.position < 6:
            self.position += 1
            yield self.position - 1
        self.position = 0

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


class Lazy(Rewinding):
    """Shows a loaded state only in its next pass, as torchdata's sampler does."""

    loaded = 0

    def __iter__(self):
        self.position, self.loaded = self.loaded, 0
        return super().__iter__()

    def load_state_dict(self, state):
        self.loaded = state["position"]


def read(part, path, save_at=None, steps=None, peeks=False):
    optimizer, seen = wrap(), []
    optimizer.register_state(part=part)
    loader = (
        data.DataLoader(range(6), None, sampler=part) if isinstance(part, Rewinding) else data.DataLoader(part, None)
    )
    for epoch in optimizer.epochs(loader, 3, steps=steps, checkpoint=None if save_at else path):
        if peeks:
            next(iter(loader))
        for batch in epoch:
            seen.append((epoch.number, batch))
            step(optimizer)
            if optimizer.steps == save_at:
                gossip.save(path, optimizer)
    return seen


@pytest.mark.parametrize("save_at", [2, 6, 8])
@pytest.mark.parametrize("steps", [None, 5])
@pytest.mark.parametrize("kind", [Rewinding, Lazy])
def test_registered_sampler_continues_at_its_place(path, kind, steps, save_at):
    assert read(kind(), path, save_at, steps)[save_at:] == read(kind(), path, steps=steps)


def test_sampler_gets_the_saved_place_again_after_a_look_at_its_loader(path):
    assert read(Lazy(), path, 8, peeks=True)[8:] == read(Lazy(), path, peeks=True)


@pytest.mark.integration
def test_registered_stream_continues_at_its_place(path):
    table = pytest.importorskip("datasets").Dataset.from_dict({"id": range(100)})
    assert read(table.to_iterable_dataset(), path, 8, 5)[8:] == read(table.to_iterable_dataset(), path, steps=5)


@pytest.mark.parametrize(("kind", "count"), [("warm-up", 5), ("warm-up", 6), ("cosine", 5)])
@pytest.mark.parametrize("loads_itself", [False, True])
def test_decay_by_epochs_stays_if_their_length_changes(path, caplog, kind, count, loads_itself):
    def train(length, count, path, stop=None):
        optimizer, seen = wrap(), []
        inner = (
            LinearLR(optimizer, total_iters=2) if kind == "warm-up" else CosineAnnealingLR(optimizer, length * count)
        )
        followed = optimizer.follow(inner)
        decay = MultiStepLR(optimizer, [1, 2])
        optimizer.register_state(decay=decay)
        if loads_itself and path and gossip.load(path, optimizer, optional=True) is not None:
            path = None
        for epoch in optimizer.epochs(range(length), count, checkpoint=path):
            if epoch == stop:
                break
            for _ in epoch:
                seen.append(step(optimizer))
                followed.step()
            decay.step()
        return seen

    train(4, 5, path, stop=3)
    assert train(3, count, path) == pytest.approx(train(3, count, None)[9:])
    assert "changed from 4 to 3" in caplog.text


@pytest.mark.parametrize("kind", [dict, Counter])
def test_registered_dict_is_loaded_in_place(path, kind):
    def train(save_at=None, **more):
        optimizer, state = wrap(), kind(best=-1, **more)
        optimizer.register_state(state=state)
        for epoch in optimizer.epochs(range(4), 2, checkpoint=None if save_at else path):
            state["sum"] = 0
            for i in epoch:
                state["sum"] += i
                step(optimizer)
                if optimizer.steps == save_at:
                    gossip.save(path, optimizer)
            if (accuracy := np.float64(0.9 - epoch)) > state["best"]:
                state["best"], state["epoch"] = accuracy, epoch
        return dict(state)

    assert train(save_at=7) | {"new": 1} == train(new=1) == {"best": 0.9, "epoch": 0, "sum": 6, "new": 1}


def test_result_of_state_dict_is_not_taken_for_a_plain_dict(path):
    optimizer = wrap()
    for stateful in (LinearLR(optimizer), torch.nn.Linear(1, 1), torch.amp.GradScaler("cpu"), optimizer):
        with pytest.raises(TypeError, match="Pass the object itself"):
            optimizer.register_state(state=stateful.state_dict())


class Endless(list):
    def __iter__(self):
        return itertools.count()


@pytest.mark.parametrize(("steps", "taken", "warnings"), [(None, 20, 1), (3, 3, 0)])
def test_endless_loader_with_a_length_is_told_to_pass_steps(path, caplog, steps, taken, warnings):
    optimizer = wrap()
    for epoch in optimizer.epochs(Endless(range(3)), 1, steps=steps):
        for _ in itertools.islice(epoch, 20):
            step(optimizer)
    assert (optimizer.steps, caplog.text.count("steps=len(loader)")) == (taken, warnings)


def test_pandas_takes_an_epoch_for_a_number(path):
    history = pytest.importorskip("pandas").DataFrame(columns=["loss", "last"])
    for epoch in wrap().epochs(range(4), 3):
        history.loc[epoch] = [sum(epoch), 0]
        history["last"] = epoch
    assert history.to_dict("index") == {number: {"loss": 6, "last": 2} for number in range(3)}


def _looks_at_a_batch(rank, size, store):
    gossip.connect(rank, size, store, timeout=NEVER)
    optimizer = wrap(size=size)
    for epoch in optimizer.epochs(range(6), 2):
        if rank == epoch == 0:
            next(iter(epoch))
        for _ in epoch:
            step(optimizer)
        average(optimizer)
    gossip.disconnect()
    return optimizer.steps


@pytest.mark.integration
def test_one_rank_may_look_at_a_batch_before_its_loop(tmp_path):
    assert values(launch(_looks_at_a_batch, 2, tmp_path)) == [12, 12]


def train_until_rank_1_stops(optimizer, rank, error=None, skips=False):
    """It stops after the last exchange of the second epoch, so the others come to the end of their batches."""
    for epoch in optimizer.epochs(range(10), 5):
        for i in epoch:
            if (rank, epoch, i) == (1, 1, 9):
                if error:
                    raise error
                return
            if i % 2 == 0 and not (skips and rank == i == 0):
                step(optimizer)


def _fails(rank, size, store, handler, skips):
    leaving.UNWINDING_SECONDS = 0.2
    gossip.connect(rank, size, store, timeout=NEVER)
    optimizer = wrap(size=size, local_steps=8)
    try:
        train_until_rank_1_stops(optimizer, rank, OSError("a damaged sample"), skips)
    except OSError:
        if handler == "finishes":
            with contextlib.suppress(gossip.PeerError):
                optimizer.finish()
        elif handler == "averages":
            with contextlib.suppress(gossip.PeerError):
                average(optimizer)
        elif handler == "lingers":
            time.sleep(3 * leaving.UNWINDING_SECONDS)
            gossip.disconnect()
        os._exit(0)
    return "complete"


@pytest.mark.integration
@pytest.mark.parametrize(
    ("handler", "skips"), [("exits", False), ("lingers", True), ("finishes", False), ("averages", False)]
)
def test_rank_that_fails_makes_the_loops_of_the_others_raise(tmp_path, handler, skips):
    for outcome in launch(_fails, 3, tmp_path, handler, skips)[::2]:
        assert "PeerError" in outcome.error


def _leaves(rank, size, store):
    leaving.UNWINDING_SECONDS = 0.05
    gossip.connect(rank, size, store, timeout=NEVER)
    steps = []
    barrier = torch.distributed.barrier
    for next_call in (gossip.GossipOptimizer.finish, average, lambda _: barrier(), lambda _: gossip.disconnect()):
        optimizer = wrap(size=size, local_steps=8)
        train_until_rank_1_stops(optimizer, rank)
        next_call(optimizer)
        steps.append(optimizer.steps)
    return steps


@pytest.mark.integration
def test_rank_that_leaves_on_purpose_ends_the_loops_whatever_it_calls_next(tmp_path):
    assert values(launch(_leaves, 3, tmp_path)) == [[10] * 4] * 3


class StopTraining(Exception):
    pass


class BadSample(ValueError):
    pass


def _finishes_in_handler(rank, size, store):
    gossip.connect(rank, size, store, timeout=NEVER)
    steps = []
    messages = []
    logging.getLogger("gossip").addFilter(lambda record: messages.append(record.getMessage()))
    for error in (StopTraining(), SystemExit(0), SystemExit()):
        optimizer = wrap(size=size, local_steps=8)
        with contextlib.suppress(type(error)):
            try:
                train_until_rank_1_stops(optimizer, rank, error)
            finally:
                optimizer.finish()
        steps.append(optimizer.steps)
        assert rank == 1 or f"Rank 1 has raised {type(error).__name__}," in messages.pop()
    gossip.disconnect()
    return steps


@pytest.mark.integration
def test_rank_may_finish_while_it_handles_a_deliberate_exit(tmp_path):
    assert values(launch(_finishes_in_handler, 2, tmp_path)) == [[10] * 3] * 2


@pytest.mark.parametrize("error", [SystemExit(1), Exception(), KeyboardInterrupt(), BadSample(), zipfile.BadZipFile()])
def test_other_exceptions_are_failures(error):
    assert not leaving._is_deliberate(error)


def test_error_of_opencv_is_a_failure():
    opencv_error = type("error", (Exception,), {"__module__": "cv2"})
    assert not leaving._is_deliberate(opencv_error())


def test_own_exception_is_a_failure_if_nothing_catches_it(monkeypatch):
    report = leaving.LeavingReport()
    monkeypatch.setattr("sys.last_value", StopTraining(), raising=False)
    assert report._has_error()
