"""Runs the next round of a run on trial, as an ordinary round or as a recording, and undoes it."""

import contextlib
import pickle
import random
import sys
from collections.abc import Callable, Iterator
from functools import cache
from typing import Any, NamedTuple, cast

import numpy as np
import torch
from torch import Tensor

from gossip import rng
from gossip._replay.emit import Program
from gossip._replay.inputs import ROUND, RecordingNetwork, RecordingOptimizer, Twin, Varying, tabulate_rates
from gossip._replay.tape import Refused, Table, Tape
from gossip.clocks.rounds import lockstep
from gossip.network.network import Network
from gossip.state import tree
from gossip.state.optimizer import LocalOptimizer

_COMPARED = int, float, np.number, np.random.Generator, np.random.RandomState, random.Random


class Outcome(NamedTuple):
    """The result of a round: the state's tensors by name, the losses, and the arguments of each `Meter.record`."""

    leaves: dict[str, Tensor]
    losses: Tensor
    messages: list[Any]

    def list_traffic(self) -> list[Any]:
        """Return the messages in a form that can be compared."""
        return [(e.src.tolist(), e.dst.tolist(), (e.size * bits).tolist(), count) for e, bits, count in self.messages]


class Recording(NamedTuple):
    """A recorded round. `used_links` has the flags of `LockstepRun.used_links`."""

    program: Program
    outcome: Outcome
    used_links: tuple[bool, bool]

    def summarize(self) -> Any:
        """Return all that defines the compiled round."""
        return self.program.summary, self.outcome.list_traffic()


