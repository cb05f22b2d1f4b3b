"""`Round`: the argument `run` of a `Method`'s formulas where the workers can communicate."""

from collections.abc import Sequence
from typing import Any, NamedTuple, overload

import torch
from torch import Tensor

from gossip import rng
from gossip.algorithm import Algorithm
from gossip.compress.compressor import compress, lossless
from gossip.devices import upload
from gossip.method._rows import is_number
from gossip.method._stacks import join_slots, watch_stacks
from gossip.method.run import Step, _Batch
from gossip.method_hooks import MISSED
from gossip.network.codec import tensor_versions
from gossip.network.masked import Masked
from gossip.network.network import Network
from gossip.network.payload import Payload
from gossip.network.staging import blame_slots
from gossip.utils.caveat import Caveat
from graphs import Incompatible
from graphs.numbers import whole


class _Compressed(NamedTuple):
    """A result of `compress`, or a stack of results: its rows, their version at that time, and the indices of its payloads."""

    rows: Tensor
    versions: tuple[int, ...]
    indices: tuple[int, ...]


class Round(Step):
    """What one worker of a `Method` can do in a round: all that a `Step` can, and communicate.

    Each call of `mix`, `neighbours`, `exchange` or `average` is one exchange, whose bytes and time are counted for every worker.
    All exchanges of a round use that round's mixing matrix W.

    To send only sometimes, or only to some neighbours, give the call a mask `to=` of truth values. What is not sent counts as no
    bytes and no message, and arrives as 0. All workers still make the call, and wait one latency for their neighbours. A tensor
    that is merely multiplied by 0 costs its full size. A mask times a Python number is float32, so in float64 write
    `awake * (run.lr * g)` in place of `awake * run.lr * g`.

    >>> import gossip, graphs
    >>> class Laplacian(gossip.Method):
    ...     def round(self, s, run: gossip.Round):
    ...         s.x = s.x + 0.25 * run.edges @ (run.neighbours(s.x) - s.x)
    >>> x0 = torch.tensor([[0.0], [4.0], [8.0]])
    >>> *_, last = gossip.simulate(lambda x, workers, step: x, Laplacian(), graphs.path(3), 1, x0=x0)
    >>> last.x.flatten().tolist(), last.bits
    ([1.0, 4.0, 7.0], 128)

    In randomized gossip, one worker wakes and averages with a random neighbour, which takes two messages:

    >>> class Pairwise(gossip.Method):
    ...     def round(self, s, run):
    ...         score = run.edges + run.rand_like(run.edges)
    ...         call = (run.i == run.pick(run.n)) & (score == score.max())
    ...         calls, called = run.neighbours(s.x, to=call)
    ...         answers, answered = run.neighbours(s.x, to=called > 0)
    ...         s.x = s.x + (called @ (calls - s.x) + answered @ (answers - s.x)) / 2
    >>> *_, last = gossip.simulate(lambda x, workers, step: x, Pairwise(), graphs.path(3), 1, x0=x0)
    >>> float(last.x.mean()), last.messages, last.bits
    (4.0, 2, 64)
    """

    _attribute_hints = {"^neighbors$": "Write run.neighbours."}
    _default_hint = f"{Step._default_hint} It also has mix, neighbours, exchange, average, compress, coin and pick."

    def __init__(self, method: Any, state: Any, batch: _Batch, net: Network) -> None:
        super().__init__(method, state, batch, net)
        self._payloads: list[Payload] = []
        self._compressed: list[_Compressed] = []
        self._stacks: list[_Compressed] = []
        self._sent: set[int] = set()  # indices of `_payloads`
        self._unconfirmed: list[Tensor] = []  # the results of a masked `mix` without `partial`
        self._has_sent = False
        self._has_heard = False  # whether it has called `neighbours`
        self._memory: Any = None  # the compressor's, until the round's first `compress` has used it
        self._has_used_memory = False

    @overload
    def mix(self, v: Tensor, /, *, to: Tensor | bool | None = None, partial: bool = False) -> Tensor: ...
    @overload
    def mix(
        self, v: Tensor, w: Tensor, /, *others: Tensor, to: Tensor | bool | None = None, partial: bool = False
    ) -> tuple[Tensor, ...]: ...
    def mix(
        self, v: Tensor, /, *others: Tensor, to: Tensor | bool | None = None, partial: bool = False
    ) -> Tensor | tuple[Tensor, ...]:
        """Return Σ_j W_ij v_j, over the worker and its neighbours. Several tensors travel as one message, and give a tuple.

        `to` is one truth value: whether this worker sends. The result is that of `run.mix(to * v)`, so a silent worker's term is
        missing, also from its own sum, and the weights no longer add up to 1. That suits differences and masses:

        - event-triggered CHOCO-SGD: `q = run.compress(s.x - s.copy)`, `s.copy += fires * q`, `s.sum += run.mix(q, to=fires)`;
        - push-sum: `s.u = s.u - awake * s.u + run.mix(s.u, to=awake)`.

        It does not suit models: `s.x = run.mix(s.x, to=awake) - …` shrinks them. Average those with `neighbours`. So a
        call that sends `s.x` without a number as its weight, or whose result becomes `s.x`, is refused, unless `partial=True`
        confirms that you mean this sum.
        """
        if to is None:
            results = self._on_rows(self._mix, v, *others)
        else:
            results = self._on_rows(self._mix_some, to, v, *others)
            if not partial and to is not True:
                has_weight = any(result.ndim == 0 for result in results)
                if not has_weight and any(map(self._workers.is_model, (v, *others))):
                    raise self._blame_partial_sum("calls run.mix(s.x, to=…)")
                self._unconfirmed += results
        return results if others else results[0]

    @overload
    def neighbours(self, v: Tensor) -> Tensor: ...
    @overload
    def neighbours(self, v: Tensor, *, to: Tensor | bool) -> tuple[Tensor, Tensor]: ...
    def neighbours(self, v: Tensor, *, to: Tensor | bool | None = None) -> Tensor | tuple[Tensor, Tensor]:
        """Send v to all neighbours, and return their v, with the shape (K, …).

        Empty slots hold 0. So sum with `edges` or `weights`, as in `run.edges @ (run.neighbours(x) - x)`. Without `to`, the
        result is no pair, and `xs, heard = …` would take the two slots of a ring.

        `to` says whom this worker sends to: one truth value for all neighbours, or on an undirected graph one for each slot (K,).
        The result is then a pair. Its second part, `heard` (K,), is like `edges`, but 1 only where a message has arrived. The
        other slots hold 0:

            xs, heard = run.neighbours(s.x, to=awake)
            s.x = s.x + (run.weights * heard) @ (xs - s.x)

        The sender chooses. To fetch from the slots `wanted`, ask first, which takes one byte for each:

            asked, _ = run.exchange(wanted, to=wanted)
            xs, heard = run.neighbours(s.x, to=asked)
        """
        if to is not None:
            return self._on_rows(self._gather_some, to, v)
        self._has_heard = True
        return self._on_rows(self._gather, v)

    @overload
    def exchange(self, v: Tensor) -> Tensor: ...
    @overload
    def exchange(self, v: Tensor, *, to: Tensor | bool) -> tuple[Tensor, Tensor]: ...
    def exchange(self, v: Tensor, *, to: Tensor | bool | None = None) -> Tensor | tuple[Tensor, Tensor]:
        """Send slot j of v (K, …) to neighbour j, and return what each neighbour has sent. The graph must be undirected.

        To compress each neighbour's message, stack one result of `compress` for each slot. That very stack has their size:

            received = run.exchange(torch.stack([run.compress(row) for row in v]))

        `to` selects the slots that are sent, and makes the result a pair (values, heard), as in `neighbours`.
        """
        if to is not None:
            return self._on_rows(self._exchange_some, to, v)
        return self._on_rows(self._exchange, v)

    def average(self, v: Tensor) -> Tensor:
        """Return the mean of v over all workers that are present, by a ring all-reduce."""
        return self._on_rows(self._average, v)

    def compress(self, v: Tensor) -> Tensor:
        """Return C(v) in the shape of v, where C is the method's option `compressor`.

        Declare it as in `compressor: gossip.Compressor = gossip.TopK(0.1)`.
        If this very tensor goes to `mix` or `neighbours` in this round, the message has the compressed size. So has a
        `torch.stack` of such tensors that goes to `exchange`. Any other tensor that is computed from it travels whole. A
        compressor's memory, such as the count of `WarmUp`, also advances if `to` is false.
        """
        return watch_stacks(self._on_rows(self._compress, v), self._note_stack)

    def coin(self, p: float) -> bool:
        """Return true with the probability p. All workers share each toss, without a message, so they may branch on it."""
        if not is_number(p):
            raise TypeError(
                f"{self._name} gives run.coin a {type(p).__name__}, but it needs one number for all workers. For a toss of each "
                "worker, use run.rand_like(p) < p."
            )
        return self._on_rows(lambda: bool(rng.uniform(self._net.keys(shared=True)[:1], 1) < p))

    def pick(self, n: int) -> int:
        """Return a random integer from 0 to n − 1, which all workers share like a `coin`.

        `run.i == run.pick(run.n)` wakes one worker, or none if the chosen one has failed. As a slot, the result may be an
        empty one. A random neighbour's slot is `(run.edges + run.rand_like(run.edges)).argmax()`.
        """
        if isinstance(n, Tensor):
            raise TypeError(
                f"{self._name} gives run.pick a tensor, but it needs one number for all workers. For a random slot of each "
                "worker, use (run.edges + run.rand_like(run.edges)).argmax()."
            )
        n = whole("The n of run.pick", n, 1)
        return self._on_rows(lambda: int(rng.integers(self._net.keys(shared=True)[:1], 1, n)))

    def _make_keys(self, shared: bool) -> Tensor:
        if self._method.steps_locally and self._is_first and not self._state.steps[0] % MISSED:
            return super()._make_keys(shared)  # `start` is late, as the worker has skipped the whole round
        return self._net.keys(shared)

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
        self._net.send_each(self._encode(v, by_slot=True) or v)
        return self._net.receive_each()[0].to(v.dtype, copy=True).view(v.shape)

    def _check_mask(self, operation: str, to: Tensor) -> None:
        if to.dtype != torch.bool:
            raise TypeError(
                f"{self._name} gives run.{operation} numbers as to=, but it needs truth values, such as run.i == 0 or mask > 0."
            )
        if to.ndim == 1:
            return
        if operation == "mix":
            raise TypeError(
                f"{self._name} gives run.mix the shape {tuple(to.shape[1:])} as to=, but it needs one truth value. To choose "
                "among the neighbours, write vs, heard = run.neighbours(v, to=mask), and sum them as run.weights @ vs."
            )
        if to.shape != self._net.neighbours.shape:
            raise TypeError(
                f"{self._name} gives run.{operation} the shape {tuple(to.shape[1:])} as to=, but it needs one truth value, or "
                f"one for each slot, in the shape {tuple(self._net.neighbours.shape[1:])} of run.edges."
            )
        if self._net.plan.directed:
            raise Incompatible(
                f"{self._name} must give run.{operation} one truth value as to= on a directed graph, where the slots hold the "
                "workers that it hears, and not those that it sends to."
            )

    def _mix_some(self, to: Tensor, *values: Tensor) -> tuple[Tensor, ...]:
        self._check_mask("mix", to)
        x = self._state.x
        floats = tuple(v if v.is_floating_point() else v.to(x.dtype) for v in values)
        message = Masked.of(tuple(self._encode(v) or rows for v, rows in zip(values, floats)), to, *floats)
        total = message.dense().clone()
        self._net.send(message)
        self._net.receive(total)
        pieces = total.split([v[0].numel() for v in floats], 1)
        return tuple(piece.to(v.dtype).reshape(v.shape) for piece, v in zip(pieces, floats))

    def _gather_some(self, to: Tensor, v: Tensor) -> tuple[Tensor, Tensor]:
        self._check_mask("neighbours", to)
        return self._deliver(to, self._encode(v) or v, v)

    def _exchange_some(self, to: Tensor, v: Tensor) -> tuple[Tensor, Tensor]:
        self._check_exchange(v)
        self._check_mask("exchange", to)
        slots = v.flatten(0, 1)
        return self._deliver(to.view(len(v), -1).expand(v.shape[:2]), self._encode(v, by_slot=True) or slots, slots)

    def _deliver(self, to: Tensor, part: Tensor | Payload, rows: Tensor) -> tuple[Tensor, Tensor]:
        """Send `part`, whose values are `rows`, where `to` (m,) or (m, K) says so. Return the slots (m, K, …), and `heard`."""
        self._usage.reads_slots = True
        shape = *self._net.neighbours.shape, *rows.shape[1:]
        if not shape[1]:  # nobody has a neighbour
            return rows.new_zeros(shape), self._state.x.new_zeros(shape[:2])
        if to.ndim == 1:
            self._net.send(to, Masked.of((part,), to, rows))
        else:
            to = to & upload(self._net.neighbours >= 0, to.device)
            self._net.send_each(to, Masked.of((part,), to, rows))
        heard, received = self._net.receive_each()
        return received.clone().view(shape), heard.to(self._state.x.dtype)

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
        self._compressed.append(_Compressed(rows, tensor_versions((rows,)), (len(self._payloads),)))
        self._payloads.append(payload)
        return rows

    def _note_stack(self, stack: Tensor, pieces: Sequence[Tensor]) -> None:
        def note(rows: Tensor, *slots: Tensor) -> None:
            found = [self._find_payloads(slot, self._compressed) for slot in slots]
            if all(found) and all(slot.dtype == rows.dtype for slot in slots):
                self._stacks.append(_Compressed(rows, tensor_versions((rows,)), sum(found, ())))

        if self._workers.is_in_formulas:
            self._workers.on_rows(note, stack, *pieces)

    def _find_payloads(self, v: Tensor, among: list[_Compressed]) -> tuple[int, ...]:
        """Return the indices of the payloads that v was decoded from, or none if it has changed since."""
        for rows, versions, indices in among:
            if v is rows and versions == tensor_versions((v,)):
                if v.is_inference():  # it has no version
                    decoded = torch.stack([self._payloads[index].dense() for index in indices], 1)
                    return indices if torch.equal(v.view(decoded.shape), decoded) else ()
                return indices
        return ()

    def _encode(self, v: Tensor, by_slot: bool = False) -> Payload | None:
        """Note that v is sent. Return its payload if it is an unchanged result of `compress`, or `by_slot` a stack of such."""
        self._has_sent = True
        indices = self._find_payloads(v, self._stacks if by_slot else self._compressed)
        if not indices:
            return None
        self._sent.update(indices)
        payloads = [self._payloads[index] for index in indices]
        return join_slots(payloads) if by_slot else payloads[0]

    def _explain(self, error: RuntimeError) -> None:
        if self._has_heard or self._usage.reads_slots:
            blame_slots(error, (*self._net.neighbours.shape, self._state.x.shape[1]), self._state.x.dtype)

    def _blame_partial_sum(self, fact: str) -> TypeError:
        return TypeError(
            f"{self._name} {fact}. Silent workers count as 0 in that sum, so the models shrink. Write xs, heard = "
            "run.neighbours(s.x, to=…), and s.x = s.x + (run.weights * heard) @ (xs - s.x). If your formula makes up for the "
            "missing terms, give run.mix partial=True."
        )

    def _finish(self) -> None:
        super()._finish()
        name = self._name
        if any(map(self._workers.is_model, self._unconfirmed)):
            raise self._blame_partial_sum("stores run.mix(…, to=…) in s.x")
        if self._has_sent and len(self._sent) < len(self._payloads) and not lossless(self._method.get_compressor()):
            text = (
                f"{name} does not send a result of run.compress, so its messages count with their full size. Give that very "
                "tensor to run.mix or run.neighbours, or torch.stack([run.compress(row) for row in v]) to run.exchange. For "
                "CHOCO-SGD, keep a running sum of run.mix(q)."
            )
            self._warn(Caveat(text, "a compressed tensor was not sent, so the bytes are those of whole tensors"))
        if self._sent and not self._net.schedule.static and not _accepts_changing_graphs(self._method):
            self._warn(
                f"{name} sends compressed tensors on a graph that changes or loses messages. That is right if it uses them only "
                "in their round. A running sum or a copy of them no longer matches what the neighbours hold. To say which holds, "
                'give the class its own flag requires, without or with "static".'
            )
        if self._has_heard and not self._usage.reads_slots and (self._net.neighbours < 0).any():
            self._warn(
                f"{name} reads run.neighbours, but neither run.edges nor run.weights, and some workers have empty slots. That is "
                "right only if their zeros do no harm, as in a plain sum. Otherwise write run.edges @ (run.neighbours(x) - x)."
            )


