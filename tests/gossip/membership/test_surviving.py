"""wrap(…, on_loss="continue"): training goes on whoever dies, between exchanges and amid what all do together."""

import os
import signal

import pytest
import torch

import gossip
import graphs
from tests.support import launch, slow_unless


def _trains(rank, size, store, algorithm, mixing, deaths, path):
    """Worker i wants the model i. `deaths`: rank → when it dies: at a step, or before what is done together after a step."""
    transport = gossip.connect(rank, size, store)
    model = torch.nn.Linear(3, 1, bias=False).double()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
    optimizer = gossip.wrap(optimizer, algorithm, mixing, transport=transport, on_loss="continue")

    def die(when):
        if deaths.get(rank) == when:
            os.kill(os.getpid(), signal.SIGKILL)

    distances = []
    for step in range(1, 61):
        optimizer.zero_grad()
        ((model.weight - rank).square().sum() / 2 * (step <= 40)).backward()
        die(step)
        optimizer.step()
        if step % 20 == 0:
            die(f"after {step}")
            distances.append(optimizer.consensus_distance())
            gossip.save(path, optimizer, step=step)
            assert optimizer.transport.sum_(torch.ones(())) == optimizer.report()["workers"]
    with pytest.raises(RuntimeError, match="This transport is closed.*Use optimizer.transport for your own sums"):
        transport.sum_(torch.ones(()))
    with optimizer.average_model():
        average = model.weight.detach().clone()
    own, report = model.weight.detach().clone(), optimizer.report()
    gossip.disconnect()
    return own, average, distances, report


@pytest.mark.integration
@pytest.mark.parametrize(
    ("algorithm", "mixing", "deaths"),
    [
        (gossip.DPSGD(), graphs.complete(5), {0: 7, 3: "after 20"}),
        slow_unless(False, gossip.SGP(), graphs.push(graphs.exponential(5)), {4: 13, 2: 13}),
        slow_unless(False, gossip.Choco(), graphs.complete(5), {1: 1, 2: "after 40"}),
        slow_unless(False, gossip.GradientTracking(), graphs.complete(5), {0: 30, 4: "after 60"}),
        slow_unless(False, gossip.AllReduce(), graphs.complete(5), {1: 20, 2: 21}),
    ],
    ids=lambda value: type(value).__name__,
)
def test_survivors_keep_training_after_worker_deaths(algorithm, mixing, deaths, tmp_path):
    outcomes = launch(_trains, 5, tmp_path, algorithm, mixing, deaths, tmp_path / "run.pt")
    left = [rank for rank in range(5) if rank not in deaths]
    assert [outcome.error for outcome in outcomes] == [None] * 5
    assert [outcomes[rank].exitcode for rank in deaths] == [-signal.SIGKILL] * 2
    ended = [outcomes[rank].value for rank in left]
    average = ended[0][1]
    for own, mean, distances, report in ended:
        assert report["workers"] == 3
        assert torch.equal(mean, average)
        assert distances[2] == ended[0][2][2]
        assert torch.allclose(own, average, rtol=0, atol=0.02)  # twenty rounds without gradients
    assert abs(float(average.mean()) - sum(left) / 3) < 0.6  # most steps were theirs alone
    saved = gossip.checkpoint.read(tmp_path / "run.pt")
    assert (saved["n"], saved["round"]) == (3, 60)


def _a_step_ahead(rank, size, store, algorithm, local_steps):
    """Worker 2 dies amid an average over all, which worker 0 has by then and worker 1 has not."""
    transport = gossip.connect(rank, size, store)
    model = torch.nn.Linear(3, 1, bias=False).double()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    options = {"transport": transport, "on_loss": "continue", "local_steps": local_steps}
    optimizer = gossip.wrap(optimizer, algorithm, graphs.complete(size), **options)
    whole = transport.sum_later

    def broken(*args, **options):
        wait = whole(*args, **options)

        def never():
            wait()
            raise gossip.PeerError("the last part did not come")

        return never

    for step in range(1, 21):
        optimizer.zero_grad()
        (model.weight - rank).square().sum().backward()
        if (rank, step) == (1, 4):
            transport.sum_later = broken
        optimizer.step()
        if (rank, step) == (2, 4):
            os.kill(os.getpid(), signal.SIGKILL)
    own = model.weight.detach().clone()
    gossip.disconnect()
    return own


@pytest.mark.integration
@pytest.mark.parametrize(
    ("algorithm", "local_steps"),
    [(gossip.AllReduce(), 1), pytest.param(gossip.DiLoCo(), 2, marks=pytest.mark.slow)],
    ids=lambda value: type(value).__name__,
)
def test_replicas_resync_after_partially_completed_average(algorithm, local_steps, tmp_path):
    first, second, _ = launch(_a_step_ahead, 3, tmp_path, algorithm, local_steps)
    assert (first.error, second.error) == (None, None)
    torch.testing.assert_close(first.value, second.value, rtol=0, atol=1e-12)


def test_wrap_rejects_unknown_on_loss_and_continue_with_buckets():
    def wrap(algorithm=None, mixing=None, **options):
        model = torch.nn.Linear(2, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        gossip.wrap(optimizer, algorithm or gossip.DPSGD(), mixing or graphs.ring(4), **options)

    with pytest.raises(ValueError, match="on_loss must be .*, got on_loss='hope'"):
        wrap(on_loss="hope")
    with pytest.raises(gossip.Incompatible, match="cannot be used with buckets=4"):
        wrap(on_loss="continue", buckets=4)
