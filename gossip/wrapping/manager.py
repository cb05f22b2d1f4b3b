"""The owner of a wrapped worker's row, processes and algorithm. The optimizers that `wrap` returns are thin layers over it.

This is the part that both clocks share; `lockstep_manager.py` and `live_manager.py` add the step and the exchange. A manager
never refers to its optimizer, so an optimizer that is dropped frees the run at once.
"""

import contextlib
import itertools
import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from typing import Any, ClassVar, NamedTuple, TypeVar, cast

import torch
from torch import Tensor, nn

from gossip.algorithm import Algorithm, State, get_sample_counts
from gossip.clocks.idle import find_active_rows, find_model_rows, refuse_empty_model
from gossip.devices import as_double, host_as_default
from gossip.membership.member import Member
from gossip.membership.transport import FaultTolerantTransport
from gossip.network.meter import Meter
from gossip.network.transports.elastic import ElasticTransport
from gossip.network.transports.transport import Transport, ranks_of
from gossip.state import tree
from gossip.state.batchnorm import estimate_statistics
from gossip.state.buffers import MixedBuffers, find_mixable
from gossip.state.optimizer import RowOptimizer
from gossip.wrapping.extra_modules import averaged_modules
from gossip.wrapping.gradient import Closure
from gossip.wrapping.guards import DDP_WARNING, SameGradientGuard, find_ddp_modules
from gossip.wrapping.model_row import ModelRow
from gossip.wrapping.preemption import Preemption
from gossip.wrapping.registered import RegisteredState
from gossip.wrapping.row_state import restoring_buffers
from gossip.wrapping.startup import broadcast_worker, describe_worker
from gossip.wrapping.writes import Write
from graphs import Schedule

log = logging.getLogger("gossip")
T = TypeVar("T")
Forward = Callable[[Any], object]  # calls the model on one batch


class RunFacts(NamedTuple):
    """A worker's run, in the same terms under both clocks."""

    algorithm: Algorithm
    state: State
    schedule: Schedule
    seed: int
    local_steps: int
    meter: Meter


