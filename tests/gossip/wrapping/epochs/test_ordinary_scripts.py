"""Seeded training scripts, before and after the port to `wrap` and `epochs`, unbroken and preempted."""

import contextlib
import itertools
import random
import signal
import time
import warnings
from typing import NamedTuple

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler
from torch.utils import data

import gossip
import graphs
from tests.support import launch, slow_unless, values
from tests.support.epoch_loops import restart_until_done

EPOCHS = 3


class Noisy(data.Dataset):
    """Its samples are (index, features), augmented with the global generators."""

    def __init__(self, size):
        self.size = size

    def __len__(self):
        return self.size

    def __getitem__(self, index):
        return index, torch.arange(4.0).add(index).sin() + 0.1 * torch.rand(4) + 0.1 * random.random()


class Stream(data.IterableDataset):
    """It has more samples than it says."""

    def __init__(self, samples):
        self.samples = samples

    def __len__(self):
        return len(self.samples)

    def __iter__(self):
        return (self.samples[i] for i in random.sample(range(len(self) + 2), len(self) + 2))


class NumpySampler(data.SequentialSampler):
    def __init__(self, samples):
        super().__init__(samples)
        self.rng = np.random.default_rng(0)

    def __iter__(self):
        return iter(self.rng.permutation(len(self)).tolist())


class CountingSampler(data.DistributedSampler):
    def __iter__(self):
        self.epoch += 1
        return super().__iter__()


LOADERS = {
    "in order": lambda s: data.DataLoader(s, 2, drop_last=True),
    "shuffle": lambda s: data.DataLoader(s, 2, shuffle=True),
    "growing": lambda s: data.DataLoader(s, 2, shuffle=True),
    "generator": lambda s: data.DataLoader(s, 2, shuffle=True, generator=torch.Generator().manual_seed(1)),
    "distributed": lambda s: data.DataLoader(s, 2, sampler=data.DistributedSampler(s, 1, 0)),
    "counting": lambda s: data.DataLoader(s, 2, sampler=CountingSampler(s, 1, 0)),
    "weighted": lambda s: data.DataLoader(s, 2, sampler=data.WeightedRandomSampler(range(1, len(s) + 1), len(s))),
    "numpy": lambda s: data.DataLoader(s, batch_sampler=data.BatchSampler(NumpySampler(s), 2, False)),
    "stream": lambda s: data.DataLoader(Stream(s), 2),
    "list": lambda s: list(data.DataLoader(s, 2)),
}
SCHEDULERS = {
    "none": lambda o, steps: None,
    "followed cosine": lambda o, steps: lr_scheduler.CosineAnnealingLR(o, steps),
    "followed cycle": lambda o, steps: lr_scheduler.OneCycleLR(o, 0.05, steps),
    "each step": lambda o, steps: lr_scheduler.ExponentialLR(o, 0.95),
    "each epoch": lambda o, steps: lr_scheduler.MultiStepLR(o, [1, 2], 0.5),
    "at the top": lambda o, steps: lr_scheduler.ExponentialLR(o, 0.5),
    "plateau": lambda o, steps: lr_scheduler.ReduceLROnPlateau(o, patience=0, threshold=0.9),
}


class Script(NamedTuple):
    loader: str
    scheduler: str
    samples: int
    is_uneven: bool
    uses_adam: bool
    accumulation: int
    rest: str  # what becomes of an incomplete accumulation
    skips: bool
    limit: int | None
    signals: list[int]  # the numbers of batches after which each start gets SIGTERM

    @classmethod
    def draw(cls, seed):
        choose = random.Random(seed).choice
        return cls(
            loader=list(LOADERS)[seed % len(LOADERS)],
            scheduler=list(SCHEDULERS)[seed % len(SCHEDULERS)],
            samples=choose(range(11, 18)),
            is_uneven=choose([False, False, True]),
            uses_adam=choose([False, True]),
            accumulation=choose([1, 1, 2, 3]),
            rest=choose(["dropped", "stepped", "carried"]),
            skips=choose([False, True]),
            limit=choose([None, None, 4]),
            signals=[choose(range(1, 8)), choose(range(1, 8))],
        )


