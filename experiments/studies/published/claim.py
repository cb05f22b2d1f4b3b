"""`Claim`: a published or closed-form value, and the function that recomputes it with this toolkit."""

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
        ours: a function that computes the number with this toolkit.
        within: the relative tolerance, which follows from the printed digits or the sampling error.
        slow: whether it takes more than a few seconds, so that `--fast` skips it.
        remark: an explanation of a known difference.
        at_most: whether a smaller number agrees too, because it is a better solution of the same problem.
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
    """A claim, its recomputed value, and the CPU seconds that the computation took."""

    claim: Claim
    found: float
    seconds: float

    @property
    def difference(self) -> float:
        """The relative error of the recomputed value, or the absolute error if the expected value is 0."""
        return abs(self.found - self.claim.published) / (abs(self.claim.published) or 1.0)

    @property
    def agrees(self) -> bool:
        """Whether the recomputed value is within the claim's tolerance, or is smaller and the claim has `at_most` set."""
        better = self.claim.at_most and self.found <= self.claim.published
        return better or self.difference <= self.claim.within  # NaN does not agree


def checked(claims: Iterable[Claim]) -> Iterator[Outcome]:
    """Recompute the claims one by one on a single thread, and yield their outcomes."""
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
    """Build one claim per setting in `published`, all from one source. `compute(setting)` recomputes the value.

    >>> [claim] = each("closed form", "square", {"3": 9.0}, lambda setting: float(setting) ** 2)
    >>> claim.setting, claim.published == claim.ours()
    ('3', True)
    """
    return [Claim(source, k, quantity, v, partial(compute, k), **options) for k, v in published.items()]  # type: ignore[arg-type]
