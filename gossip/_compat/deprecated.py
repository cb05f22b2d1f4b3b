"""The former modules and names of `gossip`. They keep working, with a DeprecationWarning.

`install` adds members to the classes when the package is imported, but never replaces one. A present method that also takes
former arguments has a decorator, from `gossip._compat.former_signatures` or `gossip.clocks.live.former_arguments`.
"""

import math
from collections.abc import Callable
from operator import attrgetter
from typing import Any

from torch import Tensor

from gossip._compat import deprecated_subclasses
from gossip.algorithm import Algorithm, State
from gossip.clocks.live.clock import Live
from gossip.cost.timeline import Timeline
from gossip.network.block import Block
from gossip.network.message import row_bits, spec
from gossip.network.meter import Meter
from gossip.network.network import Network
from gossip.network.staging import Staging
from gossip.network.transports.transport import Transport
from gossip.oracle.buffers import WorkerBuffers, training_norms
from gossip.oracle.gradients import Oracle
from gossip.state import tree
from gossip.state.optimizer import LocalOptimizer, RowOptimizer
from graphs._compat.aliases import Aliases, add_attributes, warn
from graphs._compat.own_folders import OwnFolders

# A module that was moved, merged or split: the modules that now define its names.
MOVED: dict[str, list[str]] = {
    "gossip._method": ["gossip.method"],
    "gossip.asynchronous": ["gossip.clocks.asynchronous.options"],
    "gossip.asynchronous_run": ["gossip.clocks.asynchronous.run"],
    "gossip.buckets": ["gossip.wrapping._model.buckets"],
    "gossip.budget": ["gossip.run.budget"],
    "gossip.buffers": ["gossip.state.buffers"],
    "gossip.checkpoint_file": ["gossip.checkpoint.storage", "gossip.checkpoint.migrations"],
    "gossip.clocks.asynchronous.event": ["gossip.clocks.asynchronous.events"],
    "gossip.clocks.asynchronous.row_optimizers": ["gossip.state.row_optimizers"],
    "gossip.clocks.asynchronous.server": ["gossip.clocks.asynchronous.run"],
    "gossip.clocks.asynchronous.timing": ["gossip.clocks.asynchronous.events"],
    "gossip.clocks.asynchronous.waves": ["gossip.clocks.asynchronous.run"],
    "gossip.clocks.live.exchanges": ["gossip.clocks.live.clock"],
    "gossip.clocks.live.last_rounds": ["gossip.clocks.live.edge"],
    "gossip.compress.codes": ["gossip.compress.coding.codes"],
    "gossip.compress.entropy": ["gossip.compress.range_coded", "gossip.compress.coding.range_coder"],
    "gossip.compress.index": ["gossip.compress.coding.index"],
    "gossip.compress.laps": ["gossip.compress.moniqua"],
    "gossip.compress.measure": ["gossip.compress.coding.measure"],
    "gossip.compress.pack": ["gossip.compress.coding.pack"],
    "gossip.compress.payload": ["gossip.network.payload", "gossip.compress.compressor"],
    "gossip.compress.sparse": ["gossip.compress.coding.sparse"],
    "gossip.compress.tiles": ["gossip.compress.coding.tiles"],
    "gossip.events": ["gossip.clocks.asynchronous.events", "gossip.clocks.asynchronous.groups"],
    "gossip.gamma": ["gossip.step_size.limits"],
    "gossip.layout": ["gossip.state.layout"],
    "gossip.live": ["gossip.clocks.live.clock", "gossip.clocks.live.checks"],
    "gossip.live_wrap": ["gossip.wrapping.live"],
    "gossip.lockstep": ["gossip.clocks.rounds"],
    "gossip.lockstep_wrap": ["gossip.wrapping.rounds"],
    "gossip.meeting": ["gossip.network.subset"],
    "gossip.meter": ["gossip.network.meter"],
    "gossip.method._run": ["gossip.method._round"],
    "gossip.network.collectives": ["gossip.network.network"],
    "gossip.network.crossing": ["gossip.network.exchange"],
    "gossip.network.late": ["gossip.network.exchange"],
    "gossip.network.liveness": ["gossip.membership.detectors"],
    "gossip.network.neighbourhood": ["gossip.network.network"],
    "gossip.network.parcel": ["gossip.network.codec"],
    "gossip.network.plain": ["gossip.network.serialization"],
    "gossip.network.refusals": ["gossip.network.codec"],
    "gossip.network.slotted": ["gossip.network.staging"],
    "gossip.network.transport": ["gossip.network.transports.transport"],
    "gossip.network.transport_collectives": [
        "gossip.network.transports.collectives",
        "gossip.network.transports.transport",
    ],
    "gossip.network.transport_elastic": ["gossip.network.transports.elastic"],
    "gossip.network.transport_fault_tolerant": ["gossip.membership.transport", "gossip.membership.group"],
    "gossip.network.transport_join": ["gossip.network.transports.connecting"],
    "gossip.network.transport_lasting": ["gossip.network.transports.reconnecting_store"],
    "gossip.network.transport_launched": ["gossip.network.transports.launchers"],
    "gossip.network.transport_links": ["gossip.network.transports.channels"],
    "gossip.network.transport_nccl": ["gossip.network.transports.nccl"],
    "gossip.network.transport_sockets": ["gossip.network.transports.sockets"],
    "gossip.network.transport_store": ["gossip.network.transports.watched_store"],
    "gossip.network.transport_survivors": ["gossip.membership.rendezvous", "gossip.network.transports.watched_store"],
    "gossip.network.transport_tree": ["gossip.network.transports.tree"],
    "gossip.optimizer": ["gossip.state.optimizer"],
    "gossip.placement": ["gossip.network.placement"],
    "gossip.plan": ["gossip.network.routing", "gossip.network.verify"],
    "gossip.preparation": ["gossip.run.preparation"],
    "gossip.probe": ["gossip.step_size.search"],
    "gossip.rehearsal": ["gossip.run.rehearsal"],
    "gossip.resume": ["gossip.wrapping.saving"],
    "gossip.row": ["gossip.wrapping._model.model_row"],
    "gossip.rows": ["gossip.clocks.asynchronous.subset_state"],
    "gossip.run.dry_run": ["gossip.traffic.dry_run"],
    "gossip.run.message_sizes": ["gossip.traffic.message_sizes"],
    "gossip.run.traffic": ["gossip.traffic.recording"],
    "gossip.runs": ["gossip.run.options", "gossip.run.lockstep"],
    "gossip.schema": ["gossip.checkpoint.schema"],
    "gossip.shortened": ["gossip.compress.surrogate", "gossip.compress.threshold"],
    "gossip.simulate": ["gossip.simulation"],
    "gossip.stall": ["gossip.network.waits"],
    "gossip.state.cache": ["gossip.state.memory"],
    "gossip.state.memory": ["gossip.state.heap"],
    "gossip.state.unwrapped": ["gossip.state.optimizer"],
    "gossip.support": ["gossip.run.support"],
    "gossip.timeline": ["gossip.cost.timeline", "gossip.cost.watch"],
    "gossip.transport": ["gossip.network.transports.transport", "gossip.network.transports.connecting"],
    "gossip.tree": ["gossip.state.tree"],
    "gossip.wire": ["gossip.network.message"],
    "gossip.wrap": ["gossip.wrapping.build"],
    "gossip.wrapping._accumulation": ["gossip.wrapping._position.accumulation"],
    "gossip.wrapping._averaging": ["gossip.wrapping._model.averaging"],
    "gossip.wrapping._catch_up": ["gossip.wrapping._epochs.catch_up"],
    "gossip.wrapping._epoch_watch": ["gossip.wrapping._position.epoch_watch"],
    "gossip.wrapping._epochs": ["gossip.wrapping._epochs.epochs"],
    "gossip.wrapping._final_buffers": ["gossip.wrapping._model.final_buffers"],
    "gossip.wrapping._live_loop": ["gossip.wrapping._epochs.live_loop"],
    "gossip.wrapping._lockstep_loop": ["gossip.wrapping._epochs.lockstep_loop"],
    "gossip.wrapping._loop": ["gossip.wrapping._epochs.loop"],
    "gossip.wrapping._passes": ["gossip.wrapping._position.passes"],
    "gossip.wrapping._resuming": ["gossip.wrapping._epochs.resuming"],
    "gossip.wrapping._spare": ["gossip.wrapping._epochs.spare"],
    "gossip.wrapping.batches": ["gossip.wrapping._position.batches"],
    "gossip.wrapping.buckets": ["gossip.wrapping._model.buckets"],
    "gossip.wrapping.buffers": ["gossip.state.buffers"],
    "gossip.wrapping.changes": ["gossip.wrapping._model.changes", "gossip.wrapping._model.guards"],
    "gossip.wrapping.extra_modules": ["gossip.wrapping._model.extra_modules"],
    "gossip.wrapping.fitting": ["gossip.wrapping._model.fitting"],
    "gossip.wrapping.frozen_parameters": ["gossip.wrapping._model.model_rounds"],
    "gossip.wrapping.gradient": ["gossip.wrapping._model.gradient"],
    "gossip.wrapping.guards": ["gossip.wrapping._model.guards"],
    "gossip.wrapping.lateness": ["gossip.wrapping._position.lateness"],
    "gossip.wrapping.live_member": ["gossip.membership.live"],
    "gossip.wrapping.measured": ["gossip.wrapping.rounds"],
    "gossip.wrapping.member": ["gossip.membership.member"],
    "gossip.wrapping.model_row": ["gossip.wrapping._model.model_row"],
    "gossip.wrapping.parameters": ["gossip.wrapping._model.parameters"],
    "gossip.wrapping.part": ["gossip.wrapping._model.model_row"],
    "gossip.wrapping.progress": ["gossip.wrapping._position.progress"],
    "gossip.wrapping.resuming": ["gossip.wrapping.rounds", "gossip.checkpoint.state"],
    "gossip.wrapping.row_checks": ["gossip.wrapping._model.guards", "gossip.wrapping._model.parameters"],
    "gossip.wrapping.row_state": ["gossip.wrapping._model.row_state"],
    "gossip.wrapping.several": ["gossip.wrapping._model.several"],
    "gossip.wrapping.startup": ["gossip.wrapping._model.startup"],
    "gossip.wrapping.surviving": ["gossip.membership.lockstep"],
    "gossip.wrapping.weights": ["gossip.wrapping._model.weights"],
    "gossip.wrapping.writes": ["gossip.wrapping._model.writes"],
}
# The moved modules that a release has documented, or through which a path of `RELOCATED` leads. They give no warning.
QUIET = ["gossip._method", "gossip.method._run", "gossip.network.transport"]
# The modules that have moved as a whole. The old name gives the same module object, without a warning, and stays in records.
RELOCATED: dict[str, str] = {
    "gossip._caveat": "gossip._utils.caveat",
    "gossip._dispatch": "gossip._utils.dispatch",
    "gossip._method.definition": "gossip.method._definition",
    "gossip._method.engine": "gossip._method_hooks",
    "gossip._method.rows": "gossip.method._rows",
    "gossip._method.sgd": "gossip.method._sgd",
    "gossip._method_run": "gossip.method._run",
    "gossip._once": "gossip._utils.once",
    "gossip._recording": "gossip._utils.recording",
    "gossip.algorithms._proximal": "gossip.algorithms.proximal._proximal",
    "gossip.algorithms.adagossip": "gossip.algorithms.compressed.adagossip",
    "gossip.algorithms.api_bcd": "gossip.algorithms.walks_and_relays.api_bcd",
    "gossip.algorithms.aug_dgm": "gossip.algorithms.bias_correction.aug_dgm",
    "gossip.algorithms.beer": "gossip.algorithms.compressed.beer",
    "gossip.algorithms.ceca": "gossip.algorithms.walks_and_relays.ceca",
    "gossip.algorithms.clipped_gossip": "gossip.algorithms.robust_and_private.clipped_gossip",
    "gossip.algorithms.compressed_allreduce": "gossip.algorithms.compressed.compressed_allreduce",
    "gossip.algorithms.compressed_push_sum": "gossip.algorithms.directed.compressed_push_sum",
    "gossip.algorithms.corrected_choco": "gossip.algorithms.compressed.corrected_choco",
    "gossip.algorithms.damsgrad": "gossip.algorithms.momentum_and_adaptive.damsgrad",
    "gossip.algorithms.decentlam": "gossip.algorithms.momentum_and_adaptive.decentlam",
    "gossip.algorithms.decor": "gossip.algorithms.robust_and_private.decor",
    "gossip.algorithms.deepsqueeze": "gossip.algorithms.compressed.deepsqueeze",
    "gossip.algorithms.demo": "gossip.algorithms.compressed.demo",
    "gossip.algorithms.dfedprox": "gossip.algorithms.federated.dfedprox",
    "gossip.algorithms.dfedsam": "gossip.algorithms.federated.dfedsam",
    "gossip.algorithms.diging": "gossip.algorithms.bias_correction.diging",
    "gossip.algorithms.diloco": "gossip.algorithms.local_updates.diloco",
    "gossip.algorithms.dsgd_ac": "gossip.algorithms.momentum_and_adaptive.dsgd_ac",
    "gossip.algorithms.ecd_psgd": "gossip.algorithms.compressed.ecd_psgd",
    "gossip.algorithms.ef_dpsgd": "gossip.algorithms.compressed.ef_dpsgd",
    "gossip.algorithms.exact_diffusion": "gossip.algorithms.bias_correction.exact_diffusion",
    "gossip.algorithms.extra": "gossip.algorithms.bias_correction.extra",
    "gossip.algorithms.fedavg": "gossip.algorithms.federated.fedavg",
    "gossip.algorithms.fedprox": "gossip.algorithms.federated.fedprox",
    "gossip.algorithms.gasloc": "gossip.algorithms.local_updates.gasloc",
    "gossip.algorithms.gradient_tracking": "gossip.algorithms.bias_correction.gradient_tracking",
    "gossip.algorithms.gt_hsgd": "gossip.algorithms.bias_correction.gt_hsgd",
    "gossip.algorithms.kgt": "gossip.algorithms.local_updates.kgt",
    "gossip.algorithms.lead": "gossip.algorithms.compressed.lead",
    "gossip.algorithms.momentum_tracking": "gossip.algorithms.momentum_and_adaptive.momentum_tracking",
    "gossip.algorithms.moniqua": "gossip.algorithms.compressed.moniqua",
    "gossip.algorithms.noloco": "gossip.algorithms.local_updates.noloco",
    "gossip.algorithms.pg_extra": "gossip.algorithms.proximal.pg_extra",
    "gossip.algorithms.power_gossip": "gossip.algorithms.compressed.power_gossip",
    "gossip.algorithms.powersgd": "gossip.algorithms.compressed.powersgd",
    "gossip.algorithms.private_heads": "gossip.algorithms.federated.private_heads",
    "gossip.algorithms.private_sgd": "gossip.algorithms.robust_and_private.private_sgd",
    "gossip.algorithms.prox_dgd": "gossip.algorithms.proximal.prox_dgd",
    "gossip.algorithms.prox_exact_diffusion": "gossip.algorithms.proximal.prox_exact_diffusion",
    "gossip.algorithms.proxskip": "gossip.algorithms.local_updates.proxskip",
    "gossip.algorithms.push_diging": "gossip.algorithms.directed.push_diging",
    "gossip.algorithms.push_pull": "gossip.algorithms.directed.push_pull",
    "gossip.algorithms.qg_adam": "gossip.algorithms.momentum_and_adaptive.qg_adam",
    "gossip.algorithms.qg_dsgdm": "gossip.algorithms.momentum_and_adaptive.qg_dsgdm",
    "gossip.algorithms.random_walk": "gossip.algorithms.walks_and_relays.random_walk",
    "gossip.algorithms.relay_grad": "gossip.algorithms.walks_and_relays.relay_grad",
    "gossip.algorithms.relay_sgd": "gossip.algorithms.walks_and_relays.relay_sgd",
    "gossip.algorithms.robust_gossip": "gossip.algorithms.robust_and_private.robust_gossip",
    "gossip.algorithms.scaffold": "gossip.algorithms.federated.scaffold",
    "gossip.algorithms.sgp": "gossip.algorithms.directed.sgp",
    "gossip.algorithms.slowmo": "gossip.algorithms.local_updates.slowmo",
    "gossip.algorithms.sparseloco": "gossip.algorithms.local_updates.sparseloco",
    "gossip.algorithms.spice": "gossip.algorithms.compressed.spice",
    "gossip.algorithms.state_gossip": "gossip.algorithms.momentum_and_adaptive.state_gossip",
    "gossip.algorithms.walkman": "gossip.algorithms.walks_and_relays.walkman",
    "gossip.cache_folder": "gossip._utils.cache_folder",
    "gossip.caching": "gossip._utils.caching",
    "gossip.deprecated": "gossip._compat.deprecated",
    "gossip.deprecated_subclasses": "gossip._compat.deprecated_subclasses",
    "gossip.former_signatures": "gossip._compat.former_signatures",
    "gossip.native": "gossip._utils.native",
    "gossip.wrapping._model.frozen_parameters": "gossip.wrapping._model.model_rounds",
}
# A function, class or constant: its present name.
RENAMED: dict[str, str] = {
    "gossip.cost.timeline._Exchange": "types.SimpleNamespace",  # in the caches of a pickled Timeline, which are dropped
    "gossip.timeline._Wires": "types.SimpleNamespace",
    "gossip.oracle.modules.Dropout": "torch.nn.Dropout",  # likewise in those of a pickled Oracle
    "gossip.oracle.modules.Masks": "types.SimpleNamespace",
    "gossip.Rows": "gossip.ModelState",
    "gossip.algorithm.Rows": "gossip.ModelState",
    "gossip.checkpoint.gathered": "gossip.checkpoint.gather_table",
    "gossip.checkpoint.part": "gossip.checkpoint.capture_part",
    "gossip.checkpoint.stacked": "gossip.checkpoint.stack_workers",
    "gossip.checkpoint.table": "gossip.checkpoint.capture_table",
    "gossip.clocks.live.exchanges.Exchanges": "gossip.Live",
    "gossip.cost.exchange.Exchange": "gossip.cost.exchange.TimedExchange",
    "gossip.drifts": "gossip.gamma_is_unstable",
    "gossip.faults.Remains": "gossip.faults.Subgraph",
    "gossip.faults.remains": "gossip.faults.remaining_subgraph",
    "gossip.network.Network": "gossip.Network",
    "gossip.network.Route": "gossip.network.staging.Route",
    "gossip.network.Step": "gossip.network.staging.Step",
    "gossip.network.collectives.Collectives": "gossip.Network",
    "gossip.network.crossing.Crossing": "gossip.network.exchange.Exchange",
    "gossip.network.late.Late": "gossip.network.exchange.DeferredFiniteCheck",
    "gossip.network.neighbourhood.Neighbourhood": "gossip.Network",
    "gossip.network.parcel.Parcel": "gossip.network.codec.MessageCodec",
    "gossip.network.parcel.Sent": "gossip.network.codec.PendingMessage",
    "gossip.network.routing.Plan": "gossip.network.routing.RoutingPlan",
    "gossip.network.slotted.Slotted": "gossip.network.staging.SlotBuffers",
    "gossip.network.transport_collectives.ProcessCollectives": "gossip.Transport",
    "gossip.network.transport_survivors.Survivors": "gossip.membership.rendezvous.Rendezvous",
    "gossip.plan.Plan": "gossip.network.routing.RoutingPlan",
    "gossip.probe.drifts": "gossip.gamma_is_unstable",
    "gossip.probe.resolved": "gossip.prepare",
    "gossip.resolved": "gossip.prepare",
    "gossip.stable": "gossip.step_size.search.stable",
    "gossip.state.tree.copied": "gossip.state.tree.clone_tensors",
    "gossip.state.tree.mapped": "gossip.state.tree.map_nodes",
    "gossip.state.tree.replaced": "gossip.state.tree.replace_optimizers",
    "gossip.tree.copied": "gossip.state.tree.clone_tensors",
    "gossip.tree.mapped": "gossip.state.tree.map_nodes",
    "gossip.tree.replaced": "gossip.state.tree.replace_optimizers",
    "gossip.wrapping.base.Moments": "gossip.wrapping.state_manager.Moments",  # in a pickle of the user's optimizer
    "gossip.wrapping.fitting.Misfit": "gossip.wrapping._model.fitting.StateMismatch",
    "gossip.wrapping.progress._Followers": "gossip.wrapping._position.progress.Followers",
    "gossip.wrapping.resuming.Resumable": "gossip.GossipOptimizer",
}


