"""Lets an algorithm's state follow a write to the weights, such as a clamp, a pruning mask or `load_state_dict`.

A write is part of the local progress, like a step. That suits a projection, but an algorithm whose momentum is the distance from
earlier weights would amplify loaded weights like a huge step. So when weights are replaced, the earlier ones are replaced too.
"""

import torch
from torch import Tensor

from gossip.algorithm import Algorithm, State
from gossip.wrapping.writes import Write, distance, sketch

RESTART = "To restart from the new weights at their average, call gossip.average_(optimizer) on every rank."


@torch.no_grad()
def follow(algorithm: Algorithm, state: State, write: Write, in_flight: bool = False) -> str:
    """Change a state of one worker in place, so that it continues from the written weights.

    Args:
        in_flight: whether a message of the former weights is yet to be received.

    Returns:
        A warning where the meaning of the write is a guess, else an empty string.

    >>> import gossip, graphs
    >>> algorithm, net = gossip.DecentLaM(), gossip.Network(graphs.as_schedule(graphs.complete(1)))
    >>> state = algorithm.init(torch.zeros(1, 2), net)
    >>> _ = follow(algorithm, state, Write(torch.tensor([[5.0, 0.0]]), torch.tensor([[True, False]]), True, True))
    >>> state.x.tolist(), state.old.tolist()
    ([[5.0, 0.0]], [[5.0, 0.0]])
    """
    name = type(algorithm).__name__
    if not _assign(algorithm, state, write.weights):
        return (
            f"The loop has written to the weights, but {name} computes them from its state, so that is lost. {RESTART}"
        )
    if not write.large:
        return ""
    large = "The loop has changed the weights by much more than a step."
    if not write.replaces:
        return (
            f"{large} None has grown, so {name} takes that for a projection (clipping, a mask, max_norm) and counts it as "
            f"local progress, which its momentum amplifies. That is right if the loop repeats it after each step. {RESTART}"
        )
    if not algorithm.anchors or (in_flight and algorithm.averages_all):  # that average is of the former weights
        return f"{large} {name} counts that as local progress, so it may amplify or dilute the change. {RESTART}"
    assert write.columns is not None
    for anchor in (getattr(state, leaf) for leaf in algorithm.anchors):  # it may be in host memory
        torch.where(write.columns.to(anchor.device), write.weights.to(anchor.device), anchor, out=anchor)
    return (
        f"{large} {name} takes them for loaded weights, and has moved the earlier weights that it remembers along. That is right "
        f"if every rank loads the same. {RESTART}"
    )


def _assign(algorithm: Algorithm, state: State, weights: Tensor) -> bool:
    """Make the state's model these weights (1, d). False if it is computed from the state in an unknown way."""
    models, x = algorithm.params(state), getattr(state, "x", None)
    if models.data_ptr() == weights.data_ptr():
        return True
    if x is None or x.data_ptr() == models.data_ptr():
        models.copy_(weights)
    elif (w := getattr(state, "w", None)) is not None and w.shape == (1, 1):  # push-sum
        torch.where(weights == models, x, weights * w, out=x)
    else:
        change = weights - models
        models.copy_(weights)
        for leaf in ("x", *algorithm.anchors):
            getattr(state, leaf).add_(change)
    return not distance(sketch(algorithm.params(state)), sketch(weights))
