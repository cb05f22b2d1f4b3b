"""The result of `wrap(…)` under the lockstep clock: a torch optimizer whose step also exchanges with the neighbours."""

import contextlib
import os
import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any, cast

import torch
from torch import Tensor, nn

from gossip.algorithm import Algorithm
from gossip.algorithms.allreduce import AllReduce
from gossip.checkpoint.lazy import mapped
from gossip.checkpoint.migrations import resend
from gossip.checkpoint.state import WorkerState
from gossip.devices import host_as_default
from gossip.membership.group import View
from gossip.membership.lockstep import LockstepMember
from gossip.network.network import Network
from gossip.network.placement import Placement
from gossip.network.skipping import SkippingNetwork, network
from gossip.network.transports.transport import Transport
from gossip.network.verify import verify
from gossip.state import tree
from gossip.state.buffers import MixedBuffers, mixable, renew
from gossip.step_size.search import prepare
from gossip.wrapping.base import RunFacts, WrappedOptimizer
from gossip.wrapping.buckets import BucketRounds
from gossip.wrapping.following import follow
from gossip.wrapping.gradient import LoopGradient
from gossip.wrapping.measured import report, traced
from gossip.wrapping.resting import ModelRounds
from gossip.wrapping.row_checks import local
from gossip.wrapping.worker import WrappedWorker
from gossip.wrapping.writes import Write
from graphs import Incompatible, Schedule, static


