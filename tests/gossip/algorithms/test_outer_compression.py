"""Compressed DiLoCo and NoLoCo, GASLoC and DeMo's blocks, against their formulas and under `wrap`."""

import math

import pytest
import scipy.fft
import torch
from torch import nn

import gossip
import graphs
from gossip import DeMo, DiLoCo, GASLoC, NearestRounding, NoLoCo, Sign, TopK
from gossip.faults import Faults, Kill
from gossip.testing import check_algorithm
from tests.support import launch, values
from tests.support.placed import Problem, sgd

N, D = 4, 24
PROBLEM, WORKERS, RING = Problem.drawn(N, D), torch.arange(N), graphs.metropolis(graphs.ring(N))
X0 = torch.linspace(-1, 1, D, dtype=torch.float64)


def records(algorithm, mixing=RING, rounds=6, **options):
    return gossip.simulate(PROBLEM.gradient, algorithm, mixing, rounds, x0=X0, **options)


def models(*args, **options) -> torch.Tensor:
    return torch.stack([record.x.clone() for record in records(*args, **options)])


def stepped(x, k):
    return x - 0.1 * PROBLEM.gradient(x, WORKERS, k)


def signs(x, size):
    """Scaled signs of every `size` numbers."""
    parts = x.reshape(-1, size)
    return (parts.sign() * parts.abs().mean(1, keepdim=True)).view_as(x)


