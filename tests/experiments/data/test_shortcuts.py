"""What saves time in a job changes no result: kept arrays, evaluation of many models at once, and steps in blocks."""

import gzip
import os
import struct
from functools import partial

import pytest
import torch
from torch.nn import functional

import gossip
from experiments.data.partition import iid
from experiments.data.supervised.task import Supervised
from experiments.data.tasks import fashion


def test_array_cache_is_keyed_by_content_and_returns_independent_copies(tmp_path, monkeypatch):
    monkeypatch.setattr(fashion, "LARGE", 0)
    monkeypatch.setattr("experiments.data.files.array_cache.cache_folder", lambda: tmp_path)
    file = tmp_path / "labels.gz"
    for values in ([1, 2, 3], [1, 2, 4]):  # of the same size and time
        file.write_bytes(gzip.compress(b"\0\0\x08\x01" + struct.pack(">I", 3) + bytes(values), mtime=0))
        os.utime(file, (0, 0))
        for _ in range(3):
            read = fashion.read_idx(file)
            assert read.tolist() == values
            read.zero_()
    assert len(list(tmp_path.glob("arrays/*.npz"))) == 2


@pytest.mark.parametrize("blank", [False, True])
def test_batched_evaluation_matches_evaluating_each_model(blank):
    inputs, targets = torch.randn(50, 4), torch.arange(50) % 3
    tested = targets.masked_fill(blank & (torch.arange(50) == 49), -100)
    task = Supervised(lambda: torch.nn.Linear(4, 3), (inputs, targets), (inputs, tested), iid, n=5, batch=4)
    task.evaluator.pairs = 32  # blocks of 8 samples, and 4 rows at a time
    x = torch.randn(5, 15)
    x[3] = torch.nan
    scores = [functional.linear(inputs, row[:12].view(3, 4), row[12:]) for row in x]
    found = task.evaluate(x)
    expected = torch.stack([functional.cross_entropy(own, tested) for own in scores])
    torch.testing.assert_close(found["loss"].float(), expected, equal_nan=True)
    right = [0 if own.isnan().any() else int((own.argmax(1) == tested).sum()) for own in scores]
    assert found["accuracy"].tolist() == [count / (50 - blank) for count in right]


def test_blockwise_momentum_is_bitwise_equal_to_torch_sgd():
    make = partial(torch.optim.SGD, lr=0.03, momentum=0.9)
    x = torch.randn(3, 100_003)
    y = x.clone()
    ours, theirs = gossip.LocalOptimizer(make, x), make([y])
    for _ in range(3):
        y.grad = torch.randn_like(x)
        ours.step(x, y.grad.clone())
        theirs.step()
    assert torch.equal(x, y)
