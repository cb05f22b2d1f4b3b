"""An elastic run under the live clock. Workers synchronize only when the members change, each at its own next step."""

import time
from collections.abc import Callable
from typing import Any, Protocol, cast

from torch import Tensor

from gossip.algorithm import State
from gossip.clocks.live.checks import edges_of
from gossip.clocks.live.clock import Live
from gossip.clocks.live.pair import PairNetwork
from gossip.membership.changes import PlannedChanges
from gossip.membership.group import Status, View
from gossip.membership.member import Member, Worker
from gossip.membership.rendezvous import Incidents
from gossip.network.transports.connecting import abort_connections
from gossip.network.transports.transport import PeerError, Transport
from gossip.state import tree
from graphs import Schedule


class LiveWorker(Worker, Protocol):
    """A `Worker` under the live clock, which gets a new `Live` for every view."""

    def use_clock(self, live: Live) -> None:
        """Use this clock for all further steps and exchanges."""
        ...

    def abandon(self) -> None:
        """Record that the run has ended for this worker, so that it does not try to finish it later."""
        ...


class LiveMember(Member):
    """A member under the live clock. Each view has its own `Live`, whose exchanges all complete before the next view begins.

    Attributes:
        live: the clock of the current view.
    """

    def __init__(self, worker: LiveWorker, live: Live, schedule: Schedule, transport: Transport) -> None:
        super().__init__(worker, transport.rank, live.algorithm, schedule, transport)
        self.live = live
        self._owner = worker
        self._seed = live.seed
        self._step_counts: list[tuple[int, int]] = []  # each member's own steps, and the total that it knows
        self._average_model: Tensor | None = None
        self._entered = False
        self._finished = False

    @property
    def total(self) -> int:
        """The local steps that all workers have taken so far, as far as this one knows."""
        return self.live._run_total

    def before_step(self) -> None:
        """Carry out a change, once all members have answered its request."""
        self.begin_step()
        self._check_not_isolated()
        change = cast("PlannedChanges", self.changes).decided_change()
        if change is not None:
            self.await_background_save()
            abort_connections()  # releases members that wait in a collective
            self.apply_change(change, "paused")

    def _check_not_isolated(self) -> None:
        """Raise if this worker has lost all its neighbours and the store. Nothing else would stop it from training alone."""
        presence = cast("PlannedChanges", self.changes).presence
        live = self.live
        silence = time.monotonic() - presence.last_answer
        is_alone = bool(live.edges) and len(live.lost) == len(live.edges)
        if is_alone and silence > presence.connection.timeout and not presence.connected:
            self.close()
            raise PeerError(
                f"Worker {self.id} has lost all its neighbours, and the store has not answered for {silence:.0f} s. Its host "
                "seems cut off. Check its network, and start this worker again."
            )

    def finish(self, average: bool, wait: Callable[[], None] = lambda: None) -> None:
        """Keep serving exchanges and changes until all workers have finished. With `average`, then average the models exactly.

        `wait` is called in each view before its clock ends, and may attend the meetings of the workers that still train.
        """
        self.transport.begin_step()
        self.await_background_save()  # regrouping would interrupt it
        changes = cast("PlannedChanges", self.changes)
        while not self._finished:
            wait()
            self.live.finish(rounds=0)
            if changes.sigterm.received is not None and changes.sigterm.saved is None:
                self._leave()
            if not changes.presence.connected:  # without a store, the members cannot change
                break
            self.regroup("", "finished")
        if average:
            self.transport.sum_(self.model, "average").div_(self.transport.size)

    def continue_after_finish(self) -> None:
        """Begin a new view after `finish`, in which the workers exchange again. Every member must call it."""
        generation = self.view.generation
        self._finished = False
        self.transport.barrier(
            "continue after finish"
        )  # so that no member is still finishing when the connections close
        if self.view.generation == generation:  # Otherwise a loss has begun the new view.
            self.regroup("", "paused")

    def report(self) -> dict[str, Any]:
        """Return the entries of the live clock's report that refer to workers, with worker ids instead of ranks."""
        live = self.live
        workers = self.live.meter.ids
        share = dict(zip(workers, live.share))
        absent = dict.fromkeys(sorted(set(range(self.schedule.n)) - set(self.view.workers)), "it is not in the run")
        return {
            "workers": len(self.view.workers),
            "share": [share.get(worker, 0.0) for worker in range(self.schedule.n)],
            "lost": absent | {workers[rank]: reason for rank, reason in dict(live.lost).items()},
        }

    def close(self) -> None:
        self._owner.abandon()
        self.live.leave()
        super().close()

    @property
    def model(self) -> Tensor:
        return self.live.x

    def suspend(self) -> None:
        if self.changes is not None:
            self.changes.is_needed = lambda: False
            self.changes.request()  # the others come only if they are asked
        self.live.finish(rounds=0)

    def admits_newcomers(self, statuses: list[Status]) -> bool:
        return any(status.phase == "paused" for status in statuses)

    def _get_status(self) -> Status | None:
        status = super()._get_status()
        if status is not None and self._finished:
            return status._replace(phase="finished")
        return status

    def restore(self, view: View) -> None:
        transport = cast("Transport", view.transport)
        self._step_counts = transport.gather((self.worker.steps, self.total), "count the steps")
        if self.algorithm.memory and not view.all_in("finished"):  # the public copies of all edges start at the average
            self._average_model = transport.sum_(self.model.clone(), "average the models").div_(transport.size)

    def resume(self, former: View) -> None:
        old = self.live
        view = self.view
        rendezvous = self.membership.rendezvous
        for edge in old.edges.values():
            edge.release()
        if view.all_in("finished"):
            self._finished = True
            return
        live = Live(
            self.algorithm,
            self.model if self._average_model is None else self._average_model,
            edges_of(view.schedule),
            view.workers.index(self.id),
            rendezvous.generation_store("live"),
            start=self._restart_state,
            seed=self._seed + ((view.generation - 1) << 32),  # no view repeats the random numbers of another
            timeout=rendezvous.timeout,
            answers=False,
            common_start=self._average_model is not None,
            incidents=self._find_incidents,
            nonfinite=old.nonfinite,
            integrity=old.integrity,
        )
        self.live = live
        live.continue_from(old, view.workers, [steps for steps, _ in self._step_counts])
        live._other_steps = max(total for _, total in self._step_counts) - live.total
        self._average_model = None
        self._entered = True
        cast("PlannedChanges", self.changes).is_needed = lambda: bool(live.lost)
        self._owner.use_clock(live)

    def _restart_state(self, net: PairNetwork) -> State:
        """Return the state with its per-edge memory reset. A worker that has just entered keeps only its model and optimizers."""
        state = self.live.state
        fresh = tree.nodes(self.algorithm.init(self.model.clone(), net))
        for name, leaf in tree.nodes(state).items():
            is_memory = name.partition(".")[0] in self.algorithm.memory
            if isinstance(leaf, Tensor) and (is_memory or not self._entered):
                leaf.copy_(cast("Tensor", fresh[name]))
        return state

    def _find_incidents(self) -> Incidents:
        """Return the ranks that will not connect, as `Incidents`: the dead ones, or all if a member has abandoned this view."""
        rendezvous = self.membership.rendezvous
        members = self.membership.members
        if rendezvous.is_superseded(self.view.generation):
            return list(range(len(members))), []
        dead = rendezvous.find_dead(members)
        return [rank for rank, ticket in enumerate(members) if ticket in dead], []
