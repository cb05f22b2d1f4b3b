"""Live loops that change their weights, validate alone, load weights, or save after a meeting."""

from functools import partial

import pytest
import torch
from torch import nn

import gossip
import graphs
from tests.support import NEVER, launch, until, values

pytestmark = pytest.mark.integration

SIZE, HUB, SHIFT = 3, 0, 0.001


class Worker:
    """A step of rank r adds 1 to entry r of the mean."""

    def __init__(self, transport, algorithm):
        self.transport, self.rank = transport, transport.rank
        self.model = nn.ParameterDict({"counts": torch.zeros(SIZE, dtype=torch.float64)})
        self.weights = self.model.counts.detach
        sgd = torch.optim.SGD(self.model.parameters(), lr=1.0)
        options = {"model": self.model, "transport": transport, "clock": "live"}
        self.optimizer = gossip.wrap(sgd, algorithm, graphs.star(SIZE), **options)
        self.step(0)
        transport.barrier()

    def step(self, size=1):
        self.model.counts.grad = -size * SIZE * torch.eye(SIZE, dtype=torch.float64)[self.rank]
        self.optimizer.step()

    def settle(self):
        until(lambda: not any(edge.pending for edge in self.optimizer.live.edges.values()))

    def write_once(self):
        """Make the first write, which replaces weights in every release, while all models are equal."""
        self.settle()
        self.transport.barrier()
        self.weights().add_(SHIFT)
        self.begin_loop()
        self.transport.barrier()

    def begin_loop(self):
        """Take over the writes and end a rest, without an exchange."""
        for _ in self.optimizer.until(10**6):
            break

    def train(self):
        """Run a loop over `until`, after whose end the hub answers exchanges, so that its snapshot is outdated."""
        optimizer = self.optimizer
        self.begin_loop()
        self.transport.barrier()
        for turn in range(SIZE):
            if turn == self.rank:
                for _ in optimizer.until(optimizer.mean_steps + 3):
                    self.step()
                    self.settle()
            self.transport.barrier()

    def meet(self):
        with self.optimizer.average_model():
            return self.weights().tolist()

    def expect(self, shifts=0):
        return pytest.approx([steps - 1 + shifts * SHIFT for steps in self.transport.gather(self.optimizer.steps)])

    def finish(self):
        self.optimizer.finish()
        return self.weights().tolist()


def _changes_weights_after_a_meeting(build, folder):
    worker = build()
    save = partial(gossip.save, folder / "run.pt", worker.optimizer)
    for meet in (worker.meet, save, worker.optimizer.consensus_distance):
        worker.train()
        meet()
        worker.weights().add_(SHIFT)
    assert worker.finish() == worker.expect(shifts=3)


def _changes_weights_after_a_loop(build, folder):
    worker = build()
    worker.write_once()
    for meets in (False, True, False):
        worker.train()
        worker.weights().add_(SHIFT)
        if meets:
            worker.meet()
    assert worker.finish() == worker.expect(shifts=4)


def _puts_its_weights_back_after_a_meeting(build, folder):
    worker = build()
    worker.train()
    own = worker.weights().clone()
    worker.meet()
    worker.meet()
    worker.weights().copy_(own)
    assert worker.finish() == worker.expect()


def _loads_weights(build, folder):
    worker = build()
    worker.write_once()
    for meets_first, best in ((True, 17), (False, -40)):
        worker.train()
        if meets_first:
            worker.meet()
        worker.weights().fill_(best)
        if not meets_first:
            worker.meet()
        for turn in reversed(range(SIZE)):  # The leaves step before the hub has taken over its write.
            if turn == worker.rank == HUB:
                worker.begin_loop()
            elif turn == worker.rank:
                worker.step(0)
                worker.settle()
            worker.transport.barrier()
        assert worker.optimizer.live.x.tolist() == [[best] * SIZE]
    worker.train()
    worker.weights().fill_(5)
    assert worker.finish() == [5] * SIZE


def _validates_at_the_hub_alone(build, folder):
    worker = build()
    optimizer = worker.optimizer
    worker.train()
    at_meeting = worker.expect()
    with optimizer.average_model():
        if worker.rank == HUB:
            worker.transport.barrier()
            assert worker.weights().tolist() == at_meeting
    saved = optimizer.state_dict()
    if worker.rank == HUB:
        worker.weights().add_(SIZE * SHIFT)
    else:
        exchanges = optimizer.live.exchanges
        for _ in range(5):
            until(lambda: optimizer.live.edges[HUB].free)
            worker.step()
        worker.settle()
        assert optimizer.live.exchanges == exchanges + 5
        worker.transport.barrier()
    worker.train()
    assert worker.meet() == worker.expect(shifts=1)
    optimizer.load_state_dict(saved)
    assert worker.finish() == at_meeting


def _run(rank, size, store, program, folder):
    transport = gossip.connect(rank, size, store, timeout=NEVER)
    for algorithm in (gossip.DPSGD(), gossip.Choco(gamma=0.5)):
        program(lambda algorithm=algorithm: Worker(transport, algorithm), folder)
    gossip.disconnect()


@pytest.mark.parametrize(
    "program",
    [
        _changes_weights_after_a_meeting,
        _changes_weights_after_a_loop,
        _puts_its_weights_back_after_a_meeting,
        _loads_weights,
        _validates_at_the_hub_alone,
    ],
)
def test_live_program_keeps_its_meaning(program, tmp_path):
    outcomes = launch(_run, SIZE, tmp_path, program, tmp_path)
    values(sorted(outcomes, key=lambda outcome: "PeerError" in (outcome.error or "")))  # the cause first
