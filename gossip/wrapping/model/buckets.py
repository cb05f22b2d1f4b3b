"""Buckets by layer: the exchange of the last layers starts while the backward pass still works on the first ones."""

import weakref
from collections.abc import Iterable
from functools import partial
from typing import Any

import torch
from torch import Tensor

from gossip.algorithm import Algorithm, Gradient, State
from gossip.clocks.idle import refuse_idle_workers
from gossip.clocks.kept_gradient import protect_gradient
from gossip.devices import host_as_default
from gossip.network.block import full_precision
from gossip.network.network import Network
from gossip.network.payload import naming
from gossip.state import tree
from gossip.state.optimizer import RowOptimizer
from gossip.wrapping.model.gradient import LoopGradient
from gossip.wrapping.model.model_rounds import ModelRounds
from gossip.wrapping.model.model_row import ModelRow, RowSlice
from gossip.wrapping.model.parameters import is_sharded, is_torch_optimizer, numeric_options
from gossip.wrapping.model.writes import apply_write, distance, sketch
from graphs import Incompatible, static

_ALL_BUCKETS: "weakref.WeakSet[Buckets]" = weakref.WeakSet()


def release_buckets(params: Iterable[Tensor]) -> None:
    """Stop the buckets of earlier optimizers, which may still exist, from stepping and sending `params`."""
    ids = {id(p) for p in params}
    for buckets in _ALL_BUCKETS:
        if not ids.isdisjoint(buckets.bucket_of):
            buckets.released = True


