"""`wrap(…, on_loss="continue")`: the other workers continue after some have died."""

from collections.abc import Callable
from typing import Any, cast

import torch
from torch import Tensor

from gossip.algorithm import Algorithm
from gossip.faults import Faults, Kill, remains
from gossip.membership.transport import FaultTolerantTransport
from gossip.network.network import Network
from gossip.network.placement import Placement
from gossip.network.transport import PeerError, Transport
from gossip.state import tree
from gossip.state.optimizer import RowOptimizer
from gossip.wrapping.resuming import Resumable
from graphs import Incompatible, Schedule, Topology


class Surviving:
    """Lets a wrapped optimizer continue when a worker is lost.

    The exchange that failed is left out: each worker continues from its own model after the local step. On the remaining edges, W
    is Metropolis–Hastings (`graphs.push` if they are directed), and the algorithm resets its memory, see `gossip.Faults`. If the
    algorithm keeps all models equal, the workers continue from the average of their models and of their optimizers' buffers.
    Workers may be at different steps then. Those behind take only local steps until they have caught up.

    Args:
        optimizer: one that has not stepped yet.
        topology: all edges of the schedule, see `edges_of`.
        transport: of all processes.
    """

    def __init__(self, optimizer: Resumable, topology: Topology, transport: Transport) -> None:
        self.optimizer, self.topology, self.seed = optimizer, topology, optimizer.net.seed
        self._before, self._in_exchange = torch.empty_like(optimizer.run.models), False
        self.transport = FaultTolerantTransport(
            transport, lambda alive: remains(topology, alive).workers, self._restart
        )

    @property
    def lost(self) -> list[int]:
        """The ranks that were lost."""
        return sorted(set(range(self.topology.n)) - set(self.transport.workers))

    def attempt(self, exchange: Callable[[], Any]) -> bool:
        """Exchange with the neighbours. False if that was left out, because a worker was lost or others are ahead."""
        run, transport = self.optimizer.run, self.transport
        transport.steps = run.steps
        if run.steps <= transport.resumed_at:
            return False
        self._before.copy_(run.models)  # a failed exchange may have changed some columns
        self._in_exchange = True
        try:
            return exchange() is not False
        except PeerError as error:
            lost = str(error)  # not the error itself, whose traceback would keep the connections open
        finally:
            self._in_exchange = False
        self._in_exchange = True
        try:
            transport.recover(lost)
        finally:
            self._in_exchange = False
        return False

    def _restart(self) -> None:
        """Make a network of the remaining workers, and reset the algorithm's memory."""
        run, transport = self.optimizer.run, self.transport
        with torch.no_grad():
            x = self._before if self._in_exchange else run.models.clone()
            schedule = remains(self.topology, transport.workers).schedule
            net = Network(
                schedule, Placement.even(schedule.n, schedule.n, transport.now.rank), transport.now, self.seed
            )
            new = run.algorithm.restart(run.state, x.clone(), torch.tensor([0]), net)
            run.state = tree.mapped(_anew, run.state, new)
            for optimizer in tree.optimizers(run.state).values() if run.algorithm.averages_all else ():
                _equalise(optimizer, net)
            self.optimizer.net = run.net = net
            self.optimizer._show()


def _anew(name: str, old: Tensor | RowOptimizer, new: Any) -> Any:
    """A leaf of the new state, in the old memory if it has the same shape. Optimizers keep their buffers."""
    if isinstance(old, RowOptimizer):
        return old
    return old.copy_(new) if old.shape == new.shape else new


def _equalise(optimizer: RowOptimizer, net: Network) -> None:
    """Give an optimizer the same buffers at every worker: their average, and the largest count of steps.

    For algorithms that keep all models equal: some workers may have received the last average, and stepped, while others missed
    it. With different buffers, the models would stay different.
    """
    tensors = optimizer.tensors
    if len(set(map(tuple, cast("Transport", net.transport).gather(list(tensors))))) > 1:  # some have not stepped yet
        optimizer.forget()
        return
    equal = {name: net.common(t) if t.ndim else net.gather(t[None]).max() for name, t in tensors.items()}
    optimizer.load(equal, optimizer.plain)


def edges_of(schedule: Schedule, algorithm: Algorithm) -> Topology:
    """All edges of a schedule's period. Refuses schedules and algorithms that cannot continue after a loss.

    >>> import gossip, graphs
    >>> edges_of(graphs.one_peer_exponential(4), gossip.SGP()).edge_index.T.tolist()
    [[0, 1], [0, 2], [1, 2], [1, 3], [2, 0], [2, 3], [3, 0], [3, 1]]
    """
    if schedule.period is None:
        raise Incompatible(
            'on_loss="continue" needs a schedule with a period. After a loss, W is computed again from all its edges. Use a '
            "topology, or such a schedule."
        )
    edges = set()
    for k in range(schedule.period):
        W = schedule(k)
        to, source = (W if W.is_sparse else W.to_sparse_coo()).coalesce().indices().tolist()
        edges |= {(s, t) for s, t in zip(source, to) if s != t}
    topology = Topology(schedule.n, torch.tensor(sorted(edges), dtype=torch.int64).reshape(-1, 2).T)
    if schedule.n > 1:
        Faults(Kill(0, round=0)).check(topology, algorithm, real=True)
    return topology
