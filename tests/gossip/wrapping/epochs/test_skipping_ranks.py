"""Ranks that skip different batches under `optimizer.epochs`, with scripts that wait for each other or stop at a step."""

import functools
import itertools
import os
import signal
import time

import pytest
import torch
import torch.distributed as dist
from torch.utils import data

import gossip
import graphs
from tests.support import NEVER, launch, values
from tests.support.epoch_loops import average, restart_until_done, step, wrap

pytestmark = pytest.mark.integration


def make_collectives(transport, optimizer):
    """Each returns the mean of a number over the ranks."""
    group = dist.new_group()
    other = wrap(size=transport.size, transport=transport)

    def reduce(number, group=None):
        total = torch.tensor(float(number))
        dist.all_reduce(total, group=group)
        return float(total) / transport.size

    def call_first(function):
        return lambda number: (function(), number)[1]

    return {
        "all_reduce": reduce,
        "a new group": functools.partial(reduce, group=group),
        "sum_": lambda number: float(transport.sum_(torch.tensor(float(number)))) / transport.size,
        "average_model": call_first(lambda: average(optimizer)),
        "an unregistered optimizer": call_first(lambda: step(other)),
    }


def _makes_collectives(rank, size, store, cases):
    transport = gossip.connect(rank, size, store, timeout=NEVER)
    results = []
    for name, is_before, every, has_counter in cases:
        optimizer = wrap(size=size, transport=transport)
        collective = make_collectives(transport, optimizer)[name]
        counter, means = 0, []
        for epoch in optimizer.epochs(range(6), 2):
            for i in epoch:
                if i < 2 * rank:
                    continue
                done = counter if has_counter else optimizer.steps
                if is_before and (done + 1) % every == 0:
                    means.append(collective(done + 1))
                step(optimizer)
                counter += 1
                done = counter if has_counter else optimizer.steps
                if not is_before and done % every == 0:
                    means.append(collective(done))
        results.append((optimizer.steps, means, average(optimizer)))
    gossip.disconnect()
    return results


def test_inner_loop_makes_its_collectives_at_the_same_steps_of_all_ranks(tmp_path):
    """The ranks have batches for 6, 4 and 2 steps. With `every=5`, two have ended their pass before the first collective."""
    names = ["all_reduce", "a new group", "sum_", "average_model", "an unregistered optimizer"]
    cases = [(name, False, 1, False) for name in names]
    cases += itertools.product(["all_reduce"], [False, True], [1, 5], [False, True])
    for results in values(launch(_makes_collectives, 3, tmp_path, cases)):
        for case, (steps, means, weight) in zip(cases, results, strict=True):
            _, is_before, every, _ = case
            empty_steps = 0 if every == 1 else 2 if is_before else 1 + 3
            assert (steps, means) == (12, list(range(every, 13, every))), case
            assert weight == pytest.approx(12 - empty_steps / 3), case


def _stops_at_a_limit(rank, size, store, cases):
    transport = gossip.connect(rank, size, store, timeout=NEVER)
    results = []
    for limit, has_counter, is_raw, jumps in cases:
        optimizer = wrap(size=size, transport=transport)
        counter, validations, is_done = 0, 0, False
        for epoch in optimizer.epochs(range(6), 4):
            for i in epoch:
                if i < rank and (epoch == 0 or not has_counter):
                    continue
                step(optimizer)
                counter += 1
                if is_done := (counter if has_counter else optimizer.steps) == limit:
                    break
            if is_done and jumps:
                break
            if is_raw:
                dist.barrier()
            else:
                average(optimizer)
            validations += 1
            if is_done:
                break
        optimizer.finish()
        results.append((transport.gather(optimizer.steps), validations))
    gossip.disconnect()
    return results


def test_all_ranks_take_the_same_way_out_at_a_limit_of_steps(tmp_path):
    """After an epoch, ranks 1 and 2 lag by one and two steps. Their own counters reach a limit that much later."""
    cases = list(itertools.product([8, 11, 12], [False], [False, True], [False, True]))
    cases += [(limit, True, False, jumps) for limit in (5, 8, 11, 12) for jumps in (False, True)]
    for results in values(launch(_stops_at_a_limit, 3, tmp_path, cases)):
        for case, result in zip(cases, results, strict=True):
            limit, has_counter, _, jumps = case
            last_epoch = (limit - 1) // 6
            steps = min(limit + 2, 12) if has_counter and last_epoch else limit
            assert result == ([steps] * 3, last_epoch + (not jumps)), case


