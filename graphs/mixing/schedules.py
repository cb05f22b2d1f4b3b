"""A schedule answers "what was W at round k?": a pure function of k with a period and computed properties."""

import hashlib
import operator
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from graphs.copies import MatrixCopies
from graphs.mixing.given_weights import can_mix, given, warn_of_unused_weights
from graphs.mixing.weights import metropolis, uniform
from graphs.numbers import whole
from graphs.properties import (
    Incompatible,
    aperiodic,
    checked,
    csr,
    entries,
    offence,
    strongly_connected,
    without_drift,
    without_rounding,
)
from graphs.topology import Topology

__all__ = ["Schedule", "as_schedule", "cycle", "static"]

CACHED = 64  # matrices that a schedule without a period keeps


@dataclass(frozen=True, eq=False)
class Schedule:
    """W as a function of the round: `schedule(k)` is the mixing matrix of round k, (n, n) float64, dense or sparse COO.

    Args:
        n: workers.
        make: k → W. Pure: called again with the same k it gives the same matrix.
        period: schedule(k) is the same tensor object as schedule(k + period); None if the rounds never repeat.
        horizon: how many rounds the properties examine if there is no period.
        moment: () → E[Wᵀ(I − J)W], (n, n), of the product W of a random sweep, if a closed form is known; for `contraction`.
        sweep: how many successive rounds depend on each other if there is no period. Sweeps are drawn independently.

    The properties are computed from the matrices of one period (or of the first `horizon` rounds) and cached. `offence(name)`
    says where one does not hold. Tolerance 1e-6, see `graphs.properties`. The schedules of this package can be pickled.

    >>> from graphs import metropolis, ring
    >>> s = static(metropolis(ring(4)))
    >>> s.doubly_stochastic, s.symmetric, s.static, s.contractive, s(7) is s(0)
    (True, True, True, True, True)
    """

    n: int
    make: Callable[[int], Tensor] = field(repr=False)
    period: int | None = 1
    horizon: int = 64
    moment: Callable[[], Tensor] | None = field(default=None, repr=False)
    sweep: int = 1
    _matrices: dict[int, Tensor] = field(default_factory=dict, repr=False, kw_only=True)

    def __post_init__(self) -> None:
        if self.period is not None:
            whole("period", self.period, 1)

    def __call__(self, k: int) -> Tensor:
        k = whole("the round k", k, 0)
        if self.period is not None:
            k %= self.period
        W = self._matrices.get(k)
        if W is None:
            made = self.make(k)
            W = self._copies.of(checked(made))  # `make` may overwrite its result in the next round
            if getattr(made, "dtype", None) != torch.float64:
                W = without_drift(W)  # of a user's function, whose weights may be float32
            if W.shape != (self.n, self.n):
                raise ValueError(
                    f"The schedule's W({k}) has shape {tuple(W.shape)}, and n is {self.n}. W has a row and a column for each "
                    "worker. Change make or n."
                )
            if self.period is None and len(self._matrices) >= CACHED:
                self._matrices.pop(next(iter(self._matrices)))
            self._matrices[k] = W
        return W

    def __getstate__(self) -> dict[str, Any]:
        # the receiving process makes the matrices again
        return {name: value for name, value in vars(self).items() if name != "_copies"} | {"_matrices": {}}

    @cached_property
    def _copies(self) -> MatrixCopies:
        return MatrixCopies(CACHED)

    @property
    def rounds(self) -> range:
        """The rounds that the properties examine: one period, or the first `horizon`."""
        return range(self.horizon if self.period is None else self.period)

    @cached_property
    def digest(self) -> str:
        """A hash of the matrices of `rounds`, at most 256: equal for schedules that mix alike.

        >>> from graphs import metropolis, path, ring
        >>> ring(4).n == path(4).n, static(metropolis(ring(4))).digest == static(metropolis(path(4))).digest
        (True, False)
        """
        digest = hashlib.blake2b(digest_size=8)
        for k in self.rounds[:256]:
            digest.update(b"".join(part.numpy().tobytes() for part in entries(self(k))))
        return digest.hexdigest()

    def offence(self, name: str) -> str | None:
        """None if the property holds. Otherwise a sentence that names the round, the row, column or entry, and its value.

        Properties: those of `graphs.properties.offence`, "static" and "contractive".

        >>> static(torch.tensor([[0.9, 0.3], [0.1, 0.7]])).offence("doubly_stochastic")
        'row 0 of W(0) sums to 1.2, not 1'
        """
        if name not in self._offences:
            if name == "static":
                problem = next((f"W({k}) differs from W(0)" for k in self.rounds if not _equal(self(k), self(0))), None)
                if self.period is None and self.n > 1:  # a later round may differ, as when links fail rarely
                    problem = problem or "its rounds never repeat"
            elif name == "contractive":
                problem = self._not_contractive()
            else:
                problem = next(filter(None, (offence(self(k), name, f"W({k})") for k in self.rounds)), None)
            self._offences[name] = problem
        return self._offences[name]

    @cached_property
    def _offences(self) -> dict[str, str | None]:
        return {}

    @property
    def row_stochastic(self) -> bool:
        """Every W leaves a constant as it is: rows sum to one."""
        return self.offence("row_stochastic") is None

    @property
    def column_stochastic(self) -> bool:
        """Every W preserves the sum: columns sum to one."""
        return self.offence("column_stochastic") is None

    @property
    def doubly_stochastic(self) -> bool:
        """Rows and columns sum to one: the average is preserved, and workers that agree stay as they are."""
        return self.offence("doubly_stochastic") is None

    @property
    def symmetric(self) -> bool:
        """Every W equals its transpose."""
        return self.offence("symmetric") is None

    @property
    def nonnegative(self) -> bool:
        """No W has a negative weight."""
        return self.offence("nonnegative") is None

    @property
    def static(self) -> bool:
        """All rounds use the same W. False without a period."""
        return self.offence("static") is None

    @property
    def contractive(self) -> bool:
        """Whether repeating the period removes every disagreement and lets every worker's data reach all others.

        That is the case if the product is strongly connected and aperiodic. With negative weights, its second largest eigenvalue
        modulus must be below one.
        """
        return self.offence("contractive") is None

    def map(self, change: Callable[[Tensor], Tensor]) -> "Schedule":
        """The schedule of change(W) for the W of every round, with the same period."""
        return Schedule(self.n, partial(_mapped, self, change), self.period, self.horizon, sweep=self.sweep)

    def product(self, rounds: int | None = None, first: int = 0) -> Tensor:
        """W(L−1) ⋯ W(1) W(0), dense (n, n): the effect of L rounds; by default the rounds that the properties examine."""
        P = torch.eye(self.n, dtype=torch.float64)
        for k in range(len(self.rounds) if rounds is None else rounds):
            P = self(first + k) @ P
        return P

    @cached_property
    def exact_after(self) -> int | None:
        """The fewest rounds from 0 whose product is exactly 11ᵀ/n (to 1e-12), or None: finite-time averaging.

        The product is tested on four random vectors, which any other matrix averages only with probability zero. The test covers
        one period, and at least ⌈log₂ n⌉ rounds, because a static W can be exact after that many (de Bruijn graphs). The result
        is None if the rounds never repeat.

        >>> from graphs import one_peer_exponential
        >>> one_peer_exponential(8).exact_after, one_peer_exponential(6).exact_after
        (3, None)
        """
        x = torch.from_numpy(np.random.RandomState(0).standard_normal((self.n, 4)))
        mean = x.mean(0)
        if self.n == 1 or self.period is None:
            return 0 if self.n == 1 else None
        for k in range(max(self.period, (self.n - 1).bit_length())):
            x = self(k) @ x
            if float((x - mean).abs().max()) < 1e-12:
                return k + 1
        return None

    def _not_contractive(self) -> str | None:
        """Why repeating the period does not remove every disagreement, or None if it does."""
        if self.n == 1:
            return None
        if not self.nonnegative:
            from graphs.analysis.spectral import slem

            rate = slem(self.product() if len(self.rounds) > 1 else self(0))
            problem = f"the second largest modulus over {_rounds(self.rounds)} is {rate:.10g}, not below 1"
            return None if rate < 1 else problem
        patterns = [without_rounding(csr(self(k))).sign() for k in self.rounds]
        union, k = sum(patterns[1:], patterns[0]), self.horizon
        while self.period is None and k < 1024 and not strongly_connected(union):
            union, k = union + without_rounding(csr(self(k))), k + 1  # a random schedule may use a link rarely
        if not strongly_connected(union):
            return f"the union of {_rounds(self.rounds)} does not connect the {self.n} workers"
        if all(bool((pattern.diagonal() > 0).all()) for pattern in patterns):
            return None
        product = patterns[0]
        for pattern in patterns[1:]:
            product = (pattern @ product).sign()
        if not strongly_connected(product):
            return f"the product of {_rounds(self.rounds)} does not connect the {self.n} workers"
        if not aperiodic(product):
            return "the walk is periodic (bipartite, or a cycle without self weights), which graphs.lazy(W) = (W + I)/2 mends"
        return None


