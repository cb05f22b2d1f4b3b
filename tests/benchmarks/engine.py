"""The engine's speed: D-PSGD on a ring, MLP 64-128-10, batch 32, all rows in one process, one thread."""

import os
import resource
from collections.abc import Callable, Iterator
from functools import partial

import torch
from torch import Tensor, nn
from torch.func import functional_call, grad, vmap
from torch.nn.functional import cross_entropy

import gossip
import graphs
from experiments.data.models import cnn
from gossip.state.layout import Layout

from .harness import Row, at_least, at_most, in_a_process, side_by_side

BATCH, LR, SAMPLES = 32, 0.1, 128


def mlp() -> nn.Module:
    """9,610 parameters."""
    return nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))


def data(n: int) -> tuple[Tensor, Tensor]:
    """128 samples of 64 features a worker."""
    generator = torch.Generator().manual_seed(0)
    return torch.rand(n, SAMPLES, 64, generator=generator), torch.randint(10, (n, SAMPLES), generator=generator)


def batches(inputs: Tensor, targets: Tensor) -> Callable[[int], tuple[Tensor, Tensor]]:
    """The same consecutive batches for every side."""

    def batch(step: int) -> tuple[Tensor, Tensor]:
        start = (step * BATCH) % SAMPLES
        return inputs[:, start : start + BATCH], targets[:, start : start + BATCH]

    return batch


def ours(n: int, schedule: graphs.Schedule | None = None) -> Callable[[], object]:
    """The engine as a user runs it: oracle, torch's SGD on the stack, network; on a ring without a schedule."""
    oracle, batch = gossip.Oracle(mlp(), cross_entropy), batches(*data(n))
    algorithm = gossip.DPSGD(partial(torch.optim.SGD, lr=LR))
    net = gossip.Network(schedule or graphs.as_schedule(graphs.ring(n)))
    x = oracle.layout.flatten(oracle.model).expand(n, -1).clone()
    rounds = gossip.lockstep(algorithm, lambda x, step: oracle(x, *batch(step))[0], net, algorithm.init(x, net), 10**9)

    def round() -> None:
        with torch.no_grad():
            next(rounds)

    return round


def by_hand(n: int) -> Callable[[], object]:
    """The same computation with `torch.bmm` and `roll`, gradients derived on paper."""
    batch = batches(*data(n))
    layout = Layout.of(mlp())
    x = layout.flatten(mlp()).expand(n, -1).clone()
    W1, b1, W2, b2 = layout.views(x).values()
    g = torch.empty_like(x)
    gW1, gb1, gW2, gb2 = layout.views(g).values()
    minus = torch.full((n, BATCH, 1), -1.0)
    step = 0

    def round() -> None:
        nonlocal step
        inputs, targets = batch(step)
        step += 1
        h = torch.baddbmm(b1[:, None], inputs, W1.transpose(1, 2))
        a = h.relu()
        p = torch.baddbmm(b2[:, None], a, W2.transpose(1, 2)).softmax(-1)
        p.scatter_add_(2, targets[..., None], minus).div_(BATCH)
        gW2.copy_(torch.bmm(p.transpose(1, 2), a))
        gb2.copy_(p.sum(1))
        dh = torch.bmm(p, W2).mul_(h > 0)
        gW1.copy_(torch.bmm(dh.transpose(1, 2), inputs))
        gb1.copy_(dh.sum(1))
        x.add_(g, alpha=-LR)
        x.copy_((x + x.roll(1, 0) + x.roll(-1, 0)) / 3)

    return round


def loop(n: int) -> Callable[[], object]:
    """n modules, n optimizers, a Python loop; mixing by stacking the parameters."""
    batch = batches(*data(n))
    models = [mlp() for _ in range(n)]
    optimizers = [torch.optim.SGD(m.parameters(), lr=LR) for m in models]
    step = 0

    def round() -> None:
        nonlocal step
        inputs, targets = batch(step)
        step += 1
        for i, (model, optimizer) in enumerate(zip(models, optimizers)):
            optimizer.zero_grad()
            cross_entropy(model(inputs[i]), targets[i]).backward()
            optimizer.step()
        with torch.no_grad():
            rows = [torch.cat([p.reshape(-1) for p in m.parameters()]) for m in models]
            for i, model in enumerate(models):
                mixed = (rows[i - 1] + rows[i] + rows[(i + 1) % n]) / 3
                torch.nn.utils.vector_to_parameters(mixed, model.parameters())

    return round


