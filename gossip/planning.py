"""`plan(model, batch)`: which algorithm and graph to give to `wrap`, after measuring the steps and links of this very run."""

import math
import time
from collections.abc import Callable, Iterator, Mapping
from copy import copy
from dataclasses import dataclass, replace
from statistics import median
from typing import Any

import torch
from torch import nn

import graphs
from gossip.algorithm import Algorithm
from gossip.algorithms import DPSGD, AllReduce, Choco
from gossip.compress import Compressor, Sign
from gossip.cost.compute import Constant
from gossip.cost.measured import exchanges, links, settle
from gossip.cost.model import Cost
from gossip.cost.timeline import seconds_per_round
from gossip.devices import CPU, fork_rng
from gossip.network.transport import Transport
from gossip.network.transport_join import connect
from gossip.simulation import consensus
from graphs import Schedule, Topology

FASTER = 1.2  # times, before another plan is worth a change


@dataclass(frozen=True)
class Choice:
    """An algorithm on a graph, and what a round of it takes.

    Attributes:
        name: in words.
        algorithm, mixing: for `wrap`.
        seconds: of a round, compute included.
        slowdown: how many times the rounds of exact averages it needs, about.
    """

    name: str
    algorithm: Algorithm
    mixing: Schedule | Topology
    seconds: float
    slowdown: float

    @property
    def score(self) -> float:
        """Seconds for as much progress as a round with an exact average makes."""
        return self.seconds * self.slowdown


@dataclass(frozen=True)
class Planned:
    """What `plan` found; `algorithm, mixing = planned` unpacks it for `wrap`.

    Attributes:
        choices: the fastest first.
        cost: the measured seconds of steps and messages.
        bytes: of a model.
    """

    choices: tuple[Choice, ...]
    cost: Cost
    bytes: float

    def __iter__(self) -> Iterator[Any]:
        return iter((self.choices[0].algorithm, self.choices[0].mixing))

    def __str__(self) -> str:
        """A line for each choice."""
        lines = [f"{'':34}{'ms a round':>12}{'slowdown':>10}{'in all':>10}"]
        for c in self.choices:
            lines.append(f"{c.name:34}{1e3 * c.seconds:>12.3g}{c.slowdown:>10.2f}{1e3 * c.score:>10.3g}")
        return "\n".join(lines)

    def replan(self, report: Mapping[str, float], transport: Transport | None = None) -> str | None:
        """What has changed since, in a sentence, if another choice would now be 1.2 times as fast; else None.

        Every process gives the `report()` of its wrapped optimizer, at the same step. A worker that waits longer for a
        neighbour than was predicted has a slower link from it by as much. Nothing is switched. All get the same answer.
        """
        if "rounds timed" not in report:
            raise ValueError(
                "The report has no rounds, as that of a live optimizer. A plan compares the seconds of rounds. Call gossip.plan "
                "before the next wrap, to measure the links again."
            )
        transport = transport or connect()
        rounds = max(1, report["rounds timed"])
        waited = {j: report.get(f"seconds waited for {j}", 0.0) / rounds for j in range(transport.size)}
        said = self.replanned(transport.gather(waited))
        return transport.deal([said] * transport.size, "replan: say whether another choice is faster")

    def replanned(self, waits: list[dict[int, float]]) -> str | None:
        """The same from the seconds a round that each worker i waited for each worker j, `waits[i][j]`."""
        n, first = len(waits), self.choices[0]
        compute = self.cost.first_steps(n)
        latency = torch.as_tensor(self.cost.links.latency, dtype=torch.float64).expand(n, n).clone()
        slower: tuple[float, int, int] = (0.0, 0, 0)
        for i, each in enumerate(waits):
            j = max(each, key=lambda j: each[j])
            late = sum(each.values()) - max(0.0, first.seconds - float(compute[i]))
            if late > 0 and j != i:
                latency[j, i] += late
                slower = max(slower, (late, j, i))
        late, j, i = slower
        if late < (FASTER - 1) * first.seconds:  # no round has become so much longer
            return None
        cost = replace(self.cost, links=replace(self.cost.links, latency=latency.tolist()))
        now = choices(cost, n, self.bytes)
        current = replace(first, seconds=_seconds(first.algorithm, first.mixing, cost, self.bytes))
        if current.score < FASTER * now[0].score:
            return None
        return (
            f"Worker {i} waits {1e3 * late:.3g} ms a round longer for worker {j} than was measured at the start. {now[0].name} "
            f"would now be {current.score / now[0].score:.2g} times as fast as {first.name}."
        )


