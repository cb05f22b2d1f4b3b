"""Attacks: what Byzantine workers send in place of their messages, for any algorithm."""

import math
from dataclasses import dataclass
from statistics import NormalDist
from typing import ClassVar, NamedTuple

import torch
from torch import Tensor

from gossip import rng
from gossip.devices import upload
from graphs.numbers import several, whole


class Seen(NamedTuple):
    """What attackers know when they send: all messages of the round.

    Attributes:
        heard: (n, K, d) the messages that each worker would receive without an attack, in the order of `net.neighbours`.
        own: (n, d) the message that each worker sends to all.
        honest: (n, K) whether the neighbour exists and is honest.
        weights: (n, K) the weight of the neighbour in W.
        targets: (S,) an honest worker, for each of the S messages from an attacker to an honest worker.
        slots: (S,) the place of the attacker among the target's neighbours.
        attackers: (S,) the attacker.
        keys: (n,) int64 keys for random numbers of the round.
    """

    heard: Tensor
    own: Tensor
    honest: Tensor
    weights: Tensor
    targets: Tensor
    slots: Tensor
    attackers: Tensor
    keys: Tensor

    def around(self) -> tuple[Tensor, Tensor, Tensor]:
        """Return the messages in each target's neighbourhood, a mask of the honest ones, and the number of honest ones.

        The messages have the shape (S, K + 1, d), with the target's own message first.
        """
        t = self.targets
        honest = upload(torch.cat([torch.ones_like(self.honest[t, :1]), self.honest[t]], 1), self.own.device)
        return torch.cat([self.own[t][:, None], self.heard[t]], 1), honest, honest.sum(1, keepdim=True)


@dataclass(frozen=True)
class Attack:
    """The base class of attacks. Byzantine workers send false messages, but receive and compute like honest ones.

    Attacks work only in simulations, where an attacker can know everything. They change the decompressed rows, and the meter
    counts the same bytes as without an attack. This base class changes nothing.

    Args:
        workers: the attackers, one or several.
    """

    workers: tuple[int, ...] = (0,)
    omniscient: ClassVar[bool] = True

    def __post_init__(self) -> None:
        for name, value in vars(self).items():
            if isinstance(value, float) and not math.isfinite(value):
                raise ValueError(f"{name} must be a finite number, got {value}")
        object.__setattr__(self, "workers", several(self.workers))
        if any(i < 0 for i in self.workers) or len(set(self.workers)) < len(self.workers):
            raise ValueError(f"workers must be distinct integers >= 0, got {list(self.workers)}")

    def __call__(self, seen: Seen) -> Tensor:
        """Return the message (S, d) that each attacker sends to each of its targets."""
        return seen.heard[seen.targets, seen.slots]


@dataclass(frozen=True)
class SignFlip(Attack):
    """Sends −s m in place of the message m.

    >>> import gossip, graphs, torch
    >>> zero, x = lambda x, *_: torch.zeros_like(x), torch.tensor([[3.0], [0.0], [0.0]])
    >>> *_, last = gossip.simulate(zero, gossip.DPSGD(), graphs.complete(3), 1, x0=x, attack=SignFlip((0,)))
    >>> last.x.squeeze(1).tolist()
    [1.0, -1.0, -1.0]
    """

    scale: float = 1.0
    omniscient = False

    def __call__(self, seen: Seen) -> Tensor:
        return -self.scale * super().__call__(seen)


@dataclass(frozen=True)
class LabelFlip(Attack):
    """Sends honest messages, but trains on wrong labels: the sorted classes are reversed, so c becomes C − 1 − c.

    The run flips them in a copy of the task, by the task's method `flip_labels(workers)`.
    """

    omniscient = False


@dataclass(frozen=True)
class Noise(Attack):
    """Sends the message plus Gaussian noise of standard deviation σ per coordinate, the same to all neighbours."""

    sigma: float = 1.0
    omniscient = False

    def __call__(self, seen: Seen) -> Tensor:
        z = rng.normal(seen.keys[seen.attackers], seen.heard.shape[2])
        return super().__call__(seen) + self.sigma * z.to(seen.heard)


