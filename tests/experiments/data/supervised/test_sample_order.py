"""Label i belongs to sample i, whatever order a collate function gives its batch."""

import random
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn.utils.rnn import pad_sequence

from experiments.data.partition import by_label, split_file
from experiments.data.sampling.sources import Loaded
from experiments.data.supervised import intake
from experiments.data.tasks import own

LABELS = torch.arange(129) % 4  # the last block has one sample
INPUTS = torch.randn(129, 3, generator=torch.Generator().manual_seed(0))
PAIRS = list(zip(INPUTS, LABELS.tolist()))
ORDERS = {
    "kept": list,
    "sorted": lambda pairs: sorted(pairs, key=lambda pair: float(pair[0][0])),
    "reversed": lambda pairs: pairs[::-1],
    "shuffled": lambda pairs: random.sample(pairs, len(pairs)),
}
# how a pair is stored as a sample, and how the collate function reads it
FORMS = {
    "pair": (lambda x, y: (x, y), tuple),
    "label first": (lambda x, y: (y, x, len(x)), lambda sample: (sample[1], sample[0])),
    "named classes": (
        lambda x, y: {"x": x, "tag": "abcd"[y]},
        lambda sample: (sample["x"], "abcd".index(sample["tag"])),
    ),
    "merged classes": (lambda x, y: (x, 2 * y + int(x[1] > 0)), lambda sample: (sample[0], sample[1] // 2)),
}


def collate(samples, order="sorted", read=tuple):
    inputs, targets = zip(*ORDERS[order]([read(sample) for sample in samples]))
    return pad_sequence(list(inputs), batch_first=True), torch.tensor(targets)


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("order", ORDERS)
def test_labels_and_inputs_line_up_with_the_samples(order, form):
    store, read = FORMS[form]
    samples = Loaded([store(*pair) for pair in PAIRS], partial(collate, order=order, read=read))
    labels, traits = intake.read_labels(samples)
    assert torch.equal(labels, LABELS)
    assert bool(traits) == (order != "kept")
    assert torch.equal(intake.read_inputs(samples)[0], INPUTS)


@pytest.mark.parametrize("order", ORDERS)
def test_deciles_line_up_with_the_samples(order):
    samples = [(x, float(x[2])) for x in INPUTS]
    assert torch.equal(
        intake.labels_of(Loaded(samples, partial(collate, order=order))), intake.labels_of(Loaded(samples))
    )


def test_padded_inputs_line_up_with_the_samples():
    samples = [(x[: 1 + y % 3], y) for x, y in PAIRS[:100]]
    assert torch.equal(intake.read_inputs(Loaded(samples, collate))[0], collate(samples, "kept")[0])


def test_targets_that_depend_on_their_batch_are_kept():
    def centre(samples):
        inputs, targets = collate(samples, "kept")
        return inputs, targets - targets.min()

    assert torch.equal(intake.labels_of(Loaded(PAIRS, centre)), LABELS)


def test_workers_hold_the_classes_that_the_partition_reports():
    task = own.of(nn.Linear(3, 4), PAIRS, PAIRS, 4, partial(by_label, classes_per_worker=2), collate_fn=collate)
    assert all(map(torch.equal, task.partition, by_label(LABELS, 4, 2)))
    assert task.partition.counts.tolist() == [LABELS[part].bincount(minlength=4).tolist() for part in task.partition]


def test_a_partition_that_was_saved_with_misread_labels_still_loads(tmp_path):
    saved = by_label(torch.cat(list(Loaded(PAIRS, collate).all_targets())), 4, 2)
    split_file.save(saved, tmp_path / "split.json")
    load = partial(split_file.load, path=tmp_path / "split.json")
    with pytest.warns(UserWarning, match="save the partition again"):
        task = own.of(nn.Linear(3, 4), PAIRS, PAIRS, 4, load, collate_fn=collate)
    assert all(map(torch.equal, task.partition, saved))
