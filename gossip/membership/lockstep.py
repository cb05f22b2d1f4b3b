"""A member under the lockstep clock: rounds continue while workers are lost, leave and join."""

import contextlib
import logging
from collections.abc import Callable
from typing import TypeVar

import torch
from torch import Tensor

from gossip.clocks.rounds import Rounds
from gossip.membership.group import Status, View
from gossip.membership.member import Member, Worker
from gossip.membership.recovery import recover
from gossip.network.exchange import DamagedMessage
from gossip.network.network import Network
from gossip.network.transports.transport import PeerError, Transport
from graphs import Schedule

log = logging.getLogger("gossip")
T = TypeVar("T")


class LockstepMember(Member):
    """A member that exchanges in rounds.

    After a loss, the exchange that failed is dropped, and each worker continues from its own model. Workers may be at different
    steps then: those behind take only local steps until `run.resumes_at`. A planned change drops nothing.

    Args:
        worker, id, schedule, transport: see `Member`.
        run: the rounds of this worker's row.
        connect: makes the network of a view.
    """

    def __init__(
        self,
        worker: Worker,
        id: int,
        run: Rounds,
        schedule: Schedule,
        transport: Transport | None,
        connect: Callable[[View], Network],
    ) -> None:
        super().__init__(worker, id, run.algorithm, schedule, transport)
        self.run = run
        self._make_network = connect
        self._backup = torch.empty_like(run.models)
        self._damaged = False  # whether a failed exchange may have changed some columns of the model

    def before_step(self) -> None:
        """Carry out a planned change that is due."""
        self.begin_step()
        if self.changes is None:
            return
        run = self.run
        change = self.changes.due_change(run.steps)
        if change is None:
            return
        phase = "interrupted"
        if change.step is not None:
            self.await_background_save()
            with contextlib.suppress(PeerError):  # the lost worker drops out in the same change
                if run.in_flight:
                    self.exchange_with_backup(run.receive)
                phase = "paused"
                # Nobody aborts its connections before all have received their message. The barrier itself may fail, as the
                # first to pass it do just that; so the phase is set before it.
                self.transport.current.barrier("change the members")
        self.apply_change(change, phase)

    def try_exchange(self, exchange: Callable[[], object]) -> bool:
        """Exchange with the neighbours. False if that was left out, because a worker was lost or others are ahead."""
        run = self.run
        if run.steps <= run.resumes_at and not run.in_flight:
            return False
        try:
            return self.exchange_with_backup(exchange) is not False
        except PeerError as error:
            reason = str(error)  # not the error itself, whose traceback would keep the connections open
        self.regroup(reason)
        return False

    def send(self, after_step: bool) -> None:
        """Send the overlapped message if it is due.

        The first one of a view leaves before the next step, because some workers have passed the end of this one already.
        """
        run = self.run
        while run.departs and run.steps >= run.resumes_at + after_step:
            try:
                run.send()
                return
            except PeerError as error:
                reason = str(error)
            self.regroup(reason)

    def exchange_with_backup(self, exchange: Callable[[], T]) -> T:
        """Exchange. If that fails, the next view begins from the model as it was before."""
        self._backup.copy_(self.run.models)
        try:
            return exchange()
        except PeerError:
            self._damaged = True
            raise
        except DamagedMessage as error:  # all regroup as after a loss, and none is missing
            log.warning("The exchange of step %d is dropped. %s", self.run.steps, error)
            self._damaged = True
            raise PeerError(str(error)) from None

    @property
    def model(self) -> Tensor:
        return self._backup

    def suspend(self) -> None:
        if not self._damaged:
            self._backup.copy_(self.run.models)
        self._damaged = False

    def admits_newcomers(self, statuses: list[Status]) -> bool:
        return all(status.phase == "paused" and status.step == statuses[0].step for status in statuses)

    def restore(self, view: View) -> None:
        recover(self.run, view, self._make_network(view), self._backup)

    def resume(self, former: View) -> None:
        self.run.resumes_at = self.view.step
        old, new = former.transport, self.transport.current
        if not isinstance(old, Transport):
            return
        # The statistics of `report` go on in the new transport, under the workers' new ranks.
        new.rounds, new.waited, new.exchanging = old.rounds, old.waited, old.exchanging
        ranks = {worker: rank for rank, worker in enumerate(self.view.workers)}
        waits = {former.workers[rank]: seconds for rank, seconds in old.waited_for.items()}
        new.waited_for = {ranks[worker]: seconds for worker, seconds in waits.items() if worker in ranks}
