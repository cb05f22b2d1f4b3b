"""With `offload`, only the model and the user's optimizer are on the accelerator, and the results are the same."""

from dataclasses import replace

import pytest
import torch
from torch import nn

import gossip
import graphs
from gossip.state import tree
from tests.support import values
from tests.support.accelerator import assert_equal, launch_on_accelerator
from tests.support.checkpoints import train

CASES = [
    (gossip.DiLoCo(), {}),
    (gossip.DiLoCo(message_dtype="int8", fragments=2), {"overlap": True}),
    (gossip.NoLoCo(), {}),
    (gossip.SparseLoCo(compressor=gossip.TopK(0.25)), {}),
    (gossip.Choco(compressor=gossip.TopK(0.25)), {"overlap": True}),
]


def _offloaded(rank, size, store, kind, folder):
    transport = gossip.connect(rank, size, store)
    inputs = torch.arange(12.0).mul(rank + 1).sin().view(3, 4).to(kind)

    def start(algorithm, options):
        torch.manual_seed(0)
        model = nn.Linear(4, 4).to(kind)
        inner = torch.optim.SGD(model.named_parameters(), lr=0.1, momentum=0.5)
        return model, gossip.wrap(inner, algorithm, graphs.path(size), transport=transport, local_steps=2, **options)

    for algorithm, options in CASES:
        expected = train(*start(algorithm, options), 8, inputs)
        algorithm = replace(algorithm, offload=True)
        model, optimizer = start(algorithm, options)
        train(model, optimizer, 3, inputs)
        gossip.save(folder / "run.pt", optimizer)
        model, optimizer = start(algorithm, options)
        gossip.load(folder / "run.pt", optimizer)
        assert_equal(train(model, optimizer, 5, inputs), expected)
        gossip.average_(optimizer)
        assert {k for k, leaf in tree.leaves(optimizer.gossip).items() if not leaf.is_cpu} == {
            "x",
            "opt.momentum_buffer",
        }
    gossip.disconnect()


@pytest.mark.integration
def test_offloaded_state_lies_in_host_memory_and_resumes(tmp_path):
    values(launch_on_accelerator(_offloaded, 2, tmp_path, tmp_path))