def _rounds(rounds: range) -> str:
    return f"{len(rounds)} round{'s' if len(rounds) > 1 else ''}"


def _mapped(schedule: Schedule, change: Callable[[Tensor], Tensor], k: int) -> Tensor:
    return change(schedule(k))


def _equal(A: Tensor, B: Tensor) -> bool:
    return A is B or all(torch.equal(a.double(), b.double()) for a, b in zip(entries(A), entries(B)))


def static(W: Any) -> Schedule:
    """The same W in every round.

    Args:
        W: (n, n), a tensor (dense or sparse), array or scipy sparse matrix; `ValueError` unless square, floating and
            finite. Kept as float64.

    >>> static(torch.eye(3)).offence("contractive")
    'the union of 1 round does not connect the 3 workers'
    """
    return cycle([W])


def cycle(matrices: Sequence[Any]) -> Schedule:
    """These matrices in turn, repeated; the period is their number.

    >>> from graphs import metropolis, path, ring
    >>> s = cycle([metropolis(ring(4)), metropolis(path(4))])
    >>> s.period, s.static, s(3) is s(1)
    (2, False, True)
    """
    Ws = [without_drift(checked(W)).clone() for W in matrices]  # later changes of the caller's tensors have no effect
    if not Ws:
        raise ValueError("cycle([]) has no rounds. Give at least one mixing matrix.")
    sizes = {W.shape[0] for W in Ws}
    if len(sizes) > 1:
        raise ValueError(f"The matrices of a cycle have sizes {sorted(sizes)}. All must mix the same n workers.")
    return Schedule(Ws[0].shape[0], partial(operator.getitem, tuple(Ws)), len(Ws), _matrices=dict(enumerate(Ws)))


