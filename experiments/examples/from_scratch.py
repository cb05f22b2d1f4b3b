"""D-PSGD, AD-PSGD and CHOCO-SGD from scratch, in plain PyTorch.

Sixteen workers learn to read handwritten digits. Each has seen only a few of the ten digits, and may talk only to its two
neighbours on a ring. There is no server, and one worker is ten times slower than the others.

    python experiments/examples/from_scratch.py                       # simulates the three methods
    torchrun --nproc-per-node 4 experiments/examples/from_scratch.py  # runs D-PSGD, with one worker in each process

The first command prints this, though another processor may move an accuracy a little:

    method     accuracy of the mean model  MB sent per worker  simulated seconds
    D-PSGD                          0.922               23.06              30.00
    CHOCO-SGD                       0.925                0.81              30.00
    AD-PSGD                         0.944               23.06               3.18

AD-PSGD leads here by chance: this is one seed, and with most others D-PSGD is slightly ahead. The README, where AD-PSGD comes
last, averages five seeds, on another split of the data and with a decaying learning rate.

One idea keeps the code short: a model is a vector of d numbers, so the models of all n workers are the rows of one matrix x.
A step of all workers is then a subtraction, and a round of gossip is a product with a mixing matrix W.

This file imports nothing of Gossip SGD, but it computes the same. On the same samples and partners, the toolkit reaches the
same models, bytes and seconds. docs/development/architecture.md shows where the toolkit does each of the numbered parts.
"""

import heapq
import math
import os
from collections.abc import Callable, Sequence
from copy import deepcopy
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from sklearn.datasets import load_digits
from torch import Tensor, nn

WORKERS = 16
ROUNDS = 300
BATCH = 32
LEARNING_RATE = 0.4
STEP_SECONDS = [0.1] + [0.01] * (WORKERS - 1)  # Worker 0 is the straggler. Messages take no time.


# 1. The data: every worker has its own samples


class Digits(NamedTuple):
    images: Tensor  # (samples, 64), the pixels
    labels: Tensor  # (samples,)


def load_data() -> tuple[Digits, Digits]:
    """Return 1,437 training and 360 test images of 8 × 8 pixels."""
    pixels, labels = map(torch.tensor, load_digits(return_X_y=True))
    images = pixels.float() / 16
    train, test = torch.randperm(len(labels)).split([1437, 360])
    return Digits(images[train], labels[train]), Digits(images[test], labels[test])


def split_by_label(labels: Tensor, n: int) -> list[Tensor]:
    """Sort the samples by label, cut them into 2n shards, and deal two to each worker. Return each worker's indices."""
    shards = labels.argsort(stable=True).tensor_split(2 * n)
    hands = torch.randperm(2 * n).view(n, 2).tolist()
    return [torch.cat([shards[first], shards[second]]) for first, second in hands]


def sample_batches(parts: list[Tensor], steps: int) -> Tensor:
    """Draw all batches in advance: `batches[step, worker]` holds the indices of that worker's samples in that step."""
    return torch.stack([part[torch.randint(len(part), (steps, BATCH))] for part in parts], dim=1)


# 2. The model: a row of d = 9,610 numbers


def initial_model() -> Tensor:
    """Return the parameters of a network with 128 hidden units, as one vector."""
    network = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))
    return nn.utils.parameters_to_vector(network.parameters()).detach()


def predict(x: Tensor, images: Tensor) -> Tensor:
    """Return the scores of the ten digits. x is one model (d,), or n models (n, d) that each get their own images."""
    weight1, bias1, weight2, bias2 = x.split([128 * 64, 128, 10 * 128, 10], dim=-1)
    hidden = torch.relu(images @ weight1.unflatten(-1, (128, 64)).mT + bias1.unsqueeze(-2))
    return hidden @ weight2.unflatten(-1, (10, 128)).mT + bias2.unsqueeze(-2)


def compute_gradient(train: Digits, batches: Tensor, x: Tensor, worker: int | slice, step: int) -> Tensor:
    """Return the gradient of a worker's loss on its batch of this step. With `worker=ALL`, return a row for each worker."""
    batch = batches[step, worker]
    x = x.detach().requires_grad_()
    scores = predict(x, train.images[batch])
    # Each row affects only its own worker's loss, so the gradient of the sum holds every worker's gradient.
    total = nn.functional.cross_entropy(scores.flatten(0, -2), train.labels[batch].flatten(), reduction="sum")
    return torch.autograd.grad(total / BATCH, x)[0]