def _accepts_changing_graphs(method: Algorithm) -> bool:
    """Return whether the method declares its own `requires`, without "static"."""
    owner = next(cls for cls in type(method).__mro__ if "requires" in vars(cls))
    return owner is not Algorithm and "static" not in method.requires


class _DryRound(Round):
    """Lets `start` show the shapes of its variables. Each message comes back to its sender, without the network."""

    def _mix(self, *values: Tensor) -> tuple[Tensor, ...]:
        return tuple(map(self._copy_as_floats, values))

    def _gather(self, v: Tensor) -> Tensor:
        return v[:, None].expand(*self._net.neighbours.shape, *v.shape[1:]).clone()

    def _exchange(self, v: Tensor) -> Tensor:
        self._check_exchange(v)
        return v.clone()

    def _mix_some(self, to: Tensor, *values: Tensor) -> tuple[Tensor, ...]:
        self._check_mask("mix", to)
        return self._mix(*values)

    def _deliver(self, to: Tensor, part: Tensor | Payload, rows: Tensor) -> tuple[Tensor, Tensor]:
        heard = (self._net.neighbours >= 0).to(self._state.x)
        return rows.new_ones(*heard.shape, *rows.shape[1:]), heard

    def _average(self, v: Tensor) -> Tensor:
        return self._copy_as_floats(v)

    def _compress(self, v: Tensor) -> Tensor:
        self._get_compressor()
        return v.clone()