def _skips_quietly(rank, size, store):
    transport = gossip.connect(rank, size, store, timeout=NEVER)
    optimizer = wrap(gossip.AllReduce(), size, transport=transport)
    alone = [dist.new_group([each]) for each in range(size)][rank]
    seen = []
    for epoch in optimizer.epochs(range(4), 2):
        dist.barrier()
        for i in epoch:
            seen.append(i)
            if i >= rank:
                dist.barrier(alone)
                step(optimizer)
        dist.barrier()
        average(optimizer)
    gossip.disconnect()
    return seen


def test_collectives_of_a_step_of_the_body_or_of_other_groups_leave_an_epoch_one_pass(tmp_path):
    assert values(launch(_skips_quietly, 2, tmp_path)) == [[0, 1, 2, 3] * 2] * 2


def _is_preempted_in_further_batches(rank, size, store, folder):
    def run(seen, path, signal_at):
        torch.manual_seed(rank)
        optimizer = wrap(size=size)
        for epoch in optimizer.epochs(data.DataLoader(range(12), shuffle=True), 2, checkpoint=path):
            for i, batch in enumerate(epoch, epoch.first_batch):
                seen.append((epoch.number, i, int(batch)))
                if rank == 0 or batch < 3:
                    step(optimizer)
                    dist.barrier()
                    if optimizer.steps == signal_at:
                        signal.raise_signal(signal.SIGTERM)
        return average(optimizer)

    results = []
    for signals in ([], [5, 20]):
        seen = []
        results.append(
            (*restart_until_done(functools.partial(run, seen), signals, folder / str(len(signals)), rank, size), seen)
        )
    return results


def test_resume_continues_the_further_batches(tmp_path):
    for (weight, _, seen), preempted in values(launch(_is_preempted_in_further_batches, 2, tmp_path, tmp_path)):
        assert weight == pytest.approx(24)
        assert preempted == (weight, 2, seen)


def _tests_its_limit_first(rank, size, store):
    transport = gossip.connect(rank, size, store, timeout=NEVER)
    results = []
    for limit, buckets in itertools.product([4, 5], [1, 2]):
        model = torch.nn.Sequential(torch.nn.Linear(1, 1), torch.nn.Linear(1, 1))
        sgd = torch.optim.SGD(model.parameters())
        optimizer = gossip.wrap(
            sgd, gossip.DPSGD(), graphs.path(size), model=model, transport=transport, buckets=buckets
        )
        is_done = False
        for epoch in optimizer.epochs(range(6), 2):
            for i in epoch:
                if is_done := optimizer.steps >= limit:
                    break
                if i >= 2 * rank:
                    model(torch.ones(1)).sum().backward()
                    optimizer.step()
            if is_done:
                break
            dist.barrier()
        optimizer.finish()
        results.append((optimizer.steps, is_done))
    gossip.disconnect()
    return results


def test_limit_may_be_tested_before_the_step_and_with_buckets(tmp_path):
    assert values(launch(_tests_its_limit_first, 2, tmp_path)) == [[(4, True), (4, True), (5, True), (5, True)]] * 2


def _reports_to_rank_0(rank, size, store):
    gossip.connect(rank, size, store, timeout=NEVER)
    optimizer, seen = wrap(size=size), []
    for epoch in optimizer.epochs(range(5), 1):
        for i in epoch:
            seen.append(i)
            if i % 2:
                step(optimizer)
            if rank:
                dist.send(torch.ones(1), 0)
                continue
            for other in range(1, size):
                dist.recv(torch.ones(1), other)
            time.sleep(0.5 * (i == 4))  # so that the others look at the calls of this rank
    gossip.disconnect()
    return seen


def test_rank_that_receives_from_all_others_is_not_taken_to_be_ahead(tmp_path):
    assert values(launch(_reports_to_rank_0, 3, tmp_path)) == [list(range(5))] * 3


def _stops_a_run_that_survives_losses(rank, size, store, elastic):
    gossip.connect(rank, size, store, timeout=NEVER, elastic=elastic)
    optimizer = wrap(size=size, on_loss="continue", local_steps=2)
    results = []
    for limit, is_before, closing in itertools.product([4, 5], [False, True], ["average", "finish"]):
        limit, is_done = limit + optimizer.steps, False
        for epoch in optimizer.epochs(range(6), 99):
            for i in epoch:
                if is_done := is_before and optimizer.steps == limit:
                    break
                if i >= rank:
                    step(optimizer)
                if is_done := not is_before and optimizer.steps == limit:
                    break
            if is_done:
                break
        if closing == "average":
            average(optimizer)
        else:
            optimizer.finish()
        results.append(optimizer.transport.gather(optimizer.steps - limit))
    gossip.disconnect()
    return results


