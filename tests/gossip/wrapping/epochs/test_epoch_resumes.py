"""`optimizer.epochs` with a script that has changed, with launchers that end loaders and validations, and with uneven ranks."""

import copy
import itertools
import json
import math
import multiprocessing
import os
import pickle
import shutil
import signal
import warnings
from pathlib import Path

import pytest
import torch
from torch.optim import lr_scheduler
from torch.utils import data

import gossip
import graphs
from gossip.membership import sigterm
from gossip.wrapping._epochs import spare
from gossip.wrapping.base import get_manager
from tests.releases.checkpoints import epochs as released
from tests.support import NEVER, forks, launch, slow_unless, until, values
from tests.support.accelerator import launch_on_accelerator
from tests.support.epoch_loops import average, step, wrap
from tests.support.epoch_loops import path as path  # a fixture


def run(optimizer, count, path=None):
    return [step(optimizer) for epoch in optimizer.epochs(range(2), count, checkpoint=path) for _ in epoch]


@pytest.mark.parametrize("name", released.SIGNALS)
def test_checkpoint_of_0_9_continues_like_an_unbroken_run(path, name):
    seen, weights = released.train(None)
    shutil.copy(Path(released.__file__).parent.parent / f"epochs-0.9.0/{name}.pt", path)
    assert torch.load(path)["version"] == 8
    assert released.train(path) == (seen[released.SIGNALS[name] :], pytest.approx(weights, abs=1e-6))


def follow_cosine(path, count, length, lr=1.0, stop=None, accumulation=1, halves=False):
    optimizer, rates = wrap(lr=lr), []
    scheduler = optimizer.follow(lr_scheduler.CosineAnnealingLR(optimizer, count * length))
    for epoch in optimizer.epochs(range(length * accumulation), count, checkpoint=path):
        if epoch == stop:
            break
        for i in epoch:
            if (i + 1) % accumulation == 0:
                rates.append(step(optimizer))
                scheduler.step()
        if halves:
            optimizer.param_groups[0]["lr"] /= 2
    return rates


@pytest.mark.parametrize(
    "before", [{"count": 2}, {"length": 6}, {"length": 2}, {"count": 2, "length": 6}, {"lr": 0.1}, {"accumulation": 2}]
)
def test_followed_schedule_is_the_scripts_after_a_resume(path, before):
    follow_cosine(path, **{"count": 4, "length": 3, "stop": 2} | before)
    rates = follow_cosine(path, 4, 3, stop=3) + follow_cosine(path, 4, 3)
    assert rates == pytest.approx([(1 + math.cos(math.pi * k / 12)) / 2 for k in range(6, 12)])


def test_resume_keeps_what_other_code_did_to_a_followed_rate(path):
    rates = [rate for stop in (1, 2, 3) for rate in follow_cosine(path, 3, 2, stop=stop, halves=True)]
    assert rates == follow_cosine(None, 3, 2, halves=True)


def test_resume_names_the_file_the_epoch_and_the_replaced_values(path, caplog):
    for count, lr in ((1, 0.05), (2, 0.001)):
        assert not caplog.messages
        optimizer = wrap(lr=lr)
        optimizer.register_state(cosine=lr_scheduler.CosineAnnealingLR(optimizer, count))
        run(optimizer, count, path)
    (message,) = caplog.messages
    assert f"{path} in epoch 1" in message
    assert message.endswith("script's: lr=0.05 instead of 0.001, cosine.T_max=1 instead of 2.")
    with pytest.raises(gossip.checkpoint.CheckpointError, match="To start a new run, delete"):
        run(wrap(gossip.AllReduce()), 3, path)


PLAIN_SCHEDULERS = {
    "milestones": lambda o: [lr_scheduler.MultiStepLR(o, [3, 5])],
    "inner optimizer": lambda o: [lr_scheduler.CosineAnnealingLR(o.inner, 7)],
    "plateau": lambda o: [lr_scheduler.ReduceLROnPlateau(o, patience=2)],
    "two of a class": lambda o: [lr_scheduler.StepLR(o, 3), lr_scheduler.StepLR(o, 4, 0.5)],
    "nested": lambda o: [lr_scheduler.SequentialLR(o, [lr_scheduler.LinearLR(o), lr_scheduler.StepLR(o, 2)], [3])],
    "beside a followed one": lambda o: [o.follow(lr_scheduler.StepLR(o, 5)), lr_scheduler.StepLR(o, 3, 0.5)],
}