class GossipOptimizer(WrappedOptimizer):
    """What `wrap` returns: a torch optimizer whose `step` also gossips.

    LR schedulers, `state_dict`, gradient clipping and accumulation, GradScaler and autocast work as usual. When a GradScaler
    finds an overflow at one worker, this worker skips its local update, but not the exchange. `Rounds` defines the order of a
    round, as in every other engine.

    `step`, `join`, `average_model`, `consensus_distance`, `trace` and `finish` are collective: every rank must call them equally
    often. If one does not, the others wait until the timeout and raise an error.

    Attributes:
        run: the `Rounds` of this worker's row.
        skipped: the number of local updates that were skipped because of an overflow.
    """

    clock = "lockstep"

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        algorithm: Algorithm,
        schedule: Schedule,
        *,
        transport: Transport,
        local_steps: int = 1,
        overlap: bool | int = False,
        interval: float = 0.0,
        buckets: int = 1,
        model: nn.Module | None = None,
        mix_buffers: bool = False,
        seed: int = 0,
        broadcast: bool = True,
        on_loss: str = "stop",
        nonfinite: str = "stop",
        integrity: bool = False,
    ) -> None:
        super().__init__(optimizer, model, transport)
        self.skipped, self._counts, self._joining = 0, True, False
        self._interval, self._last_exchange = interval, time.perf_counter()
        options = {
            "local_steps": local_steps,
            "overlap": overlap,
            "buckets": buckets,
            "buffers mixed": mix_buffers,
            "seed": seed,
            "nonfinite": nonfinite,
            "integrity": integrity,
            "schedule": schedule.digest,
            "on_loss": on_loss,
        }
        facts = self._agree(algorithm, options, broadcast)
        row, self._unprepared, self._broadcasts = self.row, algorithm, broadcast
        algorithm = prepare(algorithm, schedule, row.layout.d, row.layout, named=row.named_layout)
        placement = Placement.even(schedule.n, transport.size, transport.rank)
        verify(schedule, placement.blocks, plans=64)
        connect = partial(_connect, network(nonfinite, algorithm), seed, integrity, bool(overlap))
        if self._elastic:  # alone, until it has entered the run
            net = Network(static(torch.ones(1, 1)), seed=seed)
        else:
            net = connect(View(0, self.members, schedule, transport))
            net.channel = transport.agreements - 1
        state = row.state_of(algorithm, net)
        if type(algorithm) is AllReduce and on_loss == "stop":
            # It averages in the buffer into which the gradients are gathered, which saves two copies in each step. A run
            # that outlives a failed all-reduce cannot, as that may still write to its buffer.
            state = state._replace(g=row.g)
        made = partial(BucketRounds, count=buckets, integrity=integrity) if buckets > 1 else ModelRounds
        self.run: ModelRounds = made(
            algorithm, net, state, row=row, local_steps=local_steps, overlap=overlap, where=row.not_finite
        )
        row.show(self.run.models)
        row.refresh()
        self._buffers = MixedBuffers(model) if mix_buffers and model is not None and mixable(model) else None
        self._member: LockstepMember | None = None
        if on_loss == "continue":
            worker = WrappedWorker(self)
            self._member = LockstepMember(worker, self.worker, self.run, schedule, transport, connect)
            worker.join(self._member, facts, broadcast)

    @property
    def net(self) -> Network:
        """The network of the present members, whose `meter` counts the sent messages."""
        return self.run.net

    @property
    def algorithm(self) -> Algorithm:
        """The algorithm, with its γ."""
        return self.run.algorithm

    @property
    def gossip(self) -> Any:
        """The algorithm's state: one row."""
        return self.run.state

    @property
    def steps(self) -> int:
        """The number of local steps so far."""
        return self.run.steps

    @property
    def local_steps(self) -> int:
        """The number of local steps from one exchange to the next."""
        return self.run.local_steps

    @property
    def overlap(self) -> bool | int:
        """Whether exchanges are in flight during the local steps of a round, or during how many of the last ones."""
        return self.run.overlap

    @property
    def rounds(self) -> int:
        """The number of exchanges so far."""
        return self.run.rounds

    @host_as_default()
    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> Any:  # type: ignore[override]
        """A local step; after `local_steps` of them, or when the `interval` is over, also an exchange.

        Args:
            closure: computes the loss of this step's batch, calls `backward()` and returns the loss. An algorithm that takes
                gradients at other weights than the model's (SAM) needs it, and calls it again at these weights.
        """
        self._refuse_averaged("step()")
        if not self._counts:
            self._refuse_local_step()
        ends_round = self._counts and (self.steps + 1) % self.local_steps == 0
        is_due = ends_round and time.perf_counter() - self._last_exchange >= self._interval
        evaluated = self._begin_step(closure, is_local=self.steps > 0 and not is_due)
        if self._member is not None:
            self._member.before_step()
        counts = self._counts and time.perf_counter() - self._last_exchange >= self._interval
        if ends_round and counts and not is_due:  # the interval has ended during the closure
            self._accept_writes()
        if self._joining and counts:
            self._any_active(1)
        self._refuse_others()
        scale = getattr(self, "grad_scale", None)
        if scale is not None and isinstance(self.run, BucketRounds) and self._counts:
            raise RuntimeError(
                "A GradScaler cannot be used with buckets. They use gradients during the backward pass, before these can be "
                "unscaled. Leave one out."
            )
        self._send(after_step=False)  # first, so that what it does to the row is no request for another gradient
        if self._overflow:
            self.skipped += 1
            self.run.compute(None, counts)
        else:
            self.run.compute(LoopGradient(self.row.whole, self.algorithm, evaluated, scale), counts)
        self._exchange(counts)
        self.row.end_step()
        return None if evaluated is None else evaluated.loss

    def _exchange(self, counts: bool = True) -> None:
        """Exchange if it is due; with overlap, send the next message as soon as it is complete."""
        if counts:
            if self.steps % self.local_steps == 0 and self._attempt(self.run.exchange):
                if self.steps == self.local_steps or self.run.anchors_may_differ:
                    self._attempt(self._unite_anchors)
                self._exchange_buffers()
            self._last_exchange = time.perf_counter()
            self._send(after_step=True)
        self._note_flight()
        self._show()

    def _unite_anchors(self) -> None:
        """After the first exchange, make an algorithm's common model equal at all workers, if it is not.

        Weights that are written before the first step become the start. `Embedding(max_norm=…)` writes other ones at each
        worker, and an average of changes would keep that difference for good. Only an exchange is sure to have all workers.
        The same holds for later exchanges after a write that was found late.
        """
        # Rounding and error feedback apply to changes. An average of whole models removes the difference by itself.
        rounds = getattr(self.algorithm, "message_dtype", None) is not None
        if not (self._broadcasts and self.algorithm.averages_all):
            return
        if not rounds and self.algorithm.unsent(self.run.state) is None:
            return
        for anchor in (getattr(self.run.state, name) for name in self.algorithm.anchors):
            if not self.net.together(anchor):
                common, x = anchor.clone(), self.run.models
                self.net.average(common)
                x.sub_(anchor.to(x.device)).add_(common.to(x.device))
                anchor.copy_(common)

    def _send(self, after_step: bool) -> None:
        """With overlap, send this round's message if it is due."""
        if self._member is not None:
            self._member.send(after_step)
        elif self.run.departs:
            self.run.send()

    def _exchange_buffers(self) -> None:
        """After an exchange of the models, mix the buffers if that is wanted."""
        if self._buffers is not None:
            self._attempt(partial(self._buffers.mix, self.net.mix))
        elif self.net.healed and self._model is not None:
            renew(self._model)

    def _show(self) -> None:
        """Make the model's parameters those of the state."""
        _ = self.run.models
        self.row.refresh()

    def _attempt(self, exchange: Callable[[], Any]) -> bool:
        """Exchange. False if none was due, or if it failed because a worker was lost and the others continue."""
        return exchange() is not False if self._member is None else self._member.attempt(exchange)

    def _refuse_others(self) -> None:
        if any(other != id(self) for other in self._transport.unfinished):
            raise RuntimeError(
                "Another optimizer has an exchange in flight on the same transport (overlap=True). A transport carries one "
                "at a time. Call its finish() first, or leave out transport=, and wrap gives each its own."
            )

    def _note_flight(self) -> None:
        """Register the exchange in flight, so that the next user of the transport can complete it."""
        if self.run.in_flight:
            self._transport.unfinished[id(self)] = self._land
        else:
            self._transport.unfinished.pop(id(self), None)

    @contextlib.contextmanager
    def no_sync(self) -> Iterator[None]:
        """Inside, steps are local: they do not exchange and do not count for `local_steps`. Every rank must do the same.

        Gradients add up until `step` is called. Accumulation needs this only with `buckets`, around all backward passes but the
        last.
        """
        if not isinstance(self.run, BucketRounds):
            self._refuse_local_step()
        outside, self._counts, self.run.apart = self._counts, False, False
        try:
            yield
        finally:
            self._counts = self.run.apart = outside

    def _refuse_local_step(self) -> None:
        if not self.algorithm.steps_locally:
            raise Incompatible(
                f"no_sync() was called, but {type(self.algorithm).__name__} {self.algorithm.one_step}. It has no local steps. "
                "To accumulate gradients, call backward several times before one step, which is outside no_sync()."
            )

    @contextlib.contextmanager
    def join(self) -> Iterator[None]:
        """For loops of different lengths: a worker whose loop has ended still exchanges, without steps, until all have ended.

        Every step inside costs one more small all-reduce. Averages are always over all workers: under AllReduce, one whose loop
        has ended contributes a gradient of zero. Evaluate after the block, not inside.
        """
        self._joining = True
        try:
            yield
        finally:
            self._joining = False
        with torch.no_grad(), host_as_default():
            self._accept_writes()
            while True:
                if self._member is not None:
                    self._member.before_step()
                if not self._any_active(0):
                    break
                self._refuse_others()
                self._send(after_step=False)
                self.run.compute(None)
                self._exchange()

    def _any_active(self, active: int) -> bool:
        return bool(self._transport.sum_(torch.tensor([active]), "count the workers that still step", checked=False))

    @contextlib.contextmanager
    def average_model(self, batches: Iterable[Any] | None = None) -> Iterator[None]:
        """Inside, every worker's parameters are the exact average of all workers. Afterwards they are its own again. Collective.

        A state dict of the model that is taken inside changes back too, as it shares the memory. Save it inside, or keep a
        `copy.deepcopy`.

        BatchNorm statistics (if `wrap` got the `model`) are averaged, too: of variances, the second moment.

        Args:
            batches: this worker's inputs, or tuples that begin with them. The BatchNorm statistics of the average
                model are first estimated from them, as the workers' own may fit it badly. Frozen layers keep theirs.
        """
        self._refuse_joining("average_model()")
        self._start_at_model()
        apart, self.run.apart = self.run.apart, False  # a backward pass inside sends no buckets
        try:
            with self._at_average(batches):
                yield
        finally:
            self.run.apart = apart

    @host_as_default()
    def consensus_distance(self) -> float:
        """(1/n) Σ_i ‖x_i − x̄‖² over all workers; every rank must call it. Of a sharded model, it is that of this shard."""
        self._refuse_averaged("consensus_distance()")
        self._refuse_joining("consensus_distance()")
        self._start_at_model()
        return self._distance(self.row.weights())

    @host_as_default()
    def report(self) -> dict[str, float]:
        """Measurements of this worker's exchanges, see `gossip.wrapping.measured.report`."""
        counts = {"rounds": self.rounds, "steps not mixed": self.run.unmixed, "workers": self.net.n}
        if isinstance(self.net, SkippingNetwork):
            counts["left out, not finite"] = int(self.net.left_out)
        return counts | report(self.net)

    def trace(self, path: str | os.PathLike) -> contextlib.AbstractContextManager[None]:
        """Record a timeline of the block; rank 0 then writes it for `chrome://tracing` or Perfetto.

        Each rank has two tracks: the exchanges in flight, and below them computing and waiting. Every rank must use it.
        """
        self._refuse_joining("trace()")
        return traced(cast("Transport", self.net.transport), path)

    @host_as_default()
    def finish(self) -> None:
        """Apply the exchange in flight (`overlap`), and exchange after local steps that were not mixed yet (`local_steps`).

        Call it on every rank at the end of training. Without it, `gossip.disconnect` and the next `wrap` on the same transport
        only complete the exchange in flight. See also `gossip.average_`.
        """
        self._refuse_averaged("finish()")
        self._refuse_joining("finish()")
        if self.algorithm.averages_all:  # its anchors can follow loaded weights only when no average is in flight
            self._land()
        self._accept_writes()
        with torch.no_grad():
            unmixed = self.run.unmixed
            if self._interval:  # some workers may have taken no step since the last exchange
                unmixed = self.run.unmixed = int(self._any_active(unmixed))
            if self._attempt(self.run.flush) and unmixed:
                self._exchange_buffers()
            self._note_flight()
            self._show()

    @host_as_default()
    def _land(self) -> None:
        """Apply the exchange in flight."""
        if self.run.in_flight:
            with torch.no_grad(), self.row.keeping_writes():
                self._attempt(self.run.receive)
                self._note_flight()
                self._show()

    def _refuse_joining(self, call: str) -> None:
        """Refuse a collective call inside `join()`, where the workers whose loops have ended would never answer."""
        if self._joining:
            raise RuntimeError(
                f"{call} inside join(). Workers whose loops have ended take no part in it, so the others would wait for them. "
                "Call it after the block. To call it earlier, let all loops have the same length, with itertools.cycle(loader)."
            )

    def _run_facts(self) -> RunFacts:
        net = self.net
        return RunFacts(self.algorithm, self.run.state, net.schedule, net.seed, self.local_steps, net.meter)

    def _capture(self) -> dict[str, Any]:
        return {
            "leaves": self._written_leaves(),
            "optimizers": {name: [own.tensors, own.plain] for name, own in self._optimizers.items()},
            "steps": self.run.steps,
            "unmixed": self.run.unmixed,
            "skipped": self.skipped,
            "in_flight": list(self.net.in_flight) if self.run.in_flight else None,
            "meter": self.net.meter.state_dict(),
        }

    def _restore(self, state: WorkerState, restart: bool) -> None:
        run = self.run
        self._land()
        self._load_tensors(state)
        if restart:
            x = state.leaves["x"].to(self.row.x.device)
            self._copy_leaves(run.algorithm.restart(run.state, x, torch.tensor([0]), self.net))
        if restart or run.steps != state.steps:  # else one rank alone may have loaded what it has just saved
            run.forget_agreement()
        run.steps, self.skipped = state.steps, state.skipped
        run.resumes_at = 0
        run.moved_anchors = (
            not self.row.x.is_cpu
        )  # the state may have been saved just after a write that was found late
        run.count_unmixed()
        run.unmixed = run.unmixed if state.unmixed is None else state.unmixed
        if isinstance(run, BucketRounds):
            run.buckets.begin(run.rounds)
            run.buckets.next_step = run.steps + 1
        self._show()
        if state.in_flight is not None:  # every rank saved the message that it had sent, and sends it again
            parts = tuple(part.to(self.row.x.device, copy=True) for part in state.in_flight)
            resend(run, parts, state.version)
            self._note_flight()
            if not run.overlap:
                self._land()
        if state.meter is not None:  # last, since it counted the message in flight already
            self.net.meter.load_state_dict(mapped(Tensor.cpu, state.meter), self.net.workers)

    @torch.no_grad()
    def _accept_writes(self) -> None:
        if not (self._buckets_started or self._start_at_model()):  # the first bucket has done it
            super()._accept_writes()

    @property
    def _buckets_started(self) -> bool:
        return isinstance(self.run, BucketRounds) and self.run.buckets.started

    @host_as_default()
    @torch.no_grad()
    def _start_at_model(self) -> bool:
        if self.run.steps or self.run.unmixed or self._buckets_started:
            return False
        if self.row.written():
            self._copy_leaves(self.run.algorithm.init(self.row.shown.clone(), self.net))
        return True

    def _follow(self, state: Any, write: Write) -> str:
        self.run.moved_anchors |= write.late
        return follow(self.algorithm, state, write, self.run.in_flight)

    def _fixed_row(self) -> str:
        fixed = {
            'on_loss="continue"': self._member is not None,
            "buckets": isinstance(self.run, BucketRounds),
            "join()": self._joining,
        }
        return next((option for option, applies in fixed.items() if applies), "")

    def _lay_out(self, params: list[Tensor]) -> None:
        run, row = self.run, self.row
        self._land()
        row.lay_out(params)
        run.algorithm = prepare(self._unprepared, self.net.schedule, row.layout.d, row.layout, named=row.named_layout)
        run.state = row.state_of(run.algorithm, self.net)
        run.forget_agreement()
        row.show(run.models)
        row.refresh()

    def _grow(self, thawed: list[Tensor]) -> None:
        """The algorithm restarts from each worker's own weights, as after the loss of a worker."""
        if self._fixed_row():
            super()._grow(thawed)
        row, former, new = self.row, self.run.state, set(thawed)
        named = [(name, tuple(p.shape)) for name, p in zip(row.names, row.every) if p in new]
        self._transport.agree({"the thawed or added parameters": named})
        if self._broadcasts:
            self._broadcast_differing(self._transport, [local(p).data for p in thawed])
        self._lay_out([p for p in row.every if row.holds(p) or p in new])
        self._copy_leaves(self.algorithm.restart(former, row.shown.clone(), torch.tensor([0]), self.net))
        self._look_for_data_parallel()

    def _copy_leaves(self, state: Any) -> None:
        """Continue from the tensors of another state."""
        fresh = tree.nodes(state)
        for name, leaf in self._leaves.items():
            leaf.copy_(cast("Tensor", fresh[name]))
        self._show()

    @host_as_default()
    @torch.no_grad()
    def _start_at_average(self, keep_outer_momentum: bool = False) -> None:
        self._refuse_averaged("average_")
        self._refuse_joining("average_")
        # The message in flight is of the former weights. `_land` keeps it from loaded ones only where the row is watched.
        loaded = self.run.in_flight and self.row.writes is None and self.row.written()
        with self.row.borrowed() if loaded else contextlib.nullcontext():
            self._land()
        if (write := self.row.accept_writes()) is not None:
            self._follow(self.run.state, write)  # without its warning, which advises this very call

        def average(transport: Transport) -> None:
            x = transport.sum_(self.run.models.clone(), "average_: average")
            self._copy_leaves(
                self.run.algorithm.restart(self.run.state, x.div_(transport.size), torch.tensor([0]), self.net)
            )
            if not keep_outer_momentum:
                for optimizer in self._optimizers.values():
                    optimizer.forget()
            self.run.unmixed = 0
            self.run.forget_agreement()

        self._collectively(average)


