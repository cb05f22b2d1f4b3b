"""A simulation reuses its own large tensors. `tests/test_process_state.py` checks that it leaves the allocator alone."""

import pytest
import torch

import gossip
import graphs
from tests.support.allocations import Allocations

ALGORITHMS = {
    "dpsgd": gossip.DPSGD(),
    "all-reduce": gossip.AllReduce(),
    "compressed all-reduce": gossip.CompressedAllReduce(compressor=gossip.NearestRounding(bits=4)),
    "lossless all-reduce": gossip.CompressedAllReduce(),
}


@pytest.mark.parametrize("name", ALGORITHMS)
def test_rounds_allocate_no_copy_of_all_models_except_for_the_record(name):
    gradients = torch.randn(16, 100_000)
    x0 = torch.zeros(100_000)
    run = gossip.simulate(lambda *_: gradients, ALGORITHMS[name], graphs.ring(16), 4, x0=x0, every=2)
    next(run)
    with Allocations(smallest=gradients.nbytes) as allocations:
        next(run)
    assert allocations.total == gradients.nbytes
