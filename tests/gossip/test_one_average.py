"""A model with every kind of buffer has the same average wherever it is computed."""

import math
import warnings

import pytest
import torch
from torch import nn
from torch.testing import assert_close

import experiments
import gossip
import graphs
from gossip.checkpoint.exporting import build_state_dict
from gossip.checkpoint.migrations import upgrade_table
from gossip.integrations import derived
from gossip.integrations.training import Training
from tests.support import NEVER, launch, values

LOWEST = torch.finfo(torch.float32).min
KINDS = {  # the values at two workers, and their average, or None if each keeps its own
    "running_mean": ([-2.0], [2.0], [0.0]),
    "running_var": ([1.0], [1.0], [5.0]),
    "obs_running_mean": ([-2.0], [2.0], [0.0]),
    "obs_running_var": ([1.0], [1.0], [1.0]),
    "running_min": ([1.0, 1.0], [3.0, math.inf], [2.0, math.inf]),
    "scalar": (1.0, 2.0, 1.5),
    "low_precision": tuple(torch.tensor([[1.0], [2.0], [1.5]], dtype=torch.bfloat16)),
    "finite_mask": ([LOWEST], [LOWEST], [LOWEST]),
    "mask": ([0.0, -math.inf], [-math.inf, 0.0], None),
    "lowest_loss": ([1.0, 2.0], [3.0, math.inf], None),
    "cache": ([1.0], [2.0, 3.0], None),
    "count": (3, 5, None),
    "flag": (True, False, None),
    "weight_u": ([1.0, 0.0], [0.0, 1.0], None),
}


class Model(nn.Linear):
    """Sets its buffers to those of the worker that its input names."""

    def __init__(self):
        super().__init__(1, 2)
        for name, (first, _, _) in KINDS.items():
            self.register_buffer(name, torch.zeros_like(torch.as_tensor(first)))

    def forward(self, inputs):
        if self.training:
            self.become(int(inputs[0, 0]))
        return super().forward(inputs)

    def become(self, worker):
        for name, kind in KINDS.items():
            setattr(self, name, torch.as_tensor(kind[worker]).clone())
        return self


def assert_average(state, worker=0):
    expected = {name: torch.as_tensor(kind[worker] if kind[2] is None else kind[2]) for name, kind in KINDS.items()}
    assert_close({name: state[name] for name in KINDS}, expected, rtol=0, atol=0)


def _averages(rank, size, store, clock, path):
    transport = gossip.connect(rank, size, store, timeout=NEVER)
    model, extra = Model(), Model().become(rank)
    options = {"transport": transport, "clock": clock}
    training = Training(torch.optim.SGD(model.parameters()), gossip.DPSGD(), graphs.complete, model, size, options)
    optimizer = training.optimizer
    optimizer.register_state(extra=extra)
    model(torch.full((1, 1), float(rank))).sum().backward()
    optimizer.step()
    with optimizer.average_model(also=extra):
        assert_average(extra.state_dict(), rank)
    for context in (optimizer.average_model, training.averaged, training.swapped_in_averaged):
        with context():
            assert_average(model.state_dict(), rank)
        assert_close(dict(model.named_buffers()), dict(extra.named_buffers()))
    callback = {"ema": extra.state_dict()}
    means = derived._average_saved(transport, derived.tensors_in(callback), model, None)
    assert_average(derived.with_tensors(callback, means)["ema"], rank)

    gossip.save(path, optimizer)
    extra.become(0)  # load_state_dict resizes no buffer
    warnings.filterwarnings("ignore", "A checkpoint of n=")
    gossip.load(path, optimizer, average=True)
    assert_average(model.state_dict())
    assert_average(extra.state_dict())
    for _ in range(2):
        model.become(rank)
        training.finish()
        assert_average(model.state_dict(), rank)
    gossip.disconnect()


@pytest.mark.integration
@pytest.mark.parametrize("clock", ["lockstep", "live"])
def test_wrap_the_integrations_and_checkpoints_give_one_average(clock, tmp_path):
    path = tmp_path / "run.pt"
    values(launch(_averages, 2, tmp_path, clock, path))
    for module in (None, "extra"):
        assert_average(gossip.export(path, module=module))
        former = build_state_dict([upgrade_table(gossip.checkpoint.read(path) | {"version": 8})], module=module)
        assert (former["obs_running_var"].item(), former["lowest_loss"].tolist()) == (5, [2, math.inf])


def test_a_simulated_run_and_its_export_give_that_average(tmp_path):
    labels = torch.arange(16) % 2
    data = labels[:, None].float(), labels
    shards = [torch.arange(worker, 16, 2) for worker in range(2)]
    options = {"n": 2, "graph": "complete", "rounds": 1, "batch": 4, "checkpoint_every": 1, "progress": False}
    result = experiments.run(Model(), data, data, partition=lambda labels, n, seed: shards, folder=tmp_path, **options)
    assert_average(result.model.state_dict())
    assert_average(gossip.export(result.folder))
