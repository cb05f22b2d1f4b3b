"""The two-worker network on which an algorithm's `send` and `receive` run for one edge under the live clock."""

import copy
import math
from collections.abc import Callable
from functools import partial
from typing import Any, cast

import torch
from torch import Tensor

from gossip import rng
from gossip.algorithm import Algorithm, State
from gossip.clocks.finite import FiniteNetwork, is_finite
from gossip.clocks.gradient import needs_lockstep
from gossip.clocks.idle import refuse_idle_workers
from gossip.compress.compressor import counting, made_of
from gossip.method_hooks import refuse_method
from gossip.network.message import Message
from gossip.network.meter import Meter
from gossip.network.network import Network
from gossip.network.placement import Placement
from gossip.network.routing import Edges
from gossip.network.skipping import SkippingNetwork
from gossip.network.staging import SlotBuffers, Staging
from gossip.network.subset import HALF
from gossip.state import tree
from graphs import Incompatible, static

PAIR = static(HALF.clone())
TRIAL_COLUMNS = 4096  # of the model, in the trial exchanges of `find_in_flight_leaves`


class PairTransport:
    """The non-blocking transport of a `PairNetwork`. The threads of the live clock do the actual sending and receiving.

    Attributes:
        post: called with each message to send.
        incoming: the buffer for the neighbour's message, which must arrive before the algorithm receives it.
    """

    staged = stretches = True

    def __init__(self) -> None:
        self.post: Callable[[Tensor], Any] = lambda buffer: None
        self.incoming: Tensor | None = None

    def prepare(
        self, out: dict[int, list[Tensor]], into: dict[int, list[Tensor]], headers: bool = True
    ) -> tuple[Tensor, Tensor]:
        """Return the outgoing and the incoming buffer of an exchange. Raise `Incompatible` if the incoming one has changed."""
        ((outgoing,),) = out.values()
        ((incoming,),) = into.values()
        if self.incoming is not None and incoming is not self.incoming:
            raise Incompatible(
                f"A live message has {incoming.numel()} bytes, and the one before had {self.incoming.numel()}. The neighbour's "
                "buffer has a fixed length. Use a compressor whose (maximum) message length depends only on the number of "
                "parameters."
            )
        self.incoming = incoming
        return outgoing, incoming

    def start(self, batch: tuple[Tensor, Tensor], round: int) -> None:
        """Pass the outgoing buffer to `post`, which sends it."""
        self.post(batch[0])

    def finish(self, background: bool = False, on_header: Any = None) -> None:
        """Do nothing, because the edge's thread has already received the neighbour's message."""


class PairBuffers(Staging):
    """The memory of one exchange: both messages and the scratch memory. Any edge can use it.

    Args:
        checked: whether messages have checksums.
        incoming_form: describes the neighbour's message. Without it, the first `send` allocates that buffer.

    Attributes:
        routes: the cached routes through these buffers, for the lower and for the higher rank of a pair.
    """

    def __init__(self, checked: bool = False, incoming_form: tuple[Any, ...] = ()) -> None:
        self.link = PairTransport()
        super().__init__(cast("Any", self.link), math.inf, checked)
        self.slots = SlotBuffers()
        self.routes: tuple[dict, dict] = ({}, {})
        self._incoming_form = incoming_form
        if incoming_form:
            self.link.incoming = self._get_message("in", *incoming_form).head.buffer

    @property
    def incoming(self) -> Tensor:
        """The byte buffer for the neighbour's message."""
        return cast("Tensor", self.link.incoming)

    def make_allocator(self) -> Callable[[], "PairBuffers"]:
        """Return a function that allocates buffers like these, which can receive before they have sent."""
        return partial(PairBuffers, self.checked, self._incoming_form)

    def _get_message(self, kind: str, *form: Any, **options: Any) -> Message:
        if kind == "in":
            self._incoming_form = form
        return super()._get_message(kind, *form, **options)


