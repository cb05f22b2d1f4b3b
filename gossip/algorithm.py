"""An algorithm is four maps on rows: init, compute, communicate (send, then receive), params."""

import inspect
import warnings
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple, Protocol, Self

import torch
from torch import Tensor

from gossip.compress.rounding import rounded
from gossip.network.network import Network
from gossip.state import tree
from graphs import Incompatible, Schedule, slem
from graphs.numbers import WHOLE

Gradient = Callable[[Tensor], Tensor]  # rows (m, d) → their stochastic gradients (m, d), borrowed until the next call
State = Any  # a NamedTuple of tensors (m, …), None, or a LocalOptimizer; the algorithm's own, updated in place

REMEDIES = {
    "doubly_stochastic": "Use graphs.metropolis(topology) weights, or an algorithm made for other weights (SGP)",
    "column_stochastic": "Use graphs.uniform(topology) on a regular graph, or graphs.metropolis(topology)",
    "row_stochastic": "Divide each row by its sum",
    "nonnegative": "Use graphs.metropolis(topology) weights",
    "symmetric": "Use an undirected topology with graphs.metropolis weights, or an algorithm for directed graphs (SGP)",
    "static": "Use one fixed W, graphs.static(W), or an algorithm without memory of past mixing (DPSGD, SGP)",
    "contractive": "Add edges until the graph is connected, or self weights if it is periodic",
}


class GradientWithLoss(Protocol):
    """The `grad` of an algorithm that `reevaluates`. All calls in one `compute` use the same batch and random numbers."""

    def __call__(self, x: Tensor, /) -> Tensor:
        """The gradients (m, d) at rows x (m, d), valid until the next call of either method."""
        ...

    def loss(self, x: Tensor, /) -> Tensor:
        """The losses (m,) at rows x (m, d), such as the models of neighbours."""
        ...


class _InitSignature:
    """The signature of a class by its __init__. Sphinx and early versions of Python 3.11 would take that of __new__."""

    def __get__(self, instance: Any, owner: Any) -> inspect.Signature | None:
        if instance is not None:
            return None
        if owner.__init__ is object.__init__:
            return inspect.Signature()
        signature = inspect.signature(owner.__init__)
        return signature.replace(parameters=list(signature.parameters.values())[1:])


def _refuse_use_as_optimizer(name: str, given: Any) -> None:
    """Refuse parameters, a model or an optimizer in the place of the function that makes the local optimizer."""
    if isinstance(given, torch.optim.Optimizer | torch.nn.Module):
        what = f"an instance of {type(given).__name__}"
    elif isinstance(given, Iterable) and not callable(given) and not isinstance(given, str):
        what = "parameters"
    else:
        return
    raise TypeError(
        f"{name} got {what}, but it is an algorithm and not a torch optimizer. To train a model, wrap its optimizer: "
        f"gossip.wrap(torch.optim.SGD(model.parameters(), lr=0.1), {name}(), graph). For gossip.simulate, pass a function that "
        f"makes one: {name}(functools.partial(torch.optim.SGD, lr=0.1))."
    )


