"""`optimizer.epochs` against an ordinary loop, and with loaders, schedulers, signals and workers that come and go."""

import contextlib
import copy
import os
import signal
import time

import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler
from torch.utils import data

import gossip
import graphs
from gossip.wrapping.base import get_manager
from tests.support import NEVER, launch, slow_unless, until, values
from tests.support.wrapped_threads import wrapped_in_threads


@pytest.fixture(params=["lockstep", "live"])
def wrap(tmp_path, request):
    transport = gossip.connect(0, 1, f"file://{tmp_path}/store")

    def wrap():
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(3, 4), nn.Dropout(), nn.Linear(4, 1))
        adam = torch.optim.Adam(model.parameters(), lr=0.1)
        options = {"model": model, "transport": transport, "clock": request.param}
        return model, gossip.wrap(adam, gossip.DPSGD(), graphs.complete(1), **options)

    yield wrap
    gossip.disconnect()


def take_step(model, optimizer, inputs):
    optimizer.zero_grad()
    (model(inputs) - 1).square().mean().backward()
    optimizer.step()


def flat(model):
    return nn.utils.parameters_to_vector(model.parameters()).tolist()


def make_loader():
    return data.DataLoader(torch.linspace(-1, 1, 30).view(10, 3), 3, shuffle=True)


@pytest.mark.parametrize("stops_at", [None, 2])
def test_weights_are_those_of_an_ordinary_loop_also_after_a_resume(wrap, tmp_path, stops_at):
    model, optimizer = wrap()
    scheduler = lr_scheduler.MultiStepLR(optimizer, [1, 3])
    for _ in range(4):
        for inputs in make_loader():
            take_step(model, optimizer, inputs)
        scheduler.step()
    expected, numbers = flat(model), []
    for count in (stops_at or 4, 4):
        model, optimizer = wrap()
        scheduler = lr_scheduler.MultiStepLR(optimizer, [1, 3])
        optimizer.register_state(scheduler=scheduler)
        for epoch in optimizer.epochs(make_loader(), count, checkpoint=tmp_path / "new folder/run.pt"):
            for inputs in epoch:
                take_step(model, optimizer, inputs)
            scheduler.step()
            numbers.append(epoch.number)
    assert (flat(model), numbers) == (expected, [0, 1, 2, 3])


@pytest.mark.parametrize(
    ("algorithm", "options"),
    [
        (gossip.DPSGD(), {"overlap": True}),
        (gossip.Choco(compressor=gossip.TopK(0.5), gamma=0.5), {}),
        (gossip.DiLoCo(), {"local_steps": 3}),
    ],
)
def test_workers_in_lockstep_end_with_the_weights_of_an_ordinary_loop(algorithm, options):
    def run(transport):
        batches = torch.randn(4, 2, 3, generator=torch.Generator().manual_seed(transport.rank))
        ends = []
        for uses_epochs in (False, True):
            model = nn.Linear(3, 1)
            nn.init.zeros_(model.weight), nn.init.zeros_(model.bias)
            sgd = torch.optim.SGD(model.parameters(), lr=0.1)
            optimizer = gossip.wrap(sgd, algorithm, graphs.complete(3), model=model, transport=transport, **options)
            for epoch in optimizer.epochs(batches, 2) if uses_epochs else [batches] * 2:
                for inputs in epoch:
                    take_step(model, optimizer, inputs)
            if not uses_epochs:
                optimizer.finish()
            ends.append(flat(model))
        return ends

    for ordinary, by_epochs in wrapped_in_threads(3, run):
        assert ordinary == by_epochs


class Stateful:
    """Like torchdata's loader, it continues a loaded pass, even one without further batches."""

    def __init__(self):
        self.taken = self.start = 0

    def __iter__(self):
        self.taken, self.start = self.start, 0
        while self.taken < 4:
            self.taken += 1
            yield self.taken - 1

    def state_dict(self):
        return {"taken": self.taken}

    def load_state_dict(self, state):
        self.start = state["taken"]