# An attribute of a class's instances: its present name.
ATTRIBUTES: dict[type, dict[str, str]] = {
    Network: {"rows": "workers"},
    Transport: {"whole": "ends_with_barrier"},
    Live: {"known": "step_counts", "whole": "all_finished", "adopted": "received_model", "life": "restarts"},
}


def install() -> None:
    """Make the former module paths and names work, and let pickles of earlier releases open."""
    Aliases(MOVED, RENAMED, QUIET, RELOCATED).install()
    OwnFolders("gossip", {*MOVED, *RELOCATED}).install()  # after the aliases, which it has to precede
    for cls, names in ATTRIBUTES.items():
        _extend(cls, **{former: _Attribute(former, name, attrgetter(name)) for former, name in names.items()})
    columnwise = _Attribute("columnwise", "mixes", lambda algorithm: bool(algorithm.mixes), of_class=True)
    _extend(Algorithm, columnwise=columnwise, resend=_resend)
    _extend(Network, exchange=_exchange, room=_room)
    _extend(RowOptimizer, heal=_heal)
    _open_former_pickles()
    deprecated_subclasses.install()


def _heal(self: RowOptimizer) -> None:
    """Deprecated: see `reset_nonfinite`."""
    warn("LocalOptimizer.heal", "LocalOptimizer.reset_nonfinite")
    deprecated_subclasses.call_renamed(self, "reset_nonfinite")


