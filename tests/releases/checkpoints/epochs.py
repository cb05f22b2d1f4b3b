"""A loop over `epochs`. Run this file with a release, and it stores that release's checkpoints in the given folder."""

import contextlib
import signal
import sys
import tempfile
from pathlib import Path
from unittest import mock

import torch
from torch.utils import data

import gossip
import graphs

SIGNALS = {"within": 8, "between": 12}  # by file name; an epoch has six steps


def train(path, signal_at=None):
    """Return the samples with their learning rates, and the final weights."""
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(1, 4), torch.nn.Dropout())
    sgd = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    optimizer = gossip.wrap(sgd, gossip.DPSGD(), graphs.complete(1), model=model)
    scheduler = optimizer.follow(torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 18))
    loader = data.DataLoader(torch.arange(6.0), sampler=data.DistributedSampler(range(6), 1, 0))
    seen = []
    for epoch in optimizer.epochs(loader, 3, checkpoint=path):
        loader.sampler.set_epoch(epoch.number)
        for inputs in epoch:
            seen.append((epoch.number, int(inputs), round(scheduler.get_last_lr()[0], 10)))
            optimizer.zero_grad()
            model(inputs).square().mean().backward()
            optimizer.step()
            scheduler.step()
            if len(seen) == signal_at:
                signal.raise_signal(signal.SIGTERM)
    return seen, model[0].weight.flatten().tolist()


if __name__ == "__main__":
    for name, step in SIGNALS.items():
        with tempfile.TemporaryDirectory() as folder:
            gossip.connect(0, 1, f"file://{folder}/store")
            with contextlib.suppress(SystemExit), mock.patch("gossip.membership.sigterm.CHECK_EVERY", 0):
                train(f"{folder}/run.pt", step)
            Path(sys.argv[1], f"{name}.pt").write_bytes(Path(folder, "run.pt").read_bytes())