class PairNetwork(FiniteNetwork):
    """The network of worker `own` and one neighbour, whose weight is `PAIR_WEIGHT`; a round is an exchange of the two.

    Args:
        own, peer: the two workers; −1 for a neighbour that is not chosen yet.
        n: the number of all workers.
        seed: for compressors.
        meter: counts the sent bits.
        start: (1, d), the model from which all workers start; None if their models differ.
        integrity: whether messages have checksums.

    >>> PairNetwork(3, 5, 8, 0, Meter(8)).weights
    tensor([[0.5000]], dtype=torch.float64)
    """

    def __init__(
        self, own: int, peer: int, n: int, seed: int, meter: Meter, start: Tensor | None = None, integrity: bool = False
    ) -> None:
        self.link = PairTransport()
        self._start = start
        rank = int(own > peer)
        super().__init__(
            PAIR, Placement(((0,), (1,)), rank), cast("Any", self.link), seed, cast("int", math.inf), integrity
        )
        self.workers = torch.tensor([own])
        self.n = n
        self.meter = meter
        self.plan.edges = Edges(self.workers, torch.tensor([peer]), torch.ones(1, dtype=torch.int64))
        self.peer = peer
        self.restarts = (0, 0)
        self._peer_rank = 1 - rank

    @property
    def neighbours(self) -> Tensor:
        """(1, 1) int64: the neighbour."""
        return torch.tensor([[self.peer]])

    def keys(self, shared: bool = False) -> Tensor:
        """Return a new random key (1,) from the seed, the edge, its ends' restart counts, the exchange, the draw and the worker.

        With `shared`, the worker is left out, so that both ends get the same key.
        """
        self._draws += 1
        own = int(self.workers)
        pair = (min(own, self.peer), max(own, self.peer))
        worker = torch.tensor([-1 if shared else own])
        return rng.key(self.seed, "live", *pair, *self.restarts, self.round, self._draws, worker)

    def follow(self, W: Tensor) -> None:
        """Raise `Incompatible`, because a pairwise exchange cannot use another mixing matrix."""
        raise Incompatible(
            "net.follow is not available under the live clock. Each exchange is between two neighbours, so an algorithm cannot "
            "choose its own W. Use clock=lockstep."
        )

    def coin(self, p: float) -> bool:
        """Raise `Incompatible`, because live workers have no common rounds in which to share a coin flip."""
        raise Incompatible(
            "net.coin is not available under the live clock, whose workers have no common rounds. Use clock=lockstep."
        )

    def together(self, x: Tensor) -> bool:
        """Return whether all workers started from the model x."""
        return self._start is not None and torch.equal(x, self._start)

    def common(self, x: Tensor) -> Tensor:
        """Return the workers' common initial model, even after a restart, or zeros if they started from different models."""
        return torch.zeros_like(x) if self._start is None else self._start.clone()

    def mean(self, x: Tensor, checked: bool = True) -> Tensor:
        """Raise `Incompatible`, because the live clock has no collective operations over all workers."""
        raise Incompatible(
            "The live clock has no average over all workers. Its workers meet in pairs and never all at once. Use "
            "clock=lockstep, or an algorithm that needs its neighbours only."
        )

    def gather(self, values: Tensor) -> Tensor:
        """Raise `Incompatible`, because the live clock has no collective operations over all workers."""
        return self.mean(values)

    def _send(self, parts: tuple[Any, ...], addressed: bool) -> None:
        # If `refuse` guards all parts, a second check would take another pass, or another wait for the device.
        self._exchange._is_checked = self.refuse is not FiniteNetwork.refuse and all(
            isinstance(p, Tensor) for p in parts
        )
        super()._send(parts, addressed)

    def use_buffers(self, buffers: PairBuffers) -> None:
        """Use these buffers for the next exchange."""
        self._staging = buffers
        self._slot_buffers = buffers.slots
        self.plan.routes = buffers.routes[self.placement.rank]

    def measure_message(self, algorithm: Algorithm, state: State) -> PairBuffers:
        """Return message buffers, which a trial message creates without being sent. `state` must be a copy."""
        buffers = PairBuffers(self._staging.checked)
        self.use_buffers(buffers)
        with torch.no_grad():
            algorithm.send(state, self)
        if buffers.link.incoming is None:
            raise Incompatible(
                f"{type(algorithm).__name__} sends nothing in its first exchange, but the live clock needs one message in each "
                "direction. Use clock=lockstep."
            )
        self.forget()
        self.use_buffers(PairBuffers())
        return buffers

    def forget(self) -> None:
        """Forget an exchange that will not be completed."""
        self._sent = self._exchange.route = None

    def check(self, number: int) -> None:
        """Raise an error unless the received message belongs to exchange `number` and has the expected length."""
        route = next(route for route in self.plan.routes.values() if route.incoming)
        route.incoming[self._peer_rank].head.check_header(number, self._peer_rank, 0)


class SkippingPairNetwork(SkippingNetwork, PairNetwork):
    """A `PairNetwork` in which a worker with a non-finite model takes its neighbour's model, and the neighbour's is unchanged."""

    def _check(self, parts: tuple[Any, ...]) -> None:
        """Accept non-finite messages, because `SkippingNetwork` flags them instead of raising an error."""