def _extend(cls: type, **members: Any) -> None:
    for name, member in members.items():
        setattr(cls, name, member)


class _Attribute:
    """A descriptor for a renamed attribute, which warns and reads the new one. An instance attribute can still shadow it."""

    def __init__(self, former: str, present: str, get: Callable[[Any], Any], of_class: bool = False) -> None:
        self.former = former
        self.present = present
        self.get = get
        self.of_class = of_class

    def __get__(self, instance: Any, owner: type) -> Any:
        if instance is None:  # without a warning, as tools that inspect a class read all its attributes
            return self.get(owner) if self.of_class else self
        warn(f"{owner.__name__}.{self.former}", f"{owner.__name__}.{self.present}")
        return self.get(instance)


# -- algorithms ------------------------------------------------------------------------------------------------------


def _resend(self: Algorithm, state: State, net: Network, parts: tuple[Tensor, ...]) -> None:
    """Deprecated: send a message again whose parts were saved while it was in flight."""
    warn("Algorithm.resend", "net.replay(parts), then send")
    net.replay(parts)
    self.send(tree.clone_tensors(state), net)


# -- the network -----------------------------------------------------------------------------------------------------


def _exchange(self: Network, messages: Tensor) -> Tensor:
    """Deprecated: a message for every edge, from (E_out, …) along `plan.out_edges` to (E_in, …) along `plan.in_edges`."""
    warn("Network.exchange", "Network.send_each and Network.receive_each")
    plan = self.plan
    meter = self.meter
    arrived = messages.clone()  # if all workers are here, both lists have the same edges
    if not self.placement.alone:
        # `send_each` needs the reverse of every edge. Reverses that W lacks carry zeros, which the meter must not count.
        if ("both ways",) not in plan.routes:
            W = plan.W.to_sparse_coo().coalesce().abs()
            plan.routes["both ways",] = W + W.t()
        self.follow(plan.routes["both ways",])
        self.meter = Meter(self.n)
        try:
            slots = messages.new_zeros((*self.neighbours.shape, *messages.shape[1:]))
            slots[_slots(self, *plan.out_edges)] = messages
            self.send_each(slots)
            arrived = self.receive_each()[0][_slots(self, *plan.in_edges.flip(0))]
            meter.wire_bytes += self.meter.wire_bytes
        finally:
            self.plan = plan
            self.meter = meter
    meter.record(plan.edges, row_bits(spec((messages,))))
    return arrived


