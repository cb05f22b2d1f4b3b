"""The small problems, graphs and runs on which the laws of algorithms are checked."""

import copy
import dataclasses
import functools
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

import graphs
from gossip import rng
from gossip.algorithm import Algorithm, Gradient, check
from gossip.clocks.gradient import BatchGradient
from gossip.clocks.rounds import Rounds
from gossip.method_hooks import replace_options
from gossip.network.network import Network
from gossip.network.placement import Placement
from gossip.state import tree
from gossip.state.layout import Layout
from gossip.step_size.search import prepare
from gossip.testing.laws import expect, expect_close

N = 8
D = 13


@dataclass(frozen=True)
class Problem:
    """A quadratic test problem, f_i(x) = Σ_c h_ic (x_c − b_ic)² / 2, with noise of amplitude `noise` in the gradients."""

    h: Tensor
    b: Tensor
    noise: float = 0.0

    @classmethod
    def drawn(cls, n: int = N, d: int = D, noise: float = 0.3, curvature: float | None = None) -> "Problem":
        u = rng.uniform(rng.key(7, "problem", torch.arange(2 * n)), d)
        h = 0.5 + u[:n] if curvature is None else torch.full((n, d), curvature, dtype=torch.float64)
        return cls(h, 4 * u[n:] - 2, noise)

    def gradient(self, x: Tensor, workers: Tensor, step: int | Tensor) -> Tensor:
        g = self.h[workers] * (x - self.b[workers])
        if self.noise:
            g += self.noise * (rng.uniform(rng.key(7, "noise", step, workers), x.shape[1]) - 0.5)
        return g.to(x.dtype)

    def evaluate(self, x: Tensor, workers: Tensor, step: int | Tensor) -> tuple[Tensor, Tensor]:
        """Return the gradients (m, d) and the losses (m,) of the given workers at x."""
        return self.gradient(x, workers, step), (self.h[workers] * (x - self.b[workers]).square()).sum(1) / 2

    @property
    def optimum(self) -> Tensor:
        return (self.h * self.b).sum(0) / self.h.sum(0)


def start(n: int = N, d: int = D) -> Tensor:
    """Return initial models (n, d) that differ between the workers."""
    return rng.uniform(rng.key(7, "start", torch.arange(n)), d) - 0.5


@functools.cache
def schedules() -> dict[str, graphs.Schedule]:
    """Return the default test schedules by name, smallest first. They include irregular, directed and time-varying graphs."""
    mixings = {
        "complete(2)": graphs.complete(2),
        "path(3)": graphs.path(3),
        "a column-stochastic W, push(path(3))": graphs.push(graphs.path(3)),
        "ring(4, directed=True)": graphs.ring(4, directed=True),
        "one_peer_exponential(4)": graphs.one_peer_exponential(4),
        "ring(5)": graphs.ring(5),
    }
    return {name: graphs.as_schedule(mixing) for name, mixing in mixings.items()}


@dataclass(frozen=True)
class Case:
    """An algorithm on a schedule, with the options of a run."""

    algorithm: Algorithm
    schedule: graphs.Schedule
    graph: str = "the given mixing"
    d: int = D
    rounds: int = 6
    local_steps: int = 1
    overlap: bool = False
    dtype: torch.dtype = torch.float64
    layout: Layout | None = None

    def __str__(self) -> str:
        changed = [key for key in ("local_steps", "overlap", "dtype") if getattr(self, key) != getattr(Case, key)]
        options = "".join(f", {key}={getattr(self, key)}" for key in changed)
        return f"{self.n} workers on {self.graph}, {self.d} parameters{options}"

    @property
    def n(self) -> int:
        return self.schedule.n

    def problem(self, noise: float = 0.3) -> Problem:
        return Problem.drawn(self.n, self.d, noise)

    def flat(self) -> Problem:
        """Return a problem whose gradients are zero everywhere."""
        return Problem.drawn(self.n, self.d, noise=0.0, curvature=0.0)

    def together(self) -> Tensor:
        """Return initial models (n, d) that are equal for all workers."""
        return torch.linspace(-1, 1, self.d, dtype=self.dtype).repeat(self.n, 1)

    def apart(self) -> Tensor:
        """Return initial models (n, d) that differ between the workers."""
        return start(self.n, self.d).to(self.dtype)

    def with_sgd(self, lr: float) -> "Case":
        """Return this case with plain SGD as the local optimizer, for laws that weight decay or Adam would break."""
        algorithm: Any = self.algorithm
        options = dataclasses.fields(algorithm) if dataclasses.is_dataclass(algorithm) else ()
        if not any(option.name == "optimizer" for option in options):
            return self
        plain: Any = replace_options(algorithm, optimizer=functools.partial(torch.optim.SGD, lr=lr))
        return dataclasses.replace(self, algorithm=plain)


