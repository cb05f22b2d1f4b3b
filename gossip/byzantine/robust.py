"""Robust aggregation rules: they combine the models of a worker and its neighbours, of which some may be attackers."""

from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import NamedTuple

import torch
from torch import Tensor

from graphs.numbers import NUMBER, WHOLE

_TOLERANCE = 1e-9  # for rounding errors in sums of weights


class Heard(NamedTuple):
    """The input of an aggregation rule: for each of m workers, its own model followed by those of its neighbours, S at most.

    Attributes:
        z: (m, S, d) models; 0 for a missing input.
        a: (m, S) weights, a row of W, which sum to 1.
        there: (m, S) whether the input exists.
        f: (m,) int64, how many inputs may come from attackers.
        b: (m,) the total weight that attackers may have.
    """

    z: Tensor
    a: Tensor
    there: Tensor
    f: Tensor
    b: Tensor

    @property
    def number(self) -> Tensor:
        """The number of inputs (m,) that each worker has, including its own model."""
        return self.there.sum(1)

    @property
    def far(self) -> Tensor:
        """The distances (m, S) of the inputs from the worker's own model; ∞ for a missing input."""
        return self.z.sub(self.z[:, :1]).norm(dim=2).masked_fill(~self.there, torch.inf)

    @property
    def apart(self) -> Tensor:
        """The pairwise distances (m, S, S) between the inputs; ∞ if one of the two is missing."""
        pairs = self.there[:, :, None] & self.there[:, None]
        mode = "donot_use_mm_for_euclid_dist"  # the faster mode is inexact for distant attackers
        return torch.cdist(self.z, self.z, compute_mode=mode).masked_fill(~pairs, torch.inf)


Rule = Callable[[Heard], Tensor]  # returns the new models (m, d)


def bound_(z: Tensor) -> Tensor:
    """Clamp the received models (m, S, d) in place, so that sums of their squared distances are finite. NaN becomes the limit.

    The limit is far beyond any honest model: 10¹⁴ in float32 for S d = 10⁹. A rule then treats NaN, infinite and huge messages
    like any other distant one, where 0 · ∞ would have made its result NaN.

    >>> z = bound_(torch.tensor([[[1.0, torch.nan, -torch.inf, 3e38]]]))
    >>> float(z[0, 0, 0]), bool(z.square().sum().isfinite())
    (1.0, True)
    """
    limit = (torch.finfo(z.dtype).max / max(1, z.shape[1] * z.shape[2])) ** 0.5 / 4
    if z.dtype == torch.float16:  # that limit would cut honest models; torch sums the squares of a norm in float32
        limit = torch.finfo(z.dtype).max / 4
    return z.nan_to_num_(limit).clamp_(-limit, limit)


def mean(heard: Heard) -> Tensor:
    """Return the plain weighted average W x, which tolerates no attacker."""
    return _weighted_sum(heard.a, heard.z)


def clip_second(heard: Heard) -> Tensor:
    """Aggregate by self-centred clipping, at the distance of the second farthest neighbour, or of the only neighbour.

    He et al. 2022, arXiv 2202.01545, with the radius of the authors' code. It withstands one attacker per worker, whatever f is.
    """
    distance = heard.far.masked_fill(~heard.there, -1)
    distance[:, 0] = -1
    farthest = distance.topk(min(2, distance.shape[1]), 1).values
    radius = torch.where(farthest[:, -1:] < 0, farthest[:, :1], farthest[:, -1:]).clamp(min=0)
    return _clipped_step(heard, radius)


def clip_he(heard: Heard) -> Tensor:
    """Aggregate by self-centred clipping, with the adaptive radius of He et al. 2022.

    The radius t has t² = Σ a_j ‖x_j − x_i‖² / b. The sum leaves out the farthest inputs, of total weight b.

    He et al. 2022, arXiv 2202.01545, in the form without an oracle of Gaucher et al. 2025 (arXiv 2410.10418).
    """
    distance, weight, total = _sort_by_distance(heard)
    is_near = total < 1 - heard.b[:, None] - _TOLERANCE
    square = (weight * distance.square()).masked_fill(~is_near, 0).sum(1)
    radius = (square / heard.b).sqrt().masked_fill(heard.b == 0, torch.inf)
    return _clipped_step(heard, radius[:, None])