def _connect(kind: Callable[..., Network], seed: int, integrity: bool, background: bool, view: View) -> Network:
    """This worker's network in a view."""
    n, transport = len(view.workers), cast("Transport", view.transport)
    net = kind(view.schedule, Placement.even(n, n, transport.rank), transport, seed, integrity=integrity)
    net.background = background
    return net


def average_(optimizer: WrappedOptimizer) -> None:
    """Replace every rank's model by the exact average of all models. Every rank must call it.

    .. math:: x_i ← \\frac1n Σ_j x_j

    A message in flight is applied first. The algorithm restarts: its memory of past mixing and its outer momentum are reset. The
    buffers of your optimizer and of the model (BatchNorm) stay as they are. Training can continue. To evaluate the average
    without changing the models, use `optimizer.average_model()`.

    Args:
        optimizer: the result of `wrap` under the lockstep clock. (Under the live clock, `finish` averages.)

    Raises:
        TypeError: the optimizer is of another kind.

    >>> gossip_optimizer = None
    >>> average_(gossip_optimizer)
    Traceback (most recent call last):
    TypeError: average_ got a NoneType. It takes what gossip.wrap returned under the lockstep clock. Pass that optimizer.
    """
    if not isinstance(optimizer, GossipOptimizer):
        raise TypeError(
            f"average_ got a {type(optimizer).__name__}. It takes what gossip.wrap returned under the lockstep clock. Pass that "
            "optimizer."
        )
    optimizer._start_at_average()