class Buckets:
    """Groups of consecutive parameters, of about equal size. Each is stepped and sent when its gradients are complete.

    The last parameters come first, as in the backward pass, in the same order at every rank. The result is the same as without
    buckets: the algorithm's maps are called on the columns of each bucket, see `refuse_whole_rows`.

    Args:
        algorithm: an algorithm whose exchange is x ← W x.
        net: the network of the whole row; each bucket gets a similar one, with the same meter.
        state: the algorithm's state for the whole row.
        row: the model's parameters and their optimizer.
        count: the number of buckets, at least 2.
        integrity: whether their messages have checksums.
    """

    def __init__(
        self, algorithm: Algorithm, net: Network, state: State, row: ModelRow, count: int, integrity: bool = False
    ) -> None:
        if any(map(is_sharded, row.params)):
            raise ValueError(
                f"buckets={count} cannot be used with sharded parameters. Their gradients are reduced after the backward "
                "pass, in which buckets are sent. Leave buckets out."
            )
        self.algorithm = algorithm
        self.row = row
        self.enabled = True
        self.released = False  # whether a later optimizer has taken over the parameters
        self._whole_state = state
        self._whole_net = net
        self.parts = [RowSlice(row, *slices) for slices in _split_into_buckets([p.numel() for p in row.params], count)]
        self._copies: list[tuple[Tensor, Tensor]] = []  # (leaf of another shape than the row, a bucket's copy)
        self.states = [tree.map_nodes(partial(self._slice_node, part), state) for part in self.parts]
        self.nets = [
            Network(net.schedule, net.placement, net.transport, net.seed, integrity=integrity) for _ in self.parts
        ]
        for bucket_net in self.nets:
            bucket_net.meter = net.meter
            bucket_net.channel = net.channel
            bucket_net.begin(net.round)
        self.bucket_of = {id(p): b for b, part in enumerate(self.parts) for p in part.params}
        self._complete: list[set[int]] = [set() for _ in self.parts]
        # For each parameter stepped in this round: its gradient, and sketches of its new weights and of that gradient.
        self._used: dict[Tensor, tuple[Tensor | None, list[Tensor]]] = {}
        self._options: dict[str, str] = {}
        self._stepped = 0  # the number of buckets stepped in this round
        self._sent = 0
        self.next_step = 1  # the local step that the next backward pass is for
        self.local_steps = 1  # buckets are for the last step of each round
        _ALL_BUCKETS.add(self)
        ref = weakref.ref(self)
        for p in row.params:
            p.register_post_accumulate_grad_hook(partial(_gradient_hook, ref))

    def _slice_node(self, part: RowSlice, _: str, node: Tensor | RowOptimizer) -> Any:
        """Return the part of `node`, a tensor or optimizer of the whole state, that belongs to the bucket `part`."""
        if node is self.row:
            return part
        if isinstance(node, RowOptimizer):
            raise Incompatible(
                f"buckets cannot be used with {type(self.algorithm).__name__}, whose state has an optimizer besides the user's. "
                "Buckets can only step the user's optimizer. Leave buckets out."
            )
        if node.shape == self.row.x.shape:
            return node[:, part.columns]
        self._copies.append((node, node.clone()))
        return self._copies[-1][1]

    @property
    def started(self) -> bool:
        """Whether the backward pass has stepped some buckets of this round."""
        return self._stepped > 0

    @property
    def due(self) -> bool:
        """Whether the next local step is taken in buckets."""
        return self.enabled and self.next_step % self.local_steps == 0

    def begin(self, round: int) -> None:
        """Set the round whose W the next exchange uses."""
        for net in self.nets:
            net.begin(round)

    @host_as_default()
    @torch.no_grad()
    def on_gradient(self, p: Tensor) -> None:
        """Record that the parameter `p` has its gradient, then step and send the next buckets that are complete."""
        if not self.due or self.released:
            return
        b = self.bucket_of[id(p)]
        if b < self._stepped:
            raise RuntimeError(
                "There was a second backward pass before step(). With buckets, the first one has stepped already. Accumulate "
                "gradients without buckets, or inside no_sync(). If there was only one, a block that is applied twice under "
                "activation checkpointing has made its own: call checkpoint(…, use_reentrant=False)."
            )
        self._complete[b].add(id(p))
        while self._stepped < len(self.parts) and self._has_all_gradients(self._stepped):
            self._step_and_send_next()

    def _has_all_gradients(self, b: int) -> bool:
        return len(self._complete[b]) == len(self.parts[b].params)

    def _step_and_send_next(self) -> None:
        self._update_copies()
        b = self._stepped
        if b == 0:
            write = self.row.weights.accept_writes()
            if write is not None:
                self.row.warn_once(apply_write(self.algorithm, self._whole_state, write))
            self._options = numeric_options(self.row.optimizer)
        part = self.parts[b]
        grad = protect_gradient(self.algorithm, LoopGradient(part, self.algorithm))
        self.states[b] = self.algorithm.compute(self.states[b], grad)
        self._stepped += 1
        self._send_next()
        self._used |= {p: (p.grad, _sketch_with_gradient(p)) for p in part.params}

    def _update_copies(self) -> None:
        """At the start of a round, update the buckets' copies from the whole state."""
        if self._stepped == 0 and self._sent == 0:
            for leaf, bucket_copy in self._copies:
                bucket_copy.copy_(leaf)

    @full_precision()
    def _send_next(self) -> None:
        net = self.nets[self._sent]
        with naming(net.workers, lambda: f" at local step {self.next_step}{self.row.describe_nonfinite(self.row.x)}"):
            self.algorithm.send(self.states[self._sent], net)
        self._sent += 1

    def step(self) -> None:
        """Step and send the buckets left after the backward pass: the first that lacks a gradient, and all that follow it."""
        if change := self._describe_change():
            raise RuntimeError(
                f"{change} was changed after the backward pass. With buckets, the step was taken during that pass. Make the "
                "change before backward(), or leave buckets out (gradient clipping, GradScaler)."
            )
        while self._stepped < len(self.parts):
            self._step_and_send_next()

    def _describe_change(self) -> str:
        """Name the option, weight or gradient that has changed since the buckets used it, or return an empty string."""
        if not self._used:
            return ""
        for name, value in numeric_options(self.row.optimizer).items():
            if value != self._options.get(name, value):
                return f"The {name}"
        compared: list[tuple[str, Tensor]] = []
        for p, (grad, sketches) in self._used.items():
            names = [f"The {what} of a parameter of shape {tuple(p.shape)}" for what in ("value", "gradient")]
            if p.grad is not grad:
                return names[1]
            compared += [
                (name, distance(new, old)) for name, new, old in zip(names, _sketch_with_gradient(p), sketches)
            ]
        distances = torch.stack([change for _, change in compared]).tolist()  # one wait for a device
        for (name, _), change in zip(compared, distances):
            if change:
                return name
        return ""

    def exchange(self, next_round: int) -> None:
        """Send the remaining buckets, and receive all. Then begin `next_round`."""
        self._update_copies()
        while self._sent < len(self.parts):
            self._send_next()
        with full_precision():
            self.states = [self.algorithm.receive(state, net) for state, net in zip(self.states, self.nets)]
        for leaf, bucket_copy in self._copies:
            leaf.copy_(bucket_copy)
        # `Rounds` reads these flags from the network of the whole row, which carries none of the buckets' messages.
        self._whole_net.used_graph = any(net.used_graph for net in self.nets)
        self._whole_net.used_own_links = any(net.used_own_links for net in self.nets)
        self.begin(next_round)
        self._stepped = 0
        self._sent = 0
        self._used.clear()
        for complete in self._complete:
            complete.clear()