def test_compressed_diloco_follows_its_formula():
    phi, e, r, v = X0.clone(), 0, 0, 0
    for k, x in enumerate(models(DiLoCo(sgd(0.1), compressor=Sign(), beta=0.8))):
        e = 0.8 * e + phi - stepped(phi.expand(N, D), k)
        q = signs(e, D // N)
        e, r = e - q, 0.8 * r + q.mean(0)
        mean = signs(r, D // N)
        r, v = r - mean, 0.9 * v + mean
        phi = phi - 0.7 * (mean + 0.9 * v)
        assert (x - phi).abs().max() < 1e-12
        assert (x == x[0]).all()


@pytest.mark.parametrize("options", [{}, {"overlap": 1}])
@pytest.mark.parametrize("alpha", [None, 0.5])
def test_diloco_with_lossless_compressor_matches_uncompressed(alpha, options):
    layered = gossip.PerLayer(TopK(1.0), layout=[(3, 5), (9,)])
    plain, kept = (DiLoCo(fragments=5, alpha=alpha, compressor=c) for c in (gossip.Identity(), layered))
    assert (models(plain, local_steps=2, **options) - models(kept, local_steps=2, **options)).abs().max() < 1e-12


def test_compressed_diloco_sends_two_messages_and_overlap_hides_both():
    cost = gossip.Cost(gossip.work.Constant(10.0), gossip.Links(latency=1.0))
    algorithm, x0 = DiLoCo(compressor=NearestRounding(2)), torch.zeros(256 * N)
    for overlap, seconds in ((False, 12), (True, 10)):
        (last,) = gossip.simulate(lambda x, *_: x + 1, algorithm, RING, 1, x0=x0, cost=cost, overlap=overlap)
        assert (last.bits, last.seconds) == (N * 2 * (N - 1) * (2 * 256 + 32), pytest.approx(seconds))


def test_compressed_noloco_follows_its_formula():
    phi, hat, m = X0.expand(N, D), 0.8 * X0, 0
    for k, x in enumerate(models(NoLoCo(sgd(0.1), pull=0.8, compressor=Sign(), gamma=0.4))):
        theta = stepped(phi, k)
        hat = hat + signs(theta - 0.2 * phi - hat, D)
        m = 0.5 * m + phi - theta - 0.4 * (RING.to_dense() @ hat - hat)
        phi = phi - 0.7 * m
        assert (x - phi).abs().max() < 1e-12


def test_noloco_with_lossless_compressor_matches_uncompressed():
    plain, kept = (NoLoCo(pull=0.8, fragments=2, compressor=c, gamma=1.0) for c in (gossip.Identity(), TopK(1.0)))
    assert (models(plain) - models(kept)).abs().max() < 1e-12


def test_noloco_default_gamma_is_stable_with_large_outer_momentum():
    b = torch.randn(8, 256, generator=torch.Generator().manual_seed(0))

    def distance(gamma):
        algorithm = NoLoCo(outer=sgd(0.7, momentum=0.9), compressor=NearestRounding(), gamma=gamma)
        *_, last = gossip.simulate(lambda x, *_: (x - b) / 100, algorithm, graphs.ring(8), 200, x0=0 * b[0], every=200)
        return gossip.consensus_distance(last.x)

    assert distance(None) < gossip.consensus_distance(b) / 10 < distance(NearestRounding.gamma)


def test_incompatible_compression_options_raise():
    with pytest.raises(gossip.Incompatible, match="static"):
        models(NoLoCo(compressor=Sign()), graphs.one_peer_exponential(N))
    with pytest.raises(gossip.Incompatible, match=r"below 0\.38"):
        models(GASLoC(beta=0.9), graphs.matchings(graphs.complete(N)))
    for cls, option in (
        (DiLoCo, {"message_dtype": "int8"}),
        (NoLoCo, {"message_dtype": "float16"}),
        (DeMo, {"topk": 4}),
    ):
        with pytest.raises(ValueError, match="Pass only one of them"):
            cls(compressor=Sign(), **option)


@pytest.mark.parametrize("cls", [DiLoCo, NoLoCo])
def test_per_layer_compression_with_fragments_passes_conformance_checks(cls):
    algorithm = cls(
        fragments=3, compressor=gossip.PerLayer(gossip.LowRank(1), small=gossip.WarmUp(TopK(0.3), rounds=1))
    )
    assert len(check_algorithm(algorithm, RING, only=["placement", "resume", "metering", "restart"]).passed) == 4


def test_gasloc_follows_its_formula():
    pairs, theta, former = graphs.matchings(graphs.complete(N)), X0.expand(N, D), X0
    for k, x in enumerate(models(GASLoC(sgd(0.1), outer_lr=0.7, beta=0.6, pull=0.8), pairs)):
        y = theta + 0.7 * (stepped(theta, k) - theta)
        laplacian = 2 * (torch.eye(N) - pairs(k).to_dense())
        theta, former = y - 0.4 * laplacian @ y + 0.6 * (y - former), y
        assert (x - theta).abs().max() < 1e-12


def test_demo_in_blocks_follows_its_formula():
    """With blocks of at most 4, a matrix of 3 × 6 has blocks of 3 × 3, and a vector of 6 chunks of 3."""
    matrix, vector = torch.arange(18).view(3, 6), torch.arange(18, 24)
    blocks, wanted, m = [*matrix.split(3, 1), *vector.split(3)], X0.clone(), 0
    for k, x in enumerate(models(DeMo(sgd(0.1), beta=0.9, chunk=4, topk=2, shapes=[(3, 6), (6,)]))):
        m = 0.9 * m + PROBLEM.gradient(wanted.expand(N, D), WORKERS, k)
        for block in blocks:
            sent = []
            for own in m:
                c = torch.from_numpy(scipy.fft.dctn(own[block].numpy(), norm="ortho"))
                sent.append(c * (c.abs() >= c.abs().flatten().topk(2).values[-1]))
                own[block] -= torch.from_numpy(scipy.fft.idctn(sent[-1].numpy(), norm="ortho"))
            mean = sum(sent) / sum(c != 0 for c in sent).clamp(min=1)
            wanted[block] -= (
                0.1 * torch.from_numpy(scipy.fft.idctn(mean.numpy(), norm="ortho")).round(decimals=12).sign()
            )
        assert (x - wanted).abs().max() < 1e-12


WRAPPED = [
    (gossip.SparseLoCo(compressor=TopK(0.5)), {"local_steps": 2}),
    (DiLoCo(compressor=NearestRounding()), {"local_steps": 2}),
    (DiLoCo(compressor=gossip.QSGD(), fragments=2), {"local_steps": 2, "overlap": 1}),
    (NoLoCo(compressor=NearestRounding()), {"local_steps": 2}),
    (GASLoC(message_dtype="bfloat16"), {"local_steps": 2}),
    (DeMo(topk=2, chunk=2), {}),
    (gossip.SPICE(density=0.5, block=8), {"local_steps": 2, "overlap": True}),
]


def embeddings_under_wrap(rank, size, store, folder):
    """For each case: the common model at the end, and whether a run that is resumed at step 3 has the same weights."""
    transport, ends = gossip.connect(rank=rank, size=size, store=store), []

    def train(algorithm, options, resume):
        torch.manual_seed(0)
        model = nn.Embedding(6, 4, max_norm=1.0)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        optimizer = gossip.wrap(optimizer, algorithm, graphs.ring(size), transport=transport, **options)
        if resume:
            gossip.load(folder / "saved.pt", optimizer)
        for step in range(optimizer.steps, 8):
            optimizer.zero_grad()
            (model(torch.tensor([rank, 3 + step % 3])) - math.sin(step + rank)).square().sum().backward()
            optimizer.step()
            if step == 2 and not resume:
                gossip.save(folder / "saved.pt", optimizer)
        optimizer.finish()
        return getattr(optimizer.gossip, "phi", optimizer.gossip.x).tolist(), model.weight.tolist()

    for algorithm, options in WRAPPED:
        whole, resumed = (train(algorithm, options, resume) for resume in (False, True))
        ends.append((whole[0], whole == resumed))
    return ends


@pytest.mark.integration
def test_wrapped_runs_resume_and_keep_outer_model_in_sync_with_max_norm(tmp_path):
    ranks = values(launch(embeddings_under_wrap, 3, tmp_path, tmp_path))
    for (algorithm, _), ends in zip(WRAPPED, zip(*ranks)):
        assert all(resumed for _, resumed in ends), algorithm
        if algorithm.averages_all and algorithm.anchors:
            assert all(phi == ends[0][0] for phi, _ in ends), algorithm


@pytest.mark.parametrize("algorithm", [case for case, _ in WRAPPED[1:]], ids=lambda a: type(a).__name__)
def test_training_recovers_after_worker_fails_and_rejoins(algorithm):
    faults = Faults((Kill(1, round=2, back=4),))
    x = models(algorithm, rounds=30, faults=faults)
    assert x[3, 1].isnan().all()  # while it is away
    assert x[5:].isfinite().all()
    assert ((x[-1] - PROBLEM.optimum).norm(dim=1) < 0.7 * (X0 - PROBLEM.optimum).norm()).all()