@pytest.mark.parametrize(
    ("make", "expected"), [(Stateful, [0, 1, 2, 3, 0, 1, 2, 3]), (lambda: range(4), [0, 1, 0, 1, 0, 1, 0, 1])]
)
def test_loader_with_a_state_continues_after_a_resume_and_others_begin_anew(wrap, tmp_path, make, expected):
    taken = []
    for count in range(1, 5):
        model, optimizer = wrap()
        for epoch in optimizer.epochs(make(), count, steps=2, checkpoint=tmp_path / "run.pt"):
            for batch in epoch:
                taken.append(batch)
                take_step(model, optimizer, torch.ones(3))
    assert taken == expected


def test_pass_continues_across_epochs_and_break_ends_an_epoch(wrap):
    model, optimizer = wrap()
    taken = []
    for epoch in optimizer.epochs(range(4), 3, steps=3):
        taken.append([])
        for batch in epoch:
            taken[-1].append(batch)
            take_step(model, optimizer, torch.ones(3))
            if epoch.number == 1:
                break
    assert taken == [[0, 1, 2], [3], [0, 1, 2]]


def test_loading_a_checkpoint_in_the_body_repeats_the_epochs_since(wrap, tmp_path):
    model, optimizer = wrap()
    scheduler = lr_scheduler.ExponentialLR(optimizer, 0.5)
    optimizer.register_state(scheduler=scheduler)
    seen = []
    for epoch in optimizer.epochs(range(2), 3, checkpoint=tmp_path / "run.pt"):
        for _ in epoch:
            take_step(model, optimizer, torch.ones(3))
        scheduler.step()
        seen.append((epoch.number, optimizer.steps, scheduler.last_epoch))
        if len(seen) == 2:
            gossip.load(tmp_path / "run.pt", optimizer)
    assert seen == [(0, 2, 1), (1, 4, 2), (1, 4, 2), (2, 6, 3)]


def test_loading_an_earlier_state_dict_does_not_lengthen_later_epochs(wrap):
    model, optimizer = wrap()
    start, lengths = copy.deepcopy(optimizer.state_dict()), []
    for epoch in optimizer.epochs(range(2), 3):
        lengths.append(len([take_step(model, optimizer, torch.ones(3)) for _ in epoch]))
        optimizer.load_state_dict(start)
    assert lengths == [2, 2, 2]


def test_checkpoint_without_epochs_left_is_logged(wrap, tmp_path, caplog):
    for run in range(2):
        model, optimizer = wrap()
        for epoch in optimizer.epochs([torch.ones(3)], 1, checkpoint=tmp_path / "run.pt"):
            for inputs in epoch:
                take_step(model, optimizer, inputs)
        assert caplog.text.count("none is left") == run


def test_resumes_from_the_checkpoint_of_another_loop_and_saves_registered_optimizers(wrap, tmp_path):
    (model, optimizer), (other_model, other) = wrap(), wrap()
    for _ in optimizer.until(4):
        take_step(model, optimizer, torch.ones(3))
    gossip.save(tmp_path / "run.pt", [optimizer, other])
    numbers = []
    for count in (3, 4):
        (model, optimizer), (other_model, other) = wrap(), wrap()
        optimizer.register_state(other=other)
        for epoch in optimizer.epochs(range(2), count, checkpoint=tmp_path / "run.pt"):
            numbers.append(epoch.number)
            for _ in epoch:
                take_step(model, optimizer, torch.ones(3))
                take_step(other_model, other, torch.ones(3))
    assert (numbers, optimizer.steps, other.steps) == ([2, 3], 8, 4)


def test_handler_of_sigterm_lasts_as_long_as_the_loop(wrap, tmp_path):
    before = signal.getsignal(signal.SIGTERM)
    for _ in wrap()[1].epochs([0], 1):
        assert signal.getsignal(signal.SIGTERM) == before
    for _ in wrap()[1].epochs([0], 5, checkpoint=tmp_path / "run.pt"):
        assert signal.getsignal(signal.SIGTERM) != before
        break
    assert signal.getsignal(signal.SIGTERM) == before


def test_attribute_of_the_same_name_on_the_users_optimizer_is_not_hidden(wrap):
    _, optimizer = wrap()
    optimizer.inner.epochs = 3
    optimizer.epochs += 1
    assert (optimizer.epochs, optimizer.inner.epochs) == (4, 4)


