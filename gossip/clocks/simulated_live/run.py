"""Executes the events of a simulated live run, and keeps the messages that are in flight."""

from collections.abc import Mapping
from typing import Any, cast

import torch
from torch import Tensor

from gossip.algorithm import Algorithm, State
from gossip.checkpoint.lazy import load_tensors
from gossip.checkpoint.mismatch import OptionMismatch
from gossip.checkpoint.schema import explain_load_errors
from gossip.clocks.asynchronous.events import Event
from gossip.clocks.asynchronous.run import AsynchronousRun, WorkerGradient
from gossip.clocks.asynchronous.subset_state import gather_state, view_first_rows, write_back
from gossip.clocks.live.pair import find_in_flight_leaves
from gossip.clocks.simulated_live.events import LiveQueue
from gossip.clocks.simulated_live.network import EndsNetwork, Message
from gossip.network.block import full_precision
from gossip.network.codec import MessageCodec
from gossip.network.pair_weight import PAIR_WEIGHT
from gossip.network.payload import naming
from gossip.network.subset import SubsetNetwork
from gossip.state import tree
from graphs.origin import is_defined_in

Action = tuple[str, int, int]  # the `link` of an event: what an end does, the end's index, and the exchange's number


class LiveRun(AsynchronousRun):
    """A live run in simulated time, with all workers in this process.

    Attributes:
        final_rounds: the number of synchronous gossip rounds with which the run is to end, or None for as many as its
            remaining graph needs.
    """

    queue: LiveQueue  # pyrefly: ignore[bad-override-mutable-attribute]
    net: EndsNetwork  # pyrefly: ignore[bad-override-mutable-attribute]
    final_rounds: int | None = 0

    def __init__(
        self,
        algorithm: Algorithm,
        gradient: WorkerGradient,
        queue: LiveQueue,
        net: EndsNetwork,
        x: Tensor,
        reweight: bool,
    ) -> None:
        super().__init__(algorithm, gradient, queue, net, x, reweight=reweight)
        self._messages: dict[tuple[int, int], Message] = {}  # by the sender's end and the number of the exchange
        self._read_once: set[tuple[int, int]] = set()  # each message is read at both ends
        self._sizes: dict[int, float] = {}  # the bytes of each end's latest message
        self._only_mixes = algorithm._only_mixes and algorithm.get_message_dtype() is None and not self._memory
        methods = algorithm.send, algorithm.receive
        is_built_in = all(is_defined_in(method, "gossip") for method in methods)
        self._reads_numbers = algorithm.follows_rounds or not is_built_in
        if queue.unsized is not None:  # the next entry of the queue depends on the message of the last
            self._events_ahead = 1

    def _list_edge_fields(self, state: State) -> frozenset[str]:
        first = tree.map_nodes(lambda _, node: node[:1] if isinstance(node, Tensor) and node.ndim else node, state)
        return self.algorithm.memory | find_in_flight_leaves(self.algorithm, first)

    def complete_exchanges(self) -> None:
        """Stop all steps, and run until no message is in flight. The run cannot continue afterwards."""
        self.queue.stop_stepping()
        while not self.queue.is_empty:
            self._scheduler.add_events(self.queue.advance())
            self._run_until(0, 0)

    # -- events ----------------------------------------------------------------------------------------------------

    def _run_wave(self, wave: list[Event]) -> None:
        for first in range(0, len(wave), self._events_per_call):
            events = wave[first : first + self._events_per_call]
            if stepping := [event for event in events if event.stepping]:
                self._run_steps(stepping)
            if returning := [w for event in events if not event.stepping for w in event.starting]:
                self._start_gradients(torch.tensor(returning), self.models[returning])
            actions = [cast("Action", event.link) for event in events if event.link]
            if self._only_mixes:
                self._mix_rows(actions)
                continue
            batches: dict[tuple[bool, int], list[Action]] = {}
            for action in sorted(actions):  # answers first
                batches.setdefault((action[0] == "request", action[2] * self._reads_numbers), []).append(action)
            for batch in batches.values():
                self._run_actions(batch)
        if self.queue.unsized and not self._scheduler.pending:
            self._scheduler.add_events(self.queue.send_sized(self._sizes))

    def _run_steps(self, events: list[Event]) -> None:
        workers = [event.stepping[0] for event in events]
        rows = torch.tensor(workers)
        slots = torch.zeros_like(rows) if self._memory else None
        scales = self._update_step_sizes(events, workers, len(workers))
        part = gather_state(self.progress.state, rows, self._buffers, self._memory, slots)
        self._apply_gradients(part, rows, scales)
        self._scatter(rows, part, slots)
        self._start_gradients(rows, self.algorithm.params(part))

    def _run_actions(self, actions: list[Action]) -> None:
        """Call the algorithm's `send` and `receive` for requests only, or for answers that are followed by mere receipts."""
        net = self.net
        kinds, indices, numbers = zip(*actions)
        ends = [self.queue.ends[index] for index in indices]
        rows = torch.tensor([end.worker for end in ends])
        slots = torch.tensor([end.slot for end in ends]) if self._memory else None
        part = gather_state(self.progress.state, rows, self._buffers, self._memory, slots)
        if senders := len(actions) - kinds.count("receive"):
            net.enter_ends(ends[:senders], numbers[:senders], self.queue.restarts)
            with naming(net.workers), full_precision():
                self.algorithm.send(view_first_rows(part, senders), net)
            self._messages.update(zip(zip(indices, numbers), net.take_sent()))
            self._sizes.update(zip(indices, net.sizes))
        if kinds[0] != "request":
            net.enter_ends(ends, numbers, self.queue.restarts)
            own = [self._read(index, number) for index, number in zip(indices, numbers)]
            net.deliver(own, [self._read(end.opposite, number) for end, number in zip(ends, numbers)])
            with naming(net.workers), full_precision():
                write_back(part, self.algorithm.receive(part, net))
        self._scatter(rows, part, slots)

    def _mix_rows(self, actions: list[Action]) -> None:
        """Do the work of `_run_actions` for an algorithm that only mixes, row by row, which needs a third of the copies."""
        leaves = self.algorithm._mixed(self.progress.state)
        bits = int(8 * self.queue.size)
        for kind, index, number in actions:
            end = self.queue.ends[index]
            rows = [leaf[end.worker : end.worker + 1] for leaf in leaves]
            if kind != "receive":
                self._messages[index, number] = tuple([row.clone() for row in rows])
                self.net.count(end, bits)
            if kind != "request":
                for row, own, theirs in zip(rows, self._read(index, number), self._read(end.opposite, number)):
                    row.sub_(own, alpha=PAIR_WEIGHT).add_(theirs, alpha=PAIR_WEIGHT)

    def _read(self, index: int, number: int) -> Message:
        key = index, number
        if key in self._read_once:
            self._read_once.remove(key)
            return self._messages.pop(key)
        self._read_once.add(key)
        return self._messages[key]

    # -- faults ----------------------------------------------------------------------------------------------------

    def restart(self, alive: tuple[int, ...], donors: Mapping[int, int], net: SubsetNetwork) -> None:
        """Continue with the workers `alive`. Only those that return, and both ends of their edges, start anew."""
        self.evaluate_begun()
        if donors:
            returning = list(donors)
            ends = [end for end in self.queue.ends if end.peer in donors]
            neighbours = [end.worker for end in ends]

            def merge(name: str, old: Any, new: Any) -> Any:
                if not isinstance(old, Tensor):
                    return new
                if old.ndim:
                    old[returning] = new[returning]
                if old.ndim and name.partition(".")[0] in self._memory:
                    old[neighbours, [end.slot for end in ends]] = new[neighbours, 0]
                return old

            self._use_state(tree.map_nodes(merge, self.progress.state, self._restart_all(donors, self.net)))
        self._set_members(alive, donors)
        closed = self.queue.list_closed_ends()
        self._messages = {key: message for key, message in self._messages.items() if key[0] not in closed}
        self._read_once &= self._messages.keys()

    # -- checkpoints -----------------------------------------------------------------------------------------------

    def part(self, round: int = 0) -> dict[str, Any]:
        messages = [[*key, key in self._read_once, list(message)] for key, message in self._messages.items()]
        return super().part(round) | {"messages": messages, "edges": self._list_edges()}

    def restore(self, table: dict[str, Any]) -> int:
        if table["n"] == self.graph.n and table.get("edges", self._list_edges()) != self._list_edges():
            raise OptionMismatch(
                "The checkpoint was made on another graph, and holds the messages in flight on its edges.",
                "Resume with the same topology.",
            )
        leaves = {name: leaf for name, leaf in table["leaves"].items() if name != "final_models"}
        round = super().restore(table | {"leaves": leaves})
        with explain_load_errors("messages"):
            saved = load_tensors(table["messages"])
            self._messages = {(index, number): self._place(tensors) for index, number, _, tensors in saved}
            self._read_once = {(index, number) for index, number, was_read, _ in saved if was_read}
        return round

    def _list_edges(self) -> list[int]:
        return [end.worker * self.graph.n + end.peer for end in self.queue.ends]

    def _place(self, tensors: list[Tensor]) -> Message:
        """Return a saved message on the devices on which it was sent."""
        devices = [tensor.device for tensor in cast("MessageCodec", self.net.form).tensors]
        devices += [self.models.device] * (len(tensors) - len(devices))
        return tuple(tensor.to(device) for tensor, device in zip(tensors, devices))
