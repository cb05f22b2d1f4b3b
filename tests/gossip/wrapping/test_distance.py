"""`consensus_distance()` is exact, and needs no more memory than `average_model()`."""

import pytest
import torch

import gossip
import graphs
from tests.support import launch, values
from tests.support.allocations import Allocations

SIZE = 200_003
METHODS = {
    "D-PSGD": (gossip.DPSGD(), torch.float32),
    "D-PSGD in float64": (gossip.DPSGD(), torch.float64),
    "AD-PSGD": (gossip.ADPSGD(), torch.float32),
}


def draw_models(dtype):
    """Return three models that differ only in the last bits of float32."""
    return (1000 + 1e-4 * torch.randn(3, SIZE, generator=torch.Generator().manual_seed(0))).to(dtype)


def measure(rank, size, store):
    transport = gossip.connect(rank, size, store)
    found = {}
    for name, (algorithm, dtype) in METHODS.items():
        x = torch.nn.Parameter(draw_models(dtype)[rank].clone())
        optimizer = gossip.wrap(torch.optim.SGD([x]), algorithm, graphs.ring(3), transport=transport, broadcast=False)
        with Allocations(SIZE // 10) as for_distance:
            distance = optimizer.consensus_distance()
        with Allocations(SIZE // 10) as for_average, optimizer.average_model():
            pass
        found[name] = distance, for_distance.peak, for_average.peak, torch.equal(x, draw_models(dtype)[rank])
        optimizer.finish()
    gossip.disconnect()
    return found


@pytest.mark.integration
def test_distance_is_exact_and_needs_no_more_memory_than_the_average(tmp_path):
    for found in values(launch(measure, 3, tmp_path)):
        for name, (distance, peak, peak_of_average, is_unchanged) in found.items():
            x = draw_models(METHODS[name][1]).double()
            assert distance == pytest.approx(float((x - x.mean(0)).square().sum(1).mean()), rel=1e-9), name
            assert 0 < peak <= peak_of_average, name
            assert is_unchanged, name