class Algorithm(ABC):
    """Base of all algorithms: frozen dataclasses whose fields are their options.

    A round is compute, send, receive. With `overlap` it is send, compute, receive, and the exchange is in flight while the
    gradients are computed. `init` allocates the tensors of a state, and the other maps update them in place. The first axis of
    each tensor is the hosted workers. Gradients are borrowed, so an algorithm never writes to them.

    If the exchange of an algorithm is x ← W x for some leaves of the state, it names them in `mixes` and defines neither `send`
    nor `receive`. An algorithm with compression has the fields `compressor` and `gamma`, the consensus step size. The probe
    of γ uses these names. The library also uses these attributes if a class has them:

    - `outer`: the factory of an outer optimizer, which is given the parameter shapes.
    - `message_dtype`: the 16-bit dtype in which the first leaf of `mixes` is sent.
    - `bind(layout)`: returns the algorithm specialized to the names and shapes of the parameters.
    - `safe_gamma(schedule)`: an upper limit for the default of `gamma`.
    - `alpha`: the step size of the public copies, which a warning about instability may suggest lowering.
    - `lag_watch`: gets an object that warns when compression leaves a tensor behind, as in `Choco`.
    - `gossip_steps`: the exchanges per round. A subclass of `gossip.MultiGossip` has it, and `accelerated`.
    - `batch`: if it is above 1 and the flag `adds_noise` is set, the task clips the gradient of each example.
    - `secret`: true if privacy noise comes from the operating system. Otherwise `wrap` warns that the noise is public.
    - `rank`: the rank of PowerSGD's factors, from which the planner takes the size of a message.
    - `by`: how all workers are reached, as in `AllReduce`. The asynchronous clock refuses "neighbours".

    Attributes:
        requires: properties that the schedule must have (see `graphs.Schedule`).
        mixes: leaves of the state whose exchange is only x ← W x; they are sent as one message.
        lends: whether the rows that `send` gives to the network stay unchanged until `receive` has called `net.receive`, if
            `receive` directly follows `send`. A simulation then does not copy them.
        overlaps: whether `overlap` is allowed. The docstring then states the overlapped formula and its stability limit.
        steps_locally: whether several local steps between exchanges are defined.
        one_step: if they are not, the reason: what the algorithm does in every step.
        reads_gradient: whether `compute` uses the gradient itself, and not only by the optimizer. Otherwise `wrap` copies none.
        reevaluates: whether `compute` calls `grad` at other rows than the models, or calls `grad.loss`. This needs the lockstep
            clock, and under `wrap` a closure.
        needs_progress: whether an exchange is only correct after a local step. The asynchronous clock then refuses groups.
        averages_gradients: whether it is the optimizer's step along the average gradient, and nothing else. The asynchronous
            clock then runs a parameter server.
        adapts_gamma: whether it scales `gamma` during the run, so that there is no stability limit to probe.
        adds_noise: whether it is a method of differential privacy, with the fields `clip` and `sigma` of `PrivateSGD`.
        compression_is_optional: whether its `compressor` is an addition to a method that has none. Where the algorithm or the
            clock refuses the run's compressor, the command then runs without it.
        personalizes: whether it keeps some parameters out of its messages, with the field `private` of `PrivateHeads`.
        exact: whether a constant learning rate reaches the exact optimum even if the workers' data differ.
        errors_vanish: whether compression errors vanish near a fixed point, because differences are compressed, not models.
        averages_all: whether it averages over all workers (`net.average`), so all must exchange at the same time.
        unites: whether models that start at different points converge to each other. If not, all workers must start equal.
        restarts: whether a run can continue after the loss of a worker or a link, by `restart`.
        may_be_left_out: whether an exchange can leave out a worker with rows that are not finite, which then continues from its
            neighbours' average (`nonfinite="skip"`). This is impossible if others remember its messages.
        accepts_writes: whether a large write to the weights under `wrap` needs no warning although `init` copies the model into
            another leaf. True if that copy only serves compression; False if its distance from x counts as progress.
        anchors: leaves of the state with this worker's earlier weights, which no neighbour keeps a copy of. When a loop under
            `wrap` loads other weights, they are replaced too, so that the change does not enter the momentum.
        momenta: leaves of the state that move the model past the optimizer, such as a momentum or a drift correction. `wrap`
            clears them, and the buffers of outer optimizers, for frozen parameters. If None and there are `anchors`, they are
            all other leaves of the model's shape that are not in `memory`.
        memory: leaves of the state that remember earlier messages of a link. The asynchronous and the live clock keep one for
            each neighbour.
        conserves_without_rounds: whether the sums of `invariant` also stay constant under the asynchronous and the live clock.
            False if momentum comes from past exchanges: workers apply it at different times, which moves the mean.
    """

    requires: ClassVar[frozenset[str]] = frozenset({"doubly_stochastic", "contractive"})
    mixes: ClassVar[tuple[str, ...]] = ()
    lends: ClassVar[bool] = False
    overlaps: ClassVar[bool] = False
    steps_locally: ClassVar[bool] = True
    one_step: ClassVar[str] = "exchanges after every step"
    reads_gradient: ClassVar[bool] = True
    reevaluates: ClassVar[bool] = False
    needs_progress: ClassVar[bool] = False
    averages_gradients: ClassVar[bool] = False
    adapts_gamma: ClassVar[bool] = False
    adds_noise: ClassVar[bool] = False
    compression_is_optional: ClassVar[bool] = False
    personalizes: ClassVar[bool] = False
    exact: ClassVar[bool] = False
    errors_vanish: ClassVar[bool] = True
    averages_all: ClassVar[bool] = False
    unites: ClassVar[bool] = True
    restarts: ClassVar[bool] = True
    may_be_left_out: ClassVar[bool] = False
    accepts_writes: ClassVar[bool] = False
    anchors: ClassVar[tuple[str, ...]] = ()
    momenta: ClassVar[tuple[str, ...] | None] = None
    memory: ClassVar[frozenset[str]] = frozenset()
    conserves_without_rounds: ClassVar[bool] = True

    if not TYPE_CHECKING:  # type checkers, like `inspect`, keep the signature of __init__
        __signature__ = _InitSignature()

        def __new__(cls, *args: Any, **options: Any) -> Self:
            # Before __init__, which would refuse the `lr` of DPSGD(model.parameters(), lr=0.1) without saying why.
            if getattr(cls, "__match_args__", ())[:1] == ("optimizer",):
                _refuse_use_as_optimizer(
                    cls.__name__, args[0] if args else options.get("optimizer", options.get("params"))
                )
            return super().__new__(cls)

    @property
    def follows_rounds(self) -> bool:
        """Whether an exchange depends on the number of its round. The asynchronous clock, which has no rounds, refuses that."""
        return False

    @property
    def traffic_period(self) -> int | None:
        """After how many rounds the sizes of its messages repeat; None if they may never. A budget rehearses two periods."""
        return None if self.follows_rounds else 1

    @abstractmethod
    def init(self, x: Tensor, net: Network) -> State:
        """The state of hosted workers that start at x (m, d). The state owns x from now on; `net` knows the neighbours."""

    @abstractmethod
    def compute(self, state: State, grad: Gradient) -> State:
        """Local work: `grad(x)` is the stochastic gradient of the rows at x."""

    def skip(self, state: State) -> State:
        """Replaces `compute` if a local step is left out (overflow, no data left). By default it does nothing."""
        return state

    def restart(self, state: State, x: Tensor, rows: Tensor, net: Network) -> State:
        """The state of workers that continue from models x (m', d) after a worker or a link was lost or has returned.

        The memory of past mixing (x̂, s, y, w) is initialised again, with public copies at the averaged model. The optimizers keep
        their buffers for the given rows (m',) of the state. A compressor that counts its messages continues from the largest
        count. If the algorithm has one common model for all workers, it becomes the average of x.
        """
        net.goes_on = True
        optimizers = {name: optimizer.take(rows) for name, optimizer in tree.optimizers(state).items()}
        # a common model must be equal again
        new = tree.replaced(self.init(net.common(x) if self.averages_all else x, net), optimizers)
        for old_count, new_count in zip(tree.counters(state), tree.counters(new)):
            new_count.messages.fill_(net.gather(old_count.messages[rows]).max())
        return new

    def send(self, state: State, net: Network) -> None:
        """Give the message of this round to the network."""
        first, *others = self._mixed(state)
        net.send(rounded(first, getattr(self, "message_dtype", None)), *others)

    def start_relay(self, state: State, net: Network) -> None:  # noqa: B027
        """Follows `send` with overlap. An exchange of several hops continues here in the background, see `net.start_relay`."""

    def receive(self, state: State, net: Network) -> State:
        """Apply the messages that arrived."""
        net.receive(*self._mixed(state))
        return state

    def communicate(self, state: State, net: Network) -> State:
        """Send, then receive. If neither is overridden, the rows are mixed in place, without a copy if possible."""
        exact = getattr(self, "message_dtype", None) is None
        if exact and self._only_mixes:
            net.mix(*self._mixed(state))
            return state
        net.at_once = self.lends
        self.send(state, net)
        state = self.receive(state, net)
        net.at_once = False
        return state

    @property
    def _only_mixes(self) -> bool:
        return type(self).send is Algorithm.send and type(self).receive is Algorithm.receive

    def _mixed(self, state: State) -> tuple[Tensor, ...]:
        if not self.mixes:
            raise TypeError(
                f"{type(self).__name__} defines no exchange. An algorithm names the leaves that are mixed, "
                'mixes = ("x",), or defines send and receive. Add one of the two.'
            )
        return tuple(self._leaf(state, name) for name in self.mixes)

    def _leaf(self, state: State, name: str) -> Tensor:
        if not hasattr(state, name):
            raise TypeError(
                f"The state of {type(self).__name__} is a {type(state).__name__} without {name!r}. A state is a NamedTuple with "
                "the models as x. Return one from init, such as gossip.ModelState(x, gossip.LocalOptimizer(self.optimizer, x))."
            )
        return getattr(state, name)

    def invariant(self, state: State) -> tuple[Tensor, ...]:
        """Rows (m, …) whose sums over all workers stay constant if gradients are zero; by default the leaves in `mixes`."""
        return self._mixed(state) if self.mixes else ()

    def params(self, state: State) -> Tensor:
        """The rows (m, d) at which gradients are taken and the model is evaluated; the same tensor at every call."""
        return self._leaf(state, "x")

    def unsent(self, state: State) -> Tensor | None:
        """Rows (m, d) that compression has not sent yet, which the probe of γ observes; None if unknown."""
        return None

    def rate(self, W: Tensor) -> float | None:
        """The factor by which disagreement shrinks per round when gradients are zero; None without a closed form.

        By default the SLEM of W. A rate of 0 for W = 11ᵀ/n means that the algorithm is mini-batch SGD for this W. With
        a `message_dtype` it is None, as disagreement then shrinks only to the level of the rounding errors.
        """
        return slem(W) if getattr(self, "message_dtype", None) is None else None

    def check(self, schedule: Schedule) -> None:
        """Raise `Incompatible` unless the schedule has every property that the algorithm requires."""
        require(self, schedule, *sorted(self.requires))
        self._check_options(schedule)

    def _check_options(self, schedule: Schedule) -> None:  # noqa: B027
        """Raise `Incompatible` if an option does not suit a schedule that has the required properties."""