def plan(
    model: nn.Module,
    batch: Any,
    transport: Transport | None = None,
    *,
    loss: Callable[[nn.Module, Any], torch.Tensor] | None = None,
    seconds: float = 0.5,
) -> Planned:
    """Measure this run's steps and links, and choose an algorithm and a graph for them. Every process calls it.

    .. math:: \\min_{\\mathrm{choices}} τ \\, \\frac{1 + \\sqrt S}{2}, \\quad S = Σ_{k ≥ 0} \\frac{Ξ_k}{Ξ_0}

    τ: the seconds of a round by the cost model. Ξ_k: the disagreement that is left of one step's noise after k rounds, so that
    S = mean of 1/(1 − λ²) over the spectrum of a symmetric W but its 1, and 1 for exact averages. The second factor guesses
    how many times the rounds of exact averages are needed: with noise they grow like 1/√p (Koloskova et al. 2020, arXiv
    2003.10422), and half of them are taken to be free of it. Where workers' data differ much, rather let
    `gossip-sgd plan` run pilots on the task itself.

    Args:
        model: the worker's own. Neither its parameters nor its buffers change.
        batch: what `loss(model, batch)` takes; without `loss`, the inputs, or a tuple that begins with them.
        transport: the processes; `connect()`'s if None.
        loss: of which the gradient is timed; the sum of the model's outputs if None.
        seconds: that each kind of exchange is measured for, about.

    >>> import gossip, tempfile                        # a single worker; under torchrun `connect()` needs no arguments
    >>> transport = gossip.connect(0, 1, f"file://{tempfile.mkdtemp()}/store")
    >>> algorithm, mixing = gossip.plan(nn.Linear(4, 2), torch.ones(8, 4), transport)
    >>> type(algorithm).__name__, mixing.n
    ('DPSGD', 1)
    >>> gossip.disconnect()
    """
    transport = transport or connect()
    counted = {
        name: copy(getattr(transport, name))
        for name in ("messages", "bytes", "rounds", "waited", "waited_for", "exchanging")
    }
    trained = [p for p in model.parameters() if p.requires_grad]
    number = max([4, *(p.element_size() for p in trained)])  # bytes: `wrap` sends rows of float32 at least
    n, bytes = transport.size, float(number * sum(p.numel() for p in trained))
    every = transport.gather(_step(model, batch, loss))
    between = links(exchanges(transport, seconds)) if n > 1 else graphs.Links()
    cost = Cost(Constant(every), between)
    agreed = _agreed(choices(cost, n, bytes), transport)
    vars(transport).update(counted)  # so that a report on this transport is of training alone
    return Planned(agreed, cost, bytes)


def _agreed(found: list[Choice], transport: Transport) -> tuple[Choice, ...]:
    """Rank 0's order, numbers and graphs: another processor rounds otherwise, and its search may end at another graph."""
    facts = [
        (c.name, c.seconds, c.slowdown, c.mixing.edge_index if isinstance(c.mixing, Topology) else None) for c in found
    ]
    own = {c.name: c for c in found}
    agreed = []
    for name, seconds, slowdown, edges in transport.deal([facts] * transport.size, "plan: agree on the choices"):
        mixing = own[name].mixing if edges is None else Topology(transport.size, edges)
        agreed.append(replace(own[name], mixing=mixing, seconds=seconds, slowdown=slowdown))
    return tuple(agreed)


