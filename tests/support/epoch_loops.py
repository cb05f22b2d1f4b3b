"""A model with one weight that counts its steps, and other tools for loops over `epochs`."""

import contextlib
import logging.handlers
from unittest import mock

import pytest
import torch

import gossip
import graphs
from gossip.membership import sigterm
from tests.support import NEVER

CHOCO = gossip.Choco(compressor=gossip.TopK(0.5), gamma=0.5)


@pytest.fixture
def path(tmp_path):
    gossip.connect(0, 1, f"file://{tmp_path}/store")
    yield tmp_path / "run.pt"
    gossip.disconnect()


def wrap(algorithm=None, size=1, lr=1.0, **options):
    model = torch.nn.ParameterDict({"x": torch.zeros(1, dtype=torch.float64)})
    sgd = torch.optim.SGD(model.parameters(), lr=lr)
    return gossip.wrap(sgd, algorithm or gossip.DPSGD(), graphs.path(size), model=model, **options)


def step(optimizer):
    """Add the learning rate to the weight, and return that rate."""
    group = optimizer.param_groups[0]
    optimizer.zero_grad()
    (-group["params"][0]).backward()
    optimizer.step()
    return group["lr"]


def average(optimizer):
    with optimizer.average_model():
        return optimizer.param_groups[0]["params"][0].item()


@contextlib.contextmanager
def warnings_with(text):
    handler = logging.handlers.BufferingHandler(1000)
    handler.addFilter(lambda record: text in record.getMessage())
    logging.getLogger("gossip").addHandler(handler)
    yield handler.buffer
    logging.getLogger("gossip").removeHandler(handler)


def restart_until_done(run, signals, folder, rank=0, size=1):
    """Return the result of `run(path, signal_at)`, and how often it was preempted. One rank gets each signal."""
    folder.mkdir(exist_ok=True)
    for start, signal_at in enumerate([*signals, None]):
        gossip.connect(rank, size, f"file://{folder}/store{start}", timeout=NEVER)
        with contextlib.suppress(SystemExit), mock.patch.object(sigterm, "CHECK_EVERY", 0):
            try:
                return run(folder / "run.pt", signal_at if rank == start % size else None), start
            finally:
                gossip.disconnect()
    raise AssertionError("The run has exited without a signal.")
