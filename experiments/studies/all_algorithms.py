"""Every algorithm on two graphs, tuned at equal gradients and at equal bytes.

A small neural network on digits, split by Dirichlet(0.1) over 16 workers. With `fashion` the same on Fashion-MNIST at half its
resolution, on the ring alone. There are two budgets: 200 gradients per worker, and the bytes of 40 models per worker, however
many steps that takes. For every algorithm, graph and budget, the learning rate and the options that decide the method are
searched by halving and doubling, on a seed that no reported run uses. Then three seeds run.

python -m experiments.studies.all_algorithms [fashion] [ALGORITHM ...]

With names, such as Choco BEER, only these rows are computed; the others are those of the manual. Scores and figure are written to
`runs/all_algorithms`. Finished runs are kept there too, so an interrupted study continues; delete the folder after changing code.
"""

import dataclasses
import math
from collections.abc import Mapping
from functools import cache, partial
from pathlib import Path
from typing import Any, NamedTuple

import torch

import gossip
import graphs
from experiments.data import models
from experiments.data.partition import dirichlet
from experiments.data.tasks import digits, fashion
from experiments.data.tasks.supervised import Supervised
from experiments.runners.pool import parallel_map
from experiments.studies import SEEDS, TUNING, command, coordinate_search, ranking, remembered
from experiments.studies.ranking import BUDGETS, MODELS, STEPS, Score

N = 16
MAX_ROUNDS = 100_000  # in which a method must have spent its bytes
FOLDER = Path("runs/all_algorithms")
GRAPHS = {
    "ring": graphs.as_schedule(graphs.ring(N)),
    "one-peer": graphs.one_peer_exponential(N),
    "tree": graphs.as_schedule(graphs.relay_tree(N)),  # for algorithms that accept neither of the first two
    "CECA": graphs.one_peer_ceca(N),
}
COMPRESSORS = {
    "sign": gossip.Sign(),
    "top 1/32": gossip.TopK(1 / 32, chunk=4096),
    "top 1/128": gossip.TopK(1 / 128, chunk=4096),
    **{f"{bits} bits": gossip.LInf(bits, bucket=512) for bits in (2, 4, 8)},
}


@dataclasses.dataclass(frozen=True)
class Search:
    """How an algorithm is run and tuned.

    Attributes:
        start: start values of tuned fields, besides lr = 0.4 and gamma = 0.5. "outer" is the outer optimizer's learning rate.
        compressors: the candidates of `COMPRESSORS`, if the algorithm takes one.
        local_steps: per round.
        gradients: how many all workers together use in a step.
        sparing: a second start, for options that trade bytes for gradients. The search finds only local optima.
    """

    start: Mapping[str, float] = dataclasses.field(default_factory=dict)
    compressors: tuple[str, ...] = ("sign",)
    local_steps: int = 1
    gradients: int = N
    sparing: Mapping[str, float] = dataclasses.field(default_factory=dict)


SEARCHES = {
    "APIBCD": Search({"pull": 1.0}, gradients=1),
    "AdaGossip": Search({"lr": 0.8, "gamma": 0.02}),
    "DAMSGrad": Search({"lr": 0.0125}),
    "DFedSAM": Search({"rho": 0.05}, gradients=2 * N),
    "DPSGD-accelerated": Search({"gossip_steps": 8}, sparing={"gossip_steps": 2}),
    "DeMo": Search({"lr": 0.0125}, ("top 1/128", "sign")),
    "DiLoCo": Search({"outer": 0.7}, local_steps=5),
    "ECDPSGD": Search(compressors=("8 bits",)),  # diverges with fewer
    "GTHSGD": Search({"beta": 0.5}, gradients=2 * N),
    "GradientTracking-accelerated": Search({"gossip_steps": 8}, sparing={"gossip_steps": 2}),
    "KGT": Search(local_steps=5),
    "LEAD": Search({"gamma": 0.25}, ("2 bits", "4 bits")),
    "MoniquaSGD": Search({"theta": 8.0}),
    "NoLoCo": Search({"outer": 0.7}, local_steps=5),
    "ProxSkip": Search({"lr": 0.2, "p": 0.5}, sparing={"p": 1 / 32}),
    "QGAdam": Search({"lr": 0.0125}),
    "RandomWalk": Search({"lr": 0.1}, gradients=1),
    "SparseLoCo": Search({"outer": 1.0}, ("top 1/32", "sign"), local_steps=5),
    "Walkman": Search({"lr": 0.2}, gradients=1),
}
ELSEWHERE = {"PrivateSGD", "Decor", "RobustGossip"}  # their accuracy depends on their noise or their rule
NAMES = sorted({*gossip.algorithms.__all__, *SEARCHES} - ELSEWHERE)


