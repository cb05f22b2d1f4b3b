"""The compressed all-reduce and DeMuon against plain loops over torch models, through `simulate`, `wrap` and the command."""

from dataclasses import dataclass
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector
from torch.optim.lr_scheduler import StepLR

import gossip
import graphs
from experiments import train
from gossip import CompressedAllReduce
from gossip.network.payload import Dense
from gossip.state import muon as batched
from tests.support import configs, launch, values
from tests.support.placed import sgd
from tests.support.wrapped_threads import wrapped_in_threads

N, ROUNDS = 4, 6
W = graphs.as_schedule(graphs.ring(N))(0).double()
SCHEDULER = partial(StepLR, step_size=2, gamma=0.7)


def to_grid(x):
    return (x * 64).round() / 64


@dataclass(frozen=True)
class Grid:
    """A user's compressor. It is element-wise, so the plain loops need no segments."""

    def __call__(self, x, keys):
        return Dense(to_grid(x))

    def delta(self, d):
        return 0.5


def make_model():
    model = nn.Sequential(nn.Linear(5, 6), nn.Tanh(), nn.Linear(6, 3)).double()
    generator = torch.Generator().manual_seed(0)
    for p in model.parameters():
        nn.init.uniform_(p, -0.5, 0.5, generator)
    return model


def backward(model, worker, step):
    x = torch.randn(8, 5, dtype=torch.float64, generator=torch.Generator().manual_seed(100 * worker + step))
    model.zero_grad()
    (model(x) - worker * x[:, :3]).square().mean().backward()


def flat(model):
    return parameters_to_vector(model.parameters()).detach()


def pieces(model, row):
    params = list(model.parameters())
    return [(p, piece.view_as(p).clone()) for p, piece in zip(params, row.split([p.numel() for p in params]))]


def assign(model, row):
    for p, piece in pieces(model, row):
        p.data = piece


class Task:
    batch_size = size = None

    def __init__(self, n=N):
        self.n, self.model = n, make_model()
        self.layout = gossip.Layout.of(self.model)

    def initial(self):
        return flat(make_model())

    def gradient(self, x, workers, step):
        rows = []
        for row, worker in zip(x, workers.tolist()):
            assign(self.model, row)
            with torch.enable_grad():
                backward(self.model, worker, step)
            rows.append(parameters_to_vector(p.grad for p in self.model.parameters()))
        return torch.stack(rows), x.new_zeros(len(x))

    def evaluate(self, x):
        return {"loss": x.square().mean(1)}


def muon(kind, momentum):
    """The optimizer of recipe=demuon, with a momentum."""
    matrices = partial(kind, lr=0.05, momentum=momentum, weight_decay=0.03)
    return gossip.ByRole(matrices, partial(torch.optim.AdamW, lr=0.004), layout=gossip.Layout.of(make_model()))


class Stepper:
    """Torch's optimizers and scheduler on one model, as a map from a row and a direction to the next row."""

    def __init__(self, by_role):
        self.model = make_model()
        hidden, *others = self.model.parameters()
        self.optimizers = [by_role.matrices([hidden]), by_role.others(others)]
        self.schedulers = [SCHEDULER(optimizer) for optimizer in self.optimizers]

    def __call__(self, row, direction):
        assign(self.model, row)
        for p, piece in pieces(self.model, direction):
            p.grad = piece
        for part in (*self.optimizers, *self.schedulers):
            part.step()
        return flat(self.model)


def plain_allreduce(by_role, C, overlap, ahead=1.0):
    """The models x after each round, and w after the last gradient has arrived."""
    task, step, models = Task(), Stepper(by_role), []
    x = w = task.initial()
    e, r = x.new_zeros(N, len(x)), 0

    def average():
        nonlocal e, r
        e, r = e - C(e), r + C(e).mean(0)
        q, r = C(r), r - C(r)
        return q

    for k in range(ROUNDS):
        q = average() if overlap else None
        e = e + task.gradient(x.expand(N, -1), torch.arange(N), k)[0]
        former, w = w, step(w, q if overlap else average())
        x = w + ahead * overlap * (w - former)
        models.append(x.expand(N, -1))
    return torch.stack(models), step(w, average()) if overlap else w