@pytest.mark.filterwarnings("ignore:.*optimizer.step")
@pytest.mark.parametrize("loads_first", [False, True])
@pytest.mark.parametrize("name", PLAIN_SCHEDULERS)
def test_plain_schedulers_resume(path, caplog, name, loads_first):
    def train(count, path):
        optimizer, rates = wrap(), []
        schedulers = PLAIN_SCHEDULERS[name](optimizer)
        if loads_first and path:
            gossip.load(path, optimizer, optional=True)
        for epoch in optimizer.epochs(range(2), count, checkpoint=path):
            rates += [step(optimizer) for _ in epoch]
            for scheduler in schedulers:
                scheduler.step(*[1.0] * (name == "plateau"))
        return rates

    assert train(2, path) + train(7, path) == pytest.approx(train(7, None))
    assert len(caplog.messages) == 1
    assert caplog.messages[0].endswith("at step 4.")


@pytest.mark.filterwarnings("ignore:.*optimizer.step")
@pytest.mark.parametrize("is_kept", [True, False])
def test_a_scheduler_from_inside_the_loop_is_refused_if_it_serves_several_epochs(path, is_kept):
    def train(count, path):
        optimizer, rates, scheduler = wrap(), [], None
        for epoch in optimizer.epochs(range(2), count, checkpoint=path):
            if epoch and not (is_kept and scheduler):
                scheduler = lr_scheduler.LambdaLR(optimizer, lambda k: 0.5**k)
            for _ in epoch:
                rates.append(step(optimizer))
                if scheduler:
                    scheduler.step()
        return rates

    if is_kept:
        train(2, path)
        for file in (path, path.with_name("unbroken.pt")):
            with pytest.raises(RuntimeError, match="LambdaLR was made inside the loop"):
                train(5, file)
    else:
        assert train(2, path) + train(5, path) == train(5, None)


def test_resume_names_a_plain_scheduler_that_it_replaces_or_lacks(path, caplog):
    run(wrap(), 1, path)
    for count in (2, 3):
        scheduler = lr_scheduler.CosineAnnealingLR(wrap(), count)
        gossip.load(path, scheduler.optimizer)
        run(scheduler.optimizer, count, path)
    assert "lacks the state of CosineAnnealingLR" in caplog.messages[0]
    assert caplog.messages[1].endswith("CosineAnnealingLR.T_max=2 instead of 3.")


def test_epoch_works_as_its_number(path):
    optimizer = wrap()
    for number, epoch in enumerate(optimizer.epochs(range(5), 2)):
        assert (epoch % 2, bool(epoch), len(epoch)) == (number, bool(number), 5)
        assert f"{epoch}" == repr(epoch) == json.dumps(epoch) == str(number)
        gossip.save(path, optimizer, epoch=epoch)
        stored = gossip.checkpoint.read(path)["workers"][0]["extra"]["epoch"]
        for duplicate in (copy.deepcopy(epoch), pickle.loads(pickle.dumps(epoch)), stored):
            assert (type(duplicate), duplicate) == (int, number)
        torch.save({"epoch": epoch}, path.with_name("own.pt"))
        assert torch.load(path.with_name("own.pt"), weights_only=True) == {"epoch": number}
        assert (list(epoch), len(epoch)) == ([0, 1, 2, 3, 4], 5)


def test_sampler_keeps_its_class_and_that_gets_its_method_back(path):
    sampler, method, optimizer = data.DistributedSampler(range(4), 1, 0), data.DistributedSampler.set_epoch, wrap()
    for _ in optimizer.until(2, data.DataLoader(range(4), sampler=sampler)):
        step(optimizer)
    assert type(sampler) is data.DistributedSampler
    gossip.disconnect()
    assert data.DistributedSampler.set_epoch is method


