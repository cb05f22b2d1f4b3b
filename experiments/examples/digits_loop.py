"""One loop for D-PSGD, CHOCO-SGD and AD-PSGD. It validates and saves after each epoch, and resumes if it is started again.

torchrun --nproc-per-node 4 -m experiments.examples.digits_loop --method adpsgd --slowdown 5
"""

import argparse
import math
import time
from pathlib import Path

import torch
import torch.distributed as dist
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

import gossip
import graphs

METHODS = {
    "dpsgd": gossip.DPSGD(),
    "choco": gossip.Choco(compressor=gossip.TopK(0.1), gamma=0.3),
    "adpsgd": gossip.ADPSGD(),
}
TRAINING_SAMPLES = 1472  # The other 325 are for validation.


def main() -> None:
    """Train on a ring, and export the average model."""
    options = parse_options()
    transport = gossip.connect()
    train(options, transport)
    if transport.rank == 0:
        gossip.export(options.out / "checkpoint.pt", options.out / "model.pt")
        print(f"exported {options.out / 'model.pt'}")
    gossip.disconnect()


def train(options: argparse.Namespace, transport: gossip.Transport) -> tuple[float, float]:
    """Train for the remaining epochs, and return the last accuracy and the seconds that these epochs took."""
    loader, validation = load_data(options, transport.rank, transport.size)
    model = build_model()
    optimizer = gossip.wrap(
        torch.optim.SGD(model.parameters(), lr=options.lr, momentum=0.9),
        METHODS[options.method],
        graphs.ring(transport.size),
        model=model,
        transport=transport,
        reweight=options.reweight,
    )
    scheduler = optimizer.follow(torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, options.epochs * len(loader)))

    began, accuracy = time.perf_counter(), math.nan
    for epoch in optimizer.epochs(loader, options.epochs, checkpoint=options.out / "checkpoint.pt"):
        for inputs, labels in epoch:  # no collectives in this loop
            imitate_work(options, transport.rank)
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(inputs), labels).backward()
            optimizer.step()
            scheduler.step()
        with optimizer.average_model():
            accuracy = validate(model, *validation)
        if transport.rank == 0:
            print(f"epoch {epoch + 1}: accuracy {accuracy:.4f}, {optimizer.steps} steps at worker 0", flush=True)
    return accuracy, time.perf_counter() - began


def build_model() -> nn.Module:
    """Return an MLP with BatchNorm."""
    return nn.Sequential(nn.Linear(64, 128), nn.BatchNorm1d(128), nn.ReLU(), nn.Linear(128, 10))


def load_data(options: argparse.Namespace, rank: int, size: int) -> tuple[DataLoader, tuple[Tensor, Tensor]]:
    """Seed this worker, and return its training loader and its part of the validation data."""
    inputs, labels = map(torch.as_tensor, load_digits(return_X_y=True))
    inputs = (inputs / 16).float()
    torch.manual_seed(options.seed)
    training, validation = torch.randperm(len(inputs)).tensor_split([TRAINING_SAMPLES])
    # All loaders have the same length, so that all workers agree on the length of the schedule.
    per_worker = TRAINING_SAMPLES // size
    skewed, mixed = training[: per_worker * size].tensor_split([int(options.skew * per_worker) * size])
    skewed = skewed[labels[skewed].argsort(stable=True)]
    training = torch.cat([skewed.tensor_split(size)[rank], mixed[rank::size]])
    validation = validation[rank::size]
    torch.manual_seed(options.seed * size + rank)
    loader = DataLoader(TensorDataset(inputs[training], labels[training]), batch_size=16, shuffle=True, drop_last=True)
    return loader, (inputs[validation], labels[validation])


@torch.no_grad()
def validate(model: nn.Module, inputs: Tensor, labels: Tensor) -> float:
    """Return the accuracy on the validation data of all ranks."""
    model.eval()
    counts = torch.tensor([int((model(inputs).argmax(1) == labels).sum()), len(labels)])
    model.train()
    dist.all_reduce(counts)
    return float(counts[0] / counts[1])


def imitate_work(options: argparse.Namespace, rank: int) -> None:
    """Sleep in place of the forward and backward pass of a larger model."""
    time.sleep(options.sleep * (options.slowdown if rank == 0 else 1))


def parse_options(words: list[str] | None = None) -> argparse.Namespace:
    """Parse the command line, and create the output folder."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--method", choices=METHODS, default="adpsgd")
    parser.add_argument(
        "--out", type=Path, help="folder of the checkpoint and the model; runs/digits-METHOD by default"
    )
    parser.add_argument("--epochs", type=int, default=4)
    parser.add_argument("--lr", type=float, default=0.1)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--sleep", type=float, default=0.02, help="seconds that are added to each step")
    parser.add_argument("--slowdown", type=float, default=1.0, help="factor by which worker 0 sleeps longer")
    parser.add_argument("--skew", type=float, default=0.0, help="fraction of the samples that are split by label")
    parser.add_argument(
        "--reweight", action="store_true", help="with adpsgd, give a slow worker's data their full weight"
    )
    options = parser.parse_args(words)
    if not 0 <= options.skew <= 1:
        parser.error(f"--skew must be between 0 and 1, got {options.skew}")
    options.out = options.out or Path(f"runs/digits-{options.method}")
    options.out.mkdir(parents=True, exist_ok=True)
    return options


if __name__ == "__main__":
    main()