def accuracy(x: Tensor, test: Digits) -> float:
    """Return the fraction of the test images that one model reads correctly."""
    return float((predict(x, test.images).argmax(-1) == test.labels).float().mean())


# The methods know nothing of digits or layers. They only call `gradient(x, worker, step)`.
Gradient = Callable[[Tensor, int | slice, int], Tensor]
ALL = slice(None)


# 3. The graph: who talks to whom


def ring(n: int, dtype: torch.dtype = torch.float32) -> Tensor:
    """Return the mixing matrix W of a ring. W[i, j] is the weight that worker i gives to the model of worker j.

    A worker gives a third to itself and to each neighbour. The columns sum to 1 too, so gossip never moves the mean model.
    """
    itself = torch.eye(n, dtype=torch.bool)
    linked = (itself | itself.roll(1, 0) | itself.roll(-1, 0)).to(dtype)
    return linked / linked.sum(1, keepdim=True)


def spectral_gap(W: Tensor) -> float:
    """Return 1 − |λ₂|. Each round of gossip removes at least this fraction of the workers' disagreement."""
    magnitudes = torch.linalg.eigvalsh(W).abs().sort(descending=True).values
    return 1 - float(magnitudes[1])


def count_messages(W: Tensor) -> int:
    """Return the number of messages in a round: one for each weight outside the diagonal."""
    return int((W != 0).sum()) - len(W)


# 4. D-PSGD (Lian et al. 2017): step, then average with all neighbours


class Result(NamedTuple):
    x: Tensor  # (n, d), the final models
    sent: int  # the bytes that all workers together have sent
    seconds: float  # the simulated time


def dpsgd(gradient: Gradient, x: Tensor, lr: float, rounds: int, W: Tensor, step_seconds: Sequence[float]) -> Result:
    """Train the models x (n, d). Every round waits for the slowest worker, and every message is a whole model."""
    round_bytes = count_messages(W) * x[0].nbytes
    for step in range(rounds):
        x -= lr * gradient(x, ALL, step)  # Each worker takes a step on its own data,
        x = W @ x  # and replaces its model by the weighted mean of its own and its neighbours'.
    return Result(x, rounds * round_bytes, rounds * max(step_seconds))


# 5. CHOCO-SGD (Koloskova et al. 2019): send fewer bytes


def compress_to_signs(rows: Tensor) -> tuple[Tensor, int]:
    """Keep only each number's sign, and the mean magnitude of each block of 256 numbers.

    Return the rows as their receivers decode them, and the bytes of one row's message.
    """
    blocks = []
    for block in rows.split(256, dim=1):
        scale = block.abs().mean(1, keepdim=True)
        blocks.append(torch.where(block >= 0, scale, -scale))
    sign_bytes = math.ceil(rows.shape[1] / 8)
    return torch.cat(blocks, dim=1), sign_bytes + len(blocks) * rows.itemsize


def choco(
    gradient: Gradient,
    x: Tensor,
    lr: float,
    rounds: int,
    W: Tensor,
    step_seconds: Sequence[float],
    compress: Callable[[Tensor], tuple[Tensor, int]] = compress_to_signs,
    gamma: float = 1.0,
) -> Result:
    """Train like D-PSGD, but gossip on *public copies* of the models, which compressed messages keep up to date.

    A worker sends the difference between its model and its public copy. What compression drops stays in that difference, so a
    later message carries it. The coarser the compression, the smaller the consensus step size `gamma` must be.
    """
    public = deepcopy(x)  # Row i is what worker i's neighbours know of its model.
    messages = count_messages(W)
    sent = 0
    for step in range(rounds):
        x -= lr * gradient(x, ALL, step)
        message, message_bytes = compress(x - public)
        sent += messages * message_bytes
        public += message  # The sender and its neighbours make the same update.
        x += gamma * (W @ public - public)  # Each worker moves towards its neighbours' copies.
    return Result(x, sent, rounds * max(step_seconds))


# 6. AD-PSGD (Lian et al. 2018): wait for nobody


def sample_partners(n: int, steps: int) -> list[list[int]]:
    """Draw all meetings in advance: `partners[step][worker]` is that worker's left or right neighbour."""
    sides = 2 * torch.randint(2, (steps, n)) - 1
    return ((torch.arange(n) + sides) % n).tolist()


