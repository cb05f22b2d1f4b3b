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
from gossip.network.transports.timeouts import get_reason
from gossip.network.transports.transport import PeerError, Transport
from graphs import Schedule

log = logging.getLogger("gossip")
T = TypeVar("T")


class LockstepMember(Member):
    """A member under the lockstep clock, which exchanges in synchronous rounds.

    After a worker fails, the failed exchange is dropped, and each worker continues from its own model. Workers may then be at
    different steps, and those behind take only local steps until `run.resumes_at`. A planned change drops nothing.

    Args:
        worker, id, schedule, transport: see `Member`.
        run: the engine that runs this worker's rounds.
        connect: builds the network for a view.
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
                # The barrier keeps connections open until all have received their message. It may itself fail, because the
                # first worker to pass it aborts its connections, so the phase is set before it.
                self.transport.current.barrier("change the members")
        self.apply_change(change, phase)

    def try_exchange(self, exchange: Callable[[], object]) -> bool:
        """Exchange with the neighbours. Return False if the exchange was skipped, because a worker failed or others are ahead."""
        self.transport._note_use()
        run = self.run
        if run.steps <= run.resumes_at and not run.in_flight:
            return False
        try:
            return self.exchange_with_backup(exchange) is not False
        except PeerError as error:
            reason = get_reason(error)  # not the error itself, whose traceback would keep the connections open
        self.regroup(reason)
        return False

    def send(self, after_step: bool) -> None:
        """Send the overlapped message if it is due.

        The first message of a view is sent before the next step, because some workers have already finished the current one.
        """
        run = self.run
        while run.departs and run.steps >= run.resumes_at + after_step:
            try:
                run.send()
                return
            except PeerError as error:
                reason = get_reason(error)
            self.regroup(reason)

    def exchange_with_backup(self, exchange: Callable[[], T]) -> T:
        """Back up the model and exchange. If the exchange fails, the next view starts from the backup."""
        self._backup.copy_(self.run.models)
        try:
            return exchange()
        except PeerError:
            self._damaged = True
            raise
        except DamagedMessage as error:  # all workers regroup as after a failure, although none is missing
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
        old = former.transport
        new = self.transport.current
        if not isinstance(old, Transport):
            return
        # Carry the statistics for `report` over to the new transport, under the workers' new ranks.
        new.rounds = old.rounds
        new.waited = old.waited
        new.exchanging = old.exchanging
        ranks = {worker: rank for rank, worker in enumerate(self.view.workers)}
        waits = {former.workers[rank]: seconds for rank, seconds in old.waited_for.items()}
        new.waited_for = {ranks[worker]: seconds for worker, seconds in waits.items() if worker in ranks}
