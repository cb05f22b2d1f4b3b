"""A training loop under `wrap` for each variant of each algorithm, on a model with an optional branch."""

import dataclasses
import math

import torch
from torch import nn

import gossip
import graphs
from tests.support.placed import needed
from tests.support.variants import ALGORITHMS, accepts, fields, stood

BLOCKS = gossip.Sign(bucket=16)  # its blocks cross the borders of all parameters, and it cannot encode a zero
OPTIONS = {
    "compressor": [BLOCKS],
    "message_dtype": ["bfloat16"],
    "fragments": [3],
    "topk": [4],
    "period": [2],
    "by": ["doubling"],
    "lazy": [False],
}


def find_variants():
    """Return each algorithm with its defaults, and with each of the `OPTIONS` that it has."""
    variants = {}
    for cls in ALGORITHMS:
        few_workers = {"byzantine": 0} if "byzantine" in fields(cls) else {}
        variants[cls.__name__] = default = cls(**needed(cls), **few_workers)
        for name in fields(cls) & OPTIONS.keys():
            for value in OPTIONS[name]:
                if name != "compressor" or stood(cls, value):
                    variants[f"{cls.__name__}({name})"] = dataclasses.replace(default, **{name: value})
    return dict(sorted(variants.items()))


VARIANTS = find_variants()


class Routed(nn.Module):
    """h = first(x), or h + up(spare(h)). `up` starts at zero, so the first gradient of `spare` is zero, as in LoRA."""

    def __init__(self):
        super().__init__()
        self.first = nn.Linear(6, 5)
        self.spare = nn.Linear(5, 5)
        self.up = nn.Linear(5, 5, bias=False)
        generator = torch.Generator().manual_seed(0)  # threads share the global one
        for p in self.parameters():
            nn.init.uniform_(p, -0.4, 0.4, generator)
        nn.init.zeros_(self.up.weight)
        self.double()

    def forward(self, x, branch):
        h = self.first(x)
        return h + self.up(self.spare(h)) if branch else h


class Loop:
    """One rank's training loop with a wrapped optimizer."""

    def __init__(self, name, transport, overlap=False, kind=torch.optim.SGD):
        algorithm = VARIANTS[name]
        n = transport.size
        lazy = 0.6 * torch.eye(n, dtype=torch.float64) + 0.4 / n
        mixings = [graphs.path(n), graphs.complete(n), lazy, graphs.one_peer_ceca(n)]
        mixing = next(each for each in mixings if accepts(algorithm, graphs.as_schedule(each)))
        self.model = Routed()
        self.transport = transport
        self.local_steps = 2 if algorithm.steps_locally else 1
        self.optimizer = gossip.wrap(
            kind(self.model.parameters(), lr=0.02, weight_decay=0.1),
            algorithm,
            mixing,
            model=self.model,
            transport=transport,
            local_steps=self.local_steps,
            overlap=overlap,
        )
        self.data = torch.Generator().manual_seed(transport.rank)
        self.scaler = torch.amp.GradScaler("cpu", init_scale=4.0)

    def step(self, branch=True, overflow=False):
        x = torch.randn(4, 6, dtype=torch.float64, generator=self.data)

        def closure():
            self.optimizer.zero_grad()
            loss = (self.model(x, branch) - x[:, :5].flip(1)).square().mean()
            (self.scaler.scale(loss * math.inf) if overflow else loss).backward()
            return loss

        if overflow:
            closure()
            self.scaler.step(self.optimizer)
            self.scaler.update()
        else:
            self.optimizer.step(closure)

    def weights(self, layer=""):
        return nn.utils.parameters_to_vector(self.model.get_submodule(layer).parameters()).detach()

    def train(self, rounds, layer="", **options):
        """Return the weights (steps + 1, d) at the start and after each step."""
        history = [self.weights(layer)]
        for _ in range(rounds * self.local_steps):
            self.step(**options)
            history.append(self.weights(layer))
        return torch.stack(history)