@dataclass(frozen=True)
class InnerProduct(Attack):
    """Sends −ε times the mean message of the target and its honest neighbours (IPM; Xie et al. 2019, arXiv 1903.03936)."""

    epsilon: float = 0.1

    def __call__(self, seen: Seen) -> Tensor:
        messages, honest, count = seen.around()
        return -self.epsilon * (messages * honest[..., None]).sum(1) / count


@dataclass(frozen=True)
class ALittleIsEnough(Attack):
    """The attack "a little is enough" (Baruch et al. 2019, arXiv 1902.06156): sends the honest mean minus z standard deviations.

    The mean and the standard deviation are taken per coordinate, over the target and its honest neighbours.

    Args:
        workers: the attackers.
        z: number of deviations; None for Φ⁻¹((n − m − s)/(n − m)), s = ⌊n/2 + 1⌋ − m, of n workers and m attackers.

    >>> [round(ALittleIsEnough(tuple(range(m))).deviations(n), 6) for n, m in ((16, 3), (25, 5), (50, 24))]
    [0.096559, 0.253347, 1.426077]
    """

    z: float | None = None

    def deviations(self, n: int) -> float:
        """Return the number of standard deviations z for a run of n workers."""
        if self.z is not None:
            return self.z
        m = len(self.workers)
        quantile = (n - m - (math.floor(n / 2 + 1) - m)) / (n - m)
        if not 0 < quantile < 1:
            raise ValueError(
                f"{m} attackers of {n} workers are too many for the default z, which needs fewer than half. Pass z, such as z=1."
            )
        return NormalDist().inv_cdf(quantile)

    def __call__(self, seen: Seen) -> Tensor:
        messages, honest, count = seen.around()
        mean = (messages * honest[..., None]).sum(1) / count
        square = ((messages - mean[:, None]).square() * honest[..., None]).sum(1)
        sigma = (square / (count - 1).clamp(min=1)).sqrt()
        return mean - self.deviations(len(seen.own)) * sigma


@dataclass(frozen=True)
class Dissensus(Attack):
    """Sends a message that cancels the target's gossip update.

    Sends x_i − ε Σ_honest W_ij (x_j − x_i) / (weight of i's attackers) (He et al. 2022, arXiv 2202.01545).

    This increases the disagreement. Against D-PSGD, ε = 1 cancels the mixing at the target, and a larger ε moves the target
    away from its neighbours.
    """

    epsilon: float = 1.5

    def __call__(self, seen: Seen) -> Tensor:
        targets = seen.targets
        own = seen.own[targets]
        weights = seen.weights[targets] * seen.honest[targets]
        pull = torch.einsum("sk,skd->sd", weights.to(own), seen.heard[targets] - own[:, None])
        attacker_weights = torch.zeros(len(seen.own), dtype=seen.weights.dtype)
        attacker_weights.index_add_(0, targets, seen.weights[targets, seen.slots])
        return own - self.epsilon * pull / attacker_weights[targets][:, None].to(own)


@dataclass(frozen=True)
class Mimic(Attack):
    """Sends the message of one honest worker, which then counts several times (Karimireddy et al. 2022, arXiv 2006.09365).

    Args:
        workers: the attackers.
        victim: the worker that they copy during the whole run. The paper chooses the worker with the most unusual messages.
    """

    victim: int = 1

    def __post_init__(self) -> None:
        super().__post_init__()
        whole("victim", self.victim, 0)
        if self.victim in self.workers:
            raise ValueError(
                f"victim must be an honest worker, but {self.victim} is one of the attackers {list(self.workers)}"
            )

    def __call__(self, seen: Seen) -> Tensor:
        return seen.own[self.victim].expand(len(seen.targets), -1)
