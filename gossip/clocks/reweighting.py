"""`reweight`: the factor of a local step that gives the data of slow and fast workers the same weight."""

LIMIT = 8.0  # a larger step would make the slow worker unstable


def step_scale(own: int, mean: float, limit: float = LIMIT) -> float:
    """mean steps / own steps, within [1/limit, limit]; 1 before the worker's first step.

    >>> from gossip.clocks.reweighting import step_scale
    >>> step_scale(10, 25.0), step_scale(1, 100.0), step_scale(0, 3.0)
    (2.5, 8.0, 1.0)
    """
    return min(limit, max(1 / limit, mean / own)) if own else 1.0
