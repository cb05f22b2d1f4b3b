"""Different learning rates are reported under AllReduce, and refused where a correction follows them."""

import logging
from logging.handlers import BufferingHandler

import pytest
import torch

import gossip
import graphs
from tests.support import launch, values
from tests.support.wrapped_threads import wrapped_in_threads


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
    cases += [(gossip.EXTRA(rescale=False), False), (gossip.EXTRA(), True)]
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
    assert [count for _, count in extra] == [0, 0]


def step(optimizer, x):
    x.grad = x.detach() - optimizer.transport.rank
    optimizer.step()


def enter_average(optimizer, path):
    with optimizer.average_model():
        pass


@pytest.mark.parametrize(
    ("algorithm", "call"),
    [
        (gossip.EXTRA(), enter_average),
        (gossip.LEAD(), lambda optimizer, path: optimizer.consensus_distance()),
        (gossip.ProxSkip(), lambda optimizer, path: optimizer.finish()),
        (gossip.SlowMo(), lambda optimizer, path: gossip.save(path, optimizer)),
    ],
)
def test_rates_that_have_differed_in_one_step_are_refused(algorithm, call, tmp_path):
    def loop(transport):
        x = torch.nn.Parameter(torch.zeros(4))
        optimizer = gossip.wrap(torch.optim.SGD([x], lr=0.1), algorithm, graphs.complete(3), transport=transport)
        for k in range(5):
            optimizer.param_groups[0]["lr"] = 0.1 if k < 2 + (transport.rank == 2) else 0.05
            step(optimizer, x)
            if k == 1:
                optimizer.consensus_distance()
        with pytest.raises(ValueError, match=rf"different learning rates.*{type(algorithm).__name__}\(rescale=False\)"):
            call(optimizer, tmp_path / "run.pt")

    wrapped_in_threads(3, loop)
    assert not (tmp_path / "run.pt").exists()


def test_a_followed_scheduler_keeps_the_rates_equal_in_uneven_loops():
    def loop(transport):
        x = torch.nn.Parameter(torch.zeros(1))
        optimizer = gossip.wrap(torch.optim.SGD([x], lr=0.1), gossip.EXTRA(), graphs.complete(2), transport=transport)
        scheduler = optimizer.follow(torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5))
        with optimizer.join():
            for _ in range(2 + 3 * transport.rank):
                step(optimizer, x)
                scheduler.step()
        optimizer.finish()
        return optimizer.param_groups[0]["lr"]

    assert wrapped_in_threads(2, loop) == [0.1 / 32] * 2