def clip_plus(heard: Heard) -> Tensor:
    """Aggregate by self-centred clipping, at the radius that contains inputs of total weight 1 − 2b.

    This is CS+ of Gaucher et al. 2025 (arXiv 2410.10418).
    """
    distance, _, total = _sort_by_distance(heard)
    within = (total <= 1 - 2 * heard.b[:, None] + _TOLERANCE) & distance.isfinite()
    radius = torch.where(within, distance, 0).amax(1)
    return _clipped_step(heard, radius.masked_fill(heard.b == 0, torch.inf)[:, None])


def gts(heard: Heard) -> Tensor:
    """Return the geometrically trimmed sum (GTS), which drops the most distant neighbours.

    x_i + Σ a_j (x_j − x_i) without the farthest inputs of total weight b; one may be removed in part (weighted NNA).
    """
    order = heard.far.masked_fill(~heard.there, -1).argsort(dim=1, descending=True, stable=True)
    a = heard.a.gather(1, order)
    dropped = (heard.b[:, None] - (a.cumsum(1) - a)).clamp(min=0).minimum(a)
    remaining = a - dropped
    # Remove rounding residues, because even a tiny weight would let an attacker's huge values in.
    remaining.masked_fill_(remaining <= 8 * torch.finfo(a.dtype).eps * heard.b[:, None], 0)
    kept = torch.zeros_like(a).scatter(1, order, remaining)
    return _weighted_step(kept, heard.z)