def require(algorithm: Algorithm, schedule: Schedule, *properties: str) -> None:
    """Raise `Incompatible` unless the schedule has these properties, which the algorithm needs."""
    for name in properties:
        offence = schedule.offence(name)
        if offence is not None:
            raise Incompatible(
                f"{type(algorithm).__name__} requires a schedule that is {name.replace('_', ' ')}, and {offence}. "
                f"{REMEDIES[name]}."
            )


def check(
    algorithm: Algorithm, schedule: Schedule, *, overlap: bool | int = False, local_steps: int = 1, force: bool = False
) -> None:
    """Raise `Incompatible` if the algorithm refuses the schedule, the overlap or local steps; with `force`, warn instead.

    >>> import gossip, graphs
    >>> ring = graphs.as_schedule(graphs.ring(4))
    >>> check(gossip.DPSGD(), ring, overlap=True, local_steps=4)
    >>> check(gossip.GradientTracking(), ring, overlap=True)  # doctest: +ELLIPSIS
    Traceback (most recent call last):
    graphs.properties.Incompatible: overlap=True, but GradientTracking has no overlapped form. ...
    """
    name = type(algorithm).__name__
    if callable(local_steps):
        raise ValueError(
            "local_steps is a function. It reads the models of all workers, which `gossip.simulate` alone has. Give a number; "
            "under wrap, take further steps inside `optimizer.no_sync()`, or give an interval."
        )
    refuse_local_steps(algorithm, local_steps)
    if overlap is not True and not 0 <= overlap <= local_steps:
        raise ValueError(
            f"overlap={overlap!r} with local_steps={local_steps}. It is True, False, or during how many of the local steps a "
            "message is in flight. Give no more than there are."
        )
    if overlap and not algorithm.overlaps:
        name += " with these options" if type(algorithm).overlaps else ""
        raise Incompatible(
            f"overlap={overlap}, but {name} has no overlapped form. Only an algorithm that states one can overlap. Set "
            f"overlap=False, or use {'EXTRA or DIGing, which are exact too' if algorithm.exact else 'DPSGD, Choco or SGP'}."
        )
    try:
        algorithm.check(schedule)
    except Incompatible as reason:
        if not force:
            raise
        warnings.warn(f"forced although incompatible: {reason}", stacklevel=2)