def test_bad_arguments_are_refused(wrap):
    model, optimizer = wrap()
    with pytest.raises(TypeError, match="without a length"):
        optimizer.epochs(iter([1]), 1)
    with pytest.raises(ValueError, match="empty list"):
        optimizer.epochs([], 1)
    with pytest.raises(ValueError, match="steps"):
        optimizer.epochs([1], 1, steps=0)
    epochs = optimizer.epochs(iter([torch.ones(3)]), 1, steps=2)
    batches = iter(next(epochs))
    take_step(model, optimizer, next(batches))
    with pytest.raises(ValueError, match="an iterator is exhausted"):
        next(batches)


# -- several processes -----------------------------------------------------------------------------------------------


def make_worker(rank, size, store, algorithm, **connect):
    gossip.connect(rank, size, store, timeout=NEVER, **connect)
    model = nn.Linear(3, 1)
    options = {"on_loss": "continue"} if connect else {}
    sgd = torch.optim.SGD(model.parameters(), lr=0.01)
    return model, gossip.wrap(sgd, algorithm, graphs.ring(size), model=model, **options)


def _has_uneven_loaders_and_breaks_alone(rank, size, store):
    model, optimizer = make_worker(rank, size, store, gossip.ADPSGD())
    progress = []
    for epoch in optimizer.epochs(range(10**6 * (1 + rank)), 2):
        for _ in epoch:
            take_step(model, optimizer, torch.full((3,), 0.1 * rank))
            if rank == epoch.number:
                break
        if epoch.number == 0:
            with optimizer.average_model():
                progress.append(optimizer.total)
    gossip.disconnect()
    return progress, get_manager(optimizer).epochs.position, flat(model)


@pytest.mark.integration
def test_live_ranks_agree_on_the_steps_and_one_break_ends_the_epoch_for_all(tmp_path):
    first, *others = values(launch(_has_uneven_loaders_and_breaks_alone, 3, tmp_path))
    assert others == [first] * 2
    assert first[1][::2] == (2, 2 * 10**6)


def _saves_inside_the_steps(rank, size, store, path):
    model, optimizer = make_worker(rank, size, store, gossip.ADPSGD())
    try:
        for epoch in optimizer.epochs(range(5), 1):
            for _ in epoch:
                take_step(model, optimizer, torch.ones(3))
                if rank == 1:
                    gossip.save(path, optimizer)
    except RuntimeError as error:
        gossip.disconnect()
        return str(error)


@pytest.mark.integration
def test_meeting_inside_the_steps_of_an_epoch_is_named_at_all_ranks(tmp_path):
    for message in values(launch(_saves_inside_the_steps, 3, tmp_path, tmp_path / "run.pt")):
        assert "ranks 0, 2 are at the end of an epoch, and rank 1 is at gossip.save inside the loop" in message


def _comes_and_goes(process, _, store, folder, algorithm, fault, place):
    """Process 3 is worker 2, started again. The run ends after its first epoch."""
    rank = min(process, 2)
    if process == 3:
        until((folder / "gone").exists)
    model, optimizer = make_worker(rank, 3, store, algorithm, elastic=True, min_workers=3)
    scheduler = lr_scheduler.ExponentialLR(optimizer, 0.5)
    optimizer.register_state(scheduler=scheduler)
    seen = []
    try:
        for epoch in optimizer.epochs(range(4), 10**6, checkpoint=folder / "run.pt"):
            for _ in epoch:
                if process == 2 and epoch.number == 1 and fault and place == "step":
                    os.kill(os.getpid(), fault)
                    fault = None
                time.sleep(0.02)
                take_step(model, optimizer, torch.full((3,), 0.1 * rank))
            scheduler.step()
            best = copy.deepcopy(model.state_dict())
            with optimizer.average_model():
                if process == 2 and place == "validation":
                    os.kill(os.getpid(), fault)
                seen.append((epoch.number, scheduler.last_epoch, optimizer.mean_steps, flat(model)))
                is_back = optimizer.transport.sum_(torch.tensor([int(process == 3)]))
            model.load_state_dict(best)
            if len(optimizer.members) == 2:
                (folder / "gone").touch()
            if is_back:
                break
    except SystemExit as exit:
        return exit.code
    gossip.disconnect()
    return seen