class Trials:
    """Makes the trials of a `LockstepRun`. They use its tensors, but a network and optimizers of their own."""

    def __init__(self, run: Any) -> None:
        self.run = run
        self.algorithm = run.algorithm
        if getattr(run.algorithm, "lag_watch", None):  # it counts exchanges, and would count the trials
            self.algorithm = run.algorithm._copy_with(lag_watch=None)
        self._optimizers = cast("dict[str, LocalOptimizer]", tree.optimizers(run.engine.state))
        self._rates = {name: tabulate_rates(each, run.local_steps) for name, each in self._optimizers.items()}
        self._samples = cache(self._tabulate_samples)  # the paths of a run share their tables
        self._plain_net = Network(run.schedule, seed=run.options.seed)
        self._recording_net = RecordingNetwork(run.schedule, run.options.seed)

    def run_ordinary(self) -> Outcome | None:
        """Return the outcome of an ordinary round, or None if it adds, reshapes or shares tensors of the state."""
        run = self.run
        twins = {name: Twin(each) for name, each in self._optimizers.items()}
        before = tree.leaves(run.engine.state)
        with self.undone():
            outcome = self._run_round(self._plain_net, twins, lambda x, step: run.task.gradient(x, run.workers, step))
            if not _can_copy(outcome.leaves, before):
                return None
            return outcome._replace(leaves={name: leaf.clone() for name, leaf in outcome.leaves.items()})

    def record(self, only_warms_up: bool = False) -> Any:
        """Return the `Recording` of a round. The first one of a path fills caches, so it `only_warms_up`."""
        run, net, tape = self.run, self._recording_net, Tape(self.run.round)
        twins = {name: RecordingOptimizer(each, self._rates[name]) for name, each in self._optimizers.items()}
        before = {name: tape.refer(leaf) for name, leaf in tree.leaves(run.engine.state).items()}

        def gradient(x: Tensor, step: int) -> Any:
            return run.task._gradient_from(x, tape.feed(self._samples(step % run.local_steps)))

        with self.undone(), tape.recording():
            if run.schedule.period > 1:
                int(ROUND % run.schedule.period)  # each mixing matrix gets a path
            outcome = self._run_round(net, twins, gradient)
        if only_warms_up:
            return None
        for name, twin in twins.items():
            twin.check_options()
            if self._rates[name] and twin.steps != run.local_steps:
                raise Refused("a scheduler does not step once in each local step")
        if net.meter.varies or tape.objections:
            raise Refused("the sizes of its messages vary" if net.meter.varies else tape.objections[0])
        state = [(ref, tape.refer(outcome.leaves[name])) for name, ref in before.items()]
        return Recording(
            Program(tape, state, tape.refer(outcome.losses)), outcome, (net.used_graph, net.used_own_links)
        )

    def list_variables(self) -> dict[tuple[int, str], Any]:
        """Describe the attributes of the algorithm, its class, its module and `net`, and the items of lists and dicts there.

        This shallow look finds the usual places of a hidden counter or generator. The value is None for an object of a recording.
        """
        cls, net = type(self.algorithm), self._recording_net
        found = {}
        for i, owner in enumerate((self.algorithm, cls, sys.modules.get(cls.__module__, cls), net)):
            for name, value in vars(owner).items():
                items = value.values() if isinstance(value, dict) else value if isinstance(value, list) else [value]
                is_kept = owner is not net and any(isinstance(x, Varying | RecordingNetwork) for x in items)
                found[i, name] = None if is_kept else [pickle.dumps(x) for x in items if isinstance(x, _COMPARED)]
        return found

    @contextlib.contextmanager
    def undone(self) -> Iterator[None]:
        """Restore the state's tensors and the global random generators on exit. Refuse if a generator was used."""
        storages = [leaf.untyped_storage() for leaf in tree.leaves(self.run.engine.state).values()]
        saved = [storage.clone() for storage in storages]
        generators = rng.host_generators()
        python, numpy, torchs = random.getstate(), np.random.get_state(), torch.get_rng_state()  # noqa: NPY002
        try:
            yield
        finally:
            for storage, copy in zip(storages, saved):
                storage.copy_(copy)
            if generators != rng.host_generators() or not torch.equal(torchs, torch.get_rng_state()):
                random.setstate(python)
                np.random.set_state(numpy)  # noqa: NPY002
                torch.set_rng_state(torchs)
                raise Refused("it draws from a global generator, and not from net.uniform, net.keys or net.coin")

    def _run_round(self, net: Network, optimizers: dict[str, Any], gradient: Callable[[Tensor, int], Any]) -> Outcome:
        run, losses = self.run, []

        def evaluate(x: Tensor, step: int) -> Any:
            result = gradient(x, step)
            losses.append(result[1])
            return result

        @contextlib.contextmanager
        def aside() -> Iterator[None]:
            yield
            losses.pop()

        net.meter.log = []
        # The aliases share the memory, but keep an assignment to `x.data` from the run's tensors.
        nodes = tree.nodes(run.engine.state).items()
        aliases = {id(x): x.detach() if isinstance(x, Tensor) else optimizers[name] for name, x in nodes}
        state = tree.map_nodes(lambda _, node: aliases[id(node)], run.engine.state)
        ((_, state),) = lockstep(
            self.algorithm, evaluate, net, state, run.round + 1, run.round, run.local_steps, aside=aside
        )
        if not losses:
            raise Refused("a round computes no gradient")
        return Outcome(tree.leaves(state), losses[-1], net.meter.log)

    def _tabulate_samples(self, step: int) -> Table:
        task, stride = self.run.task, self.run.local_steps
        return lambda first, count: task._tabulate(first * stride, count * stride)[step::stride]


def _can_copy(after: dict[str, Tensor], before: dict[str, Tensor]) -> bool:
    """Return whether copying a round's results into the former tensors has the same effect as keeping them."""
    if {name: (x.shape, x.dtype) for name, x in after.items()} != {
        name: (x.shape, x.dtype) for name, x in before.items()
    }:
        return False
    if all(after[name].is_set_to(x) for name, x in before.items()):
        return True
    return all(len({x.untyped_storage().data_ptr() for x in side.values()}) == len(side) for side in (after, before))
