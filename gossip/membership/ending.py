"""Shuts a member down at `disconnect`, even if its optimizer has finished and has been garbage-collected."""

import contextlib
import weakref
from typing import Protocol

from gossip.membership.rendezvous import PortRendezvous
from gossip.network.transports.connecting import BEFORE_DISCONNECT
from gossip.network.transports.transport import PeerError, Transport

_RELEASED: "weakref.WeakSet[Ending]" = weakref.WeakSet()


class Ends(Protocol):
    """The methods of a member that an `Ending` calls."""

    def end(self) -> None: ...
    def close(self) -> None: ...


class Ending:
    """Keeps a member alive until `disconnect`, and shuts it down there.

    After `release`, the member lives only as long as somebody uses it. Ranks collect garbage at different times, so they must
    take part in the same collectives at `disconnect`, whether or not they still have their member.

    Attributes:
        transport: that of the member's current view. It is None once a later member's barrier covers this member too.
    """

    def __init__(self, member: Ends, transport: Transport) -> None:
        self.transport: Transport | None = transport
        self._kept: Ends | None = member
        self._member = weakref.ref(member)
        self._rendezvous: PortRendezvous | None = None
        if transport.group is None:  # it spans all ranks, so its barrier replaces those of earlier members
            for former in list(_RELEASED):
                former._give_way()
        BEFORE_DISCONNECT[id(self)] = self._end

    def release(self, rendezvous: PortRendezvous) -> None:
        """Stop keeping the member alive, and close its port when it is garbage-collected. Every rank must call this."""
        if self._kept is not None:
            weakref.finalize(self._kept, rendezvous.ports.abandon).atexit = False
            self._kept = None
            self._rendezvous = rendezvous
            _RELEASED.add(self)

    def cancel(self) -> None:
        """Do nothing at `disconnect`, because the member has already ended."""
        BEFORE_DISCONNECT.pop(id(self), None)
        _RELEASED.discard(self)

    def _give_way(self) -> None:
        _RELEASED.discard(self)
        self.transport = None
        self._rendezvous = None
        if self._member() is None:
            self.cancel()

    def _end(self) -> None:
        member = self._member()
        _RELEASED.discard(self)
        if self.transport is None:
            if member is not None:
                BEFORE_DISCONNECT[id(self)] = member.close  # after that later barrier
        elif member is not None:
            member.end()
        elif self._rendezvous is not None:
            # These are the two barriers that a live member would run. If a worker has failed, regrouping is pointless now.
            with contextlib.suppress(PeerError):
                self.transport.barrier("end together")
                self.transport.barrier("confirm the last collective")
            self._rendezvous.finish()
            self.transport.ends_with_barrier = False
