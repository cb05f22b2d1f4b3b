"""A plain interpreter of a `gossip.Method`, written from the docstrings of `gossip.Step` and `gossip.Round`.

Each worker is a thread with an ordinary module and an ordinary optimizer. Of the library, it uses only the compressor and the
random streams, and of the task only the model, the samples and their order.
"""

import copy
import math
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import NamedTuple

import torch
from torch import nn
from torch.func import functional_call
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from gossip import rng
from tests.support import PATIENCE


class Outcome(NamedTuple):
    """A run after one round. Absent workers have NaN in `x` (n, d), and no entry in `statistics`."""

    x: torch.Tensor
    statistics: dict
    loss: float
    bits: int
    messages: int
    metrics: dict


class Worker:
    """What a worker keeps from one round to the next."""

    def __init__(self, task, optimizer):
        self.model = copy.deepcopy(task.oracle.model).train()
        self.s = SimpleNamespace(x=task.initial().clone())
        self.parameter = nn.Parameter(task.initial().clone())
        self.optimizer = optimizer([self.parameter])
        self.loss = math.nan
        self.restart()

    def restart(self):
        self.is_first = True
        self.calls = 0  # of `start` and `local_step`
        self.missed = 0  # the steps that only faster workers have taken


class Meeting:
    """The workers of one round, and the board on which they leave their messages."""

    def __init__(self, task, method, seed, k, W, K):
        self.task = task
        self.method = method
        self.seed = seed
        self.k = k
        self.present = W.any(1).nonzero()[:, 0].tolist()
        self.W = W
        self.sources = {i: [j for j in self.present if j != i and W[i, j]] for i in self.present}
        self.targets = {i: [j for j in self.present if j != i and W[j, i]] for i in self.present}
        self.K = K
        self.barrier = threading.Barrier(len(self.present), timeout=PATIENCE)
        self.sizes = []  # of all messages, in bits
        self._board = {}

    def deliver(self, sender, letters):
        """Post {receiver: value}, and return {sender: value}."""
        self._board[sender] = letters
        self.barrier.wait()
        received = {j: self._board[j][sender] for j in self.present if sender in self._board[j]}
        self.barrier.wait()
        return received


class Batch:
    """The samples of one local step, with its learning rate and the model with which it began."""

    def __init__(self, task, i, step, lr, x):
        (self.index,) = task.batches(torch.tensor([i]), step)
        self.lr = lr
        self.x = x.clone()
        self.is_read = False
        self.has_gradient = False
        self.statistics = None  # from before a gradient that one at `s.x` may replace


