"""Simulated workers keep the weights of a recurrent layer in the single buffer that cuDNN wants."""

import copy
import warnings

import pytest
import torch
from torch import nn

import gossip
from experiments.data.partition import iid
from experiments.data.supervised.task import Supervised
from tests.support import values
from tests.support.accelerator import REAL, assert_equal, launch_on_accelerator
from tests.support.emulator import operations

pytestmark = pytest.mark.integration


class Recurrent(nn.Module):
    def __init__(self, flattens):
        super().__init__()
        self.rnn = nn.LSTM(4, 5, 2, batch_first=True)
        self.head = nn.Linear(5, 3)
        self.flattens = flattens

    def forward(self, x):
        if self.flattens:
            self.rnn.flatten_parameters()
        return self.head(self.rnn(x)[0][:, -1])


def compare_with_cpu(rank, size, store, kind):
    if not REAL:
        operations.imitate_cudnn_rnn()
    warnings.simplefilter("ignore")
    warnings.filterwarnings("error", "RNN module weights")
    warnings.filterwarnings("error", ".*writes to the model's parameters")
    for flattens in (False, True):
        model = Recurrent(flattens)
        samples = torch.randn(12, 3, 4), torch.arange(12) % 3
        x = gossip.Layout.of(model).flatten(model)
        x = x + 0.1 * torch.randn(3, len(x))
        results = []
        for device in (kind, "cpu"):
            task = Supervised(copy.deepcopy(model), samples, samples, iid, n=3, batch=2, device=device)
            rows = x.to(device, copy=True)
            results.append((task.gradient(rows, torch.arange(3), 0), task.evaluate(rows), rows))
        assert_equal(*results)


def test_gradients_and_tests_of_an_lstm_need_no_compaction(tmp_path):
    values(launch_on_accelerator(compare_with_cpu, 1, tmp_path))