def _step(model: nn.Module, batch: Any, loss: Callable[[nn.Module, Any], torch.Tensor] | None) -> float:
    """Median seconds of a gradient."""
    if loss is None and isinstance(batch, Mapping):
        raise ValueError(
            "The batch is a dictionary. A model takes it in its own way. Give loss=lambda model, batch: model(**batch).loss, say."
        )
    inputs = batch[0] if isinstance(batch, tuple | list) else batch
    parameters = [p for p in model.parameters() if p.requires_grad]
    buffers = [b.clone() for b in model.buffers()]
    taken = []
    with torch.enable_grad(), fork_rng(parameters[0].device if parameters else CPU):
        for _ in range(7):
            start = time.perf_counter()
            value = model(inputs) if loss is None else loss(model, batch)
            if not isinstance(value, torch.Tensor):
                raise ValueError(
                    f"The {'model' if loss is None else 'loss'} returned a {type(value).__name__}. The gradient of a tensor is "
                    "timed. Give loss=lambda model, batch: …, which returns one."
                )
            value = value.sum()
            torch.autograd.grad(value, parameters, allow_unused=True)
            settle(value)
            taken.append(time.perf_counter() - start)
    with torch.no_grad():
        for b, before in zip(model.buffers(), buffers):
            b.copy_(before)
    return median(taken[2:])


def choices(cost: Cost, n: int, bytes: float) -> list[Choice]:
    """What `plan` compares at this cost, among n workers and with models of so many bytes, the fastest first."""
    if n == 1:
        return [Choice("one worker", DPSGD(), graphs.complete(1), float(cost.first_steps(1)), 1.0)]
    mixings: dict[str, Schedule | Topology] = {
        "ring": graphs.ring(n),
        "one-peer exponential": graphs.one_peer_exponential(n),
        "exponential": graphs.exponential(n, directed=False),
        "complete": graphs.complete(n),
    }
    if cost.links.n is not None:
        compute = cost.first_steps(n).tolist()
        mixings["ring along the links"] = graphs.design.ring(cost.links, bytes, compute, directed=False, n=n)
        mixings["graph from edge swaps"] = graphs.design.search(cost.links, bytes, compute, n=n)
    found = []
    for name, mixing in mixings.items():
        found.append(
            Choice(f"D-PSGD, {name}", DPSGD(), mixing, _seconds(DPSGD(), mixing, cost, bytes), _slowdown(mixing))
        )
        if isinstance(mixing, Topology):
            signs = Choco(compressor=Sign())
            seconds, slowdown = _seconds(signs, mixing, cost, bytes), _slowdown(mixing, signs.compressor)
            found.append(Choice(f"CHOCO, signs, {name}", signs, mixing, seconds, slowdown))
    averages, everybody = AllReduce(), graphs.complete(n)
    found.append(Choice("all-reduce", averages, everybody, _seconds(averages, everybody, cost, bytes), 1.0))
    return sorted(found, key=lambda c: c.score)


def _seconds(algorithm: Algorithm, mixing: Any, cost: Cost, bytes: float) -> float:
    """Of a round; CHOCO sends signs, a bit for each float32."""
    size = bytes / 32 if hasattr(algorithm, "compressor") else bytes
    return seconds_per_round(cost, mixing, size, rounds=32, all_reduce=algorithm.averages_all)


def _slowdown(mixing: Schedule | Topology, compressor: Compressor | None = None) -> float:
    """(1 + √S)/2, where S sums the disagreement that one step's noise leaves behind in all later rounds; 1 for exact averages."""
    x = torch.randn(graphs.as_schedule(mixing).n, 256, generator=torch.Generator().manual_seed(0))
    _, distance = consensus(x, mixing, 100, compressor=compressor, history=True)
    first = float((x - x.mean(0)).square().sum(1).mean())
    return (1 + math.sqrt(1 + float(distance.sum()) / first)) / 2
