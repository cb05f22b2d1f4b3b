"""Schedules: the W of every round, and properties that are computed, not declared (graphs/mixing/schedules.py)."""

import math

import numpy as np
import pytest
import scipy.sparse
import torch
from hypothesis import given
from hypothesis import strategies as st

from graphs import (
    Incompatible,
    Schedule,
    as_schedule,
    complete,
    cycle,
    exponential,
    extremes,
    from_edges,
    gap,
    kemeny_constant,
    metropolis,
    one_peer_exponential,
    path,
    push,
    ring,
    slem,
    star,
    static,
    torus,
    uniform,
)


def tensor(rows):
    return torch.tensor(rows, dtype=torch.float64)


def brute_contractive(s):
    """Second modulus of the product below 1 and the limit positive: by the dense eigensolver."""
    P = s.product().numpy()
    limit = np.linalg.matrix_power(P, 4096)
    return bool((limit > 1e-12).all())


@st.composite
def walks(draw):
    n = draw(st.integers(2, 5))
    rows = []
    for _ in range(draw(st.integers(1, 3))):
        bits = np.array(draw(st.lists(st.booleans(), min_size=n * n, max_size=n * n)), dtype=float).reshape(n, n)
        bits[bits.sum(1) == 0] = np.eye(n)[bits.sum(1) == 0]
        rows.append(bits / bits.sum(1, keepdims=True))
    return rows


@given(walks())
def test_contractive_matches_brute_force_matrix_powers(matrices):
    s = cycle(matrices)
    assert s.row_stochastic
    assert s.contractive == brute_contractive(s)


@given(walks(), st.booleans())
def test_properties_against_the_dense_definition(matrices, flip):
    s = cycle([W.T if flip else W for W in matrices])
    dense = [s(k).numpy() for k in range(s.period)]
    assert s.row_stochastic == all(np.allclose(W.sum(1), 1) for W in dense)
    assert s.column_stochastic == all(np.allclose(W.sum(0), 1) for W in dense)
    assert s.doubly_stochastic == (s.row_stochastic and s.column_stochastic)
    assert s.symmetric == all(np.allclose(W, W.T) for W in dense)
    assert s.static == all((dense[0] == W).all() for W in dense)


def test_periodic_schedule_returns_same_tensor_in_every_period():
    s = one_peer_exponential(8)
    assert s.period == 3
    for k in range(7):
        assert s(k) is s(k + 3)
    assert s(0) is not s(1)
    with pytest.raises(ValueError, match="round k must be an integer >= 0, got -1"):
        s(-1)


@pytest.mark.parametrize("n", [1, 2, 3, 4, 6, 8, 12, 16, 33])
def test_one_peer_exponential_sends_at_power_of_two_offsets(n):
    s = one_peer_exponential(n)
    assert s.n == n
    assert s.doubly_stochastic
    assert s.contractive
    assert s.symmetric == (n <= 2)
    assert s.static == (n <= 2)
    for k in range(s.period):
        W = s(k)
        assert W.is_coalesced()
        for i in range(n):
            x = torch.zeros(n, dtype=torch.float64)
            x[i] = 1
            sent = (W @ x).nonzero().flatten().tolist()
            assert sent == sorted({i, (i + 2**k) % n})
    power_of_two = n & (n - 1) == 0
    assert s.exact_after == (int(math.log2(n)) if power_of_two else None)


@pytest.mark.parametrize(("n", "distance"), [(6, 0.216506), (12, 0.209129), (33, 0.031108)])
def test_one_peer_exponential_is_inexact_unless_n_is_power_of_two(n, distance):  # algorithms 5.5
    P = one_peer_exponential(n).product()
    assert abs(float(torch.linalg.matrix_norm(P - 1 / n, 2)) - distance) < 1e-6


@pytest.mark.parametrize(("n", "error"), [(6, 0.083), (7, 0.107), (8, 0), (12, 0.042)])
def test_one_peer_exponential_largest_error(n, error):  # GRAPH-23
    assert abs(float((one_peer_exponential(n).product() - 1 / n).abs().max()) - error) < 1e-3


def test_one_peer_matrices_commute():
    s = one_peer_exponential(16)
    P = s(2) @ (s(0) @ (s(3) @ s(1).to_dense()))
    assert torch.allclose(P, torch.full_like(P, 1 / 16), atol=1e-15)


def test_offence_names_the_round_and_the_value():
    good = tensor([[0.5, 0.5], [0.5, 0.5]])
    s = cycle([good, tensor([[0.5, 0.7], [0.5, 0.5]])])
    assert s.offence("row_stochastic") == "row 0 of W(1) sums to 1.2, not 1"
    assert s.offence("column_stochastic") == "column 1 of W(1) sums to 1.2, not 1"
    assert s.offence("symmetric") == "W(1)[0, 1] is 0.7 and W(1)[1, 0] is 0.5"
    assert s.offence("static") == "W(1) differs from W(0)"
    assert s.offence("nonnegative") is None
    with pytest.raises(ValueError, match="Unknown matrix property"):
        s.offence("nice")


