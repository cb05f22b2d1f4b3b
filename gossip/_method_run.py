"""The argument `run` of a `Method`'s formulas: a `Step` in a local step, and a `Round` where the workers can communicate."""

import logging
from collections.abc import Callable
from typing import Any, NamedTuple, overload

import torch
from torch import Tensor

from gossip import rng
from gossip._caveat import Caveat
from gossip._method.engine import get_usage
from gossip._method.rows import Workers, is_number
from gossip._method.sgd import add_decay
from gossip._once import warn_once
from gossip.compress.compressor import compress, lossless
from gossip.devices import CPU, upload
from gossip.network.codec import tensor_versions
from gossip.network.network import Network
from gossip.network.payload import Payload
from graphs import Incompatible
from graphs._hints import AttributeHints

log = logging.getLogger("gossip")


class _Batch(NamedTuple):
    """A step's `grad` and its learning rate. Without a batch, `grad` is None."""

    grad: Any
    lr: float


class Step(AttributeHints):
    """What one worker of a `Method` can do alone. All shapes are those of that worker, whose model has d parameters.

    It has K *slots* for its neighbours, as many as the largest degree of the graph. If it has fewer neighbours, the other slots
    are empty. On a changing graph, a slot's neighbour changes too.

    >>> import gossip, graphs
    >>> class LocalSGD(gossip.Method):
    ...     def local_step(self, s, run: gossip.Step):
    ...         s.x = s.x - run.lr * run.grad(s.x)
    ...     def round(self, s, run: gossip.Round):
    ...         s.x = run.average(s.x)
    >>> gradient = lambda x, workers, step: x - workers[:, None]
    >>> *_, last = gossip.simulate(gradient, LocalSGD(), graphs.ring(3), 1, x0=torch.zeros(1), local_steps=2)
    >>> round(float(last.x[0]), 6)  # 1 − 0.9²
    0.19
    """

    _attribute_hints = {
        "^(mix|neighbou?rs|exchange|average|compress|coin)$": (
            "A method that defines local_step communicates only in round. For a first exchange, write `if run.k == 0`."
        )
    }
    _default_hint = "It has grad, loss, lr, k, i, n, weights, edges, randn_like, rand_like and layers."

    def __init__(
        self, method: Any, state: Any, batch: _Batch, net: Network, rows: slice | Tensor = slice(None)
    ) -> None:
        self._method = method
        self._name = type(method).__name__
        self._usage = get_usage(method)
        self._state = state
        self._batch = batch
        self._net = net
        self._rows = rows
        self._workers: Workers

    @property
    def lr(self) -> float:
        """The learning rate of this step, which follows the run's scheduler. After local steps, it is that of the last."""
        self._usage.reads_rate = True
        return self._batch.lr

    @property
    def k(self) -> int:
        """The number of this round, from 0."""
        return self._net.round

    @property
    def i(self) -> Tensor:
        """The worker's number, from 0 to n − 1. It is a tensor, with which you can index another, as in `rates[run.i]`.

        With torch 2.9, write `rates[run.i[None]][0]`.
        """
        return self._on_rows(lambda: upload(self._list_ids(), self._state.x.device))

    @property
    def n(self) -> int:
        """The number of workers. Like `i`, it stays the same when workers fail."""
        return max(self._method._size, self._net.n)

    @property
    def weights(self) -> Tensor:
        """(K,): the weights W_ij of the neighbours, and 0 in empty slots. The worker's own weight W_ii is not among them."""
        return self._read_slots(lambda: self._net.weights)

    @property
    def edges(self) -> Tensor:
        """(K,): 1 for each slot that has a neighbour, and 0 for the others. Its sum is the worker's degree."""
        return self._read_slots(lambda: self._net.neighbours >= 0)

    def grad(self, x: Tensor) -> Tensor:
        """Return the gradient (d,) at x on this step's batch, plus λx if the run has the weight decay λ.

        Under `wrap`, any other x than the step's first `s.x` needs `optimizer.step(closure)`. A worker that has no batch, as
        after the end of its data, gets 0.
        """
        self._usage.reads_gradient = True
        return self._on_rows(self._grad, x)

    def loss(self, x: Tensor) -> Tensor:
        """Return the loss at x on this step's batch, without the weight decay. Under `wrap`, it needs a closure."""
        return self._on_rows(self._loss, x)

    def randn_like(self, v: Tensor) -> Tensor:
        """Return standard normal noise in the shape of v. It differs between workers and calls, and follows the run's seed."""
        return self._on_rows(lambda v: self._draw(rng.normal, v), v)

    def rand_like(self, v: Tensor) -> Tensor:
        """Return uniform numbers in [0, 1) in the shape of v, like `randn_like`."""
        return self._on_rows(lambda v: self._draw(rng.uniform, v), v)

    def layers(self, v: Tensor) -> list[Tensor]:
        """Split v (d,) into views in the shapes of the model's parameters. `torch.cat([p.flatten() for p in …])` joins them.

        A task without a model has one layer.
        """
        d = self._state.x.shape[1]
        self._check_shape("layers", v.shape, (d,))
        shapes = self._method._shapes
        sizes = [shape.numel() for shape in shapes]
        if sum(sizes) != d:  # a trial may use a shorter model
            return [v]
        return [piece.view(shape) for piece, shape in zip(v.split(sizes), shapes)]

    def _on_rows(self, function: Callable[..., Any], *values: object) -> Any:
        return self._workers.on_rows(function, *values)

    def _check_shape(self, operation: str, found: torch.Size, expected: tuple[int, ...]) -> None:
        if found != expected:
            raise TypeError(f"{self._name} gives run.{operation} the shape {tuple(found)}, but it needs {expected}.")

    def _list_ids(self) -> Tensor:
        return torch.tensor(self._net.meter.ids, device=CPU)[self._net.workers[self._rows]]

    def _read_slots(self, read: Callable[[], Tensor]) -> Tensor:
        self._usage.reads_slots = True
        x = self._state.x
        return self._on_rows(lambda: upload(read()[self._rows].to(x.dtype, copy=True), x.device))

    def _as_models(self, operation: str, x: Tensor) -> Tensor:
        self._check_shape(operation, x.shape[1:], tuple(self._state.x.shape[1:]))
        return x.to(self._state.x.dtype)

    def _grad(self, x: Tensor) -> Tensor:
        x = self._as_models("grad", x)
        grad = self._batch.grad
        return torch.zeros_like(x) if grad is None else add_decay(self._state.opt, grad(x), x)

    def _loss(self, x: Tensor) -> Tensor:
        x = self._as_models("loss", x)
        grad = self._batch.grad
        return x.new_zeros(len(x)) if grad is None else grad.loss(x)

    def _make_keys(self) -> Tensor:
        return rng.key(0, "local step", self._net.keys()[self._rows], self._state.steps)

    def _draw(self, distribution: Callable[..., Tensor], v: Tensor) -> Tensor:
        dtype = v.dtype if v.is_floating_point() else self._state.x.dtype
        return distribution(upload(self._make_keys(), v.device), v.shape[1:].numel(), dtype).view(v.shape)

    def _finish(self) -> None:
        """Warn of what the formulas have done."""

    def _warn(self, text: str) -> None:
        warn_once(log, text, about=self._usage)


