"""`until` and `follow` of a live optimizer: every pass has a new order, and the rate is the schedule's, however it resumes."""

import pytest
import torch
from torch.optim import lr_scheduler
from torch.utils import data

import gossip
import graphs
from gossip.wrapping.live import LiveOptimizer
from gossip.wrapping.progress import repeat_batches


class Shuffled(data.IterableDataset):
    epoch = 3

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        return iter(torch.randperm(20, generator=torch.Generator().manual_seed(self.epoch)).tolist())


def sampler():
    return data.DistributedSampler(range(20), 1, 0)


LOADERS = {
    "batch_sampler": lambda: data.DataLoader(range(20), batch_sampler=data.BatchSampler(sampler(), 20, False)),
    "sampler of batches": lambda: data.DataLoader(
        torch.arange(20), None, sampler=data.BatchSampler(sampler(), 20, False)
    ),
    "stream": Shuffled,
    "loader of a stream": lambda: data.DataLoader(Shuffled(), 20),
    "chained streams": lambda: data.DataLoader(data.ChainDataset([Shuffled()]), 20),
}


@pytest.mark.parametrize("name", LOADERS)
def test_repeat_batches_reshuffles_every_epoch(name):
    stream, size = repeat_batches(LOADERS[name]()), 20 if name == "stream" else 1
    orders = {str([next(stream) for _ in range(size)]) for _ in range(6)}
    assert len(orders) == 6


@pytest.fixture
def wrap(tmp_path):
    transport = gossip.connect(0, 1, f"file://{tmp_path}/store")

    def wrap(kind=LiveOptimizer):
        inner = torch.optim.SGD(torch.nn.Linear(2, 1).parameters(), lr=0.1)
        return kind(inner, gossip.DPSGD(), graphs.as_schedule(graphs.complete(1)), transport=transport)

    yield wrap
    gossip.disconnect()


SCHEDULES = {
    "cosine": lambda o: [lr_scheduler.CosineAnnealingLR(o, 12)],
    "step": lambda o: [lr_scheduler.StepLR(o, 2, 0.5)],
    "linear": lambda o: [lr_scheduler.LinearLR(o, 0.1, total_iters=8)],
    "lambda": lambda o: [lr_scheduler.LambdaLR(o, lambda step: 1 / (1 + step))],
    "sequential": lambda o: [
        lr_scheduler.SequentialLR(o, [lr_scheduler.LinearLR(o, 0.1, 1, 3), lr_scheduler.CosineAnnealingLR(o, 9)], [3])
    ],
    "two": lambda o: [lr_scheduler.ExponentialLR(o, 0.9), lr_scheduler.StepLR(o, 4, 0.5)],
}


def train(optimizer, schedulers, steps):
    rates = []
    for _ in optimizer.until(steps):
        rates.append(optimizer.param_groups[0]["lr"])
        for p in optimizer.param_groups[0]["params"]:
            p.grad = torch.ones_like(p)
        optimizer.step()
        for scheduler in schedulers:
            scheduler.step()
    return rates


@pytest.mark.parametrize("way", ["follow, load", "load, follow", "with its state", "back in time"])
@pytest.mark.parametrize("name", SCHEDULES)
def test_resumed_loop_has_learning_rates_of_uninterrupted_loop(wrap, tmp_path, name, way):
    def follow(optimizer):
        return [optimizer.follow(each) for each in SCHEDULES[name](optimizer)]

    schedulers = follow(optimizer := wrap())
    train(optimizer, schedulers, 5)
    gossip.save(tmp_path / "run.pt", optimizer, states=[each.state_dict() for each in schedulers])
    whole = train(optimizer, schedulers, 12)
    if way != "back in time":
        optimizer = wrap()
        schedulers = [] if way == "load, follow" else follow(optimizer)
    saved = gossip.load(tmp_path / "run.pt", optimizer)
    schedulers = schedulers or follow(optimizer)
    if way == "with its state":
        for scheduler, state in zip(schedulers, saved["states"]):
            scheduler.load_state_dict(state)
    assert train(optimizer, schedulers, 12) == pytest.approx(whole)


def test_resume_without_scheduler_state_warns_once(wrap, tmp_path, caplog):
    optimizer = wrap()
    train(optimizer, SCHEDULES["cosine"](optimizer), 5)  # as 0.4.0 saved it
    gossip.save(tmp_path / "run.pt", optimizer)
    optimizer = wrap()
    scheduler = optimizer.follow(*SCHEDULES["cosine"](optimizer))
    gossip.load(tmp_path / "run.pt", optimizer)
    train(optimizer, [scheduler], 8)
    assert caplog.text.count("without that of its scheduler") == 1


def test_subclass_may_shadow_or_override_mean_steps(wrap):
    class Counting(LiveOptimizer):
        def __init__(self, *args, **options):
            super().__init__(*args, **options)
            self.mean_steps, self.most_steps = 100.0, "mine"

    class Twice(LiveOptimizer):
        @property
        def mean_steps(self):
            return 2 * super().mean_steps

    counting = wrap(Counting)
    assert len(train(counting, [], 4)) == 4
    assert (counting.mean_steps, counting.most_steps) == (100.0, "mine")
    assert len(train(wrap(Twice), [], 4)) == 2
