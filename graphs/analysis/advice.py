"""Advice in plain sentences: what a mixing matrix is good and bad for."""

from typing import Any

import torch

from graphs.analysis.predict import effective_neighbours, mixing_time, stationary
from graphs.analysis.quadratics import stability_limit
from graphs.analysis.spectral import DENSE, extremes, slem, stochastic, unit_eigenvalues
from graphs.properties import checked, closed_groups, csr, entries, offence, strongly_connected

__all__ = ["advise"]


def advise(W: Any) -> str:
    """Describe in words how fast W mixes and which algorithms it suits.

    Args:
        W: a mixing matrix (rows or columns sum to one; `Incompatible` otherwise).

    >>> from graphs import metropolis, ring
    >>> print(advise(metropolis(ring(16))))
    16 workers, 2 messages each per round at most. W is doubly stochastic, symmetric.
    SLEM 0.949253 (λ₂ = 0.949253 dominates, λₙ = -0.333333), gap 0.0507. Disagreement falls to 1/1000 in 133 rounds.
    Gossip reduces noise as much as averaging 3.00 workers after one round, 6.60 over 10 rounds and 13.12 over 100 rounds.
    W preserves the average. D-PSGD, gradient tracking and CHOCO are safe.
    D² is not safe with small steps, as λₙ = -0.333333 is not above -1/3. Use graphs.lazy(W), or exact diffusion.
    With curvature h, the learning rate η is stable for ηh below 2 (D-PSGD), 0.667 (with overlap), 1 (EXTRA), 0.222 (DIGing).
    """
    W = checked(W)
    by_rows = stochastic(W)
    if W.shape[0] == 1:
        return "There is 1 worker and nothing to mix. Every algorithm is plain SGD, and the gap is 1."
    walk = csr(W) if by_rows else csr(W).T.tocsr()
    doubly, symmetric, negative = (offence(W, name) for name in ("doubly_stochastic", "symmetric", "nonnegative"))
    lines = [_kind(W, by_rows, doubly is None, symmetric is None)]
    if negative:
        lines.append(
            f"Some weights are negative ({negative}). This is allowed, but mixing is then no convex combination of the models."
        )
    if slem(W) >= 1:
        lines.append(_standstill(W, walk, negative is None))
        return "\n".join(lines)
    if not strongly_connected(walk):
        return "\n".join([*lines, _one_way(walk, by_rows)])
    ends = extremes(W) if symmetric is None else None
    lines.append(_speed(W, ends))
    if by_rows and W.shape[0] <= DENSE:
        fresh, ten, hundred = (effective_neighbours(W, g) for g in (0.0, 0.9, 0.99))
        lines.append(
            f"Gossip reduces noise as much as averaging {fresh:.2f} workers after one round, {ten:.2f} over 10 rounds and "
            f"{hundred:.2f} over 100 rounds."
        )
    lines.append(_averages(W, by_rows, doubly, symmetric))
    if doubly is None and ends is not None:
        lines += _limits(W, ends)
    return "\n".join(lines)


def _kind(W: Any, by_rows: bool, doubly: bool, symmetric: bool) -> str:
    rows, columns, _ = entries(W)
    messages = torch.bincount(rows[rows != columns], minlength=W.shape[0])
    kind = "doubly stochastic" if doubly else "row stochastic only" if by_rows else "column stochastic only"
    shape = "symmetric" if symmetric else "not symmetric"
    return f"{W.shape[0]} workers, {int(messages.max())} messages each per round at most. W is {kind}, {shape}."


def _speed(W: Any, ends: Any) -> str:
    rate, quick = slem(W), W.shape[0] <= DENSE or ends is not None
    rounds = f". Disagreement falls to 1/1000 in {mixing_time(W, 1e-3)} rounds" if quick else ""
    if ends is None:
        return f"SLEM {rate:.6f} (a modulus), gap {1 - rate:.3g}{rounds}."
    pairs = [("λ₂", ends.second), ("λₙ", ends.last)]
    (name, larger), (other, smaller) = pairs if ends.dominant == "second" else pairs[::-1]
    return f"SLEM {rate:.6f} ({name} = {larger:.6f} dominates, {other} = {smaller:.6f}), gap {1 - rate:.3g}{rounds}."


def _averages(W: Any, by_rows: bool, doubly: str | None, symmetric: str | None) -> str:
    if doubly is None and symmetric is None:
        return "W preserves the average. D-PSGD, gradient tracking and CHOCO are safe."
    if doubly is None:
        return "W preserves the average. D-PSGD and gradient tracking are safe. CHOCO and D² need a symmetric W."
    if by_rows:
        pi, pattern = stationary(W), csr(W) != 0
        i = int(pi.argmax())
        rule = "graphs.sinkhorn" if (pattern != pattern.T).nnz else "graphs.metropolis"
        return (
            f"Averages are not preserved ({doubly}). Worker {i} counts {float(pi[i]) * W.shape[0]:.2f} times its share. "
            f"Use {rule}, or graphs.push with a push-sum algorithm (SGP)."
        )
    return f"W suits only push-sum algorithms (SGP), because {doubly}. Plain gossip would change models that already agree."


def _one_way(walk: Any, by_rows: bool) -> str:
    closed = closed_groups(walk)[0]
    a, b = int(closed[0]), min(set(range(walk.shape[0])) - set(closed.tolist()))
    a, b = (b, a) if by_rows else (a, b)
    return (
        f"The graph is not strongly connected: what worker {a} sends never reaches worker {b}. Algorithms refuse such "
        "a W. Add edges."
    )


def _limits(W: Any, ends: Any) -> list[str]:
    if stability_limit(W, "d2") > 0:
        first = f"D² and exact diffusion are safe, as λₙ = {ends.last:.6f} is above -1/3."
    else:
        first = (
            f"D² is not safe with small steps, as λₙ = {ends.last:.6f} is not above -1/3. Use graphs.lazy(W), or exact "
            "diffusion."
        )
    awc, extra, diging = (stability_limit(W, method) for method in ("awc", "extra", "tracking_diging"))
    return [
        first,
        f"With curvature h, the learning rate η is stable for ηh below 2 (D-PSGD), {awc:.3g} (with overlap), "
        f"{extra:.3g} (EXTRA), {diging:.3g} (DIGing).",
    ]


def _standstill(W: Any, walk: Any, nonnegative: bool) -> str:
    if not nonnegative:
        return f"SLEM {slem(W):.6f}: disagreement does not shrink. Use a smaller omega, or weights without negative entries."
    if not strongly_connected(walk):
        from scipy.sparse.csgraph import connected_components

        count = connected_components(walk, directed=True, connection="strong", return_labels=False)
        return f"Gap 0, strongly connected: no. The graph has {count} components, which never agree. Add edges between them."
    period = unit_eigenvalues(walk)
    hint = "bipartite" if period == 2 else f"period {period}"
    return (
        f"Gap 0, strongly connected: yes, aperiodic: no ({hint}). Add self weight, or use graphs.lazy(W) = (W + I)/2."
    )
