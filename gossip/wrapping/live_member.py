"""An elastic run under the live clock: workers meet only when the members change, each at its own next step."""

from typing import TYPE_CHECKING, Any, cast

from torch import Tensor

from gossip.algorithm import State
from gossip.clocks.live.checks import edges_of
from gossip.clocks.live.clock import Live
from gossip.clocks.live.pair import PairNetwork
from gossip.membership.changes import Changes
from gossip.membership.group import Status, View
from gossip.membership.rendezvous import Incidents, hang_up
from gossip.network.transport import Transport
from gossip.network.transport_join import BEFORE_DISCONNECT
from gossip.state import tree
from gossip.wrapping.member import Member
from graphs import Schedule

if TYPE_CHECKING:
    from gossip.wrapping.live import LiveOptimizer


class LiveMember(Member["LiveOptimizer"]):
    """A member that exchanges in pairs. Each view has its own `Live`, whose exchanges all complete before the next begins.

    Attributes:
        offset: added to the members' steps, it gives the steps taken so far: lost workers count, and inherited steps do not.
    """

    def __init__(self, optimizer: "LiveOptimizer", schedule: Schedule, transport: Transport) -> None:
        super().__init__(optimizer, optimizer.live.algorithm, schedule, transport)
        self.offset = 0
        self._seed = optimizer.live.seed
        self._counts: list[tuple[int, int]] = []  # each member's own steps, and the total that it knows
        self._mean: Tensor | None = None
        self._entered = self._finished = False

    def before_step(self) -> None:
        """Carry out a change, once all members have answered its request."""
        self.transport.begin_step()
        if (change := cast("Changes", self.changes).decided()) is not None:
            self.await_background_save()
            hang_up()  # releases members that wait in a collective
            self.apply(change, "paused")

    def finish(self, average: bool) -> None:
        """Answer the others and take part in changes until all have finished; then average the models exactly."""
        self.transport.begin_step()
        changes = cast("Changes", self.changes)
        while not self._finished:
            self.optimizer.live.finish(rounds=0)
            if changes.leaving:
                self._leave()
            if not changes.presence.connected:  # without a store, the members cannot change
                break
            self.regroup("", "finished")
        if average:
            self.transport.sum_(self.model, "average").div_(self.transport.size)

    def report(self) -> dict[str, Any]:
        """The entries of the live report that name workers, by worker id."""
        live, workers = self.optimizer.live, self.optimizer.live.meter.ids
        share = dict(zip(workers, live.share))
        absent = dict.fromkeys(sorted(set(range(self.schedule.n)) - set(self.view.workers)), "it is not in the run")
        return {
            "workers": len(self.view.workers),
            "share": [share.get(worker, 0.0) for worker in range(self.schedule.n)],
            "lost": absent | {workers[rank]: reason for rank, reason in dict(live.lost).items()},
        }

    def close(self) -> None:
        BEFORE_DISCONNECT.pop(id(self.optimizer), None)
        self.optimizer.live.leave()
        super().close()

    @property
    def model(self) -> Tensor:
        return self.optimizer.live.x

    def suspend(self) -> None:
        if self.changes is not None:
            self.changes.needed = lambda: False
            self.changes.request()  # the others come only if they are asked
        self.optimizer.live.finish(rounds=0)

    def admits(self, statuses: list[Status]) -> bool:
        return any(status.phase == "paused" for status in statuses)

    def _status(self) -> Status | None:
        status = super()._status()
        return status._replace(phase="finished") if status and self._finished else status

    def restore(self, view: View) -> None:
        transport = cast("Transport", view.transport)
        self._counts = transport.gather((self.optimizer.steps, self.optimizer.total), "count the steps")
        if self.algorithm.memory and not view.all_in("finished"):  # the public copies of all edges start there
            self._mean = transport.sum_(self.model.clone(), "average the models").div_(transport.size)

    def resume(self, former: View) -> None:
        optimizer, view, rendezvous = self.optimizer, self.view, self.membership.rendezvous
        old = optimizer.live
        for edge in old.edges.values():
            edge.release()
        if view.all_in("finished"):
            self._finished = True
            return
        optimizer.live = live = Live(
            self.algorithm,
            self.model if self._mean is None else self._mean,
            edges_of(view.schedule),
            view.workers.index(self.worker),
            rendezvous.scratch("live"),
            start=self._state,
            seed=self._seed + (view.generation - 1 << 32),  # no view repeats the random numbers of another
            timeout=rendezvous.timeout,
            answers=False,
            common_start=self._mean is not None,
            incidents=self._incidents,
        )
        live.continue_from(old, view.workers, [steps for steps, _ in self._counts])
        self.offset = max(total for _, total in self._counts) - live.total
        self._mean, self._entered = None, True
        cast("Changes", self.changes).needed = lambda: bool(live.lost)
        optimizer._show()

    def _state(self, net: PairNetwork) -> State:
        """The state with a new memory of the edges. A worker that has just entered keeps only its model and optimizers."""
        state = self.optimizer.live.state
        fresh = tree.nodes(self.algorithm.init(self.model.clone(), net))
        for name, leaf in tree.nodes(state).items():
            if isinstance(leaf, Tensor) and (not self._entered or name.partition(".")[0] in self.algorithm.memory):
                leaf.copy_(cast("Tensor", fresh[name]))
        return state

    def _incidents(self) -> Incidents:
        """The ranks that will not connect: the dead, or all if a member has given up this view."""
        rendezvous, members = self.membership.rendezvous, self.membership.members
        dead = set(members) if rendezvous.superseded(self.view.generation) else rendezvous.dead(members)
        return [rank for rank, ticket in enumerate(members) if ticket in dead], []
