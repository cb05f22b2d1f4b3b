"""Loops whose rates a resume cannot compute. Run this file with a release, and it stores their checkpoints in a folder."""

import shutil
import sys
import tempfile

import torch

import gossip
import graphs

PHASES = {"cut": [(12, 4)], "phases": [(12, 2), (4, 4)]}  # by file name: the length and count of each call of `epochs`


def train(name, path, stop=None):
    """Return the rate at the start of each epoch."""
    model = torch.nn.Linear(2, 1)
    optimizer = gossip.wrap(
        torch.optim.SGD(model.parameters(), lr=0.1), gossip.DPSGD(), graphs.complete(1), model=model
    )
    cosine = optimizer.follow(torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 48 if name == "cut" else 32))
    rates = []
    for length, count in PHASES[name]:
        for epoch in optimizer.epochs(torch.ones(length, 2), count, checkpoint=path):
            if epoch.number == stop:
                return rates
            rates.append(optimizer.param_groups[0]["lr"])
            for inputs in epoch:
                optimizer.zero_grad()
                model(inputs).sum().backward()
                optimizer.step()
                cosine.step()
            if name == "cut" and epoch.number == 0:
                optimizer.param_groups[0]["lr"] /= 10
    return rates


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        gossip.connect(0, 1, f"file://{folder}/store")
        for name in PHASES:
            train(name, f"{folder}/{name}.pt", stop=2)
            shutil.copy(f"{folder}/{name}.pt", sys.argv[1])
        gossip.disconnect()