def vmap_grad(n: int) -> tuple[Callable[[], object], Callable[[], object]]:
    """Gradients alone: our oracle, and `vmap(grad(...))` written into the same flat rows."""
    oracle, batch = gossip.Oracle(mlp(), cross_entropy), batches(*data(n))
    x = oracle.layout.flatten(oracle.model).expand(n, -1).clone()
    views, g = oracle.layout.views(x), torch.empty_like(x)
    out = list(oracle.layout.views(g).values())
    model = mlp()

    def loss(params: dict[str, Tensor], inputs: Tensor, targets: Tensor) -> Tensor:
        return cross_entropy(functional_call(model, params, (inputs,)), targets)

    def theirs() -> None:
        torch._foreach_copy_(out, list(vmap(grad(loss))(views, *batch(0)).values()))

    return lambda: oracle(x, *batch(0)), theirs


def convolutions(n: int) -> tuple[Callable[[], object], Callable[[], object]]:
    """Gradients of a CNN with GroupNorm on images of 28×28: our oracle, and the same forced under vmap."""
    model = cnn(784, 10)
    oracle, together = gossip.Oracle(model, cross_entropy), gossip.Oracle(model, cross_entropy)
    together.paths.batched.find_obstacle = lambda step: None
    x = oracle.layout.flatten(model).expand(n, -1).clone()
    batch = torch.rand(n, BATCH, 784), torch.randint(10, (n, BATCH))
    return lambda: oracle(x, *batch), lambda: together(x, *batch)


def threaded(n: int, threads: int) -> Callable[[], object]:
    """`ours` on so many cores."""
    round = ours(n)

    def on_cores() -> None:
        torch.set_num_threads(threads)
        round()

    return on_cores


def peak(n: int) -> float:
    """Run a few rounds here and return the process's peak resident GB."""
    torch.set_num_threads(1)
    round = ours(n)
    for _ in range(5):
        round()
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1e6


def rows() -> Iterator[Row]:
    """The engine's part of the table."""
    torch.set_num_threads(1)
    for n in (64, 256):
        ratio, a, b = side_by_side(ours(n), by_hand(n))
        detail = f"{n / a:,.0f} against {n / b:,.0f} worker-steps/s"
        yield at_least(f"worker-steps/s, D-PSGD ring n={n}", "the same by hand, torch.bmm and roll", ratio, 1, detail)
    for n in (64, 256):
        ratio, a, b = side_by_side(ours(n), loop(n), pairs=3)
        detail = f"{n / a:,.0f} against {n / b:,.0f} worker-steps/s"
        yield at_least(f"worker-steps/s, D-PSGD ring n={n}", "loop over n modules and optimizers", ratio, 3.5, detail)
    for n in (64, 256):
        ratio, a, b = side_by_side(*vmap_grad(n))
        detail = f"{n / a:,.0f} against {n / b:,.0f} gradients/s"
        yield at_least(f"gradients/s, MLP, n={n}", "vmap(grad)", ratio, 1.5, detail)
    ratio, a, b = side_by_side(ours(64, graphs.matchings(graphs.torus(8, 8))), ours(64))
    detail = f"{a * 1000:.2f} against {b * 1000:.2f} ms"
    yield at_most("a round, D-PSGD n=64, random matchings", "the same on a ring", 1 / ratio, 1.25, detail)
    ratio, a, b = side_by_side(*convolutions(16), pairs=5)
    detail = f"{16 * BATCH / a:,.0f} against {16 * BATCH / b:,.0f} samples/s"
    yield at_least("samples/s, CNN with GroupNorm, 28×28, n=16", "forward under vmap + backward", ratio, 1.5, detail)
    if (os.cpu_count() or 1) > 1:
        ratio, a, b = side_by_side(threaded(256, 2), threaded(256, 1))
        detail = f"{256 / a:,.0f} against {256 / b:,.0f} worker-steps/s"
        yield at_least("worker-steps/s, D-PSGD ring n=256, two threads", "one thread", ratio, 1.7, detail)
    gigabytes = in_a_process("engine.peak(1024)")
    yield at_most("peak GB, n=1024 workers of that MLP", "1 GB", gigabytes, 1.5)