def as_schedule(mixing: Any) -> Schedule:
    """Convert a `mixing` argument to a schedule: a `Topology`, a matrix or a `Schedule`.

    An undirected topology gets Metropolis weights, and a directed regular one gets uniform weights. A directed irregular one
    raises `Incompatible`, because no weights suit every algorithm there. A matrix is checked (square, floating, finite) and used
    in every round. If a topology has weights of its own, they are used only if it is directed and irregular. Otherwise a warning
    points to `given`, which uses them.

    >>> from graphs import exponential, ring
    >>> as_schedule(ring(5)).symmetric, as_schedule(exponential(6)).symmetric
    (True, False)
    """
    if isinstance(mixing, Schedule):
        return mixing
    if not isinstance(mixing, Topology):
        if isinstance(mixing, (Tensor, np.ndarray, list, tuple)) or hasattr(mixing, "tocoo"):
            return static(mixing)
        raise ValueError(
            f"{mixing!r} cannot mix. Give a Topology (graphs.ring(8), from_networkx(…)), a square matrix or a Schedule."
        )
    if not mixing.directed or mixing.regular:
        # Not the topology's own weights: a checkpoint of such a run can only go on with the W that it was made with.
        rule = uniform if mixing.directed else metropolis
        W = rule(mixing)
        warn_of_unused_weights(mixing, W, rule.__name__)
        return static(W)
    if can_mix(mixing):
        return static(given(mixing))
    ins, outs = mixing.in_degree, mixing.out_degree
    raise Incompatible(
        f"The directed graph has in-degrees {int(ins.min())} to {int(ins.max())} and out-degrees {int(outs.min())} to "
        f"{int(outs.max())}. No weights on it suit every algorithm. Pass graphs.push(topology) to a push-sum "
        "algorithm (SGP), or graphs.uniform(topology) where row sums suffice."
    )
