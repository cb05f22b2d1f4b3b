"""A collate function such as MixUp changes neither the partition nor, silently, the test set."""

from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import default_collate

from experiments.data.partition import dirichlet
from experiments.data.tasks import own

LABELS = torch.arange(48) % 6
SAMPLES = [(torch.eye(6)[label], int(label)) for label in LABELS]
SPLIT = partial(dirichlet, alpha=0.5)


def mixup(items):
    inputs, labels = default_collate(items)
    targets = functional.one_hot(labels, 6).float()
    weight = torch.rand(())
    return inputs.lerp(inputs.roll(1, 0), weight), targets.lerp(targets.roll(1, 0), weight)


def make_task(**options):
    return own.of(nn.Linear(6, 6), SAMPLES, SAMPLES, 2, SPLIT, **options)


def test_mixup_warns_and_the_partition_uses_the_classes():
    with pytest.warns(UserWarning, match="collate_fn is random.*test_collate_fn"):
        task = make_task(collate_fn=mixup, loss=nn.CrossEntropyLoss())
    assert all(map(torch.equal, task.partition, SPLIT(LABELS, 2)))


def test_mixup_warns_for_a_stream():
    with pytest.warns(UserWarning, match="collate_fn is random"):
        own.of(nn.Linear(6, 6), SAMPLES, lambda: iter(SAMPLES), 2, collate_fn=mixup, loss=nn.CrossEntropyLoss())


def test_test_collate_fn_none_disables_mixup_on_the_test_set():
    task = make_task(collate_fn=mixup, test_collate_fn=None)
    assert task.loss is functional.cross_entropy
    assert task.about.startswith("classification")
    assert task.each_batch(torch.arange(2), 0)[0][1].max(1).values.min() < 1
    plain = make_task()
    row = plain.initial()[None]
    assert task.evaluate(row) == plain.evaluate(row)


def test_partition_uses_labels_remapped_by_collate_fn():
    def merge(items):
        inputs, labels = default_collate(items)
        return inputs, labels // 2

    assert torch.equal(make_task(collate_fn=merge).partition.labels, LABELS // 2)