class Step:
    """The `run` of worker i in a local step."""

    def __init__(self, meeting, i, worker, batch):
        self._meeting = meeting
        self._task = meeting.task
        self._i = i
        self._worker = worker
        self._batch = batch
        self._dtype = worker.s.x.dtype
        self._draws = 0
        sources = meeting.sources[i]
        self._slots = sources + [-1] * (meeting.K - len(sources))

    @property
    def lr(self):
        return self._batch.lr

    @property
    def k(self):
        return self._meeting.k

    @property
    def first(self):
        return self._worker.is_first

    @property
    def i(self):
        return torch.tensor(self._i)

    @property
    def n(self):
        return self._task.n

    @property
    def samples(self):
        return torch.tensor(len(self._task.partition[self._i]), dtype=self._dtype)

    @property
    def ids(self):
        return torch.tensor(self._slots, dtype=torch.int64)

    @property
    def edges(self):
        return (self.ids >= 0).to(self._dtype)

    @property
    def weights(self):
        return self._meeting.W[self._i, self.ids].to(self._dtype) * self.edges

    @property
    def batch(self):
        self._batch.is_read = True
        return self._task.inputs[self._batch.index], self._task.targets[self._batch.index]

    def grad(self, x, *, full=False, samples=None, where=True):
        if not where:
            return torch.zeros_like(x)
        batch = self._batch
        is_aside = full or samples is not None
        if not is_aside and x is self._worker.s.x and batch.statistics is not None:
            self._worker.model.load_state_dict(batch.statistics, strict=False)
            batch.statistics = None
        elif batch.has_gradient:
            is_aside = True
        elif not is_aside and x is not self._worker.s.x:
            batch.statistics = copy.deepcopy(dict(self._worker.model.named_buffers()))
        g, _ = self._evaluate(x, full, samples) if is_aside else self._train(x)
        if self._meeting.method.uses_optimizer:
            return g
        return g + self._worker.optimizer.defaults["weight_decay"] * x

    def loss(self, x, *, full=False, samples=None, where=True):
        return self._evaluate(x, full, samples)[1] if where else x.new_zeros(())

    def call(self, function, /, *args, **options):
        return function(*copy.deepcopy(args), **options)

    def step(self, x, g, *, where=None):
        if where is not None and not where:
            return x.clone()
        parameter = self._worker.parameter
        parameter.data = x.clone()
        parameter.grad = g.clone()
        self._worker.optimizer.param_groups[0]["lr"] = self.lr
        self._worker.optimizer.step()
        return parameter.data.clone()

    def reset_optimizer(self):
        self._worker.optimizer.state.clear()

    def outputs(self, x, inputs):
        self._batch.is_read = True
        model = self._worker.model
        names = [name for name, _ in model.named_parameters()]
        result = functional_call(model.eval(), dict(zip(names, self._split(x))), inputs)
        model.train()
        return result

    def randn_like(self, v, *, shared=False):
        return rng.normal(self._make_key(shared), v.numel(), self._dtype).view(v.shape)

    def rand_like(self, v, *, shared=False):
        return rng.uniform(self._make_key(shared), v.numel(), self._dtype).view(v.shape)

    def layers(self, v):
        return self._split(v)

    def _split(self, v):
        shapes = [p.shape for p in self._worker.model.parameters()]
        return [piece.view(shape) for piece, shape in zip(v.split([shape.numel() for shape in shapes]), shapes)]

    def _backward(self, x, index):
        model = self._worker.model
        vector_to_parameters(x.clone(), model.parameters())
        with torch.enable_grad():
            loss = nn.functional.cross_entropy(model(self._task.inputs[index]), self._task.targets[index])
            return parameters_to_vector(torch.autograd.grad(loss, list(model.parameters()))), loss.detach()

    def _train(self, x):
        """Make the step's one pass that changes BatchNorm's statistics and the training loss."""
        self._batch.has_gradient = True
        g, loss = self._backward(x, self._batch.index)
        self._worker.loss = float(loss)
        return g, loss

    def _evaluate(self, x, full, samples):
        self._batch.is_read = True
        pieces = [self._batch.index]
        if full:  # BatchNorm needs batches, so this is one fixed epoch
            own = self._task.partition[self._i]
            order = torch.randperm(len(own), generator=torch.Generator().manual_seed(self._i))
            pieces = own[order].tensor_split(math.ceil(len(own) / len(self._batch.index)))
        if samples is not None:
            chosen = self._task.partition[self._i][samples]
            pieces = chosen.tensor_split(math.ceil(len(chosen) / len(self._batch.index)))
        statistics = copy.deepcopy(dict(self._worker.model.named_buffers()))
        results = [[len(index) * value for value in self._backward(x, index)] for index in pieces]
        self._worker.model.load_state_dict(statistics, strict=False)
        return [sum(values) / sum(map(len, pieces)) for values in zip(*results)]

    def _end(self):
        if self._batch.is_read and not self._batch.has_gradient:
            self._train(self._batch.x)
        self._batch.statistics = None

    def _make_round_key(self, shared):
        self._draws += 1
        rank = -1 if shared else self._meeting.present.index(self._i)
        return rng.key(self._meeting.seed, "network", self.k, self._draws, torch.tensor([rank]))

    def _make_key(self, shared):
        number = self._worker.calls + (self._worker.missed if shared else 0)
        return rng.key(0, "local step", self._make_round_key(shared), number)


