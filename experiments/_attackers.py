"""The workers that `attack.count` stands for. The config turns a count into them, and a comparison turns them back."""


def choose_attackers(count: int, n: int) -> list[int]:
    """Return the first `count` of the workers 0, n/2, n/4, 3n/4, n/8, 3n/8, …, rounded down and without repeats.

    So a larger count keeps the attackers of a smaller one, and they are far apart on a ring.

    >>> choose_attackers(2, 16), choose_attackers(3, 16), choose_attackers(5, 6)
    ([0, 8], [0, 4, 8], [0, 1, 2, 3, 4])
    """
    chosen: set[int] = set()
    parts = 1
    while len(chosen) < min(count, n):
        for k in range(parts):
            if len(chosen) < count:
                chosen.add(k * n // parts)
        parts *= 2
    return sorted(chosen)
