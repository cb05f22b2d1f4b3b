"""Finds the entries of a comparison that no other beats in both quality and cost."""

import math
from collections.abc import Mapping


def undominated[Name](points: Mapping[Name, tuple[float, float]], grows: bool = True) -> list[Name]:
    """Return the Pareto-optimal names in {name: (cost, quality)}.

    A point is Pareto-optimal if no other is at least as good in both cost and quality, and better in one.

    Args:
        grows: a higher quality is better, as for an accuracy; False for a loss.

    Points with a value that is not finite are ignored.

    >>> undominated({"a": (1, 0.8), "b": (2, 0.9), "c": (2, 0.85), "d": (0, float("nan"))})
    ['a', 'b']
    """
    sign = -1 if grows else 1
    # Rounded, since sums in another order give equal costs that differ in their last digits.
    costs = {
        name: (float(f"{cost:.9g}"), float(f"{sign * quality:.9g}"))
        for name, (cost, quality) in points.items()
        if math.isfinite(cost) and math.isfinite(quality)
    }
    front = set()
    best = math.inf
    for cost, loss in sorted(costs.values()):
        if loss < best:
            front.add((cost, loss))
            best = loss
    return [name for name, point in costs.items() if point in front]
