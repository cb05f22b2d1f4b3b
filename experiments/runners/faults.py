"""Rounds in which workers die, pause and return and links are cut: the same faults in a simulation and in real processes."""

import logging
from collections.abc import Callable, Collection, Mapping
from typing import Any

import torch
from torch import Tensor

import gossip
import graphs
from experiments.runners.buffers import restore_buffers
from experiments.runners.supervisor import Member
from experiments.runners.synchronous import SynchronousRun
from gossip.faults import Kill, Remains, remains
from gossip.membership.group import Status, Statuses, View, listed
from gossip.membership.handover import choose_donors, hand_over
from gossip.membership.recovery import recover
from gossip.membership.rendezvous import hang_up
from gossip.oracle.buffers import portable
from gossip.state import tree

log = logging.getLogger(__name__)
Emit = Callable[[dict[str, Any]], None]


class FaultyRun(SynchronousRun):
    """Rounds whose network changes: at each change the algorithm restarts on the network that is left.

    Args:
        emit: receives each loss and each return as {"event": sentence}; called in one process at a time.
        member: this process, if each worker has one; None if all workers are simulated here.
        resumed: the round of the checkpoint that is about to be loaded.
    """

    def __init__(
        self, config: Mapping[str, Any], setup: Any, emit: Emit, member: Member | None = None, resumed: int = 0
    ) -> None:
        self.emit, self.faults, self.resumed = emit, setup.faults, resumed
        self.member: Any = member
        self.active = True  # False once this worker has no part in the run any more
        self.done = 0  # rounds, including their exchange
        self.after = -1  # only faults of later rounds are injected
        self.paused: set[int] = set()  # numbers of the pauses that have taken place
        self.returned: set[Kill] = set()  # deaths whose return has taken place
        self._alive: tuple[int, ...] = tuple(range(config["n"]))
        self._cut: frozenset[tuple[int, int]] = frozenset()  # the links that the present network lacks
        self.sent = torch.zeros(config["n"], dtype=torch.int64)  # bits that are in no meter, from before a death
        self.net: Any = None  # None while the processes regroup
        self.backup: Any = None  # this worker's model before its last exchange; None until it has one
        super().__init__(config, setup)

    def start(self, placement: gossip.Placement | None, transport: gossip.Transport | None) -> None:
        """All workers begin; a restarted one waits for its invitation."""
        x = self.task.initial()[None]
        if self.member is None:
            self._connect(Remains(self._alive, self.setup.schedule, (self._alive,)))
            self.engine = self._engine(self.algorithm.init(x.expand(self.net.n, -1).clone(), self.net))
            self._apply_changes()
            return
        self.net = gossip.Network(graphs.static(torch.ones(1, 1)))
        self.engine, self.net = self._engine(self.algorithm.init(x.clone(), self.net)), None
        if self.member.restarts:
            self._rejoin()
        else:
            self.backup = x.clone()
            self._regroup(self._alive)

    @property
    def alive(self) -> tuple[int, ...]:
        """The workers that are left."""
        return self._alive

    @property
    def workers(self) -> Tensor:
        """(m,) the workers whose rows are here."""
        return torch.tensor(self._alive)[self.net.workers]

    @property
    def bits(self) -> Tensor:
        """(m,) bits that each worker here has sent, on all networks."""
        return self.sent[self.workers] + super().bits

    @property
    def over(self) -> bool:
        """Whether all rounds are done, or this worker is cut off."""
        return not self.active or super().over

    def metrics(self) -> dict[str, float]:
        """How many workers are left."""
        return super().metrics() | {"workers": self.net.n}

    def advance_to(self, stop: int) -> None:
        """Run rounds until `stop` are done or the network changes."""
        self._apply_changes()
        changes = [c for c in self.faults.changes(self.config["rounds"]) if c > self.round]
        super().advance_to(min([stop, *changes]) if self.active else self.round)

    def run_round(self) -> None:
        """One round. A real process injects its faults first, and backs up its model around the exchange."""
        if self.member is not None:
            self.member.inject(self.faults, self.round, self.paused, self.after)
        self.done = self.round
        for _ in range(self.config["local_steps"]):
            self.compute()
        if self.member is not None:
            self.backup.copy_(self.models)  # a failed exchange may have added some of its parts
        self.exchange()
        if self.member is not None:
            self.backup.copy_(self.models)
        self.done = self.round
        if self.watch is not None:
            self.watch.round(self.round - 1)

    def _connect(self, left: Remains) -> None:
        """Replace the network by one of the workers that are left."""
        if self.watch is not None:
            _ = self.watch.timeline  # reads the old network's meter before that is gone
        self._alive, n = left.workers, len(left.workers)
        placement = gossip.Placement.even(n, n, self.transport.rank) if self.transport else None
        self.connect(left.schedule, placement, self.transport)
        self.net.meter.ids = left.workers

    # -- planned changes -------------------------------------------------------------------------------------------

    def _apply_changes(self) -> None:
        """Apply the changes planned for the beginning of this round: returns and cuts, in a simulation also deaths."""
        if self.over:
            return
        round, simulated = self.round, self.member is None
        planned = set(self.faults.alive(self.config["n"], round))
        due = {k for k in self.faults.kills if k.back is not None and k.back <= round} - self.returned
        returning = sorted({k.worker for k in due} & planned - set(self._alive))
        died = sorted(w for w in self._alive if w not in planned) if simulated else []
        alive = tuple(sorted((set(self._alive) - set(died)) | set(returning)))
        if alive == self._alive and self.faults.cut(round) == self._cut:
            return
        left = self._remains(alive, round)
        if returning and not simulated:
            self._admit(returning)
            return
        if died:
            self._report_loss(died, left, round)
        if returning:
            self._report_return(returning, round)
        self._restart(left)

    def _restart(self, left: Remains) -> None:
        """Restart the algorithm on the workers that are left: each from its own model, a returning one from a neighbour's."""
        before = self._alive
        statuses = {w: Status(self.engine.steps, phase="paused") for w in left.workers if w in before}
        newcomers = tuple(w for w in left.workers if w not in before)
        view = View(0, left.workers, left.schedule, self.transport, statuses, newcomers)
        donors = choose_donors(view, statuses or before)
        rows = torch.tensor([before.index(donors.get(w, w)) for w in left.workers] if self.member is None else [0])
        gone = ~torch.isin(self.workers, torch.tensor(left.workers))
        self.sent[self.workers[gone]] = self.bits[gone]
        self.buffers.update(donors, self.buffers.of(donors.values()))
        self._connect(left)
        recover(self.engine, view, self.net, self.models[rows], rows)
        if self.member is not None:
            self.backup = self.models.clone()

    def _remains(self, alive: tuple[int, ...], round: int) -> Remains:
        self._cut = cut = self.faults.cut(round)
        if len(alive) == self.config["n"] and not cut:
            return Remains(alive, self.setup.schedule, (alive,))
        return remains(self.setup.topology, alive, cut, self.faults.loss, self.config["seed"])

    def _report_loss(self, died: list[int], left: Remains, round: int) -> None:
        n, count = self.config["n"], len(left.workers)
        text = f"{listed(died)} lost at round {max(round, self.resumed)}; {count} of {n} go on"
        if len(left.parts) > 1:
            off = sorted(w for part in left.parts for w in part if w not in left.workers)
            text += f"; the graph fell into {len(left.parts)} parts, and {listed(off, verb=True)} cut off"
        self.emit({"event": text, "lost": died})

    def _report_return(self, workers: list[int], round: int) -> None:
        kills = (k for k in self.faults.kills if k.worker in workers)
        self.returned |= {k for k in kills if k.back is not None and k.back <= round}
        self.emit({"event": f"{listed(workers, verb=True)} back at round {round}"})

    # -- checkpoints -----------------------------------------------------------------------------------------------

    def part(self) -> dict[str, Any]:
        """A checkpoint of the workers that are left; the bits that a dead process had sent are unknown."""
        sent = self.sent.clone()
        sent[list(self._alive)] = self.net.gather(self.sent[self.workers])
        return super().part() | {"alive": list(self._alive), "sent": sent}

    def restore(self, table: dict[str, Any]) -> int:
        """Go on from a checkpoint, with the workers that were alive then; returns its round."""
        if "alive" not in table:
            return super().restore(table)
        round, alive = table["round"], tuple(table["alive"])
        self.after = round - 1
        self.returned = {k for k in self.faults.kills if k.back is not None and k.back <= round and k.worker in alive}
        members = tuple(w for w in self._alive if w in alive)
        if self.member is not None and members != self._alive:
            self._disconnect()
            if self.member.worker not in alive:
                self._await_return(round)
                return round
            self._regroup(members)
        while self.active:
            try:
                self._load(table, alive)
                break
            except gossip.PeerError as error:
                reason = str(error)
            self.recover(reason)
        self.sent = table["sent"].clone()
        if self.member is not None and self.active:
            self.backup, self.done = self.models.clone(), round
        return round

    def _load(self, table: dict[str, Any], alive: tuple[int, ...]) -> None:
        """Load the state of the workers here. If others have died since the checkpoint, each restarts from its row of it."""
        left = self._remains(alive, table["round"] - 1)
        table = table | {"schedule": left.schedule.digest}
        if self.member is None or alive == self._alive:
            self._connect(left)
            x = self.task.initial().expand(len(self.net.workers), -1).clone()
            self.engine = self._engine(self.algorithm.init(x, self.net))
            super().restore(table)
            return
        net, row = gossip.Network(left.schedule), torch.tensor([left.workers.index(self.member.worker)])
        state = self.algorithm.init(self.task.initial().expand(net.n, -1).clone(), net)
        self.engine.steps = gossip.checkpoint.restore(table, state, net) * self.config["local_steps"]
        self.engine.state = state
        restore_buffers(self.buffers, table, row, self.workers)
        self.engine.restart(self.net, self.algorithm.params(state)[row].clone(), row)

    def _await_return(self, round: int) -> None:
        """A worker that is dead at the checkpoint returns later, or has no part in the run."""
        self.backup = None
        self.active = any(k.worker == self.member.worker and (k.back or 0) >= round for k in self.faults.kills)
        if self.active:
            self._rejoin()

    # -- real processes --------------------------------------------------------------------------------------------

    def end(self) -> None:
        """Disconnect, together with the others; a later death is no loss any more."""
        if self.member is not None and self.active:
            gossip.disconnect()
            self.member.membership.rendezvous.finish()

    def recover(self, reason: str) -> None:
        """Regroup after a worker was lost."""
        log.info("%s", reason)
        self._disconnect()
        self._regroup(self._alive)

    def _disconnect(self) -> None:
        self.net = self.transport = self.watch = None
        hang_up()

    def _admit(self, returning: list[int]) -> None:
        """Invite restarted workers and regroup with them."""
        gossip.disconnect()
        self.member.membership.invite(returning)
        self._disconnect()
        self._regroup(self._alive)

    def _rejoin(self) -> None:
        """A restarted worker waits for its invitation and regroups with the others."""
        while self.backup is None and self.active:
            if (members := self.member.await_invitation()) is None:
                self.emit({"event": f"worker {self.member.worker} came back too late"})
                self.active = False
                return
            self._regroup(members)
            self.active = self.active or self.backup is None

    def _regroup(self, members: Collection[int]) -> None:
        """Connect to the members that are left and go on at the latest round; a worker without a model takes a neighbour's."""
        if self.active:
            self.member.membership.members = tuple(members)
            view = self.member.membership.regroup(self._status, self._select, self._restore)
            self.active = view is not None
        if not self.active:
            self._disconnect()

    def _status(self) -> Status | None:
        return None if self.backup is None else Status(self.done * self.config["local_steps"])

    def _select(self, statuses: Statuses) -> Remains:
        rounds = [status.step // self.config["local_steps"] for status in statuses.values() if status]
        left = self._remains(tuple(statuses), max(rounds))
        if not any(statuses[worker] for worker in left.workers):  # the largest part of the graph has no model
            left = self._remains(tuple(worker for worker, status in statuses.items() if status), max(rounds))
        if died := sorted(set(self.member.membership.members) - set(statuses)):
            self._report_loss(died, left, min(rounds))
        return left

    def _restore(self, view: View) -> None:
        self.done = round = view.step // self.config["local_steps"]
        own, optimizers = [self.member.worker], tree.optimizers(self.engine.state)

        def capture() -> tuple[Any, ...]:
            saved = {name: (optimizer.tensors, optimizer.plain) for name, optimizer in optimizers.items()}
            return self.backup, saved, portable(self.buffers.of(own))

        if (received := hand_over(view, choose_donors(view, view.statuses), capture)) is not None:
            model, saved, buffers = received
            self.backup, self.after = model.to(self.models), round
            self.buffers.load(own, buffers)
            for name, (tensors, plain) in saved.items():
                optimizers[name].load({k: v.to(self.backup.device) if v.ndim else v for k, v in tensors.items()}, plain)
        if view.newcomers:
            self._report_return(list(view.newcomers), round)
        self.transport, self.watch = view.transport, None
        self._connect(Remains(view.workers, view.schedule, (view.workers,)))
        recover(self.engine, view, self.net, self.backup)
        self.engine.steps = view.step
