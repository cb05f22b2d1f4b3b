"""The options and checks of the live clock in simulated time."""

from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass
from typing import Any

import torch
from torch import Tensor

from gossip.algorithm import Algorithm, check
from gossip.clocks.asynchronous.groups import Graph
from gossip.clocks.asynchronous.options import Asynchronous
from gossip.clocks.asynchronous.run import WorkerGradient
from gossip.clocks.live import rules
from gossip.clocks.live.checks import check_arguments, edges_of
from gossip.clocks.live.pair import refuse_unless_pairwise
from gossip.clocks.simulated_live.events import End, LiveQueue
from gossip.clocks.simulated_live.network import EndsNetwork
from gossip.clocks.simulated_live.run import LiveRun
from gossip.cost.compute import Constant
from gossip.cost.model import Cost
from gossip.network.placement import Placement
from gossip.network.transports.transport import Transport
from graphs import Schedule
from graphs.numbers import whole

ALWAYS_SMALL = 1 << 20  # bytes of an exchange's buffers that need no turn, however low `eager_bytes` is


@dataclass(frozen=True)
class SimulatedLive(Asynchronous):
    """The protocol of `gossip.Live` in simulated time. Of the options of its base class, only `reweight` applies.

    Unlike real workers, simulated ones know the exact number of all steps, and notice a death at once.

    Args:
        paces: the minimum seconds of each worker's steps, or 0. Without a cost model, a step takes its pace, or else a second.
        least_interval: the minimum seconds between the exchanges that a worker begins.
        final_rounds: see `LiveRun`.
        handshake: False leaves out gloo's handshake, as synchronous rounds do unless their links have `handshake`.
        eager_bytes: if the run's messages are no longer than this, they need no handshake. None is the limit of real workers.
    """

    _: KW_ONLY
    paces: Sequence[float] = ()
    least_interval: float = 0.0
    final_rounds: int | None = 0
    handshake: bool = True
    eager_bytes: int | None = None

    def check(self, algorithm: Algorithm, schedule: Schedule, force: bool = False) -> None:
        """Raise `Incompatible` for what real workers refuse."""
        check(algorithm, schedule, force=force)
        refuse_unless_pairwise(algorithm)
        check_arguments(edges_of(schedule), 0, 0.0)

    def start(
        self,
        algorithm: Algorithm,
        gradient: WorkerGradient,
        schedule: Schedule,
        x: Tensor,
        *,
        cost: Cost | None = None,
        seed: int = 0,
        local_steps: int = 1,
        placement: Placement | None = None,
        transport: Transport | None = None,
    ) -> LiveRun:
        """Start a run with all workers in this process. See `Asynchronous.start`."""
        paces = self.paces or [0.0] * schedule.n
        graph = Graph(schedule)
        net = EndsNetwork(schedule, seed, x)
        trial = _send_trial_message(algorithm, schedule, x)
        net.form = trial.form
        tensors = trial.form.tensors if trial.form else ()
        message_bytes = sum(tensor.nbytes for tensor in tensors)
        eager_bytes, small = rules.EAGER_BYTES, rules.SMALL
        if self.eager_bytes is not None:
            eager_bytes = self.eager_bytes
            small = max(ALWAYS_SMALL, 2 * eager_bytes)
        queue = LiveQueue(
            graph,
            cost or Cost(Constant(tuple(pace or 1.0 for pace in paces))),
            seed,
            local_steps=local_steps,
            size=max(trial.sizes, default=0.0),
            is_small=2 * message_bytes <= small,  # an exchange has two messages
            paces=paces,
            interval=self.least_interval,
            handshake=self.handshake and message_bytes > eager_bytes,
        )
        if trial.meter.varies:
            queue.unsized = []
        run = LiveRun(algorithm, gradient, queue, net, x, self.reweight)
        run.final_rounds = self.final_rounds if schedule.n > 1 else self.final_rounds or 0
        return run


def as_clock(clock: Any, eager_bytes: int | None = None) -> Asynchronous | None:
    """Return the clock that the argument `clock` of a simulation names, or raise `TypeError`."""
    if isinstance(clock, str) and clock == "live":
        return SimulatedLive(eager_bytes=None if eager_bytes is None else whole("eager_bytes", eager_bytes, 0))
    if eager_bytes is not None:
        raise TypeError(f'eager_bytes needs clock="live", got clock={clock!r}')
    if not isinstance(clock, Asynchronous | None):
        raise TypeError(
            f'clock must be a gossip.Asynchronous(…), "live", or None for synchronous rounds, got clock={clock!r}'
        )
    return clock


def name_clock(clock: Asynchronous | None) -> dict[str, str | None]:
    """Return the setting of a simulation's clock, for `check_support`."""
    if isinstance(clock, SimulatedLive):
        return {"simulated_live": 'clock="live"'}
    return {"asynchronous": None if clock is None else "clock=gossip.Asynchronous(…)"}


@torch.no_grad()
def _send_trial_message(algorithm: Algorithm, schedule: Schedule, x: Tensor) -> EndsNetwork:
    """Return a network on which worker 0 has sent its first message, if it has a neighbour."""
    net = EndsNetwork(schedule, 0, x[:1])
    if schedule.n > 1:
        net.enter_ends([End(0, 1, 0, 0)], [1], [0, 0])
        algorithm.send(algorithm.init(x[:1].clone(), net), net)
        net.take_sent()
    return net
