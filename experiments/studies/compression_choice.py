"""Compares compressors (signs, 2 to 4 bits, top-k) and step sizes γ for CHOCO with uncompressed D-PSGD.

    python -m experiments.studies.compression_choice

A ring of 8 trains an MLP, a CNN and a transformer on Fashion-MNIST at 14 × 14, with momentum and with Adam, on an even and on a
skewed split. Tuning uses a separate seed, the skewed split and held-out training samples. It finds the learning rate of D-PSGD,
which all methods then use. For each method, it also picks the one setting that is best over all models. Finished runs are kept
in `runs/compression_choice`.
"""

import math
from collections.abc import Callable, Iterator
from functools import cache, lru_cache, partial
from itertools import product
from pathlib import Path
from statistics import mean
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional

import gossip
import graphs
from experiments.data import models
from experiments.data.partition import dirichlet, iid
from experiments.data.supervised.task import Supervised
from experiments.data.tasks import fashion
from experiments.studies import SEEDS, TUNING, climbed, command, remembered

N = 8
STEPS = 240
WARMUP = 20
BATCH = 16
HELD_OUT = 10_000
MEMORY = Path("runs/compression_choice/scores.jsonl")


class Convolution(nn.Linear):
    """A convolution of (b, height, width, channels) with stride 2, as a linear layer on patches, which vmap runs quickly."""

    def __init__(self, before: int, after: int, size: int) -> None:
        super().__init__(before * size * size, after)
        self.size = size

    def forward(self, input: Tensor) -> Tensor:
        starts = torch.arange(0, input.shape[1] - self.size + 1, 2)
        index = starts[:, None] + torch.arange(self.size)
        pixels = index[:, None, :, None] * input.shape[2] + index[None, :, None, :]
        patches = input.flatten(1, 2).index_select(1, pixels.flatten())
        return super().forward(patches.view(len(input), len(starts), len(starts), -1))


def cnn() -> nn.Module:
    """Build a CNN with two 4 × 4 convolutions of 12 and 48 channels, and a linear layer."""
    layers = Convolution(1, 12, 4), nn.ReLU(), Convolution(12, 48, 4), nn.ReLU()
    return nn.Sequential(nn.Unflatten(1, (14, 14, 1)), *layers, nn.Flatten(), nn.Linear(2 * 2 * 48, 10))


class Transformer(nn.Module):
    """A vision transformer with one block, one attention head and LayerNorm, on four patches of 7 × 7 pixels."""

    def __init__(self, width: int = 32) -> None:
        super().__init__()
        self.patch = nn.Linear(49, width)
        self.position = nn.Parameter(0.02 * torch.randn(4, width))
        self.qkv = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 3 * width))
        self.out = nn.Linear(width, width)
        self.mlp = nn.Sequential(
            nn.LayerNorm(width), nn.Linear(width, 2 * width), nn.ReLU(), nn.Linear(2 * width, width)
        )
        self.head = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 10))

    def forward(self, images: Tensor) -> Tensor:
        x = self.patch(images.view(-1, 2, 7, 2, 7).transpose(2, 3).reshape(-1, 4, 49)) + self.position
        q, k, v = self.qkv(x).chunk(3, -1)
        x = x + self.out((q @ k.mT / math.sqrt(q.shape[-1])).softmax(-1) @ v)
        return self.head((x + self.mlp(x)).mean(1))


MODELS: dict[str, Callable[[], nn.Module]] = {
    "MLP": partial(models.mlp, 196, 10, (64, 48)),
    "CNN": cnn,
    "transformer": Transformer,
}
# name → (optimizer, the learning rate at which tuning starts)
OPTIMIZERS = {"momentum": (partial(torch.optim.SGD, momentum=0.9), 0.08), "Adam": (torch.optim.Adam, 0.008)}
SPLITS = {"even": iid, "skewed": partial(dirichlet, alpha=0.1, min_size=100)}
REPORTED = {"even": SEEDS[:1], "skewed": SEEDS}  # on the even split, seeds differ little


class Setting(NamedTuple):
    """CHOCO's compressor and consensus step size. A setting without them stands for D-PSGD."""

    compressor: Any = None
    gamma: float | None = None


EXACT = Setting()
METHODS = {  # name → the settings that tuning chooses from
    "D-PSGD": [EXACT],
    "signs, one scale": [Setting(gossip.Sign(), 0.5)],
    "signs in blocks": [Setting(gossip.Sign(bucket=256), gamma) for gamma in (0.5, 0.8, 1.0)],
    "2 bits": [Setting(gossip.NearestRounding(2), gamma) for gamma in (0.8, 1.0)],
    "3 bits": [Setting(gossip.NearestRounding(3), 1.0)],
    "4 bits": [Setting(gossip.NearestRounding(4), 1.0)],
    "top 3 %": [
        *(Setting(gossip.TopK(0.03), gamma) for gamma in (0.06, 0.12, 0.24, 0.48)),
        Setting(gossip.TopK(0.03, chunk=256), 0.12),
        Setting(gossip.PerLayer(gossip.TopK(0.03)), 0.12),
    ],
    "top 10 %": [Setting(gossip.TopK(0.1), gamma) for gamma in (0.2, 0.4, 0.8)],
}


class Case(NamedTuple):
    """A training problem, given by keys of `MODELS`, `OPTIMIZERS` and `SPLITS`."""

    model: str
    optimizer: str
    split: str = "skewed"