class _Compressed(NamedTuple):
    """A result of `compress`: its rows, their version at that time, and the payload that they were decoded from."""

    rows: Tensor
    versions: tuple[int, ...]
    payload: Payload


class Round(Step):
    """What one worker of a `Method` can do in a round: all that a `Step` can, and communicate.

    Each call of `mix`, `neighbours`, `exchange` or `average` is one exchange, whose bytes and time are counted for every worker.
    All exchanges of a round use that round's mixing matrix W.

    >>> import gossip, graphs
    >>> class Laplacian(gossip.Method):
    ...     def round(self, s, run: gossip.Round):
    ...         s.x = s.x + 0.25 * run.edges @ (run.neighbours(s.x) - s.x)
    >>> x0 = torch.tensor([[0.0], [4.0], [8.0]])
    >>> *_, last = gossip.simulate(lambda x, workers, step: x, Laplacian(), graphs.path(3), 1, x0=x0)
    >>> last.x.flatten().tolist(), last.bits
    ([1.0, 4.0, 7.0], 128)
    """

    _attribute_hints = {"^neighbors$": "Write run.neighbours."}
    _default_hint = f"{Step._default_hint} It also has mix, neighbours, exchange, average, compress and coin."

    def __init__(self, method: Any, state: Any, batch: _Batch, net: Network) -> None:
        super().__init__(method, state, batch, net)
        self._compressed: list[_Compressed] = []
        self._sent: set[int] = set()  # indices of `_compressed`
        self._has_sent = False
        self._has_heard = False  # whether it has called `neighbours`
        self._memory: Any = None  # the compressor's, until the round's first `compress` has used it
        self._has_used_memory = False

    @overload
    def mix(self, v: Tensor, /) -> Tensor: ...
    @overload
    def mix(self, v: Tensor, w: Tensor, /, *others: Tensor) -> tuple[Tensor, ...]: ...
    def mix(self, v: Tensor, /, *others: Tensor) -> Tensor | tuple[Tensor, ...]:
        """Return Σ_j W_ij v_j, over the worker and its neighbours. Several tensors travel as one message, and give a tuple."""
        results = self._on_rows(self._mix, v, *others)
        return results if others else results[0]

    def neighbours(self, v: Tensor) -> Tensor:
        """Send v to all neighbours, and return their v, with the shape (K, …).

        Empty slots hold 0. So sum with `edges` or `weights`, as in `run.edges @ (run.neighbours(x) - x)`.
        """
        self._has_heard = True
        return self._on_rows(self._gather, v)

    def exchange(self, v: Tensor) -> Tensor:
        """Send slot j of v (K, …) to neighbour j, and return what each neighbour has sent. The graph must be undirected."""
        return self._on_rows(self._exchange, v)

    def average(self, v: Tensor) -> Tensor:
        """Return the mean of v over all workers that are present, by a ring all-reduce."""
        return self._on_rows(self._average, v)

    def compress(self, v: Tensor) -> Tensor:
        """Return C(v) in the shape of v, where C is the method's option `compressor`.

        Declare it as in `compressor: gossip.Compressor = gossip.TopK(0.1)`.
        If this very tensor goes to `mix` or `neighbours` in this round, the message has the compressed size. Any tensor that is
        computed from it travels whole.
        """
        return self._on_rows(self._compress, v)

    def coin(self, p: float) -> bool:
        """Return true with the probability p. All workers share each toss, without a message, so they may branch on it."""
        if not is_number(p):
            raise TypeError(
                f"{self._name} gives run.coin a {type(p).__name__}, but it needs one number for all workers. For a toss of each "
                "worker, use run.rand_like(p) < p."
            )
        return self._on_rows(lambda: bool(rng.uniform(self._net.keys(shared=True)[:1], 1) < p))

    def _make_keys(self) -> Tensor:
        return self._net.keys()

    def _copy_as_floats(self, v: Tensor) -> Tensor:
        return v.clone() if v.is_floating_point() else v.to(self._state.x.dtype)

    def _mix(self, *values: Tensor) -> tuple[Tensor, ...]:
        results = tuple(map(self._copy_as_floats, values))
        parts = [self._encode(v) for v in values]
        if any(parts):
            self._net.send(*(payload or v for payload, v in zip(parts, results)))
            self._net.receive(*(v.view(len(v), -1) if payload else v for payload, v in zip(parts, results)))
        else:
            self._net.mix(*results)
        return results

    def _gather(self, v: Tensor) -> Tensor:
        self._net.send(self._encode(v) or v)
        (received,) = self._net.receive_each()
        return received.to(v.dtype, copy=True).view(*received.shape[:2], *v.shape[1:])

    def _exchange(self, v: Tensor) -> Tensor:
        self._check_exchange(v)
        self._has_sent = True
        self._net.send_each(v)
        return self._net.receive_each()[0].clone()

    def _check_exchange(self, v: Tensor) -> None:
        if self._net.plan.directed:
            raise Incompatible(
                f"{self._name} calls run.exchange, which needs an undirected graph. Use run.neighbours or run.mix."
            )
        self._check_shape("exchange", v.shape[1:], (self._net.neighbours.shape[1], *v.shape[2:]))

    def _average(self, v: Tensor) -> Tensor:
        self._has_sent = True
        result = self._copy_as_floats(v)
        self._net.average(result.view(len(v), -1))
        return result

    def _get_compressor(self) -> Any:
        if (compressor := self._method.get_compressor()) is None:
            raise TypeError(
                f"{self._name} calls run.compress, which needs an option such as "
                "`compressor: gossip.Compressor = gossip.TopK(0.1)`."
            )
        return compressor

    def _compress(self, v: Tensor) -> Tensor:
        compressor = self._get_compressor()
        flat = v.view(len(v), -1)
        if self._memory is not None:
            if self._has_used_memory or flat.shape != self._state.x.shape:
                raise Incompatible(
                    f"{type(compressor).__name__} remembers its earlier messages, so {self._name} can give it only one vector "
                    "of the model's size in each round. Use a compressor without memory, such as TopK or Sign."
                )
            self._has_used_memory = True
        payload = compress(compressor, flat, self._net.keys(), self._memory)
        rows = payload.dense().to(v.dtype, copy=True).view(v.shape)
        self._compressed.append(_Compressed(rows, tensor_versions((rows,)), payload))
        return rows

    def _encode(self, v: Tensor) -> Payload | None:
        """Note that v is sent. Return its payload if it is an unchanged result of `compress`."""
        self._has_sent = True
        for index, (rows, versions, payload) in enumerate(self._compressed):
            if v is rows and versions == tensor_versions((v,)):
                if v.is_inference() and not torch.equal(v.view(len(v), -1), payload.dense()):  # it has no version
                    return None
                self._sent.add(index)
                return payload
        return None

    def _finish(self) -> None:
        name = self._name
        if self._has_sent and len(self._sent) < len(self._compressed) and not lossless(self._method.get_compressor()):
            text = (
                f"{name} does not send a result of run.compress, so its messages count with their full size. Give that very "
                "tensor to run.mix or run.neighbours. For CHOCO-SGD, keep a running sum of run.mix(q)."
            )
            self._warn(Caveat(text, "a compressed tensor was not sent, so the bytes are those of whole tensors"))
        if self._sent and not self._net.schedule.static:
            self._warn(
                f"{name} sends compressed tensors on a graph that changes or loses messages. That is right if it uses them only "
                "in their round. A running sum or a copy of them no longer matches what the neighbours hold."
            )
        if self._has_heard and not self._usage.reads_slots and (self._net.neighbours < 0).any():
            self._warn(
                f"{name} reads run.neighbours, but neither run.edges nor run.weights, and some workers have empty slots. That is "
                "right only if their zeros do no harm, as in a plain sum. Otherwise write run.edges @ (run.neighbours(x) - x)."
            )


class _DryRound(Round):
    """Lets `start` show the shapes of its variables. Each message comes back to its sender, without the network."""

    def _mix(self, *values: Tensor) -> tuple[Tensor, ...]:
        return tuple(map(self._copy_as_floats, values))

    def _gather(self, v: Tensor) -> Tensor:
        return v[:, None].expand(*self._net.neighbours.shape, *v.shape[1:]).clone()

    def _exchange(self, v: Tensor) -> Tensor:
        self._check_exchange(v)
        return v.clone()

    def _average(self, v: Tensor) -> Tensor:
        return self._copy_as_floats(v)

    def _compress(self, v: Tensor) -> Tensor:
        self._get_compressor()
        return v.clone()