@pytest.mark.parametrize("elastic", [False, True])
def test_run_that_survives_losses_stops_at_a_limit_of_steps(tmp_path, elastic):
    assert values(launch(_stops_a_run_that_survives_losses, 3, tmp_path, elastic)) == [[[0] * 3] * 8] * 3


def _raises_while_others_wait(rank, size, store, finishes):
    gossip.connect(rank, size, store, timeout=NEVER)
    optimizer, ends = wrap(size=size, on_loss="continue", overlap=True), []
    try:
        for epoch in optimizer.epochs(range(4), 2):
            for i in epoch:
                if i <= rank:
                    step(optimizer)
                elif rank == 2:
                    raise OSError("no space left")
            ends.append(optimizer.steps)
    except OSError:
        if finishes:
            optimizer.finish()
        time.sleep(1)  # in which the others find that it has left the loops
        raise
    finally:
        gossip.disconnect()
    return ends


@pytest.mark.parametrize("finishes", [False, True])
def test_error_of_a_rank_does_not_end_a_run_that_survives_losses(tmp_path, finishes):
    *others, failed = launch(_raises_while_others_wait, 3, tmp_path, finishes)
    assert "no space left" in failed.error
    assert values(others) == [[3, 5]] * 2


def _loses_a_rank_at_the_limit(rank, size, store):
    gossip.connect(rank, size, store, timeout=NEVER)
    optimizer = wrap(size=size, on_loss="continue", local_steps=8)
    for epoch in optimizer.epochs(range(6), 2):
        for i in epoch:
            if rank == 2:
                os._exit(0)
            if i >= 3 * rank:
                step(optimizer)
            if is_done := optimizer.steps == 5:
                break
        if is_done:
            break
    result = average(optimizer), optimizer.steps
    gossip.disconnect()
    return result


def test_survivors_stop_at_a_limit_although_a_rank_is_lost_just_before(tmp_path):
    assert values(launch(_loses_a_rank_at_the_limit, 3, tmp_path)[:2]) == [(pytest.approx(5), 5)] * 2


def _continues_in_a_later_loop(rank, size, store, on_loss):
    gossip.connect(rank, size, store, timeout=NEVER)
    results, held = [], []

    def train(optimizer, limit, holds, averages, is_before):
        epochs = optimizer.epochs(range(6), 2)
        held.append(epochs if "outer" in holds else None)
        for epoch in epochs:
            for i in (held.append(iter(epoch)) or held[-1]) if "inner" in holds else epoch:
                if is_before and optimizer.steps == limit:
                    break
                if i >= rank:
                    step(optimizer)
                if not is_before and optimizer.steps == limit:
                    break
            if averages == "in the body":
                average(optimizer)
            if optimizer.steps == limit:
                break

    places = ["in the body", "after the loop", "never"]
    cases = itertools.product(["", "outer", "inner", "outer and inner"], places, [False])
    for holds, averages, is_before in [*cases, ("", "in the body", True)]:
        optimizer = wrap(size=size, on_loss=on_loss)
        train(optimizer, 5, holds, averages, is_before)
        steps = optimizer.steps
        if averages == "after the loop":
            average(optimizer)
        train(optimizer, None, holds, averages, is_before)
        results.append((steps, optimizer.steps))
    gossip.disconnect()
    return results


@pytest.mark.parametrize("on_loss", ["stop", "continue"])
def test_later_loop_continues_after_a_limit_also_if_the_iterators_are_still_held(tmp_path, on_loss):
    expected = [(5, 12)] * 12 + [(5, 11)]  # A `break` before the step has used its batch.
    assert values(launch(_continues_in_a_later_loop, 3, tmp_path, on_loss)) == [expected] * 3


class _AgreeingLoader(list):
    def __iter__(self):
        dist.broadcast(torch.zeros(1), 0)
        return super().__iter__()


def _has_a_loader_that_agrees_on_its_order(rank, size, store):
    gossip.connect(rank, size, store, timeout=NEVER)
    optimizer, seen = wrap(size=size), []
    for epoch in optimizer.epochs(_AgreeingLoader(range(4)), 2):
        for i in epoch:
            seen.append(i)
            if i >= 2 * rank:
                step(optimizer)
    gossip.disconnect()
    return optimizer.steps, seen


def test_collective_at_the_start_of_a_pass_leaves_an_epoch_one_pass(tmp_path):
    assert values(launch(_has_a_loader_that_agrees_on_its_order, 2, tmp_path)) == [(8, [0, 1, 2, 3] * 2)] * 2