@cache
def images() -> list[tuple[Tensor, Tensor]]:
    """Load the training and test sets of Fashion-MNIST, with 196 standardised pixels per image."""
    return [
        ((functional.avg_pool2d(x.view(-1, 1, 28, 28) / 255, 2).flatten(1) - 0.29) / 0.33, y) for x, y in fashion.load()
    ]


@lru_cache(maxsize=3)
def task_of(model: str, split: str, seed: int) -> Supervised:
    """Build the task for a model and a data split. The tuning seed is evaluated on held-out training samples."""
    (x, y), test = images()
    if seed == TUNING:
        test = (x[:HELD_OUT], y[:HELD_OUT])
    return Supervised(MODELS[model], (x[HELD_OUT:], y[HELD_OUT:]), test, SPLITS[split], N, BATCH, seed)


def train(case: Case, setting: Setting, lr: float, seed: int) -> dict[str, float]:
    """Train once, and return the averaged model's accuracy in % (0 if it diverges) and a message's bits per parameter."""
    task = task_of(case.model, case.split, seed)
    schedule = partial(
        torch.optim.lr_scheduler.LambdaLR,
        lr_lambda=lambda t: min(1, (t + 1) / WARMUP) * (1 + math.cos(math.pi * t / STEPS)) / 2,
    )
    optimizer = gossip.scheduled(partial(OPTIMIZERS[case.optimizer][0], lr=lr), schedule)
    algorithm = gossip.DPSGD(optimizer) if setting == EXACT else gossip.Choco(optimizer, *setting)
    try:
        *_, last = gossip.simulate(task, algorithm, graphs.ring(N), STEPS, every=STEPS)
    except gossip.compress.NotFinite:
        return {"accuracy": 0.0, "bits": math.nan}
    accuracy = float(task.evaluate(last.x.mean(0, keepdim=True))["accuracy"])
    return {"accuracy": 100 * accuracy, "bits": last.bits / last.messages / last.x.shape[1]}


def result(case: Case, setting: Setting, lr: float, seed: int) -> dict[str, float]:
    """Return the result of `train`, cached on disk."""
    return remembered(MEMORY, f"{case} {setting} {lr:g} {seed}", lambda: train(case, setting, lr, seed))


@cache
def tune_lr(model: str, optimizer: str) -> float:
    """Find the best learning rate of D-PSGD for a model and an optimizer."""
    return climbed(lambda lr: result(Case(model, optimizer), EXACT, lr, TUNING)["accuracy"], OPTIMIZERS[optimizer][1])


def accuracy(case: Case, setting: Setting, seed: int) -> float:
    """Return the accuracy in % that a setting reaches with the learning rate that was tuned for D-PSGD."""
    return result(case, setting, tune_lr(case.model, case.optimizer), seed)["accuracy"]


def choose(candidates: list[Setting]) -> Setting:
    """Return the candidate with the best mean accuracy over all models and optimizers, on the tuning seed.

    Prints each candidate's accuracy differences from D-PSGD.
    """
    if len(candidates) == 1:
        return candidates[0]
    cases = [Case(*case) for case in product(MODELS, OPTIMIZERS)]
    scores = {}
    for setting in candidates:
        gaps = [accuracy(case, setting, TUNING) - accuracy(case, EXACT, TUNING) for case in cases]
        scores[setting] = mean(gaps)
        print(f"{mean(gaps):+6.1f} =", *(f"{gap:+5.1f}" for gap in gaps), *setting, flush=True)
    return max(scores, key=scores.__getitem__)


def table(chosen: dict[str, Setting]) -> Iterator[str]:
    """Yield the lines of a table with a row for each case: the accuracy of D-PSGD, and the other methods' differences from it."""
    cases = [Case(model, optimizer, split) for split, model, optimizer in product(SPLITS, MODELS, OPTIMIZERS)]
    others = {name: setting for name, setting in chosen.items() if setting != EXACT}

    def mean_accuracy(subset: list[Case], setting: Setting) -> float:
        return mean(mean(accuracy(case, setting, seed) for seed in REPORTED[case.split]) for case in subset)

    def line(*cells: str) -> str:
        return f"| {' | '.join(cells)} |"

    yield line("", "D-PSGD", *others)
    yield "|---|" + "---:|" * len(chosen)
    bits = (result(cases[0], setting, tune_lr(*cases[0][:2]), SEEDS[0])["bits"] for setting in chosen.values())
    yield line("bits per parameter", *(f"{count:.3g}" for count in bits))
    yield line("γ", "–", *(f"{setting.gamma:g}" for setting in others.values()))
    rows = {", ".join(case): [case] for case in cases}
    rows |= {f"**{model}**": [case for case in cases if case.model == model] for model in MODELS}
    for name, subset in rows.items():
        baseline = mean_accuracy(subset, EXACT)
        yield line(
            name,
            f"{baseline:.1f}",
            *(f"{mean_accuracy(subset, setting) - baseline:+.1f}" for setting in others.values()),
        )


def main() -> None:
    """Tune the learning rates and settings, and print the tuning results and the table."""
    torch.set_num_threads(1)
    for model, optimizer in product(MODELS, OPTIMIZERS):
        print(f"{model}, {optimizer}: lr={tune_lr(model, optimizer):g}", flush=True)
    chosen = {name: choose(candidates) for name, candidates in METHODS.items()}
    print("", *table(chosen), sep="\n")


if __name__ == "__main__":
    command(main)