def test_second_call_says_that_count_includes_the_first(path, caplog):
    optimizer = wrap()
    run(optimizer, 3)
    assert run(optimizer, 2, path) == []
    assert "For 2 more, pass count=5" in caplog.text


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore:.*fork")
@pytest.mark.parametrize("accumulation", [1, 2])
@pytest.mark.parametrize("last", [3, 5])
def test_second_call_continues_the_epoch_in_which_the_first_was_left(path, last, accumulation):
    optimizer, seen = wrap(), []

    def train(stop):
        for epoch in optimizer.epochs(range(6), 2):
            for i in epoch:
                seen.append(i)
                if (i + 1) % accumulation == 0:
                    step(optimizer)
                if i == stop:
                    return

    train(last)
    train(None)
    assert (seen, optimizer.steps) == (list(range(6)) * 2, 12 // accumulation)


@forks
def test_persistent_workers_resume_in_the_same_order(path):
    def read(count, path):
        torch.manual_seed(0)
        options = {"num_workers": 1, "persistent_workers": True, "multiprocessing_context": "fork"}
        loader = data.DataLoader(range(8), None, shuffle=True, **options)
        return [list(epoch) for epoch in wrap().epochs(loader, count, checkpoint=path)]

    assert read(1, path) + read(2, path) == read(2, None)


# -- several processes -----------------------------------------------------------------------------------------------


class Values(dict):
    state_dict = dict.copy
    load_state_dict = dict.update


def _resumes_an_object(rank, size, store, kind, path):
    gossip.connect(rank, size, store)
    for registered in (Values(center=torch.ones(2).to(kind), count=torch.ones(())), Values()):
        model = torch.nn.Linear(2, 1).to(kind)
        optimizer = gossip.wrap(torch.optim.SGD(model.parameters()), gossip.DPSGD(), graphs.complete(1), model=model)
        optimizer.register_state(values=registered)
        list(optimizer.epochs([0], 1, checkpoint=path))
    gossip.disconnect()
    return {name: tensor.is_cpu for name, tensor in registered.items()}


@pytest.mark.integration
def test_tensors_of_a_registered_object_return_to_their_devices(tmp_path):
    outcomes = launch_on_accelerator(_resumes_an_object, 1, tmp_path, tmp_path / "run.pt")
    assert values(outcomes) == [{"center": False, "count": True}]


def _skips_batches(rank, size, store, options):
    gossip.connect(rank, size, store, timeout=NEVER)
    optimizer, other = wrap(size=size, **options), wrap(size=size)
    if not options:
        optimizer.register_state(other=other)
    for epoch in optimizer.epochs(range(6), 3):
        for i in epoch:
            if i == 5 and (rank + epoch) % 3 == 1:
                break
            if i < 5 * ((rank + epoch) % 3):
                step(optimizer)
                if i % 2 and not options:
                    step(other)
    result = optimizer.steps, average(optimizer), other.steps
    gossip.disconnect()
    return result


@pytest.mark.integration
@pytest.mark.parametrize("options", [{}, {"overlap": True, "local_steps": 2}, {"on_loss": "continue"}])
def test_ranks_that_skip_different_batches_end_each_epoch_together(tmp_path, options):
    assert values(launch(_skips_batches, 3, tmp_path, options)) == [(18, pytest.approx(11), 0 if options else 9)] * 3


def _stops_at_a_step(rank, size, store):
    transport = gossip.connect(rank, size, store, timeout=NEVER)
    results = []
    for local_steps, validates in [(1, False), (4, False), (1, True), (4, True)]:
        optimizer = wrap(size=size, local_steps=local_steps, transport=transport)
        is_done = False
        for epoch in optimizer.epochs(range(6), 3):
            for i in epoch:
                if i >= 2 * rank:
                    step(optimizer)
                if is_done := optimizer.steps == 11:
                    break
            if validates:
                average(optimizer)
            if is_done:
                break
        optimizer.finish()
        results.append((optimizer.steps, average(optimizer)))
    gossip.disconnect()
    return results


@pytest.mark.integration
def test_rank_leaves_both_loops_after_the_passes_of_others_have_ended(tmp_path):
    expected = (11, pytest.approx((11 + 8 + 4) / 3))
    assert values(launch(_stops_at_a_step, 3, tmp_path)) == [[expected] * 4] * 3


def _dies_while_others_wait(rank, size, store, on_loss):
    gossip.connect(rank, size, store, timeout=NEVER)
    optimizer = wrap(size=size, on_loss=on_loss)
    for epoch in optimizer.epochs(range(4), 2):
        for i in epoch:
            if i <= rank:
                step(optimizer)
            elif rank == 2:
                os._exit(0)
    gossip.disconnect()
    return optimizer.steps


@pytest.mark.integration
@pytest.mark.parametrize("on_loss", ["stop", "continue"])
def test_ranks_whose_passes_have_ended_notice_a_lost_one(tmp_path, on_loss):
    for outcome in launch(_dies_while_others_wait, 3, tmp_path, on_loss)[:2]:
        assert outcome.value == 5 if on_loss == "continue" else "PeerError" in outcome.error


def _runs_three_live_loops(rank, size, store):
    gossip.connect(rank, size, store, timeout=NEVER)
    optimizer = wrap(gossip.ADPSGD(), size)
    for count, steps in ((1, None), (2, 3)):  # These end without a step.
        for epoch in optimizer.epochs(range(3), count, steps=steps):
            assert list(epoch)
    for epoch in optimizer.epochs(range(1000), 3):
        for _ in epoch:
            step(optimizer)
            if rank == 0:
                break
            until(get_manager(optimizer).is_meeting_due)
        break
    result = optimizer.finish()["averaged"], average(optimizer)
    gossip.disconnect()
    return result


@pytest.mark.integration
def test_live_run_continues_in_later_calls_and_a_straggler_follows_a_break_to_finish(tmp_path):
    assert values(launch(_runs_three_live_loops, 2, tmp_path)) == [(True, pytest.approx(1))] * 2


def _is_killed_in_a_validation(rank, size, store, path, algorithm, is_killed):
    spare.PATIENCE = 0
    gossip.connect(rank, size, store, timeout=NEVER)
    optimizer = wrap(algorithm, size)
    for epoch in optimizer.epochs(range(9), 1, checkpoint=path):
        start = optimizer.mean_steps
        rates = [step(optimizer) for _ in epoch]
        if is_killed:
            signal.raise_signal(signal.SIGTERM)
            until(path.exists)
            os._exit(0)
    gossip.disconnect()
    return start, len(rates)


@pytest.mark.integration
@pytest.mark.parametrize("algorithm", [gossip.DPSGD(), gossip.ADPSGD()])
def test_epoch_survives_a_validation_that_outlasts_the_launchers_grace(tmp_path, algorithm):
    launch(_is_killed_in_a_validation, 2, tmp_path, tmp_path / "run.pt", algorithm, True)
    for start, batches in values(
        launch(_is_killed_in_a_validation, 2, tmp_path, tmp_path / "run.pt", algorithm, False)
    ):
        assert (start >= 8, batches) == (True, 1)
    assert not list(tmp_path.glob("*spare*"))


def _loses_its_loader(rank, size, store, path, method, sums):
    multiprocessing.current_process().daemon = False  # so that it may have a loader
    warnings.simplefilter("ignore", DeprecationWarning)  # about forking with threads
    data._utils.MP_STATUS_CHECK_INTERVAL = 0.05
    sigterm.CHECK_EVERY = math.ldexp(1, 20)  # The ranks look for the signal after 1, 3, 7, 15 and 31 steps.
    loader = range(30)
    if method and rank == 0:
        loader = data.DataLoader(loader, None, num_workers=1, multiprocessing_context=method, persistent_workers=True)
        list(loader)  # Even a forked process is not shielded before `wrap`.
    gossip.connect(rank, size, store, timeout=NEVER)
    optimizer, seen = wrap(size=size), []
    try:
        for epoch in optimizer.epochs(loader, 1, checkpoint=path):
            for i in epoch:
                if method and i == 16:
                    signal.raise_signal(signal.SIGTERM)
                    for child in multiprocessing.active_children():
                        child.kill()
                        child.join()
                seen.append(i)
                step(optimizer)
                if sums:
                    optimizer.transport.sum_(torch.ones(1))
    except SystemExit as exit:
        return seen, exit.code
    result = seen, average(optimizer)
    gossip.disconnect()
    return result


@pytest.mark.integration
@pytest.mark.parametrize(("method", "sums"), [("fork", False), ("fork", True), slow_unless(False, "spawn", False)])
def test_run_saves_although_sigterm_has_ended_its_loader(tmp_path, method, sums):
    """To join a sum of the others, the rank without a loader gets its last batch again, but does not train on it."""
    first, second = (
        values(launch(_loses_its_loader, 2, tmp_path, tmp_path / "run.pt", m, sums)) for m in (method, None)
    )
    for (before, code), (after, _) in zip(first, second):
        seen = [batch for batch, _ in itertools.groupby(before)] + after if sums else before + after
        assert (seen[:30], code) == (list(range(30)), 143)
    if not sums:
        assert [(len(a[0] + b[0]), b[1]) for a, b in zip(first, second)] == [(30, pytest.approx(30))] * 2