def test_row_stochastic_tolerates_float32_and_hints_at_coarser_rounding():
    W = np.random.RandomState(0).rand(100, 100).astype(np.float32)
    W /= W.sum(1, keepdims=True)
    assert np.abs(W.astype(np.float64).sum(1) - 1).max() > 1e-7
    assert static(W).row_stochastic
    for coarse in (W.astype(np.float16), np.full((3, 3), 0.333)):
        assert str(static(coarse).offence("row_stochastic")).endswith("(rounding: normalise the weights in float64)")


def test_negative_weights_are_reported_and_stored_zeros_are_not_edges():  # GRAPH-16
    W = tensor([[1.5, -0.5, 0], [-0.5, 1.0, 0.5], [0, 0.5, 0.5]])
    s = static(W)
    assert s.doubly_stochastic
    assert not s.nonnegative
    assert s.offence("nonnegative") == "W[0, 1] is -0.5, a negative weight on the message 1 → 0".replace("W[", "W(0)[")
    assert not s.contractive
    zero = torch.sparse_coo_tensor(
        [[0, 0, 1, 1], [0, 1, 0, 1]], tensor([1.0, 0.0, 0.0, 1.0]), (2, 2), check_invariants=True
    )
    assert not static(zero).contractive


def test_over_relaxed_weights_may_be_negative_and_contract():
    W = metropolis(complete(4)).to_dense()
    faster = static(torch.eye(4, dtype=torch.float64) * (1 - 1.5) + 1.5 * W)
    assert not faster.nonnegative
    assert faster.contractive


def test_non_contractive_schedule_reports_disconnection_or_periodicity():
    assert "does not connect the 4 workers" in static(torch.eye(4, dtype=torch.float64)).offence("contractive")
    bipartite = static(metropolis(ring(4), self_term=False))
    assert "periodic" in bipartite.offence("contractive")
    assert "does not connect" in static(metropolis(from_edges([(0, 1), (2, 3)]))).offence("contractive")
    assert not static(tensor([[1, 0], [0.5, 0.5]])).contractive  # a leader that hears nobody
    swap, flip = tensor([[0, 1], [1, 0]]), tensor([[0.5, 0.5], [0.5, 0.5]])
    assert not static(swap).contractive
    assert cycle([swap, flip]).contractive


@pytest.mark.parametrize("dust", [1e-17, -1e-17])
def test_rounding_noise_does_not_connect_components(dust):
    W = torch.block_diag(torch.full((2, 2), 0.5), torch.full((2, 2), 0.5)).double()
    W[0, 2] = W[2, 0] = dust
    assert str(static(W).offence("contractive")) == "the union of 1 round does not connect the 4 workers"
    assert static(W).nonnegative
    assert gap(W) == 0
    assert extremes(W).second == 1
    assert kemeny_constant(W) == math.inf


def test_cycle_of_disconnected_rounds_contracts_if_union_is_connected():
    halves = [metropolis(from_edges([(0, 1), (2, 3)], 4)), metropolis(from_edges([(1, 2), (3, 0)], 4))]
    assert not any(static(W).contractive for W in halves)
    s = cycle(halves)
    assert s.contractive
    assert s.exact_after == 2


def test_single_worker_schedule_has_all_properties():  # GRAPH-04
    for s in (static(torch.ones(1, 1)), one_peer_exponential(1), as_schedule(ring(1))):
        assert s.doubly_stochastic
        assert s.symmetric
        assert s.static
        assert s.contractive
        assert s.exact_after == 0
        assert s(5).to_dense().tolist() == [[1.0]]


@pytest.mark.parametrize("rule", [metropolis, push])
def test_weights_in_float32_do_not_move_the_average(rule):
    """Models of 5 workers that agree grew by 3e-4 in 10,000 rounds."""
    W = rule(star(5)).to_dense().float()
    total = static(W)(0).sum(1 if rule is metropolis else 0)
    assert (total - 1).abs().max() < 1e-15
    assert torch.equal(static(W.to_sparse())(0).to_dense(), static(W)(0))


def test_the_function_of_a_schedule_may_return_float32():
    """Its product, its contraction and predictions from it ended in an error about dtypes."""
    s = Schedule(3, lambda k: torch.full((3, 3), 1 / 3), period=1)
    assert s.exact_after == 1
    assert (s(0).sum(1) - 1).abs().max() < 1e-15
    with pytest.raises(ValueError, match=r"W\[0, 0\] is nan"):
        Schedule(3, lambda k: torch.full((3, 3), torch.nan))(0)


def test_stored_zeros_do_not_affect_digest_or_static():
    W = metropolis(ring(4), self_term=False)
    assert static(W).digest == static(W.to_dense()).digest
    assert cycle([W, W.to_dense()]).static