class Method(NamedTuple):
    """An algorithm on a graph of `GRAPHS` and a data set. A name is that of a class, then "-flag" for each flag that is set."""

    name: str
    graph: str
    data: str

    @property
    def algorithm(self) -> Any:
        """The class."""
        return getattr(gossip, self.name.partition("-")[0])

    @property
    def search(self) -> Search:
        """How it is run and tuned."""
        return SEARCHES.get(self.name, Search())

    def starts(self) -> list[dict[str, Any]]:
        """The options from which the search starts: one set for each compressor, or the usual and the sparing one."""
        fields = {field.name for field in dataclasses.fields(self.algorithm)}
        start = {"lr": 0.4, **({"gamma": 0.5} if "gamma" in fields else {}), **self.search.start}
        if "compressor" in fields:
            return [{**start, "compressor": name} for name in self.search.compressors]
        return [start, {**start, **self.search.sparing}] if self.search.sparing else [start]

    def made(self, lr: float, **options: Any) -> gossip.Algorithm:
        """The algorithm with these options."""
        options |= dict.fromkeys(self.name.split("-")[1:], True)
        if "gossip_steps" in options:
            options["gossip_steps"] = int(options["gossip_steps"])
        if "compressor" in options:
            options["compressor"] = COMPRESSORS[options["compressor"]]
        if "outer" in options:
            options["outer"] = partial(self.algorithm.outer, lr=options["outer"])
        return self.algorithm(optimizer=partial(torch.optim.SGD, lr=lr), **options)

    def train(self, task: Supervised, budget: str, seed: int, options: Mapping[str, Any]) -> gossip.Record:
        """The last round within the budget. Bytes are read from the meter."""
        steps = self.search.local_steps
        simulate = partial(
            gossip.simulate, task, self.made(**options), GRAPHS[self.graph], local_steps=steps, seed=seed
        )
        if budget == "gradients":
            rounds = STEPS * N // (steps * self.search.gradients)
            return next(simulate(rounds, every=rounds))
        last = None
        for record in simulate(MAX_ROUNDS):
            if record.bits > MODELS * N * 32 * task.layout.d:
                if last is None:
                    raise ValueError(f"One round of {self.name} sends more than {MODELS} models. Exchange less.")
                return last
            last = record
        raise RuntimeError(f"{self.name} has not spent its bytes after {MAX_ROUNDS} rounds. Compress less.")

    def run(self, budget: str, seed: int, options: Mapping[str, Any]) -> dict[str, float] | None:
        """Accuracy of the workers' models and of their average in percent, and gradients per worker; None if the run failed."""

        def compute() -> dict[str, float] | None:
            torch.set_num_threads(1)
            task = problem(self.data, seed)
            try:
                last = self.train(task, budget, seed, options)
            except ValueError:  # an option beyond its range, divergence, or models further apart than Moniqua's θ
                return None
            if not last.x.isfinite().all():
                return None
            *workers, average = task.evaluate(torch.cat([last.x, last.x.mean(0, keepdim=True)]))["accuracy"].tolist()
            gradients = last.round * self.search.local_steps * self.search.gradients / N
            return {
                "workers": round(100 * sum(workers) / N, 4),
                "average": round(100 * average, 4),
                "gradients": gradients,
            }

        return remembered(FOLDER / "ends.jsonl", f"{' '.join(self)} {budget} {seed} {options}", compute)

    def tuned(self, budget: str) -> dict[str, Any]:
        """The best options on the tuning seed."""

        def accuracy(options: dict[str, Any]) -> float:
            # θ must bound the distances of other seeds as well, so it needs a margin
            if "theta" in options and not self.run(budget, TUNING, options | {"theta": options["theta"] / 2}):
                return -math.inf
            end = self.run(budget, TUNING, options)
            return end["workers"] if end else -math.inf

        return max((coordinate_search(accuracy, start) for start in self.starts()), key=accuracy)

    def score(self, budget: str, options: dict[str, Any]) -> Score:
        """The reported seeds with these options."""
        return Score(self.name, self.graph, budget, options, [self.run(budget, seed, options) for seed in SEEDS])


def problem(data: str, seed: int) -> Supervised:
    """32 hidden units: 2,410 parameters for digits, 6,634 for Fashion-MNIST."""
    train, test = samples(data)
    model = partial(models.mlp, train[0].shape[1], 10, hidden=[32])
    return Supervised(model, train, test, partial(dirichlet, alpha=0.1), N, seed=seed)


@cache
def samples(data: str) -> Any:
    """Digits; of Fashion-MNIST 6,000 images to train and 2,000 for the test, 14×14 pixels each."""
    if data == "digits":
        return digits.load()
    return tuple(
        (torch.nn.functional.avg_pool2d(x[:count].view(-1, 1, 28, 28) / 255, 2).flatten(1), y[:count])
        for (x, y), count in zip(fashion.load(), (6000, 2000))
    )


def methods(name: str, data: str) -> list[Method]:
    """The algorithm on the usual graphs that it accepts, or else on a special one."""

    def fits(graph: str) -> bool:
        method = Method(name, graph, data)
        algorithm = method.made(**method.starts()[0])
        try:
            gossip.check(algorithm, GRAPHS[graph], local_steps=method.search.local_steps)
        except (graphs.Incompatible, ValueError):
            return False
        return True

    usual = ("ring", "one-peer") if Method(name, "ring", data).algorithm.requires and data == "digits" else ("ring",)
    return [Method(name, graph, data) for graph in [*filter(fits, usual)] or filter(fits, ("tree", "CECA"))]


def scores(name: str, data: str) -> list[Score]:
    """An algorithm's row: its tuned score for each graph and budget."""
    return [method.score(budget, method.tuned(budget)) for method in methods(name, data) for budget in BUDGETS]


def main(words: list[str]) -> None:
    """Compute the named rows or all, print the table, and write scores and figure."""
    data = "fashion" if "fashion" in words else "digits"
    names = [word for word in dict.fromkeys(words) if word != data] or NAMES
    if unknown := [name for name in names if name not in NAMES]:
        raise ValueError(f"{unknown[0]} is not in this study. Give digits or fashion, and any of {', '.join(NAMES)}.")
    found = [score for score in ranking.load(data) if score.algorithm not in names]
    for row in parallel_map(scores, names, [data] * len(names), unit="algorithm"):
        found += row
    print(ranking.table(found))
    ranking.save(found, FOLDER / f"{data}.jsonl")
    ranking.figure(found).savefig(FOLDER / f"{data}.png", dpi=150)
    print(f"scores: {FOLDER / data}.jsonl\nfigure: {FOLDER / data}.png")


if __name__ == "__main__":
    command(main)