def plain_demuon(by_role):
    """Each worker gives its optimizer the tracked momentum V + Δ."""
    task, steps, models = Task(), [Stepper(by_role) for _ in range(N)], []
    X = H = task.initial().expand(N, -1)
    V = M = G = torch.zeros_like(X)
    for k in range(ROUNDS):
        H, G = H + to_grid(X - H), G + to_grid(V - G)
        change = (0.15 if k else 1.0) * (task.gradient(X, torch.arange(N), k)[0] - M)
        X = torch.stack([step(x, v) for step, x, v in zip(steps, X, V + change)]) + W @ H - H
        V, M = V + change + W @ G - G, M + change
        models.append(X)
    return torch.stack(models)


def simulated(algorithm, overlap=True):
    records = gossip.simulate(Task(), algorithm, W, ROUNDS, overlap=overlap)
    return torch.stack([record.x for record in records])


def loop(transport, algorithm, by_role, overlap=True):
    """A worker's models after each step, and after `finish`."""
    model, models = make_model(), []
    optimizer = gossip.wrap(by_role.for_model(model), algorithm, W, model=model, transport=transport, overlap=overlap)
    scheduler = SCHEDULER(optimizer)
    for step in range(ROUNDS):
        backward(model, transport.rank, step)
        optimizer.step()
        scheduler.step()
        models.append(flat(model))
    optimizer.finish()
    return torch.stack([*models, flat(model)])


def wrapped(*arguments):
    return torch.stack(wrapped_in_threads(N, lambda transport: loop(transport, *arguments)), 1)


def commanded(folder, *options):
    common = f"n={N} rounds={ROUNDS} dtype=float64 evaluate_every=1 track=off progress=false launch.threads=1"
    config = configs.config(*common.split(), "scheduler=step", "scheduler.step_size=2", "scheduler.gamma=0.7", *options)
    config["task"] = {"_target_": f"{__name__}.Task", "n": N}
    config["compressor"] = config["algorithm"]["compressor"] = {"_target_": f"{__name__}.Grid"}
    return train.run(config, folder, keep=True)


def same(one, other):
    torch.testing.assert_close(one, other, rtol=0, atol=1e-9)


# -- the compressed all-reduce -------------------------------------------------------------------------------------------

LATE = ("algorithm=compressed_allreduce", "overlap=1", "optimizer=muon_batched", "optimizer.matrices.lr=0.05")
LATE += ("+optimizer.matrices.momentum=0.8", "+optimizer.matrices.weight_decay=0.03", "optimizer.others.lr=0.004")


@pytest.mark.parametrize(
    ("compresses", "overlap", "ahead"),
    [(True, True, 1.0), (True, True, 0.0), (True, False, 1.0), (False, True, 0.5), (False, False, 1.0)],
)
def test_compressed_allreduce_matches_reference_loop(compresses, overlap, ahead):
    by_role, compressor = muon(gossip.BatchedMuon, 0.8), Grid() if compresses else gossip.Identity()
    expected, finished = plain_allreduce(by_role, to_grid if compresses else torch.clone, overlap, ahead)
    algorithm = CompressedAllReduce(gossip.scheduled(by_role, SCHEDULER), compressor, ahead=ahead)
    same(simulated(algorithm, overlap), expected)
    found = wrapped(algorithm, by_role, overlap)
    same(found[:-1], expected)
    same(found[-1], finished.expand(N, -1))


@pytest.mark.integration
def test_cli_runs_and_resumes_overlapped_allreduce(tmp_path):
    expected, _ = plain_allreduce(muon(gossip.BatchedMuon, 0.8), to_grid, True)
    same(commanded(tmp_path / "half", *LATE, "rounds=3", "checkpoint_every=3")[1:], expected[:3])
    same(commanded(tmp_path / "rest", *LATE, f"resume={tmp_path / 'half'}")[-1], expected[-1])


def _late_loop(rank, size, store):
    algorithm = CompressedAllReduce(compressor=Grid())
    return loop(gossip.connect(rank, size, store), algorithm, muon(gossip.BatchedMuon, 0.8))


@pytest.mark.slow
def test_overlapped_allreduce_in_real_processes_matches_reference_loop(tmp_path):
    expected, finished = plain_allreduce(muon(gossip.BatchedMuon, 0.8), to_grid, True)
    found = torch.stack(values(launch(_late_loop, N, tmp_path)), 1)
    same(found, torch.cat([expected, finished.expand(1, N, -1)]))
    same(commanded(tmp_path / "run", *LATE, "launch=workers")[1:], expected)


