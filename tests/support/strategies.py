"""Hypothesis strategies for mixing matrices, placements and rows to compress."""

import torch
from hypothesis import strategies as st

TINY = 2.0**-1060  # a denormal in float64
numbers = st.one_of(
    st.sampled_from([0.0, -0.0, 1.0, -1.0, TINY, -TINY, 1e-300, 1e30]), st.floats(-1e6, 1e6, allow_subnormal=True)
)


@st.composite
def matrices(draw, most=7):
    """A random directed W, some entries zero, diagonal included, dense or sparse (with explicit zeros and duplicates)."""
    n = draw(st.integers(1, most))
    entries = draw(st.lists(st.sampled_from([0.0, 0.0, 0.25, 1.0, -0.5, 0.7]), min_size=n * n, max_size=n * n))
    W = torch.tensor(entries, dtype=torch.float64).view(n, n)
    form = draw(st.sampled_from(["dense", "sparse", "explicit zeros", "duplicates"]))
    if form == "dense":
        return W
    if form == "sparse":
        return W.to_sparse_coo().coalesce()
    every = torch.ones(n, n).nonzero().T
    if form == "explicit zeros":
        return torch.sparse_coo_tensor(every, W.flatten(), (n, n), check_invariants=True).coalesce()
    return torch.sparse_coo_tensor(
        torch.cat((every, every), 1), W.flatten().repeat(2) / 2, (n, n), check_invariants=True
    )


@st.composite
def partitions(draw, n):
    """Workers in random order, cut into blocks."""
    order = draw(st.permutations(range(n)))
    cuts = sorted(draw(st.sets(st.integers(1, n - 1), max_size=3))) if n > 1 else []
    return tuple(tuple(order[a:b]) for a, b in zip([0, *cuts], [*cuts, n]))


@st.composite
def stacks(draw):
    """Draw rows with zeros, ties, one element, one non-zero, denormals, and lengths that are not a multiple of 8."""
    m = draw(st.integers(1, 4))
    d = draw(st.integers(1, 21))
    kind = draw(st.sampled_from(["any", "equal", "one", "zero"]))
    if kind == "any":
        return torch.tensor(draw(st.lists(numbers, min_size=m * d, max_size=m * d)), dtype=torch.float64).view(m, d)
    if kind == "equal":
        signs = torch.tensor(draw(st.lists(st.sampled_from([1.0, -1.0]), min_size=m * d, max_size=m * d)))
        return signs.double().view(m, d) * draw(st.sampled_from([1.0, 1e-12, 3.7]))
    x = torch.zeros(m, d, dtype=torch.float64)
    if kind == "one":
        x[torch.arange(m), draw(st.integers(0, d - 1))] = draw(st.sampled_from([1.0, -2.5, 1e-160]))
    return x
