"""An accelerator keeps hand-written statistics, and leaves the batched pass only for a faster compiled loop."""

import copy
import warnings
from functools import partial
from unittest import mock

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import gossip
from experiments.runners.checkpointing import keep_gradient_path
from gossip.oracle.paths import compiled, compiled_paths
from gossip.oracle.paths.batched import Batched
from gossip.oracle.replica import COMPARED, Replica
from tests.support import emulator, made_once, values
from tests.support.accelerator import assert_equal, emulated_only, failure, launch_on_accelerator

pytestmark = pytest.mark.integration


class Norm(nn.Linear):
    def __init__(self, write, width):
        super().__init__(2, width, bias=False)
        self.write = write
        self.register_buffer("mean", torch.zeros(width))
        self.register_buffer("var", torch.ones(width))
        self.steps = 0

    def forward(self, x):
        h = super().forward(x)
        if self.write == "after a warm-up":
            self.steps += 1
        if self.write == "batch_norm":
            F.batch_norm(h, self.mean, self.var, training=True)
        elif self.steps != 1:
            self.mean.data.lerp_(h.detach().mean(0), 0.3)
        return h


def check_statistics(write, width, kind):
    for device in ("cpu", kind):
        model = Norm(write, width)
        workers = [copy.deepcopy(model) for _ in range(2)]
        oracle = gossip.Oracle(model.to(device), F.cross_entropy)
        x = oracle.layout.flatten(model).detach().repeat(2, 1)
        for step in range(3):
            inputs = torch.randn(2, 5, 2) * (step if write == "zeros at first" else 1)
            with warnings.catch_warnings(action="ignore"):  # of the loop
                oracle(x, inputs.to(device), torch.zeros(2, 5, dtype=torch.long, device=device))
            for worker, batch in zip(workers, inputs):
                worker(batch)
        for i, worker in enumerate(workers):
            assert_equal(oracle.buffers[i]["mean"], worker.mean)


def check_compiled_path(seconds_per_worker, is_resumed, expected, kind):
    oracle = gossip.Oracle(nn.BatchNorm1d(2).to(kind), F.cross_entropy, compile=True)
    if is_resumed:
        keep_gradient_path(oracle, {"compile": True}, {"run": {"compile": True}, "compiled": True})
    inputs = torch.randn(4, 5, 2).to(kind)
    with (
        mock.patch.object(compiled_paths, "compile_copy", lambda function: function),
        mock.patch.object(compiled, "seconds", side_effect=[1.0, seconds_per_worker]),
    ):
        oracle(torch.ones(4, 4, device=kind), inputs, inputs.argmax(2))
    assert oracle.gradient_path == expected


CASES = {
    f"{write}, {width}": partial(check_statistics, write, width)
    for write in ("batch_norm", "data", "after a warm-up")
    for width in (3, COMPARED + 1)
} | {
    "zeros at first": partial(check_statistics, "zeros at first", 3),
    "slower loop": partial(check_compiled_path, 0.3, False, Batched.label),
    "faster loop": partial(check_compiled_path, 0.2, False, compiled_paths.CompiledLoop.label),
    "resumed loop": partial(check_compiled_path, 0.3, True, compiled_paths.CompiledLoop.label),
}


def run_cases(rank, size, store, kind):
    return {name: failure(check, kind) for name, check in CASES.items()}


@pytest.fixture(scope="module")
def failures(tmp_path_factory):
    folder = tmp_path_factory.mktemp("paths")
    return values(made_once(tmp_path_factory, "paths", lambda: launch_on_accelerator(run_cases, 1, folder)))[0]


@pytest.mark.parametrize("name", CASES)
def test_statistics_and_path_on_an_accelerator(name, failures):
    assert not failures[name], failures[name]


def count_waits(rank, size, store, kind):
    replica = Replica(nn.Sequential(*(Norm("data", 2) for _ in range(10))).to(kind))
    with emulator.counting() as counts:
        for _ in range(3):
            with replica.holding({}):
                pass
    return counts["waits"]


@emulated_only
def test_constant_buffers_cost_one_wait_per_pass(tmp_path):
    assert values(launch_on_accelerator(count_waits, 1, tmp_path)) == [3]