def refuse_local_steps(algorithm: Algorithm, local_steps: int) -> None:
    """Raise `ValueError` unless the algorithm can make so many local steps between exchanges."""
    if not isinstance(local_steps, WHOLE) or local_steps < 1:
        raise ValueError(
            f"local_steps={local_steps!r} is not a whole number of at least 1. It counts the local steps of a round. "
            "Give 1 or more."
        )
    if local_steps > 1 and not algorithm.steps_locally:
        instead = "KGT, which is exact too" if algorithm.exact else "DPSGD; on a complete graph that is local SGD"
        raise Incompatible(
            f"local_steps={local_steps}, but {type(algorithm).__name__} {algorithm.one_step}. It has no local steps. Set "
            f"local_steps=1, or use {instead}."
        )


def refuse_to_skip(nonfinite: str, algorithm: Algorithm) -> None:
    """Refuse `nonfinite="skip"` if no worker can be left out of an exchange."""
    if nonfinite not in ("stop", "skip"):
        raise ValueError(
            f'nonfinite={nonfinite!r} is not "stop" or "skip". It says what NaN in a model does. Give one of these.'
        )
    if nonfinite == "skip" and not algorithm.may_be_left_out:
        raise Incompatible(
            f'nonfinite="skip" with {type(algorithm).__name__}. A worker can only be left out of an exchange of whole models '
            'that nobody remembers. Use "stop", or DPSGD or SGP.'
        )


class ModelState(NamedTuple):
    """The simplest state. x: the models, rows (m, d); opt: the local optimizer."""

    x: Tensor
    opt: Any