def refuse_unless_pairwise(algorithm: Algorithm) -> None:
    """Raise `Incompatible` if the algorithm cannot run with the live clock's pairwise exchanges.

    >>> import gossip
    >>> refuse_unless_pairwise(gossip.Choco())
    >>> refuse_unless_pairwise(gossip.GradientTracking())  # doctest: +ELLIPSIS
    Traceback (most recent call last):
    graphs.properties.Incompatible: GradientTracking has no overlapped form. ...
    """
    refuse_method(algorithm, "live")
    name = type(algorithm).__name__
    remedy = "Use DPSGD, or Choco for compressed exchanges, or clock=lockstep."
    if algorithm.averages_all:
        raise Incompatible(
            f"{name} averages over all workers, but under the live clock workers exchange only in pairs. {remedy}"
        )
    refuse_idle_workers(algorithm, "the live clock", "Use clock=lockstep")
    if not algorithm.overlaps:
        name += " with these options" if type(algorithm).overlaps else ""
        raise Incompatible(
            f"{name} has no overlapped form. Under the live clock models move while a message is in flight. {remedy}"
        )
    if not algorithm.concurrent_exchanges:
        raise Incompatible(
            f"{name} can have one exchange in flight, but under the live clock a worker may have one per neighbour. {remedy}"
        )
    if not algorithm.steps_locally:
        raise Incompatible(
            f"{name} {algorithm.one_step}. Under the live clock workers exchange whenever a neighbour is free. {remedy}"
        )
    if algorithm.reevaluates:
        raise needs_lockstep(algorithm)
    if (part := counting(algorithm.get_compressor())) is not None:
        raise Incompatible(
            f"{type(part).__name__} cannot run under the live clock. The size of its messages depends on how many were sent "
            f"before, but live messages have a fixed length. Use {', '.join(map(repr, made_of(part)))} alone."
        )
    if "static" in algorithm.requires and not algorithm.memory:
        raise Incompatible(
            f"{name} requires one fixed W, but its `memory` is empty. The live clock keeps a copy of the leaves in `memory` for "
            f"every edge. List the leaves that depend on W in `memory`. {remedy}"
        )
    try:
        algorithm.check(PAIR)
    except Incompatible as reason:
        raise Incompatible(f"Under the live clock W is that of a pair, {HALF.tolist()}. {reason}") from None


def find_in_flight_leaves(algorithm: Algorithm, state: State) -> frozenset[str]:
    """Return the names of the state's fields that `send` writes and `receive` reads. Every edge needs its own copy of them.

    They are found in trial exchanges between two workers, which leave `state` unchanged. A field qualifies if `send` overwrites
    NaN in it, and `receive` spreads NaN from it to other fields. The model and the fields in `algorithm.memory` are left out.

    >>> import gossip
    >>> algorithm = gossip.MoniquaSGD(theta=1.0)
    >>> sorted(find_in_flight_leaves(algorithm, algorithm.init(torch.zeros(1, 3), PairNetwork(0, 1, 2, 0, Meter(2)))))
    ['own', 'sent']
    """
    if type(algorithm).send is Algorithm.send:  # which writes nothing
        return frozenset()
    x = algorithm.params(state)
    candidates = {}  # leaf → its field
    for name, leaf in tree.nodes(state).items():
        field = name.partition(".")[0]
        if isinstance(leaf, Tensor) and leaf.is_floating_point() and leaf is not x and field not in algorithm.memory:
            candidates[name] = field
    if candidates and x.shape[1] > TRIAL_COLUMNS:
        algorithm, x = _shrink_trial(algorithm, x, set(candidates))
    return frozenset(field for name, field in candidates.items() if _is_in_flight_leaf(algorithm, x, name))


@torch.no_grad()
def _shrink_trial(algorithm: Algorithm, x: Tensor, leaves: set[str]) -> tuple[Algorithm, Tensor]:
    """Return a copy of the algorithm and the first columns of x, if it can exchange those. Otherwise return both unchanged."""
    columns = x[:, :TRIAL_COLUMNS]
    net = Network(PAIR)
    try:
        duplicate = copy.deepcopy(algorithm)  # it may remember the size of its first message
        state = _init_pair(duplicate, columns, net)
        duplicate.send(state, net)
        duplicate.receive(state, net)
    except Exception:  # It depends on the model's layout. Any other error recurs with the whole model.
        return algorithm, x
    return (duplicate, columns) if leaves <= tree.nodes(state).keys() else (algorithm, x)


@torch.no_grad()
def _is_in_flight_leaf(algorithm: Algorithm, x: Tensor, name: str) -> bool:
    """Return whether `send` writes the state's tensor `name` and `receive` reads it."""
    net = Network(PAIR)
    state = _init_pair(algorithm, x, net)
    leaf = cast("Tensor", tree.nodes(state)[name])
    try:
        leaf.fill_(math.nan)
        algorithm.send(state, net)
    except ValueError:  # a compressor has refused the NaN
        return False
    if not is_finite(leaf):
        return False
    try:
        leaf.fill_(math.nan)
        after = algorithm.receive(state, net)
    except ValueError:
        return True
    return any(
        not is_finite(node) for other, node in tree.nodes(after).items() if isinstance(node, Tensor) and other != name
    )


def _init_pair(algorithm: Algorithm, x: Tensor, net: Network) -> State:
    return algorithm.init(x.detach().expand(2, -1).clone(), net)