def trimmed_mean(heard: Heard) -> Tensor:
    """Return the coordinate-wise mean without the f largest and f smallest values (Yin et al. 2018, arXiv 1803.01498)."""
    cut = torch.minimum(heard.f, (heard.number - 1) // 2)[:, None]
    return _mean_of_ranks(heard, cut, heard.number[:, None] - cut)


def median(heard: Heard) -> Tensor:
    """Return the coordinate-wise median. For an even number of inputs it is the mean of the two middle ones."""
    return _mean_of_ranks(heard, (heard.number[:, None] - 1) // 2, heard.number[:, None] // 2 + 1)


def geometric_median(heard: Heard, steps: int = 8, nu: float = 0.1) -> Tensor:
    """Return the geometric median of the inputs (RFA; Pillutla et al. 2019, arXiv 1912.13445).

    It is approximated by Weiszfeld's algorithm, starting from the worker's own model.

    Args:
        steps: the number of iterations.
        nu: a lower bound on the distances, which avoids division by zero.
    """
    x = heard.z[:, 0]
    for _ in range(steps):
        weights = 1 / (heard.z - x[:, None]).norm(dim=2).clamp(min=nu)
        weights.masked_fill_(~heard.there, 0)
        x = _weighted_sum(weights / weights.sum(1, keepdim=True), heard.z)
    return x


def krum(heard: Heard, best: int = 1) -> Tensor:
    """Return the mean of the `best` inputs with the lowest Krum scores (Multi-Krum; Blanchard et al. 2017, arXiv 1703.02757).

    The score is the sum of the squared distances to the n − f − 2 nearest inputs.
    """
    squares = heard.apart.square().sort(dim=2).values[:, :, 1:]
    counted = torch.arange(squares.shape[2], device=squares.device) < (heard.number - heard.f - 2).clamp(min=1)[:, None]
    score = squares.masked_fill(~counted[:, None], 0).sum(2).masked_fill(~heard.there, torch.inf)
    return _weighted_sum(_mean_weights(score, heard.number.clamp(max=best)), heard.z)


def nearest(heard: Heard) -> Tensor:
    """Return the mean of the n − f inputs nearest to the worker's own model (NNA; Farhadkhani et al. 2023, MoNNA)."""
    return _weighted_sum(_mean_weights(heard.far, heard.number - heard.f), heard.z)


def ios(heard: Heard) -> Tensor:
    """Return the weighted mean after removing f outliers, one at a time (iterative outlier scissor, IOS; Wu et al. 2023).

    Each iteration removes the input farthest from the weighted mean of the remaining ones, but never the worker's own model.
    """
    weights = heard.a.clone()
    for k in range(int(heard.f.max())):
        distance = (heard.z - _weighted_sum(weights / weights.sum(1, keepdim=True), heard.z)[:, None]).norm(dim=2)
        distance.masked_fill_(~heard.there | (weights == 0), -1)
        distance[:, 0] = -1
        farthest = distance.argmax(1, keepdim=True)
        removes = (heard.f > k)[:, None] & (farthest > 0)
        weights.scatter_(1, farthest, weights.gather(1, farthest).masked_fill(removes, 0))
    return _weighted_sum(weights / weights.sum(1, keepdim=True), heard.z)


def premixed(heard: Heard) -> Heard:
    """Replace each input by the mean of the n − f inputs nearest to it (NNM; Allouah et al. 2023, arXiv 2302.01772)."""
    m, s = heard.there.shape
    number = (heard.number - heard.f)[:, None].expand(m, s).flatten()
    weights = _mean_weights(heard.apart.flatten(0, 1), number).view(m, s, s)
    return heard._replace(z=(weights @ heard.z).masked_fill(~heard.there[..., None], 0))


RULES: dict[str, Rule] = {
    rule.__name__: rule
    for rule in (
        *(mean, clip_second, clip_he, clip_plus, gts, trimmed_mean, median, geometric_median),
        *(krum, nearest, ios),
    )
}


def refuse_options(rule: str | Rule, byzantine: int | Sequence[int], weight: float | Sequence[float] | None) -> None:
    """Raise `ValueError` for an unknown rule, or for invalid numbers or weights of attackers."""
    if isinstance(rule, str) and rule not in RULES:
        raise ValueError(f"rule must be a function or one of {', '.join(RULES)}, got {rule!r}")
    counts = [byzantine] if isinstance(byzantine, NUMBER) else byzantine
    if any(not isinstance(f, WHOLE) or f < 0 for f in counts):
        raise ValueError(f"byzantine must be an integer >= 0, or one such integer per worker, got {byzantine!r}")
    if weight is None:
        return
    weights = [weight] if isinstance(weight, NUMBER) else weight
    if any(not 0 <= b < 1 for b in weights):
        raise ValueError(
            f"weight, the total weight of attackers in a row of W, must be in [0, 1), got {weight!r}. Pass None to use "
            "byzantine times the largest weight of a neighbour."
        )


def _weighted_sum(c: Tensor, z: Tensor) -> Tensor:
    """Return the weighted sums Σ_j c_ij z_ij, of the shape (m, d)."""
    return torch.bmm(c.to(z.dtype)[:, None], z).squeeze(1)


def _weighted_step(c: Tensor, z: Tensor) -> Tensor:
    """Return x_i + Σ_j c_ij (z_ij − x_i), where x_i is the worker's own model, the first of its inputs z."""
    c = c.clone()
    c[:, 0] = 1 - c[:, 1:].sum(1)
    return _weighted_sum(c, z)


def _clipped_step(heard: Heard, radius: Tensor) -> Tensor:
    """Return x_i + Σ a_j clip(x_j − x_i), where each difference is clipped to the norm `radius` (m, 1)."""
    factor = (radius / heard.far.clamp(min=1e-300)).clamp(max=1).nan_to_num(0.0)
    factor = torch.where(heard.far <= radius, 1, factor)
    return _weighted_step((heard.a * factor).masked_fill(~heard.there, 0), heard.z)


def _sort_by_distance(heard: Heard) -> tuple[Tensor, Tensor, Tensor]:
    """Sort the inputs by distance from the worker's own model. Return their distances, weights and cumulative weights."""
    distance, order = heard.far.sort(dim=1, stable=True)
    weight = heard.a.gather(1, order)
    return distance, weight, weight.cumsum(1)


def _mean_weights(score: Tensor, number: Tensor) -> Tensor:
    """Return weights (m, S) that average the `number` (m,) inputs with the lowest scores."""
    number = number.clamp(min=1)[:, None]
    rank = score.argsort(dim=1, stable=True).argsort(dim=1)
    return (rank < number).to(score.dtype) / number


def _mean_of_ranks(heard: Heard, low: Tensor, high: Tensor) -> Tensor:
    """Sort the inputs in each coordinate, and return the mean of those with ranks from `low` to `high` − 1, both (m, 1)."""
    rank = torch.arange(heard.there.shape[1], device=low.device)
    inside = (rank >= low) & (rank < high)
    summed = tuple(inside.any(0).tolist())
    always = tuple(inside.all(0).tolist())
    total = torch.zeros_like(heard.z[:, 0])
    for k, z in enumerate(_sort_coordinates(heard, summed, always)):
        if summed[k]:
            total += z if always[k] else z.masked_fill_(~inside[:, k, None], 0)
    return total.div_(high - low)


def _sort_coordinates(heard: Heard, summed: tuple[bool, ...], always: tuple[bool, ...]) -> list[Tensor]:
    """Sort the inputs in each coordinate, and return them as S tensors (m, d) in ascending order, with missing inputs last.

    The order is only as complete as the sum over the `summed` ranks needs; see `comparators`.

    Rows are long and S is small, and `torch.sort` along the short axis takes a hundred times as long.
    """
    z = [part.nan_to_num(torch.inf, torch.inf, -torch.inf) for part in heard.z.unbind(1)]
    for part, present, complete in zip(z, heard.there.T, heard.there.all(0).tolist()):
        if not complete:
            part[~present] = torch.inf
    buffer = torch.empty_like(z[0])
    for i, j, smaller, larger in comparators(summed, always):
        low = z[i]
        high = z[j]
        if smaller:
            z[i] = torch.minimum(low, high, out=buffer)
            buffer = low
        if larger:
            torch.maximum(low, high, out=high)
    return z


@lru_cache(maxsize=256)
def comparators(summed: tuple[bool, ...], always: tuple[bool, ...]) -> list[tuple[int, int, bool, bool]]:
    """Return Batcher's sorting network for S inputs, without the comparisons that a sum over some ranks does not need.

    Args:
        summed: for each rank, whether any worker includes it in its sum.
        always: for each rank, whether every worker includes it. The order among these ranks does not matter.

    Returns:
        A tuple (i, j, smaller, larger) for each comparison. The smaller input goes to i and the larger to j, and the two flags
        say which of these results are needed.

    >>> comparators((False, True, False), (False, True, False))  # the median of three
    [(0, 2, True, True), (0, 1, False, True), (1, 2, True, False)]
    """
    count = len(summed)
    pairs = []
    # p, q and r are named as in Knuth's merge exchange (The Art of Computer Programming, Algorithm 5.2.2M).
    half = (1 << (count - 1).bit_length()) >> 1
    p = half
    while p:
        q = half
        r = 0
        gap = p
        while gap:
            pairs += [(i, i + gap) for i in range(count - gap) if i & p == r]
            gap = q - p
            q //= 2
            r = p
        p //= 2
    used = [*summed]
    any_order = [*always]
    kept = []
    for i, j in reversed(pairs):
        if (used[i] or used[j]) and not (any_order[i] and any_order[j]):
            kept.append((i, j, used[i], used[j]))
            used[i] = used[j] = True
            any_order[i] = any_order[j] = False
    return kept[::-1]