def _room(self: Network, like: Tensor) -> Tensor:
    """Call `scratch` under its former name. It gives no warning, because users' algorithms call it."""
    return deprecated_subclasses.call_renamed(self, "scratch", like)


def _slots(net: Network, hosted: Tensor, neighbour: Tensor) -> tuple[Tensor, Tensor]:
    """Return the row and the neighbour slot for each pair of a local worker and one of its neighbours."""
    row = (hosted[:, None] == net.placement.rows).nonzero()[:, 1]
    return row, (net.neighbours[row] == neighbour[:, None]).nonzero()[:, 1]


# -- pickles ---------------------------------------------------------------------------------------------------------


def _open_former_pickles() -> None:
    """Supply the attributes that instances pickled by earlier releases lack. A new dataclass field only needs its default."""
    _extend(LocalOptimizer, momentum=True, progress=None, last_tick=math.inf)
    _extend(Oracle, accumulate=1, _smoothing=0.0, __setstate__=_restore_oracle)
    add_attributes(Oracle, _scratch=attrgetter("_room"))
    _extend(Network, __setstate__=_restore_network)
    _extend(Staging, background=False, _direct=False)
    add_attributes(Block, _uploaded=lambda block: {})
    _extend(Timeline, __setstate__=_restore_timeline)
    _extend(WorkerBuffers, pools=True)  # before there was a choice, BatchNorm's statistics were pooled
    add_attributes(WorkerBuffers, has_batchnorm=lambda buffers: bool(training_norms(buffers._model)))