class Manager(ABC):
    """Runs an algorithm on the row of one worker, and keeps the user's model in step with it.

    Args:
        row: the user's model and optimizer.
        transport: the processes.
        broadcast: whether all workers start from the model of rank 0.

    Attributes:
        worker: the id of this worker.
        members: the ids of the workers in the run.
        member: regroups with the others after a change of the members; None if the run does not survive one.
        transport: with a `member`, the one that survives losses.
        registered: the user's further objects, for newcomers and checkpoints.
    """

    clock: ClassVar[str]

    def __init__(self, row: ModelRow, transport: Transport, broadcast: bool) -> None:
        self.row = row
        self.transport = transport
        self.worker = transport.rank
        self.members = tuple(range(transport.size))
        self.member: Member | None = None
        self.joined = False
        self.is_elastic = isinstance(transport, ElasticTransport)
        self.registered = RegisteredState()
        self.gradient_guard = SameGradientGuard()
        self._broadcasts = broadcast
        self._common_facts: dict[str, Any] = {}
        self._ranks = set[int]() if self.is_elastic else ranks_of(transport.group)
        self._has_stepped = False
        self._warned_of_ddp = False
        self._inside_average = False
        self.preemption = Preemption()
        self._check_for_ddp()

    # -- what a clock provides ---------------------------------------------------------------------------------------

    @property
    @abstractmethod
    def steps(self) -> int:
        """The local steps of this worker."""

    @abstractmethod
    def describe_run(self) -> RunFacts:
        """The algorithm, its present state, and the options of the run."""

    @abstractmethod
    def step(self, closure: Callable[[], Any] | None, scale: Tensor | None, found_inf: Tensor | None) -> Any:
        """Take a local step, exchange if that is due, and return the closure's loss. The tensors are those of a GradScaler."""

    @abstractmethod
    def refresh_model(self) -> None:
        """Make the model's parameters those of the state."""

    @abstractmethod
    def apply_write(self, state: State, write: Write) -> str:
        """Let the algorithm's state, or a copy of it, follow a write; see `gossip.wrapping.writes.apply_write`."""

    def start_from_written_weights(self) -> bool:
        """Before the first step, begin the algorithm again at weights that the loop has written. Every rank must call it.

        Returns:
            False if it is too late for that. Then nothing was done.
        """
        return False

    def refuse_inside_join(self, call: str) -> None:
        """Refuse a collective call at a time when other workers would never answer it."""
        return

    def fixed_row_reason(self) -> str:
        """The option because of which the row cannot grow, or an empty string."""
        return f'clock="{self.clock}"'

    def rebuild_row(self, params: list[Tensor]) -> None:
        """Begin the algorithm on a new row of these parameters. A clock whose row is always fixed need not define it."""
        raise NotImplementedError

    def _grow_row(self, thawed: list[Tensor]) -> None:
        """Take parameters into the row that were thawed or added since the last step, unless it is fixed."""
        raise NotImplementedError

    # -- the start ---------------------------------------------------------------------------------------------------

    def _agree_on_run(self, algorithm: Algorithm, options: dict[str, Any]) -> None:
        """Refuse to start unless every rank has the same model, algorithm and options. An elastic run does so in `_enter_run`."""
        facts = {"clock": self.clock} | describe_worker(self.row, algorithm) | options
        self._common_facts = facts | {"broadcast": self._broadcasts}
        if self.is_elastic:
            return
        self.transport.agree(self._common_facts)
        if self._broadcasts:
            broadcast_worker(self.row, self.transport, self.row.x)

    def _enter_run(self, member: Member) -> None:
        """Take part in the run as this member, see `Member.start`."""
        self.member = member
        self.transport = cast("Transport", member.transport)
        member.start(self._common_facts, self._broadcast_to_founders if self._broadcasts else None)
        self.joined = member.joined

    def _broadcast_to_founders(self, transport: Transport, x: Tensor) -> None:
        with self.row.in_place():  # the optimizer is wrapped by now, and refuses to load a state dict outside
            broadcast_worker(self.row, transport, x)

    def _check_for_ddp(self) -> None:
        """Warn of DDP over the gossip workers. It is called by `wrap`, and by the first step for a DDP that came later."""
        low_precision = [p for p in self.row.params if p.dtype != self.row.x.dtype]
        if not low_precision and len(self._ranks) <= 1:
            return
        for module in find_ddp_modules(self.row.params):
            self.row.add_stand_ins(low_precision)
            if not self._warned_of_ddp and len(self._ranks & ranks_of(module.process_group)) > 1:
                self._warned_of_ddp = True
                log.warning(DDP_WARNING)

    # -- steps -------------------------------------------------------------------------------------------------------

    def _begin_step(self, function: Callable[[], Any] | None, is_local: bool = False) -> Closure | None:
        """Evaluate the closure, if there is one, and take in what the loop has done to the model since the last step.

        Args:
            is_local: whether no exchange follows, so that the step should not wait for an accelerator.
        """
        row = self.row
        self.preemption.before_step(self)
        closure = None if function is None else Closure(function, row)
        is_deferred = is_local and row.weights.defer_writes()
        if not is_deferred:
            self.accept_writes()
        row.weights.guard.refuse_changes()
        if thawed := row.find_thawed():
            self._refuse_fixed_row(thawed[0])
            self._grow_row(thawed)
        if all(p.grad is None for p in row.params) and self.is_active():
            row.warn_once(
                "No parameter has a gradient, so this step changes nothing. Call backward() first. If you did, the "
                "parameters were replaced after wrap: build the optimizer and wrap again."
            )
        row.weights.begin_step()
        self.registered.begin_step()
        if not self._has_stepped:
            self._has_stepped = True
            self._check_for_ddp()
        self.gradient_guard.record_gradient(row.params)
        return closure

    def _refuse_fixed_row(self, thawed: Tensor) -> None:
        if reason := self.fixed_row_reason():
            raise RuntimeError(
                f"A parameter of shape {tuple(thawed.shape)} was thawed or added after wrap. With {reason}, the set of "
                "exchanged parameters is fixed. Give the optimizer all parameters that will ever be trained, leave them "
                "trainable until wrap (under Lightning, until on_fit_start), and freeze them afterwards."
            )

    def accept_writes(self) -> None:
        """Continue from what the loop has written to the weights. Call it before the state is changed or shown again."""
        write = self.row.weights.accept_writes()
        if write is not None:
            warning = self.apply_write(self.describe_run().state, write)
            self.row.warn_once(warning)

    @host_as_default()
    def call_on_row(self, method: Callable[..., T], *args: Any, **kwargs: Any) -> T:
        """Call a method of the user's optimizer. What it does to its parameters happens to the algorithm's row."""
        self.accept_writes()
        with self.row.in_place():
            result = method(*args, **kwargs)
        self.refresh_model()
        return result

    @property
    def leaves(self) -> dict[str, Tensor]:
        """The tensors of the algorithm's state that are saved, without those of optimizers."""
        nodes = tree.nodes(self.describe_run().state)
        return {name: node for name, node in nodes.items() if isinstance(node, Tensor)}

    @property
    def outer_optimizers(self) -> dict[str, RowOptimizer]:
        """The algorithm's own optimizers, besides the user's."""
        optimizers = tree.optimizers(self.describe_run().state)
        return {name: optimizer for name, optimizer in optimizers.items() if optimizer is not self.row}

    # -- collectives -------------------------------------------------------------------------------------------------

    def run_collective(self, action: Callable[[Transport], T]) -> T | None:
        """Call `action` with the processes, and again after a loss. A newcomer skips it before its first step, and gets None."""
        transport: Transport | FaultTolerantTransport = self.transport
        if not isinstance(transport, FaultTolerantTransport):
            return action(transport)
        if transport.alone:
            return None
        return transport.repeat(action)

    def is_active(self) -> bool:
        """Whether this worker takes the next local step."""
        run = self.describe_run()
        active = find_active_rows(run.algorithm, run.state)
        return active is None or bool(active)

    def was_active(self) -> bool:
        """Whether this worker has taken the last local step."""
        return True

    def find_model_weight(self) -> float | None:
        """1 if this worker's row is part of the model, else 0; None if the algorithm does not say, so that all are."""
        run = self.describe_run()
        counted = find_model_rows(run.algorithm, run.state)
        return None if counted is None else float(counted)

    def find_trainers(self, transport: Transport) -> list[int] | None:
        """The workers that have trained the model last, if it was handed on without their buffers. Every rank must call it."""
        return None

    def note_last_step(self, has_stepped: bool) -> None:  # noqa: B027
        """Note from a checkpoint whether this worker has taken the last local step."""

    def average_over_model(self, x: Tensor, what: str, transport: Transport | None = None) -> Tensor:
        """The mean of x over the workers whose rows make up the model; x is overwritten. Every rank must call it."""
        return self._average_by_weight(x, self.find_model_weight(), what, transport or self.transport)

    def _average_by_weight(self, x: Tensor, weight: float | None, what: str, transport: Transport) -> Tensor:
        """The mean of x with a weight for this worker, which is None at every rank if all are equal."""
        if weight is None:
            return transport.sum_(x, what).div_(transport.size)
        # One sum for both, as a recovery between two would change the model's rows.
        row = torch.cat((x.flatten() * weight if weight else torch.zeros_like(x).flatten(), x.new_full((1,), weight)))
        count = float(transport.sum_(row, what)[-1])
        if not count and self.member is not None:  # they were lost in this very sum, or this is a newcomer
            return transport.sum_(x, what).div_(transport.size)
        refuse_empty_model(self.describe_run().algorithm, count)
        return x.copy_(row[:-1].view_as(x)).div_(count)

    def compare_workers(self) -> None:
        """Warn of mistakes in the loop that only a comparison of the workers shows. Every rank must call it."""
        self.gradient_guard.compare_gradients(self.transport)

    def measure_distance(self, x: Tensor) -> float:
        """(1/n) Σ_i ‖x_i − x̄‖² over the model's rows, in float64: in float32, the mean of equal rows may differ from them."""
        x = as_double(x)
        mean = self.average_over_model(x.clone(), "consensus_distance: average")
        distance = float(self.average_over_model((x - mean).square().sum(), "consensus_distance: sum"))
        self.compare_workers()
        return distance

    @contextlib.contextmanager
    def show_average(self, batches: Iterable[Any] | None = None, forward: Forward | None = None) -> Iterator[None]:
        """Inside, the model's weights and buffers are the average of all ranks. Afterwards they are restored.

        The algorithm does not follow a write here, so a loop may swap in other weights for an evaluation.
        """
        self.refuse_inside_average("another average_model()")
        weights = self.row.weights
        with restoring_buffers(self.row):
            mean = self.average_over_model(weights.read_weights().clone(), "average_model: average")
            self.compare_workers()
            with weights.borrow_row():  # only now: a loss during the sum restarts the algorithm, which may move the row
                weights.shown.copy_(mean)
                del mean
                weights.refresh()
                self._inside_average = True
                try:
                    self._average_buffers(batches, forward)
                    yield
                finally:
                    self._inside_average = False

    def show_averaged_modules(self, modules: list[nn.Module]) -> contextlib.AbstractContextManager[None]:
        """Inside, further modules are the average of all ranks, too. What they share with the model stays as it is."""
        shown = list(self.row.params)
        if modules and self.row.model is not None:
            shown += self.row.model.buffers()
        return averaged_modules(
            modules, shown, self.transport, lambda x: self.average_over_model(x, "average_model: average a module")
        )

    def _average_buffers(self, batches: Iterable[Any] | None, forward: Forward | None) -> None:
        """Give the model the pooled buffers of those that have trained it, or statistics from the batches of all workers."""
        counts, weight = get_sample_counts(self.describe_run().algorithm), self.find_model_weight()
        share = None if counts is None else float(counts[self.worker])
        if weight is not None:
            if (trainers := self.find_trainers(self.transport)) is not None:
                weight = float(self.worker in trainers)
            self._pool_buffers(weight * (share or 1))
        if batches is not None:
            self.estimate_batchnorm(batches, forward)
        if batches is not None or weight is None:
            self._pool_buffers(share)

    def _pool_buffers(self, weight: float | None) -> None:
        model = self.row.model
        if model is not None and find_mixable(model):
            MixedBuffers(model).mix(
                lambda row: self._average_by_weight(row, weight, "average_model: average", self.transport)
            )

    def estimate_batchnorm(self, batches: Iterable[Any], forward: Forward | None = None) -> None:
        """Replace the model's BatchNorm statistics by those of the batches."""
        model = self.row.model
        if model is None:
            raise ValueError(
                "average_model(batches) estimates BatchNorm statistics, and wrap did not get the model. Pass model=… to wrap."
            )
        stream = iter(batches)
        first = next(stream, None)
        if first is None:
            raise ValueError(
                "average_model(batches) got no batch. An iterator is used up after one pass. Pass a loader."
            )

        def pass_first_item(batch: Any) -> None:
            try:
                model(batch[0] if isinstance(batch, list | tuple) else batch)
            except (TypeError, AttributeError) as error:
                error.add_note("To say how a batch is passed to the model, use average_model(batches, forward=…).")
                raise

        estimate_statistics(model, itertools.chain([first], stream), pass_first_item if forward is None else forward)

    def refuse_inside_average(self, call: str) -> None:
        """Refuse a call that needs the worker's own model."""
        if self._inside_average:
            raise RuntimeError(
                f"{call} was called inside average_model(). There, the model is the average, and the worker's own one is only "
                "stored. Leave the block first."
            )


def has_overflow(found_inf: Tensor | None) -> bool:
    """Whether a GradScaler has found a gradient that is not finite. On an accelerator, this waits for the device."""
    return found_inf is not None and float(found_inf) > 0
