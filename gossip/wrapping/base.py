"""What the two optimizers that `wrap` returns have in common."""

import contextlib
import functools
import itertools
import logging
from abc import abstractmethod
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from typing import Any, ClassVar, NamedTuple

import torch
from torch import Tensor, nn

from gossip.algorithm import Algorithm
from gossip.checkpoint.newcomer import load_optimizers
from gossip.checkpoint.schema import CheckpointError, digest, seal
from gossip.checkpoint.state import WorkerState
from gossip.devices import as_double, host_as_default
from gossip.membership.transport import FaultTolerantTransport
from gossip.network.meter import Meter
from gossip.network.transports.elastic import ElasticTransport
from gossip.network.transports.transport import Transport, ranks_of
from gossip.state import tree
from gossip.state.batchnorm import estimate_statistics
from gossip.state.buffers import MixedBuffers, mixable
from gossip.state.optimizer import RowOptimizer
from gossip.wrapping import row_state
from gossip.wrapping.buckets import release
from gossip.wrapping.data_parallel import ALSO_AVERAGED, holders
from gossip.wrapping.fitting import INTEGRATIONS, Misfit, fitted
from gossip.wrapping.freezing import saved_row
from gossip.wrapping.gradient import Closure
from gossip.wrapping.model_row import DIGESTED, ModelRow
from gossip.wrapping.preemption import Preemption
from gossip.wrapping.registered import RegisteredState
from gossip.wrapping.row_checks import WRAPPED, facts, local
from gossip.wrapping.writes import Write
from graphs import Schedule

log = logging.getLogger("gossip")


class Moments(defaultdict):
    """An optimizer's state that is true even when it is empty. Otherwise torch's `get_optimizer_state_dict` takes a step."""

    def __bool__(self) -> bool:
        return True


class RunFacts(NamedTuple):
    """What a checkpoint needs to know of a worker's run."""

    algorithm: Algorithm
    state: Any
    schedule: Schedule
    seed: int
    local_steps: int
    meter: Meter


