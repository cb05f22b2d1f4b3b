"""A draw with `shared=True` is the same for all workers at step j of a round, and stored runs keep their numbers."""

import pytest
import torch

import gossip
import graphs
from gossip.faults import Kill
from tests.support.wrapped_threads import wrapped_in_threads


class Drawing(gossip.Method):
    """The model holds the shared draws of `start`, of a round's first step and of the last step, and the worker's own last."""

    def start(self, s, run):
        s.fixed = run.rand_like(s.x[0], shared=True)
        s.j = 0

    def local_step(self, s, run):
        shared = run.rand_like(s.j, shared=True)
        draws = torch.stack([s.fixed, torch.where(s.j == 0, shared, s.x[1]), shared, run.rand_like(s.j)])
        s.x = draws + 0 * run.lr * run.grad(s.x)
        s.j = s.j + 1

    def round(self, s, run):
        s.j = 0


def simulate(**options):
    gradient = lambda x, workers, step: x  # noqa: E731
    return [
        record.x.clone()
        for record in gossip.simulate(gradient, Drawing(), graphs.ring(4), 4, x0=torch.zeros(4), **options)
    ]


def interval(*seconds):
    return {"interval": 6.0, "cost": gossip.Cost(gossip.work.Constant(seconds))}


def wrap(transport, **options):
    x = torch.nn.Parameter(torch.zeros(4))
    return x, gossip.wrap(torch.optim.SGD([x], lr=0.1), Drawing(), graphs.path(2), transport=transport, **options)


def test_workers_of_unequal_speeds_share_the_draws_of_the_fastest(caplog):
    for x, fastest in zip(simulate(**interval(2.0, 3.0, 6.0, 2.0)), simulate(**interval(2.0, 2.0, 2.0, 2.0))):
        assert torch.equal(x[:, :2], fastest[:, :2])
        assert torch.equal(x[[0, 3]], fastest[[0, 3]])
    assert "shared" not in caplog.text


@pytest.mark.parametrize("overflows", [{0}, {1}, {0, 1}, {2, 5}])
def test_worker_that_skips_steps_keeps_the_shared_draws(overflows):
    def work(transport):
        x, optimizer = wrap(transport, local_steps=2)
        scaler = torch.amp.GradScaler("cpu")
        draws = []
        for step in range(8):
            optimizer.zero_grad()
            scaler.scale(x.sum() * (torch.inf if transport.rank and step in overflows else 1)).backward()
            scaler.step(optimizer)
            scaler.update()
            if step not in overflows:
                draws.append((x[0].item(), x[2].item()))
        return draws

    steady, skipping = wrapped_in_threads(2, work)
    assert steady == skipping
    assert len(set(steady)) == 8 - len(overflows)


def test_loops_with_an_interval_share_the_draws_of_each_rounds_first_step():
    def work(transport):
        x, optimizer = wrap(transport, interval=1.0)
        manager = next(each for each in vars(optimizer).values() if hasattr(each, "_interval_has_passed"))
        draws = []
        for _ in range(3):
            for steps_to_follow in reversed(range(2 + transport.rank)):
                manager._interval_has_passed = lambda: not steps_to_follow  # noqa: B023
                x.sum().backward()
                optimizer.step()
            draws.append(x[1].item())
        return draws

    slow, fast = wrapped_in_threads(2, work)
    assert slow == fast
    assert len(set(slow)) == 3


def test_interval_that_ends_with_each_step_has_the_draws_of_plain_rounds():
    def list_draws(**options):
        def work(transport):
            x, optimizer = wrap(transport, **options)
            draws = []
            for _ in range(4):
                x.sum().backward()
                optimizer.step()
                draws.append(x.tolist())
            return draws

        return wrapped_in_threads(2, work)

    assert list_draws(interval=1e-9) == list_draws()


@pytest.mark.parametrize(
    ("options", "columns", "expected"),
    [
        ({"local_steps": 2}, slice(None), [0.230932, 0.308207, 0.836991, 0.603297]),
        ({"local_steps": lambda round, x: 1 + round}, slice(None), [0.230932, 0.308207, 0.278662, 0.3771]),
        ({"local_steps": 2, "faults": Kill(2, round=1, back=2)}, slice(None), [0.876399, 0.320794, 0.703162, 0.513799]),
        (interval(2.5, 2.5, 2.5, 2.5), slice(None), [0.230932, 0.278662, 0.340027, 0.48866]),
        (interval(2.0, 3.0, 6.0, 2.0), slice(3, None), [0.603297]),
    ],
)
def test_draws_that_were_right_in_0_18_0_keep_their_numbers(options, columns, expected):
    assert simulate(**options)[-1][1, columns].tolist() == pytest.approx(expected, abs=1e-6)