def adpsgd(
    gradient: Gradient, x: Tensor, lr: float, rounds: int, partners: list[list[int]], step_seconds: Sequence[float]
) -> Result:
    """Train without rounds: a worker that has a gradient averages with one neighbour, steps, and begins its next gradient.

    The workers take as many steps in total as in `rounds` rounds of D-PSGD, but the fast ones take more of them.
    """
    n = len(x)
    steps = [0] * n
    gradients = [gradient(x[worker], worker, 0) for worker in range(n)]
    queue = sorted((step_seconds[worker], worker) for worker in range(n))  # whose gradient is ready when
    now = 0.0
    for _ in range(n * rounds):
        now, worker = heapq.heappop(queue)
        partner = partners[steps[worker]][worker]
        mean = (x[worker] + x[partner]) / 2
        x[partner] = mean  # The partner keeps computing, so its gradient will be a little stale.
        x[worker] = mean - lr * gradients[worker]
        steps[worker] += 1
        gradients[worker] = gradient(x[worker], worker, steps[worker])
        heapq.heappush(queue, (now + step_seconds[worker], worker))
    exchange_bytes = 2 * x[0].nbytes  # one model in each direction
    return Result(x, n * rounds * exchange_bytes, now)


# 7. D-PSGD in real processes: the product W x becomes messages


def dpsgd_in_process(gradient: Gradient, x: Tensor, lr: float, rounds: int, W: Tensor) -> Tensor:
    """Run one worker of `dpsgd`. This process holds only its own row x (d,), and returns it."""
    me = dist.get_rank()
    neighbours = [worker for worker in range(len(W)) if worker != me and W[me, worker] != 0]
    received = {neighbour: torch.empty_like(x) for neighbour in neighbours}
    for step in range(rounds):
        x -= lr * gradient(x, me, step)
        # Start all transfers before waiting for any, or two neighbours could wait for each other for ever.
        transfers: list[Any] = [dist.isend(x, neighbour) for neighbour in neighbours]
        transfers += [dist.irecv(received[neighbour], neighbour) for neighbour in neighbours]
        for transfer in transfers:
            transfer.wait()
        x = W[me, me] * x + sum(W[me, neighbour] * received[neighbour] for neighbour in neighbours)
    return x


# 8. The experiments


def set_up(n: int) -> tuple[Gradient, Tensor, Digits]:
    """Return the gradient function of n workers, their common initial model, and the test set."""
    torch.manual_seed(0)  # Every process draws the same data and the same model.
    train, test = load_data()
    parts = split_by_label(train.labels, n)
    batches = sample_batches(parts, steps=2 * ROUNDS)  # AD-PSGD's fast workers take more than ROUNDS steps.
    return partial(compute_gradient, train, batches), initial_model(), test


def simulate() -> None:
    """Compare the three methods in this process."""
    gradient, model, test = set_up(WORKERS)
    W = ring(WORKERS)
    methods = {
        "D-PSGD": partial(dpsgd, W=W),
        "CHOCO-SGD": partial(choco, W=W),
        "AD-PSGD": partial(adpsgd, partners=sample_partners(WORKERS, steps=2 * ROUNDS)),
    }
    print(f"A ring of {WORKERS} workers has the spectral gap {spectral_gap(W):.4f}.\n")
    print("method     accuracy of the mean model  MB sent per worker  simulated seconds")
    for name, train in methods.items():
        x, sent, seconds = train(gradient, model.repeat(WORKERS, 1), LEARNING_RATE, ROUNDS, step_seconds=STEP_SECONDS)
        print(f"{name:9}  {accuracy(x.mean(0), test):26.3f}  {sent / WORKERS / 1e6:18.2f}  {seconds:17.2f}")


def train_under_torchrun() -> None:
    """Be one of the workers that torchrun has started."""
    dist.init_process_group("gloo")
    n = dist.get_world_size()
    gradient, model, test = set_up(n)
    x = dpsgd_in_process(gradient, model, LEARNING_RATE, ROUNDS, ring(n))
    dist.all_reduce(x)  # only to test the mean model; training needed no such sum over all workers
    if dist.get_rank() == 0:
        print(f"D-PSGD in {n} processes: the mean model has the accuracy {accuracy(x / n, test):.3f}")
    dist.destroy_process_group()


if __name__ == "__main__":
    if "RANK" in os.environ:  # torchrun sets it
        train_under_torchrun()
    else:
        simulate()