class WrappedOptimizer(torch.optim.Optimizer):
    """The base class of the optimizers that `wrap` returns. It holds this worker's parameters as one flat vector.

    LR schedulers, gradient clipping and accumulation, GradScaler and autocast work as usual.

    Attributes:
        inner: the user's optimizer.
        row: the parameters as a row.
        worker: the id of this worker.
        members: the ids of the workers in the run.
        joined: whether this worker came into a running elastic run, and began with the state of a neighbour.
    """

    clock: ClassVar[str]
    _member: Any
    _step_supports_amp_scaling = True  # so GradScaler lets `step` unscale and skip

    def __init__(self, optimizer: torch.optim.Optimizer, model: nn.Module | None, transport: Transport) -> None:
        transport.settle()  # the last exchange of another optimizer may be in flight
        self.row = ModelRow(optimizer, model)
        release(self.row.params)
        _exclude_from_compilation(type(self))
        super().__init__(optimizer.param_groups, optimizer.defaults)
        self.inner, self._model, self._transport, self._averaged = optimizer, model, transport, False
        self.worker = transport.rank
        self.members, self.joined = tuple(range(transport.size)), False
        self._elastic, self._registered = isinstance(transport, ElasticTransport), RegisteredState()
        self._first_gradient: dict[str, str] = {}  # a digest, until it is compared
        self._compared = self._has_stepped = self._told_of_ddp = False
        self._ranks = set[int]() if self._elastic else ranks_of(transport.group)
        self._preemption = Preemption()
        self._share()
        self._look_for_data_parallel()

    def _share(self) -> None:
        """The inner optimizer's groups and state are this one's, so that LR schedulers reach it."""
        self.inner.state = Moments(dict, self.inner.state)
        vars(self).update(param_groups=self.inner.param_groups, state=self.inner.state)

    def _agree(self, algorithm: Algorithm, options: dict[str, Any], broadcast: bool) -> dict[str, Any]:
        """Refuse to start unless every rank has the same facts, and return them. An elastic worker compares them on entry."""
        common = {"clock": self.clock} | facts(self.row, algorithm) | options | {"broadcast": broadcast}
        if not self._elastic:
            self._transport.agree(common)
            if broadcast:
                self._broadcast(self._transport, self.row.x)
        return common

    def _broadcast(self, transport: Transport, x: Tensor) -> None:
        """Start all from rank 0's row x, the rest of its model, and its optimizer."""
        transport.broadcast_(x, what="start all at the model")
        self._broadcast_differing(transport, self.row.rest)
        has_stepped = transport.gather(len(self.inner.state) > 0, "compare the optimizers' steps")
        if any(has_stepped):
            self.inner.load_state_dict(row_state.broadcast_state(self.inner, transport, x.device))
            self._share()

    @staticmethod
    def _broadcast_differing(transport: Transport, tensors: list[Tensor]) -> None:
        """A frozen pretrained model is equal already, and would take minutes on a slow link."""
        digests = transport.gather([digest(tensor) for tensor in tensors], "compare frozen parameters and buffers")
        for tensor in (tensor for tensor, *each in zip(tensors, *digests) if len(set(each)) > 1):
            transport.broadcast_(tensor, what="start all at the model")

    def _look_for_data_parallel(self) -> None:
        """Warn of DDP over the gossip workers. It is called by `wrap`, and by the first step for a DDP that came later."""
        row = self.row
        lowered = [p for p in row.params if p.dtype != row.x.dtype]
        for module in holders(row.params) if lowered or len(self._ranks) > 1 else ():
            row.stand_in_for(lowered)
            if not self._told_of_ddp and len(self._ranks & ranks_of(module.process_group)) > 1:
                self._told_of_ddp = True
                log.warning(ALSO_AVERAGED)

    def _begin_step(self, function: Callable[[], Any] | None, is_local: bool = False) -> Closure | None:
        """Evaluate the closure, if there is one, and check that the loop still trains the model of `wrap`.

        Args:
            is_local: whether no exchange follows, so that the step should not wait for an accelerator.
        """
        self._preemption.before_step(self)
        closure = None if function is None else Closure(function, self.row)
        if self.param_groups is not self.inner.param_groups or self.state is not self.inner.state:
            self._share()
        if not (is_local and self.row.defer_writes()):
            self._accept_writes()
        self.row.refuse_changes()
        if thawed := self.row.thawed():
            self._grow(thawed)
        self.row.begin_step()
        self._registered.begin_step()
        if not self._has_stepped:
            self._has_stepped = True
            self._look_for_data_parallel()
        if not (self._compared or self._first_gradient):
            grads = [local(p.grad).to_dense().reshape(-1)[:DIGESTED] for p in self.row.params if p.grad is not None]
            self._first_gradient = seal(grads) if grads else {}
        return closure

    def _compare_gradients(self) -> None:
        """Warn, once, if all workers had the same gradient in their first step. Every rank must call it."""
        if self._compared or self._transport.size == 1:
            return
        gradients = self._transport.gather(self._first_gradient, "compare the first gradients")
        self._compared = any(gradients)
        if self._transport.rank == 0 and self._compared and all(other == gradients[0] for other in gradients[1:]):
            log.warning(
                "All workers had the same gradient in their first step, so they have nothing to exchange. Either all got the "
                "same batch, or DistributedDataParallel, Accelerate or a Trainer averages the gradients of all ranks. Give each "
                "worker its own samples, and wrap the plain model."
            )

    @property
    def _overflow(self) -> bool:
        """Whether a GradScaler found a gradient that is not finite."""
        found_inf = getattr(self, "found_inf", None)
        return found_inf is not None and float(found_inf) > 0

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Reset the gradients, as the wrapped optimizer does."""
        self.inner.zero_grad(set_to_none)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add parameters to the user's optimizer, on every rank. They are exchanged from the next step on."""
        if hasattr(self, "inner"):
            self.inner.add_param_group(param_group)
        else:
            super().add_param_group(param_group)

    def _distance(self, x: Tensor) -> float:
        """(1/n) Σ_i ‖x_i − x̄‖² over all ranks, in float64: in float32, the mean of equal rows may differ from them."""
        transport, x = self._transport, as_double(x)
        mean = transport.sum_(x.clone(), "consensus_distance: average").div_(transport.size)
        distance = float(transport.sum_((x - mean).square().sum(), "consensus_distance: sum")) / transport.size
        self._compare_gradients()
        return distance

    @contextlib.contextmanager
    def _estimated(self, batches: Iterable[Any] | None) -> Iterator[None]:
        """Inside, the BatchNorm statistics are those of the batches, if any are given. Afterwards they are restored."""
        saved = row_state.copied_buffers(self.row)
        try:
            if batches is not None:
                self._estimate(batches)
            yield
        finally:
            row_state.load_buffers(self.row, saved)

    def _estimate(self, batches: Iterable[Any]) -> None:
        if self._model is None:
            raise ValueError(
                "average_model(batches) estimates BatchNorm statistics, and wrap did not get the model. Pass model=… to wrap."
            )
        stream = iter(batches)
        first = next(stream, None)
        if first is None:
            raise ValueError(
                "average_model(batches) got no batch. An iterator is used up after one pass. Pass a loader."
            )
        inputs = (batch[0] if isinstance(batch, list | tuple) else batch for batch in itertools.chain([first], stream))
        estimate_statistics(self._model, inputs, self._model)

    @contextlib.contextmanager
    def _at_average(self, batches: Iterable[Any] | None) -> Iterator[None]:
        """Inside, the model's weights and buffers are the average of all ranks. Afterwards they are restored.

        The algorithm does not follow a write here, so a loop may swap in other weights for an evaluation.
        """
        self._refuse_averaged("another average_model()")

        def average(row: Tensor) -> Tensor:
            return self._transport.sum_(row, "average_model: average").div_(self._transport.size)

        with self._estimated(None):
            mean = average(self.row.weights().clone())
            self._compare_gradients()
            with self.row.borrowed():  # only now: a loss during the sum restarts the algorithm, which may move the row
                self.row.shown.copy_(mean)
                del mean
                self.row.refresh()
                self._averaged = True
                try:
                    if batches is not None:
                        self._estimate(batches)
                    if self._model is not None and mixable(self._model):
                        MixedBuffers(self._model).mix(average)
                    yield
                finally:
                    self._averaged = False

    def _refuse_averaged(self, what: str) -> None:
        if self._averaged:
            raise RuntimeError(
                f"{what} was called inside average_model(). There, the model is the average, and the worker's own one is only "
                "stored. Leave the block first."
            )

    def _refuse_joining(self, call: str) -> None:
        """Refuse a collective call at a time when other workers would never answer it."""

    # -- the worker's state ------------------------------------------------------------------------------------------

    def register_state(self, **objects: Any) -> None:
        """Hand these objects' state to workers that join an elastic run, as in `register_state(scheduler=scheduler)`.

        Call it between `wrap` and the first step. At a worker that has joined, it loads the donor's state into the objects.

        Args:
            objects: with `state_dict()`, of tensors and plain Python types, and `load_state_dict()`.
        """
        self._registered.register(objects, self.param_groups)

    @host_as_default()
    def preempted(self) -> bool:
        """Whether to save now, because a worker has got SIGTERM. Every rank calls it after every step, and gets the same answer.

        Write `if optimizer.preempted(): gossip.save(path, optimizer)`. The next `step` then raises `SystemExit(143)` at all
        ranks. In an elastic run, only the workers that got the signal exit, with 0. From the first call on, SIGTERM no longer
        ends the process at once; a handler of your own is still called.

        In lockstep it costs one small all-reduce about every second, and at most one per step. Under the live clock it polls the
        store, and the loop must have no other collectives than `gossip.save`.
        """
        self._refuse_joining("preempted()")
        return self._preemption.due(self)

    def _collectively(self, act: Callable[[Transport], Any]) -> Any:
        """Call `act` with the processes, and again after a loss. A newcomer skips it before its first step, and gets None."""
        transport: Any = self._transport
        if not isinstance(transport, FaultTolerantTransport):
            return act(transport)
        return None if transport.alone else transport.repeat(act)

    @host_as_default()
    def worker_state(self) -> WorkerState:
        """Everything that this worker needs to continue. It communicates nothing, and its tensors are views."""
        self._refuse_averaged("state_dict()")
        self.row.note_groups()
        return WorkerState(
            clock=self.clock,
            worker=self.worker,
            message_dtype=self._message_dtype,
            **self._capture(),
            **row_state.capture(self.row),
        )

    @host_as_default()
    def load_worker_state(self, state: WorkerState) -> None:
        """Continue from a `worker_state`; the model's parameters and buffers are restored too, matched by name.

        Raises:
            CheckpointError: it is of another model, algorithm or clock. Then nothing has changed.
        """
        self._refuse_averaged("load_state_dict()")
        self._make_room(state)
        self._load(self._fitted(state))

    def state_dict(self) -> dict[str, Any]:
        """The state dict of the user's optimizer with the rest of this worker's `WorkerState`; "worker" says whose it is.

        Tensors and plain Python types only, loadable with `weights_only`. Each rank saves its own.
        """
        return self._state_dict(copy=True)

    @host_as_default()
    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Continue from the `state_dict` of this rank, of any version; see `load_worker_state`.

        Parameters and buffers are matched by name if `wrap` got `model=` or the optimizer got `named_parameters()`, and
        otherwise by position. The prefixes of `torch.compile` and DDP do not matter. Neither do the order of layers and
        `channels_last`, unless the algorithm keeps fragments or compressed state. Another worker's state is loaded with a
        warning, or refused if the algorithm keeps state about its neighbours, as CHOCO-SGD does.

        Under the live clock, call it before the first step: until then no neighbour averages with this worker.
        """
        self._refuse_averaged("load_state_dict()")
        self.load_worker_state(self._read(state_dict))

    @host_as_default()
    def misfit(self, state_dict: dict[str, Any]) -> str:
        """The reason why `load_state_dict` would refuse this one, or an empty string."""
        try:
            state = WorkerState.from_dict(state_dict)
            if self._other_row(state) is None:
                self._fitted(state)
        except CheckpointError as error:
            return getattr(error, "reason", str(error))
        return ""

    @host_as_default()
    def _state_dict(self, copy: bool) -> dict[str, Any]:
        for hook in self._optimizer_state_dict_pre_hooks.values():
            hook(self)
        state = self.worker_state()
        saved = (state.copied() if copy or self._optimizer_state_dict_post_hooks else state).to_dict()
        for hook in self._optimizer_state_dict_post_hooks.values():
            saved = saved if (changed := hook(self, saved)) is None else changed
        return saved

    def _read(self, saved: dict[str, Any]) -> WorkerState:
        saved = dict(saved)
        for hook in self._optimizer_load_state_dict_pre_hooks.values():
            saved = saved if (changed := hook(self, saved)) is None else changed
        return WorkerState.from_dict(saved)

    def _other_row(self, state: WorkerState) -> list[Tensor] | None:
        """The parameters of a saved row that has more or fewer than this one, if this one can be laid out like it."""
        self.row.note_groups()
        return None if self._fixed_row() else saved_row(state, self.row)

    def _make_room(self, state: WorkerState) -> None:
        """Before a state is loaded, give the row the parameters that it had then. Every rank must call it."""
        if (params := self._other_row(state)) is not None:
            self._lay_out(params)

    def _fixed_row(self) -> str:
        """The option because of which the row cannot grow, or an empty string."""
        return f'clock="{self.clock}"'

    def _lay_out(self, params: list[Tensor]) -> None:
        """Begin the algorithm on a new row of these parameters, unless the row is fixed."""
        raise NotImplementedError

    def _grow(self, thawed: list[Tensor]) -> None:
        """Take parameters into the row that were thawed or added since the last step. Every rank must do so at the same step."""
        raise RuntimeError(
            f"A parameter of shape {tuple(thawed[0].shape)} was thawed or added after wrap. With {self._fixed_row()}, the set of "
            "exchanged parameters is fixed. Give the optimizer all parameters that will ever be trained, leave them trainable "
            "until wrap (under Lightning, until on_fit_start), and freeze them afterwards."
        )

    def _fitted(self, state: WorkerState) -> WorkerState:
        """The state as this worker can load it; raises `Misfit` otherwise."""
        run, leaves = self._run_facts(), self._leaves
        if state.clock != self.clock:
            raise Misfit(f"it is of the {state.clock} clock, and this run has the {self.clock} clock")
        if state.in_flight is not None and state.message_dtype != self._message_dtype:
            raise Misfit(f"its message in flight has message_dtype={state.message_dtype}, not {self._message_dtype}")
        if state.worker not in (None, self.worker):
            whose = f"of worker {state.worker}, and this is worker {self.worker}"
            if self.clock == "lockstep" and set(leaves) != {"x"} and not run.algorithm.averages_all:
                raise Misfit(
                    f"it is {whose}. {type(run.algorithm).__name__} remembers what each worker has exchanged. So every rank "
                    f"saves and loads its own, as gossip.save does. {INTEGRATIONS}"
                )
            text = (
                "The loaded state is %s, which loses its own model and moments. %s. In your own loop, use gossip.save."
            )
            log.warning(text, whose, INTEGRATIONS)
        kinds = {name: own.plain["kind"] for name, own in self._optimizers.items()}
        return fitted(state, self.row, leaves, kinds, run.local_steps)

    def _load(self, state: WorkerState, restart: bool = False) -> None:
        with torch.no_grad():
            self._restore(state, restart)
        for hook in self._optimizer_load_state_dict_post_hooks.values():
            hook(self)

    def _load_tensors(self, state: WorkerState) -> None:
        """Load the optimizers, the buffers and the leaves. The user's optimizer comes first, as it may refuse."""
        row_state.restore(self.row, state)
        self._share()
        for name, leaf in self._leaves.items():
            leaf.copy_(state.leaves[name])
        load_optimizers(self._optimizers, state)

    @property
    def _message_dtype(self) -> str:
        return str(getattr(self._run_facts().algorithm, "message_dtype", None)).removeprefix("torch.")

    @property
    def _leaves(self) -> dict[str, Tensor]:
        """The tensors of the algorithm's state that are saved, without those of optimizers."""
        return {name: node for name, node in tree.nodes(self._run_facts().state).items() if isinstance(node, Tensor)}

    @property
    def _optimizers(self) -> dict[str, RowOptimizer]:
        """The algorithm's own optimizers, besides the user's."""
        return {name: node for name, node in tree.optimizers(self._run_facts().state).items() if node is not self.row}

    @abstractmethod
    def _run_facts(self) -> RunFacts:
        """The run, in the same terms under both clocks."""

    @abstractmethod
    def _capture(self) -> dict[str, Any]:
        """The clock's fields of a `WorkerState`."""

    @abstractmethod
    def _restore(self, state: WorkerState, restart: bool) -> None:
        """Load a fitted state. With `restart`, the algorithm starts anew at its x, which every rank must do."""

    def _resume_counts(self, steps: list[int], wire_bytes: int) -> None:
        """Take over what a file of all workers adds: the steps of each, and the bytes that this one has sent."""
        self._run_facts().meter.wire_bytes = wire_bytes

    def __getattr__(self, name: str) -> Any:
        """Other attributes of the user's optimizer, such as `eval()` and `train()` of a schedule-free one. Its methods change
        the algorithm's row, and then the model is refreshed."""
        if name.startswith("_") or "inner" not in vars(self):
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")
        member = getattr(self.inner, name)
        return functools.wraps(member)(functools.partial(self._on_row, member)) if callable(member) else member

    def __setattr__(self, name: str, value: Any) -> None:
        """Attributes of the user's optimizer are set there: `optimizer.lr = 0.1`, `optimizer.state = defaultdict(dict)`."""
        inner = vars(self).get("inner")
        if inner is None or name.startswith("_") or name not in vars(inner) or inner not in WRAPPED:
            super().__setattr__(name, value)
        elif name in ("param_groups", "state"):
            setattr(inner, name, value)
            self._share()
        elif name in vars(self) or hasattr(type(self), name):
            super().__setattr__(name, value)
        else:
            setattr(inner, name, value)

    def _accept_writes(self) -> None:
        """Continue from what the loop has written to the weights. Call it before the state is changed or shown again."""
        if (write := self.row.accept_writes()) is not None:
            self.row.warn_once(self._follow(self._run_facts().state, write))

    def _start_at_model(self) -> bool:
        """Whether no step was taken yet, and so the algorithm could begin again at written weights. Every rank must call it."""
        return False

    @abstractmethod
    def _follow(self, state: Any, write: Write) -> str:
        """See `gossip.wrapping.following.follow`."""

    def _written_leaves(self) -> dict[str, Tensor]:
        """The leaves as they would be after `_accept_writes`. The state stays as it is, since the loop may undo its write."""
        if (write := self.row.pending_write()) is None:
            return self._leaves
        state = tree.copied(self._run_facts().state)
        self._follow(state, write)
        leaves: Any = tree.nodes(state)
        return {name: leaves[name] for name in self._leaves}

    @host_as_default()
    def _on_row(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self._accept_writes()
        with self.row.in_place():
            result = method(*args, **kwargs)
        self._show()
        return result

    @property
    def transport(self) -> Transport:
        """The processes, for sums and averages of your own. With `on_loss="continue"`, it goes on after a loss."""
        return self._transport

    @abstractmethod
    def _show(self) -> None:
        """Make the model's parameters those of the state."""

    def __reduce__(self) -> Any:
        raise TypeError(
            f"A {type(self).__name__} cannot be copied or pickled. It is connected to other processes. Save its "
            "state_dict(), or the whole run by gossip.save."
        )


@cache
def _exclude_from_compilation(cls: Any) -> None:
    """torch.compile cannot trace an exchange. A decorator on `step` would import the compiler with this package."""
    cls.step = torch.compiler.disable(cls.step)
