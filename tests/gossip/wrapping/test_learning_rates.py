"""Under AllReduce and with `rescale`, a scheduler that one rank skips after an overflow is reported."""

import logging
from logging.handlers import BufferingHandler

import pytest
import torch

import gossip
import graphs
from tests.support import launch, values


def train(transport, algorithm, decides_together):
    """Rank 1 overflows in one step. Returns the consensus distance and the number of warnings about learning rates."""
    model = torch.nn.Linear(4, 1)
    adamw = torch.optim.AdamW(model.parameters(), lr=0.01)
    optimizer = gossip.wrap(adamw, algorithm, graphs.complete(2), model=model, transport=transport)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 10)
    scaler = torch.amp.GradScaler("cpu", init_scale=4.0)
    logging.getLogger("gossip").addHandler(heard := BufferingHandler(100))
    for step, inputs in enumerate(torch.randn(8, 5, 4, generator=torch.Generator().manual_seed(transport.rank))):
        optimizer.zero_grad()
        factor = torch.inf if (transport.rank, step) == (1, 2) else 1.0
        scaler.scale(factor * model(inputs).square().mean()).backward()
        scale = scaler.get_scale()
        scaler.step(optimizer)
        scaler.update()
        overflows = torch.tensor(float(scaler.get_scale() < scale))
        if decides_together:
            transport.sum_(overflows)
        if overflows == 0:
            scheduler.step()
    with optimizer.average_model():
        pass
    distance = optimizer.consensus_distance()
    return distance, sum("different learning rates" in record.getMessage() for record in heard.buffer)


def three_loops(rank, size, store):
    transport = gossip.connect(rank, size, store)
    cases = [(gossip.AllReduce(), False), (gossip.AllReduce(), True), (gossip.DPSGD(), False)]
    cases += [(gossip.EXTRA(), False), (gossip.EXTRA(), True)]
    results = [train(transport, *case) for case in cases]
    gossip.disconnect()
    return results


@pytest.mark.integration
def test_different_learning_rates_are_reported_once_where_replicas_drift_apart(tmp_path):
    (distance, warnings), together, (_, dpsgd_warnings), *extra = values(launch(three_loops, 2, tmp_path))[0]
    assert distance > 0
    assert warnings == 1
    assert together == (0, 0)
    assert dpsgd_warnings == 0
    assert [count for _, count in extra] == [1, 0]