class Round(Step):
    """The `run` of worker i in a round."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self._compressed = []  # pairs of a result of `compress` and its bits

    def mix(self, v, /, *others, to=None, partial=False):
        values = [each if each.is_floating_point() else each.to(self._dtype) for each in (v, *others)]
        sends = to is None or bool(to)
        received = self._send({j: values for j in self._meeting.targets[self._i] if sends})
        if sends:
            received[self._i] = values
        row = self._meeting.W[self._i]
        results = tuple(
            sum((float(row[j]) * parts[index] for j, parts in received.items()), torch.zeros_like(value))
            for index, value in enumerate(values)
        )
        return results if others else results[0]

    def neighbours(self, v, *, to=None):
        return self._fill_slots(self._send({j: [v] for j in self._choose(to)}), v, to)

    def exchange(self, v, *, to=None):
        rows = [next((result for result, _ in self._compressed if torch.equal(result, row)), row) for row in v]
        letters = {j: [rows[self._slots.index(j)]] for j in self._choose(to)}
        return self._fill_slots(self._send(letters), v.new_zeros(v.shape[1:]), to)

    def average(self, v):
        present = self._meeting.present
        v = v if v.is_floating_point() else v.to(self._dtype)
        # In a ring all-reduce, each worker sends 2 (n − 1) messages, and the workers' n chunks make up v.
        chunk = v.flatten().tensor_split(len(present))[present.index(self._i)]
        self._meeting.sizes.extend([self._count_bits(chunk)] * 2 * (len(present) - 1))
        received = self._meeting.deliver(self._i, dict.fromkeys(present, v.clone()))
        return torch.stack(list(received.values())).mean(0)

    def compress(self, v):
        payload = self._meeting.method.compressor(v.reshape(1, -1), self._make_key(False))
        result = payload.dense().view(v.shape).clone()
        self._compressed.append((result, int(payload.bits)))
        return result

    def coin(self, p):
        return bool(rng.uniform(self._make_key(True), 1) < p)

    def pick(self, n):
        return int(n * rng.uniform(self._make_key(True), 1))

    def _make_key(self, shared):
        return self._make_round_key(shared)

    def _choose(self, to):
        to = torch.as_tensor(True if to is None else to)
        if to.ndim:
            return [j for j, is_chosen in zip(self._slots, to.tolist(), strict=True) if is_chosen and j >= 0]
        return self._meeting.targets[self._i] if to else []

    def _count_bits(self, v):
        return next((bits for result, bits in self._compressed if result is v), 8 * v.element_size() * v.numel())

    def _send(self, letters):
        self._meeting.sizes.extend([sum(map(self._count_bits, parts)) for parts in letters.values()])
        return self._meeting.deliver(self._i, {j: [v.clone() for v in parts] for j, parts in letters.items()})

    def _fill_slots(self, received, like, to):
        values = like.new_zeros(len(self._slots), *like.shape)
        for j, (value,) in received.items():
            values[self._slots.index(j)] = value
        heard = torch.tensor([j in received for j in self._slots], dtype=self._dtype)
        return values if to is None else (values, heard)


class _Restarted(SimpleNamespace):
    def __setattr__(self, name, value):
        if name != "x":
            super().__setattr__(name, value)


def _call(formulas, worker, run):
    formulas(worker.s, run)
    for name, value in vars(worker.s).items():
        is_tensor = isinstance(value, torch.Tensor | bool)
        setattr(worker.s, name, torch.as_tensor(value, dtype=None if is_tensor else run._dtype).clone())


def _start(meeting, worker, run):
    worker.s = (_Restarted if meeting.k else SimpleNamespace)(x=worker.s.x)
    _call(meeting.method.start, worker, run)
    worker.s = SimpleNamespace(**vars(worker.s))
    worker.calls = 1


@torch.no_grad()
def _work(meeting, i, worker, steps, rates):
    """Take one round with the batches of these steps. `rates` has the learning rates of the worker with the most steps."""
    method = meeting.method
    for step, lr in zip(steps, rates):
        batch = Batch(meeting.task, i, step, lr, worker.s.x)
        run = (Step if method.steps_locally else Round)(meeting, i, worker, batch)
        if not worker.calls:
            _start(meeting, worker, run)
        if method.steps_locally:
            _call(method.local_step, worker, run)
            run._end()
            worker.calls += 1
            run = Round(meeting, i, worker, batch)
    worker.missed += len(rates) - len(steps)
    batch.lr = rates[-1]
    _call(method.round, worker, run)
    run._end()
    worker.is_first = False


def _in_threads(meeting, workers, counts, rate):
    k = meeting.k
    # The rate follows the mean number of steps that the workers have taken.
    rates = [rate(sum(k * count + min(count, step) for count in counts) // len(counts)) for step in range(max(counts))]

    def work(i):
        try:
            _work(meeting, i, workers[i], range(k * counts[i], (k + 1) * counts[i]), rates)
        except BaseException:
            meeting.barrier.abort()
            raise

    with ThreadPoolExecutor(len(meeting.present)) as pool:
        futures = [pool.submit(work, i) for i in meeting.present]
    if errors := [error for future in futures if (error := future.exception())]:
        raise min(errors, key=lambda error: isinstance(error, threading.BrokenBarrierError))


def _find_largest_degree(W):
    return int(W.clone().fill_diagonal_(0).count_nonzero(1).max())


def _measure(method, workers):
    if not hasattr(method, "metrics"):
        return {}
    rows = {name: torch.stack([getattr(worker.s, name) for worker in workers]) for name in vars(workers[0].s)}
    return {f"algorithm/{name}": float(value) for name, value in method.metrics(SimpleNamespace(**rows)).items()}


def interpret(task, method, mixing, rounds, optimizer, rate, *, local_steps=1, seed=0, restarts=None):
    """Return the `Outcome` of each round.

    Args:
        task: a `Supervised` with tensors and the cross-entropy.
        mixing: maps a round to its dense matrix (n, n), in which an absent worker has a row of zeros.
        optimizer, rate: a factory of a torch optimizer, and the learning rate as a function of the step.
        local_steps: the steps of a round, or a list with those of each worker.
        restarts: {round: {returning worker: the worker that it copies}} for each round that begins with a restart.
    """
    counts = local_steps if isinstance(local_steps, list) else [local_steps] * task.n
    workers = [Worker(task, optimizer) for _ in range(task.n)]
    outcomes = []
    sizes = []
    starts = {0: {}} | (restarts or {})
    for k in range(rounds):
        if k in starts:
            for i, donor in starts[k].items():
                workers[i] = copy.deepcopy(workers[donor])
            for worker in workers:
                worker.restart()
            stop = min((later for later in starts if later > k), default=rounds)
            K = max(_find_largest_degree(mixing(each)) for each in range(k, stop))
        meeting = Meeting(task, method, seed, k, mixing(k), K)
        _in_threads(meeting, workers, counts, rate)
        sizes += meeting.sizes
        present = {i: workers[i] for i in meeting.present}
        x = torch.stack([worker.s.x if i in present else worker.s.x * math.nan for i, worker in enumerate(workers)])
        statistics = {i: copy.deepcopy(dict(worker.model.named_buffers())) for i, worker in present.items()}
        loss = sum(worker.loss for worker in present.values()) / len(present)
        outcomes.append(Outcome(x, statistics, loss, sum(sizes), len(sizes), _measure(method, list(present.values()))))
    return outcomes