def test_muon_orthogonalises_the_common_direction_once(monkeypatch):
    original, stacks = batched.orthogonalize, []
    algorithm = CompressedAllReduce(muon(gossip.BatchedMuon, 0.8), gossip.NearestRounding(bits=4))
    monkeypatch.setattr(
        batched, "orthogonalize", lambda stack, *rest: stacks.append(len(stack)) or original(stack, *rest)
    )
    simulated(algorithm)
    assert stacks[-ROUNDS:] == [1] * ROUNDS


def test_one_worker_compresses_nothing():
    def last(algorithm):
        return list(gossip.simulate(Task(1), algorithm, graphs.complete(1), ROUNDS))[-1].x

    assert torch.equal(last(CompressedAllReduce(compressor=gossip.Sign())), last(gossip.AllReduce()))


@pytest.mark.parametrize(("beta", "ahead", "limit"), [(0.9, 1, 0.27), (0.9, 0, 0.1), (0, 1, 0.61), (0, 0, 1.0)])
def test_overlapped_allreduce_stability_matches_characteristic_roots(beta, ahead, limit):
    for lr, stable in ((0.9 * limit, True), (1.1 * limit, False)):
        roots = np.roots([1, -1 - beta, beta + lr * (1 + ahead), -lr * ahead])
        algorithm, x0 = CompressedAllReduce(sgd(lr, momentum=beta), ahead=ahead), torch.ones(1, dtype=torch.float64)
        records = gossip.simulate(lambda x, *_: x, algorithm, graphs.complete(2), 300, x0=x0, overlap=True)
        sizes = torch.stack([record.x.abs().max() for record in records])
        assert (abs(roots).max() < 1) == bool(sizes[-50:].max() < sizes[:50].max()) == stable


@pytest.mark.parametrize("ahead", [-1, 3, None, "1"])
def test_invalid_ahead_option_raises(ahead):
    with pytest.raises(ValueError, match="ahead must be in"):
        CompressedAllReduce(ahead=ahead)


def test_delayed_gradient_updates_only_parameters_used_in_its_step():
    """`often` has a gradient of 1 in each step, `once` in step 2 at worker 0, and `never` in none."""

    def run(transport):
        often, once, never = params = [nn.Parameter(torch.ones(1, dtype=torch.float64)) for _ in range(3)]
        inner = torch.optim.SGD(params, lr=0.1, weight_decay=0.5)
        optimizer = gossip.wrap(inner, CompressedAllReduce(), graphs.complete(2), transport=transport, overlap=True)
        for step in range(6):
            optimizer.zero_grad()
            (often + once if (step, transport.rank) == (2, 0) else often).sum().backward()
            optimizer.step()
        optimizer.finish()
        return [once.item(), never.item()]

    assert wrapped_in_threads(2, run) == [pytest.approx([1 - 0.1 * (0.5 + 0.5), 1.0], abs=1e-12)] * 2


def test_overlapped_replicas_stay_equal_despite_frozen_layer_and_overflow():
    def run(transport):
        model, algorithm = make_model(), CompressedAllReduce(compressor=gossip.Sign(bucket=16))
        inner, scaler = torch.optim.AdamW(model.parameters(), lr=0.01), torch.amp.GradScaler("cpu", init_scale=1.0)
        optimizer, models = gossip.wrap(inner, algorithm, graphs.complete(2), transport=transport, overlap=True), []
        scaler.scale(torch.ones(()))
        for step in range(ROUNDS):
            model[0].requires_grad_(transport.rank == 0 or step < 2)
            backward(model, transport.rank, step)
            if (step, transport.rank) == (3, 0):
                model[2].bias.grad.fill_(torch.inf)
            scaler.step(optimizer)
            scaler.update()
            models.append(flat(model))
        optimizer.finish()
        return torch.stack(models)

    first, second = wrapped_in_threads(2, run)
    assert torch.equal(first, second)
    assert first.isfinite().all()


# -- DeMuon --------------------------------------------------------------------------------------------------------------


@pytest.mark.integration
@pytest.mark.parametrize("kind", [gossip.BatchedMuon, torch.optim.Muon])
def test_demuon_orthogonalises_the_tracked_momentum(kind, tmp_path):
    by_role = muon(kind, 0.0)
    expected = plain_demuon(by_role)
    algorithm = gossip.BEER(gossip.scheduled(by_role, SCHEDULER), Grid(), gamma=1.0, momentum=0.15)
    same(simulated(algorithm), expected)
    same(wrapped(algorithm, by_role)[:-1], expected)
    choice = ["optimizer=muon_hidden"] if kind is torch.optim.Muon else []
    same(commanded(tmp_path, "recipe=demuon", *choice)[1:], expected)