def accepted(algorithm: Algorithm, mixings: dict[str, graphs.Schedule], layout: Layout) -> list[Case]:
    """Return a case for each mixing that the algorithm accepts. Raise `Incompatible` if it accepts none."""
    cases = []
    refusal = None
    for name, schedule in mixings.items():
        try:
            check(algorithm, schedule)
        except graphs.Incompatible as reason:
            refusal = reason
        else:
            cases.append(Case(prepare(algorithm, schedule, layout.d, layout), schedule, name, layout.d, layout=layout))
    if not cases:
        raise graphs.Incompatible(
            f"The algorithm accepts none of the test graphs. Pass a small graph that it accepts as mixing=. {refusal}"
        )
    return cases


class Snapshot(NamedTuple):
    """A copy of the tensors of an algorithm's state, and the metered (messages, bits) of each edge."""

    leaves: dict[str, Tensor]
    edges: dict[tuple[int, int], tuple[int, int]]

    def expect(self, wanted: "Snapshot", when: str, tolerance: float = 1e-10) -> None:
        """Raise `Broken` unless this snapshot equals `wanted`, with the tensors compared up to `tolerance`."""
        expect(
            self.leaves.keys() == wanted.leaves.keys(),
            f"{when}, the state has {[*self.leaves]}, not {[*wanted.leaves]}",
        )
        for name, leaf in wanted.leaves.items():
            expect_close(self.leaves[name], leaf, f"{when}, state.{name}", tolerance)
        expect(self.edges == wanted.edges, f"{when}, the metered (messages, bits) are {self.edges}, not {wanted.edges}")

    def of(self, workers: Sequence[int]) -> "Snapshot":
        """Return the part of the snapshot that a process with these workers would have."""
        leaves = {name: leaf[list(workers)] if leaf.ndim else leaf for name, leaf in self.leaves.items()}
        return Snapshot(leaves, {edge: sent for edge, sent in self.edges.items() if edge[0] in workers})


class Run(Rounds):
    """Runs the rounds of a case. Each run has its own copy of the algorithm, as a process would."""

    def __init__(
        self,
        case: Case,
        placement: Placement | None = None,
        transport: Any = None,
        *,
        problem: Problem | None = None,
        x: Tensor | None = None,
        network: Callable[..., Network] = Network,
        seed: int = 3,
    ) -> None:
        algorithm = copy.deepcopy(case.algorithm)
        net = network(case.schedule, placement, transport, seed)
        state = algorithm.init((case.together() if x is None else x)[net.workers], net)
        super().__init__(algorithm, net, state, local_steps=case.local_steps, overlap=case.overlap)
        self.case = case
        self.problem = problem or case.problem()
        self._batch_step = 0

    def compute(self, grad: Gradient | None, counts: bool = True) -> None:
        self._batch_step = self.steps  # a `Method` evaluates it in the exchange, when `steps` has advanced
        super().compute(grad, counts)

    def evaluate(self, x: Tensor) -> tuple[Tensor, Tensor]:
        """Return the gradients and the losses at x on the batch of the latest step."""
        return self.problem.evaluate(x, self.net.workers, self._batch_step)

    def gradient(self) -> Any:
        """Return the gradient function that the algorithm gets as `grad` in the next step."""
        return BatchGradient(self.evaluate)

    @torch.no_grad()
    def advance(self, rounds: int | None = None) -> Iterator[str]:
        """Run some rounds, by default those of the case, and yield "after round k" after each."""
        for _ in range(self.case.rounds if rounds is None else rounds):
            for _ in range(self.local_steps):
                self.step(self.gradient())
            yield f"after round {self.rounds}"

    def after(self, rounds: int | None = None) -> Tensor:
        """Run `rounds` more rounds, by default as many as the case has, and return the models."""
        for _ in self.advance(rounds):
            pass
        return self.models

    def snapshot(self) -> Snapshot:
        return Snapshot({name: leaf.clone() for name, leaf in tree.leaves(self.state).items()}, self.net.meter.edges)

    def history(self) -> dict[str, Snapshot]:
        """Run the rounds of the case, and return a snapshot after each, keyed by "after round k"."""
        return {when: self.snapshot() for when in self.advance()}

    def expect_like(self, other: "Run", tolerance: float = 0.0) -> None:
        """Advance this run and `other` together, and raise `Broken` after the first round in which they differ."""
        for when, _ in zip(self.advance(), other.advance()):
            self.snapshot().expect(other.snapshot(), when, tolerance)