def train(script, seen, rank=0, size=1, algorithm=None, path=None, signal_at=None):
    """Run a script, which uses `wrap` and `epochs` if there is an algorithm. Append its batches to `seen`."""
    torch.manual_seed(rank)
    random.seed(rank)
    first_size = script.samples + 3 * rank * script.is_uneven
    samples = Noisy(first_size)
    loader = LOADERS[script.loader](samples)
    model = nn.Sequential(nn.Dropout(0.2), nn.Linear(4, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.9)
    if script.uses_adam:
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
    if algorithm:
        optimizer = gossip.wrap(optimizer, algorithm, graphs.path(size), model=model)
    length = optimizer.epoch_length(loader) if algorithm else len(loader)
    scheduler = SCHEDULERS[script.scheduler](optimizer, 2 * EPOCHS * length)
    if algorithm and script.scheduler.startswith("followed"):
        scheduler = optimizer.follow(scheduler)
    elif algorithm and scheduler:
        optimizer.register_state(scheduler=scheduler)
    batches = itertools.count(1)
    for epoch in optimizer.epochs(loader, EPOCHS, checkpoint=path) if algorithm else range(EPOCHS):
        target = torch.rand(())
        if script.loader == "distributed":
            loader.sampler.set_epoch(epoch)
        if script.loader == "growing":
            samples.size = first_size + 3 * epoch
        if script.scheduler == "at the top":
            scheduler.step()
        if script.rest == "dropped":
            optimizer.zero_grad()
        for i, (indices, inputs) in enumerate(epoch, epoch.first_batch) if algorithm else enumerate(loader):
            if next(batches) == signal_at:
                signal.raise_signal(signal.SIGTERM)
            if i == script.limit:
                break
            if script.skips and (indices[0] + rank) % 3 == 0:
                continue
            seen.append((f"{epoch:02d}", i, indices.tolist()))
            (model(inputs) - target).square().mean().backward()
            if (i + 1) % script.accumulation == 0 or (script.rest == "stepped" and i + 1 == len(loader)):
                optimizer.step()
                optimizer.zero_grad()
                if script.scheduler.startswith(("followed", "each step")):
                    scheduler.step()
        with optimizer.average_model() if algorithm else contextlib.nullcontext(), torch.no_grad():
            error = float(model(torch.ones(4)).square())
        if script.scheduler == "each epoch":
            scheduler.step()
        if script.scheduler == "plateau":
            scheduler.step(error)
    return nn.utils.parameters_to_vector(model.parameters()).tolist()


def train_with_signals(script, algorithm, signals, folder, rank=0, size=1):
    seen = []
    weights, preemptions = restart_until_done(
        lambda *start: train(script, seen, rank, size, algorithm, *start), signals, folder, rank, size
    )
    assert bool(preemptions) == bool(signals)
    return seen, weights


@pytest.mark.filterwarnings("ignore:.*lr_scheduler.step", "ignore:Length of IterableDataset")
@pytest.mark.parametrize("seed", [slow_unless(seed < 20, seed) for seed in range(210)])
def test_one_worker_has_the_batches_and_weights_of_the_script_before_the_diff(seed, tmp_path):
    script, expected = Script.draw(seed), []
    weights = train(script, expected)
    algorithm = gossip.ADPSGD() if seed % 3 == 0 else gossip.DPSGD()
    for signals in ([], script.signals):
        found = train_with_signals(script, algorithm, signals, tmp_path / str(len(signals)))
        assert found == (expected, pytest.approx(weights, abs=1e-6)), (script, signals)


def _trains_unbroken_and_preempted(rank, size, store, seed, folder):
    script = Script.draw(seed)
    if script.scheduler == "at the top":  # torch warns of this order, with or without `wrap`
        warnings.filterwarnings("ignore", ".*lr_scheduler.step")
    algorithm = gossip.DPSGD() if seed % 2 else gossip.Choco(compressor=gossip.TopK(0.5), gamma=0.5)
    return [train_with_signals(script, algorithm, s, folder / str(len(s)), rank, size) for s in ([], script.signals)]


@pytest.mark.integration
@pytest.mark.parametrize("seed", [slow_unless(seed < 3, seed) for seed in range(40)])
def test_three_preempted_workers_equal_unbroken_ones(seed, tmp_path):
    for unbroken, preempted in values(launch(_trains_unbroken_and_preempted, 3, tmp_path, seed, tmp_path)):
        assert preempted == unbroken, Script.draw(seed)


def _counts_steps_with_a_straggler(rank, size, store, script, folder):
    """A step of rank r adds 1 to entry r of the mean model."""
    seen, steps = [], []

    def run(path, signal_at):
        model = nn.ParameterDict({"counts": torch.zeros(size, dtype=torch.float64)})
        sgd = torch.optim.SGD(model.parameters(), lr=1.0)
        optimizer = gossip.wrap(sgd, gossip.ADPSGD(), graphs.path(size), model=model)
        loader = data.DataLoader(range(script.samples + rank * script.is_uneven), shuffle=True)
        for epoch in optimizer.epochs(loader, EPOCHS, checkpoint=path):
            for i, index in enumerate(epoch, 1):
                if signal_at and (i == signal_at or epoch > 0):
                    signal.raise_signal(signal.SIGTERM)
                seen.append(int(index))
                time.sleep(0.01 if rank == 2 else 0.002)
                if i % script.accumulation == 0 and not (script.skips and index % 3 == 0):
                    (-size * model.counts[rank]).backward()
                    optimizer.step()
                    optimizer.zero_grad()
                    steps.append(index)
        return model.counts.tolist(), len(loader)

    return *restart_until_done(run, script.signals, folder, rank, size)[0], len(steps), seen


@pytest.mark.integration
@pytest.mark.parametrize("seed", [slow_unless(seed < 1, seed) for seed in range(12)])
def test_preempted_live_workers_hold_every_step_once_and_complete_their_passes(seed, tmp_path):
    outcomes = launch(_counts_steps_with_a_straggler, 3, tmp_path, Script.draw(seed), tmp_path)
    models, lengths, steps, batches = zip(*values(outcomes))
    assert models == (pytest.approx(steps),) * 3
    assert sum(map(len, batches)) >= EPOCHS * sum(lengths)
    for length, seen in zip(lengths, batches):
        passes = [seen[first : first + length] for first in range(0, len(seen), length)]
        assert all(len(set(each)) == len(each) for each in passes)