class BucketRounds(ModelRounds):
    """Rounds that step and exchange in buckets, the first of them during the backward pass.

    Args:
        row, count, integrity: see `Buckets`.
    """

    def __init__(
        self,
        algorithm: Algorithm,
        net: Network,
        state: State,
        *,
        row: ModelRow,
        count: int,
        integrity: bool,
        **options: Any,
    ) -> None:
        super().__init__(algorithm, net, state, row=row, **options)
        self.buckets = Buckets(algorithm, net, state, row, count, integrity)
        self.buckets.local_steps = self.local_steps

    @property
    def apart(self) -> bool:  # type: ignore[override]
        """Whether buckets are stepped and sent in the backward pass."""
        return self.buckets.enabled

    @apart.setter
    def apart(self, value: bool) -> None:
        self.buckets.enabled = value

    def compute(self, grad: Gradient | None, counts: bool = True) -> None:
        """Step the remaining buckets. If no exchange is due or the step is skipped, take an ordinary step instead."""
        if grad is None or not self.buckets.due:
            super().compute(grad, counts)
        else:
            self.buckets.step()
            self.steps += counts
            self.unmixed += 1
        self.buckets.next_step = self.steps + 1

    def _communicate_in_round(self, round: int) -> None:
        """Send the remaining buckets, and receive all."""
        self.buckets.exchange(self.rounds)
        with naming(self.net.workers, self._describe_position):
            self._accept_exchange(self.state)
        self.unmixed = 0


def _gradient_hook(ref: weakref.ref, p: Tensor) -> None:
    """Tell the buckets, if they still exist, that a parameter has its gradient. Torch requires the hook to return None."""
    if (buckets := ref()) is not None:
        buckets.on_gradient(p)


def _sketch_with_gradient(p: Tensor) -> list[Tensor]:
    return [sketch(tensor) for tensor in (p, p.grad) if tensor is not None]


def _split_into_buckets(sizes: list[int], count: int) -> list[tuple[slice, slice]]:
    """Return the slices (parameters, columns of the row) of each bucket, from the last parameter to the first.

    >>> _split_into_buckets([10, 10, 60, 5, 15], 2)
    [(slice(2, 5, None), slice(20, 100, None)), (slice(0, 2, None), slice(0, 20, None))]
    """
    buckets = []
    last = len(sizes)
    start = stop = sum(sizes)
    for i in reversed(range(len(sizes))):
        start -= sizes[i]
        if stop - start >= sum(sizes) / count or i == 0:
            buckets.append((slice(i, last), slice(start, stop)))
            stop = start
            last = i
    return buckets


def refuse_stepping_in_parts(optimizer: torch.optim.Optimizer) -> None:
    """Raise `Incompatible` unless the optimizer is known to give the same result if it is stepped once for each bucket."""
    if not is_torch_optimizer(optimizer):
        raise Incompatible(
            f"With buckets, {type(optimizer).__name__}.step() is called once for each bucket, which changes the result if it "
            "counts its calls or uses a norm over all parameters. Set buckets=1, or pass force=True if it does neither."
        )


def refuse_whole_rows(algorithm: Algorithm) -> None:
    """Raise `Incompatible` if the algorithm cannot run in buckets, as when some columns' result depends on other columns.

    A trial of two rounds detects that dependence.

    >>> import gossip
    >>> refuse_whole_rows(gossip.GradientTracking())
    >>> refuse_whole_rows(gossip.Decor(clip=1.0, sigma=0.1))  # doctest: +ELLIPSIS
    Traceback (most recent call last):
    graphs.properties.Incompatible: buckets cannot be used with Decor. ...
    """
    refuse_idle_workers(algorithm, "buckets", "Set buckets=1")
    mixes_once = algorithm.mixes and algorithm.get_gossip_steps() == 1 and not algorithm.reevaluates
    if not (mixes_once and _treats_columns_separately(algorithm)):
        raise Incompatible(
            f"buckets cannot be used with {type(algorithm).__name__}. They need an exchange that is x ← W x once, and a "
            "local step that treats each element separately. Leave buckets out, or use DPSGD, SGP or GradientTracking."
        )


def _treats_columns_separately(algorithm: Algorithm) -> bool:
    """Return whether two rounds on four columns give the same result as separate runs on the first two and the last two."""
    x = torch.linspace(1, 2, 8, dtype=torch.float64).view(2, 4)
    models = []
    for columns in (slice(0, 4), slice(0, 2), slice(2, 4)):
        net = Network(static(torch.full((2, 2), 0.5, dtype=torch.float64)))
        state = algorithm.init(x[:, columns].clone(), net)
        for k in range(2):
            net.begin(k)
            state = algorithm.compute(state, lambda z: z.square())
            state = algorithm.communicate(state, net)
        models.append(algorithm.params(state))
    # The tolerance allows for rounding, as a processor may add four columns in another order than two.
    return torch.allclose(models[0], torch.cat(models[1:], 1), rtol=1e-12, atol=0)
