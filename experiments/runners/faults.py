"""The command's rounds with faults: their events, and checkpoints of the workers that are left."""

from typing import Any

from experiments.run_config import RunConfig
from experiments.runners.loop import Emit
from experiments.runners.setup import Setup
from experiments.runners.synchronous import SynchronousRun
from gossip.faults import Subgraph, remaining_subgraph
from gossip.membership.schedules import restrict
from gossip.run.lockstep import BITS
from graphs import Topology


class FaultyRun(SynchronousRun):
    """Rounds whose workers and links change, all in this process.

    Args:
        emit: receives each loss and each return as {"event": sentence}.
        resumed: the round of the checkpoint that is about to be loaded.
    """

    def __init__(self, config: RunConfig, setup: Setup, emit: Emit, resumed: int = 0) -> None:
        self.emit, self.resumed = emit, resumed
        super().__init__(config, setup)

    def collect_metrics(self) -> dict[str, float]:
        """How many workers are left."""
        return super().collect_metrics() | {"workers": len(self.alive)}

    def apply_changes(self) -> bool:
        """The faults before a checkpoint are part of it."""
        return self.round < self.resumed or super().apply_changes()

    def report_loss(self, lost: list[int], remaining: Subgraph, round: int) -> None:
        super().report_loss(lost, remaining, max(round, self.resumed))

    def announce(self, event: str, lost: list[int]) -> None:
        self.emit({"event": event} | ({"lost": lost} if lost else {}))

    def capture_checkpoint(self) -> dict[str, Any]:
        """A checkpoint of the workers that are left."""
        own = {"alive": list(self.alive), "sent": self.retired[:, BITS].clone(), "used_links": self.used_links}
        return super().capture_checkpoint() | own

    @property
    def used_links(self) -> list[bool]:
        """Whether the algorithm has used the graph so far, and whether links of its own."""
        return [self.engine.used_graph, self.engine.used_own_links]

    @used_links.setter
    def used_links(self, used: list[bool]) -> None:
        self.engine.used_graph, self.engine.used_own_links = used

    def restore(self, state_dict: dict[str, Any]) -> int:
        """Go on from a checkpoint, with the workers that were alive then; returns its round."""
        round, alive = state_dict["round"], tuple(state_dict.get("alive", range(self.schedule.n)))
        self.returned = {k for k in self.faults.kills if k.back is not None and k.back <= round and k.worker in alive}
        self.retired[:, BITS] = state_dict.get("sent", 0)
        self.used_links = state_dict.get("used_links", self.used_links)
        left = self.restrict(alive, round - 1 if "alive" in state_dict else -1)
        saved = self._network_of_earlier_releases(state_dict, alive, left) or left
        self.load_state(state_dict, saved)
        self.restored_schedule = saved.schedule
        if self.net.schedule is not left.schedule and self.alive == alive:
            self.change_graph(left)
        self.check_plan_again()
        return round

    def load_state(self, state_dict: dict[str, Any], saved: Subgraph) -> None:
        """Load the state of the workers here, on the network on which it was saved."""
        net = self.connect(saved.workers, saved.schedule)
        self.engine.net = net
        self.engine.state = self.make_state(self.task.initial().expand(len(net.workers), -1).clone(), net)
        super().restore(state_dict)

    def _network_of_earlier_releases(
        self, state_dict: dict[str, Any], alive: tuple[int, ...], left: Subgraph
    ) -> Subgraph | None:
        """The graph that an earlier release had after a fault, if the checkpoint has that and not the present one.

        Before 0.6.0, a schedule lost all cut links or none. Before 0.3.0, a static graph replaced any schedule.
        """
        topology = self.setup.topology
        saved_digest = state_dict.get("schedule", left.schedule.digest)
        if saved_digest == left.schedule.digest:
            return None
        for cut in (self.cut, frozenset()) if self.cut else ():
            former = restrict(
                self.schedule, alive, self.algorithm, cut=cut, loss=self.faults.loss, seed=self.options.seed
            )
            if former.schedule.digest == saved_digest:
                return former
        if not isinstance(topology, Topology):
            return None
        if topology.n != self.schedule.n or (len(alive) == topology.n and not self.cut):
            return None
        former = remaining_subgraph(topology, alive, self.cut, self.faults.loss, self.options.seed)
        return former if former.schedule.digest == saved_digest else None