def _restore_oracle(self: Oracle, state: dict[str, Any]) -> None:
    if "buffers" in state:
        vars(self).update(state)
        if vars(self).pop("_vectorised", None) is not None:  # before 0.7.0; the next call chooses its path again
            vars(self).pop("_vmapped", None)
        return
    # The pickle is from 0.1.0. Its other attributes were only caches.
    Oracle.__init__(self, state["model"], state["loss"], state.get("clip"))
    self.compile(state.get("_wanted", False), state.get("_steps"))


def _restore_network(self: Network, state: dict[str, Any]) -> None:
    if "rows" not in state:
        vars(self).update(state)
        if "_crossing" in state:
            _rename_attributes(self, _crossing="_exchange", _slotted="_slot_buffers")
            _rename_attributes(self._exchange, late="deferred_checks", tolerant="allows_nonfinite")
            _rename_attributes(self._slot_buffers, _held="_buffers", _room="_scratch")
        return
    # The pickle is from the first release.
    Network.__init__(self, state["schedule"], state["placement"], state["transport"], state["seed"])
    vars(self.meter).update(vars(state["meter"]))
    self.begin(state["round"])


def _rename_attributes(instance: object, **names: str) -> None:
    for former, present in names.items():
        if former in vars(instance):
            vars(instance)[present] = vars(instance).pop(former)


def _restore_timeline(self: Timeline, state: dict[str, Any]) -> None:
    if "_collectives" in state:
        vars(self).update(state)
        return
    Timeline.__init__(self, state["cost"], state["n"], state["local_steps"], state["overlap"])
    if "_present" in state:
        self.only(state["_present"].nonzero()[:, 0].tolist())
    self.clock = state["clock"]
    self.idle = state["idle"]
    self._busy = state["_busy"]