@pytest.mark.integration
@pytest.mark.parametrize(
    ("algorithm", "fault", "place"),
    [
        (gossip.ADPSGD(), signal.SIGKILL, "step"),
        (gossip.DPSGD(), signal.SIGTERM, "step"),
        slow_unless(False, gossip.ADPSGD(), signal.SIGTERM, "step"),
        slow_unless(False, gossip.DPSGD(), signal.SIGKILL, "step"),
        slow_unless(False, gossip.ADPSGD(), signal.SIGKILL, "validation"),
        slow_unless(False, gossip.DPSGD(), signal.SIGKILL, "validation"),
    ],
)
def test_elastic_run_continues_when_a_worker_leaves_and_returns(algorithm, fault, place, tmp_path):
    outcomes = launch(_comes_and_goes, 4, tmp_path, tmp_path, algorithm, fault, place)
    left = outcomes.pop(2)
    first, second, returned = values(outcomes)
    assert (left.value, left.exitcode) == ((0, 0) if fault == signal.SIGTERM else (None, -fault))
    assert first == second
    assert returned == first[-1:]
    for number, (epoch, scheduled, progress, _) in enumerate(first):
        assert (epoch, scheduled) == (number, number + 1)
        assert progress >= 4 * (number + 1)


def _saves_without_a_worker(rank, size, store, path, count):
    model, optimizer = make_worker(rank, size, store, gossip.ADPSGD(), elastic=True, min_workers=3)
    progress = {}
    resumes = pytest.warns(UserWarning, match="average model") if count == 3 and rank == 0 else contextlib.nullcontext()
    with resumes:
        for epoch in optimizer.epochs(range(10), count, checkpoint=path):
            progress.setdefault("start", get_manager(optimizer).epochs.position[1])
            progress.setdefault("total", optimizer.transport.gather(optimizer.total)[0])
            for _ in epoch:
                take_step(model, optimizer, torch.full((3,), 0.1 * rank))
                if (rank, count) == (2, 2):
                    os._exit(0)
    gossip.disconnect()
    return progress, optimizer.total


@pytest.mark.integration
def test_elastic_run_that_saved_without_a_worker_resumes_at_its_progress(tmp_path):
    (_, saved), *_ = values(launch(_saves_without_a_worker, 3, tmp_path, tmp_path / "run.pt", 2))
    for progress, _ in values(launch(_saves_without_a_worker, 3, tmp_path, tmp_path / "run.pt", 3)):
        assert progress == {"start": 20, "total": saved}


def _joins_a_later_call(process, _, store, folder, algorithm):
    """Process 2 is worker 1, which has left in the second call, started again."""
    rank = min(process, 1)
    if process == 2:
        until((folder / "gone").exists)
    model, optimizer = make_worker(rank, 2, store, algorithm, elastic=True, min_workers=2)
    seen = []
    for count in (1, 10**6, None):
        for epoch in optimizer.epochs(range(4), count or seen[-1] + 2, checkpoint=folder / "run.pt"):
            for _ in epoch:
                if process == 1 and epoch == 2:
                    os._exit(0)
                time.sleep(0.02)
                take_step(model, optimizer, torch.full((3,), 0.1 * rank))
            with optimizer.average_model():
                seen.append(epoch.number)
                is_back = optimizer.transport.sum_(torch.tensor([int(process == 2)]))
            if len(optimizer.members) == 1:
                (folder / "gone").touch()
            if is_back and count:
                break
    with optimizer.average_model():
        result = seen, flat(model)
    gossip.disconnect()
    return result


@pytest.mark.integration
@pytest.mark.parametrize("algorithm", [gossip.ADPSGD(), slow_unless(False, gossip.DPSGD())])
def test_elastic_run_continues_in_later_calls_which_a_worker_can_join(algorithm, tmp_path):
    first, _, third = launch(_joins_a_later_call, 3, tmp_path, tmp_path, algorithm)
    (seen, weights), returned = values([first, third])
    assert seen == list(range(len(seen)))
    assert returned == (seen[-2:], weights)
