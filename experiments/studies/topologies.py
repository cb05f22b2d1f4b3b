"""Ring, exponential and complete graph: how much better D-PSGD learns where models mix faster.

A small CNN with GroupNorm on Fashion-MNIST, split by Dirichlet(0.1) over 16 workers. The learning rate is searched for each
graph by halving and doubling, on a seed that no reported run uses. Finished runs are kept in `runs/topologies`, so an
interrupted study continues where it stopped.

python -m experiments.studies.topologies
"""

from functools import cache, partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

import experiments
from experiments.api.result import Result
from experiments.data.partition import dirichlet
from experiments.data.supervised.task import Supervised
from experiments.data.tasks.fashion import fashion
from experiments.studies import command, compared, titled, tuned

N = 16
BATCH = 16
ROUNDS = 300
EVERY = 50
GRAPHS = ("ring", "exponential", "complete")
METRIC = "eval/mean/accuracy"
FOLDER = Path("runs/topologies")


class Convolution(nn.Module):
    """A 3×3 convolution with stride 2, for which the gradients of all workers are computed in one batch.

    `nn.Conv2d` gives the same result, but the gradients of a model that contains it are computed in a loop over workers, which
    takes three times as long for a model this small.
    """

    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        conv = nn.Conv2d(inputs, outputs, 3)
        self.weight = conv.weight
        self.bias = conv.bias

    def forward(self, x: Tensor) -> Tensor:
        return functional.conv2d(x, self.weight, self.bias, stride=2, padding=1)


def cnn(classes: int) -> nn.Module:
    """Build a small CNN with GroupNorm for images of 28×28 pixels. With 10 classes it has 9,146 parameters."""
    layers: list[nn.Module] = [nn.Unflatten(-1, (1, 28, 28))]
    for in_channels, out_channels in ((1, 8), (8, 16)):
        layers += [Convolution(in_channels, out_channels), nn.GroupNorm(4, out_channels), nn.ReLU()]
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(16 * 7 * 7, classes))


@cache
def task(seed: int) -> Supervised:
    """Build the Fashion-MNIST task. It uses just 1,000 test images, since the accuracies are compared only with each other."""
    return fashion(N, partial(dirichlet, alpha=0.1), cnn, BATCH, seed, test_samples=1000)


def trained(graph: str, lr: float, seed: int, folder: Path | None) -> Result:
    """Train with D-PSGD on a graph. Without a `folder` it is a tuning trial, which is evaluated only at its end."""
    every = EVERY if folder else ROUNDS
    options: dict[str, Any] = {
        "rounds": ROUNDS,
        "evaluate_every": every,
        "seed": seed,
        "progress": False,
    }
    return experiments.run(task(seed), graph=graph, lr=lr, folder=folder, **options)


def main() -> None:
    """Tune and run D-PSGD on each graph, and compare the graphs."""
    torch.set_num_threads(1)
    for graph in GRAPHS:
        tuned(FOLDER / graph, partial(trained, graph), METRIC, lr=0.1)
    columns = {
        "mean accuracy of the workers": METRIC,
        "accuracy of the averaged model": "eval/average/accuracy",
        "consensus distance": "consensus/distance",
    }
    compared(
        "topologies",
        FOLDER,
        partial(titled, columns=columns),
        y=list(columns.values()),
        by=["topology"],
        plot=[METRIC, "eval/average/accuracy"],
        yscale="linear",
    )


if __name__ == "__main__":
    command(main)
