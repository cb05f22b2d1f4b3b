"""AD-PSGD in your own loop, with one slow worker: `torchrun --nproc-per-node 4 -m experiments.examples.live_loop`."""

import time

import torch
from sklearn.datasets import load_digits
from torch.utils.data import DataLoader, TensorDataset

import gossip
import graphs

STEPS = 300  # per worker, on average


def main() -> None:
    """Train on a ring of workers that never wait for each other. Worker 0 is about five times slower than the others."""
    transport = gossip.connect()
    rank, size = transport.rank, transport.size

    x, y = (torch.as_tensor(a) for a in load_digits(return_X_y=True))
    x, y = (x / 16).float(), y.long()
    loader = DataLoader(TensorDataset(x[:1500][rank::size], y[:1500][rank::size]), batch_size=32, shuffle=True)

    model = torch.nn.Sequential(torch.nn.Linear(64, 128), torch.nn.ReLU(), torch.nn.Linear(128, 10))
    sgd = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    optimizer = gossip.wrap(sgd, gossip.DPSGD(), graphs.ring(size), model=model, transport=transport, clock="live")
    scheduler = optimizer.follow(torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS))

    for inputs, targets in optimizer.until(STEPS, loader):
        time.sleep(0.025 if rank == 0 else 0.005)
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(inputs), targets).backward()
        optimizer.step()
        scheduler.step()

    report = optimizer.finish()
    with torch.no_grad():
        accuracy = float((model(x[1500:]).argmax(1) == y[1500:]).float().mean())
    print(f"worker {rank}: {report['steps']} steps, accuracy of the averaged model {accuracy:.3f}")
    gossip.disconnect()


if __name__ == "__main__":
    main()
