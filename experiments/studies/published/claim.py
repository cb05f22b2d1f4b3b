"""A published or closed-form result beside what this toolkit computes for it."""

import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import NamedTuple

import torch

# Where an expected value is from.
PAPER = "paper"  # printed in the source
CODE = "authors' code"  # output of the authors' code, or stored in their notebooks
FORMULA = "closed form"
SPECIFICATION = "own specification"  # computed for this project from its reading of the method, by a separate program


class Claim(NamedTuple):
    """One expected number, and how to compute it here.

    Attributes:
        source: the paper of the method, or "closed form". The number need not be from there: see `origin`.
        setting: graph, sizes and options.
        quantity: what the number is.
        published: the expected number.
        ours: computes it here.
        within: relative difference up to which the two agree; what the printed digits or the sampling allow.
        slow: takes more than some seconds, so `fast` leaves it out.
        remark: what is known of a difference.
        at_most: whether a smaller number agrees too, as of a better solution of the same problem.
        origin: where the expected number is from: `PAPER`, `CODE`, `FORMULA` or `SPECIFICATION`.
    """

    source: str
    setting: str
    quantity: str
    published: float
    ours: Callable[[], float]
    within: float = 1e-5
    slow: bool = False
    remark: str = ""
    at_most: bool = False
    origin: str = SPECIFICATION


class Outcome(NamedTuple):
    """A claim with the number found here and the seconds that it took of a core."""

    claim: Claim
    found: float
    seconds: float

    @property
    def difference(self) -> float:
        """Relative; absolute where the published number is 0."""
        return abs(self.found - self.claim.published) / (abs(self.claim.published) or 1.0)

    @property
    def agrees(self) -> bool:
        """Whether the difference is at most `within`."""
        better = self.claim.at_most and self.found <= self.claim.published
        return better or self.difference <= self.claim.within  # NaN does not agree


def checked(claims: Iterable[Claim]) -> Iterator[Outcome]:
    """Compute each claim, one after the other, on one thread."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        for claim in claims:
            start = time.process_time()
            found = float(claim.ours())
            yield Outcome(claim, found, time.process_time() - start)
    finally:
        torch.set_num_threads(threads)


def each(
    source: str, quantity: str, published: dict[str, float], compute: Callable[[str], float], **options: object
) -> list[Claim]:
    """Claims of one source that differ by their setting only: `compute(setting)` gives each.

    >>> [claim] = each("closed form", "square", {"3": 9.0}, lambda setting: float(setting) ** 2)
    >>> claim.setting, claim.published == claim.ours()
    ('3', True)
    """
    return [Claim(source, k, quantity, v, partial(compute, k), **options) for k, v in published.items()]  # type: ignore[arg-type]