def test_exact_after_detects_finite_time_averaging_of_static_matrices():
    assert static(metropolis(complete(6))).exact_after == 1
    assert static(metropolis(torus(4, 4))).exact_after is None
    senders = torch.arange(16) // 2 + torch.tensor([[0], [8]])  # de Bruijn: i hears i/2 and i/2 + 8
    de_bruijn = torch.zeros(16, 16, dtype=torch.float64).scatter_(1, senders.T, 0.5)
    assert static(de_bruijn).exact_after == 4
    assert slem(de_bruijn) == 0


def test_as_schedule_picks_default_weights_and_rejects_unsupported_input():
    assert torch.equal(as_schedule(path(4))(0).to_dense(), metropolis(path(4)).to_dense())
    assert torch.equal(as_schedule(exponential(6))(0).to_dense(), uniform(exponential(6)).to_dense())
    s = one_peer_exponential(4)
    assert as_schedule(s) is s
    with pytest.raises(Incompatible, match="graphs.push"):
        as_schedule(from_edges([(0, 1), (1, 2), (2, 0), (0, 2)], directed=True))
    with pytest.raises(ValueError, match="mixing must be a Topology"):
        as_schedule("ring")


@pytest.mark.parametrize("kind", ["array", "coo", "csr", "list", "scipy", "float32", "objects", "read-only"])
def test_as_schedule_accepts_tensors_arrays_lists_and_sparse_matrices(kind):
    dense = metropolis(star(4)).to_dense()
    W = {
        "array": dense.numpy(),
        "coo": dense.to_sparse(),
        "csr": scipy.sparse.csr_matrix(dense.numpy()),
        "list": dense.tolist(),
        "scipy": scipy.sparse.coo_array(dense.numpy()),
        "float32": dense.float(),
        "objects": dense.numpy().astype(object),
        "read-only": np.broadcast_to(dense.numpy(), (4, 4)),
    }[kind]
    s = as_schedule(W)
    assert s(0).dtype == torch.float64
    assert torch.allclose(s(0).to_dense(), dense)
    assert s.doubly_stochastic
    assert s.contractive


@pytest.mark.parametrize(
    ("W", "message"),
    [
        (torch.ones(2, 3), "must be square"),
        (torch.ones(3), "must be square"),
        (torch.eye(2, dtype=torch.int64), "must be floating"),
        (torch.eye(2, dtype=torch.complex64), "must be floating"),
        (torch.tensor([[0.5, math.nan], [0.5, 0.5]]), r"W\[0, 1\] is nan"),
        (torch.tensor([[0.5, 0.5], [math.inf, 0.5]]).to_sparse(), r"W\[1, 0\] is inf"),
        (torch.empty(0, 0), "must be square"),
        ([[0.5, 0.5], [1.0]], "is not a mixing matrix. Pass numeric rows of equal length"),
        ("ring", "'ring' is not a mixing matrix"),
    ],
)
def test_static_rejects_invalid_matrices(W, message):
    with pytest.raises(ValueError, match=message):
        static(W)


def test_schedule_is_unaffected_by_later_mutation_of_input_matrix():
    W = torch.full((3, 3), 1 / 3, dtype=torch.float64)
    s, c = static(W), cycle([W, W])
    W.fill_(7)
    assert s.doubly_stochastic
    assert c.doubly_stochastic


def test_custom_schedule_validates_matrices_and_period():
    assert Schedule(2, lambda k: np.full((2, 2), 0.5)).doubly_stochastic
    with pytest.raises(ValueError, match=r"make\(0\) must return .* n=4, got \(3, 3\)"):
        Schedule(4, lambda k: torch.eye(3))(0)
    with pytest.raises(ValueError, match="Expected an .n, n. mixing matrix.*graphs.metropolis"):
        Schedule(4, lambda k: ring(4))(0)
    with pytest.raises(ValueError, match="period must be an integer >= 1, got 0"):
        Schedule(4, lambda k: torch.eye(4), 0)


def test_cycle_rejects_empty_list_and_mismatched_sizes():
    with pytest.raises(ValueError, match="at least one mixing matrix"):
        cycle([])
    with pytest.raises(ValueError, match="sizes \\[2, 3\\]"):
        cycle([torch.eye(2), torch.eye(3)])


def test_aperiodic_schedule_rebuilds_same_matrix_after_cache_eviction():
    def make(k):
        W = torch.eye(3, dtype=torch.float64)
        i, j = np.random.RandomState(k).permutation(3)[:2]
        W[[i, j], [i, j]] = W[[i, j], [j, i]] = 0.5
        return W

    s = Schedule(3, make, None)
    first = s(0)
    assert s.period is None
    assert s.contractive
    assert s.symmetric
    assert not s.static
    for k in range(200):
        s(k)
    assert torch.equal(s(0), first)


def test_a_list_that_is_shorter_than_the_horizon_is_told_to_give_its_period():
    matrices = [torch.eye(2)] * 3
    with pytest.raises(IndexError, match=r"no matrix for round 3.*horizon=64.*period=len\(matrices\)"):
        _ = Schedule(2, lambda k: matrices[k]).symmetric
    assert Schedule(2, lambda k: matrices[k], period=len(matrices)).symmetric
