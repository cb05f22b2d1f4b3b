"""Advances a run by compiled rounds, and checks them against ordinary ones."""

import logging
from typing import Any

import torch
from torch import Tensor

from gossip import native
from gossip._replay.inputs import Tabulated, list_options, skip_steps
from gossip._replay.loop import Loop, Progress
from gossip._replay.tape import Refused
from gossip._replay.trial import Outcome, Recording, Trials
from gossip.network.network import Network
from gossip.state import tree
from gossip.state.optimizer import LocalOptimizer

log = logging.getLogger("gossip")
LARGEST = 1 << 16  # the most elements of all models together
PATHS = 32  # the most ways that the rounds may take, by their branches and mixing matrices
ORDINARY = 3  # the most rounds that no path can run, such as the one that creates a momentum buffer
MISSES = 3  # rounding may flip a sign or a level, so only this many failed checks in a row are an error
TOLERANCES = {torch.float32: 1e-4, torch.float64: 1e-9}


class NotRepeatable(ValueError):
    """Raised if a round is no function of the state, so that compiled rounds would differ from ordinary ones."""

    def __init__(self, run: Any, finding: str) -> None:
        super().__init__(
            f"compile=true cannot repeat the rounds of {type(run.algorithm).__name__}: in round {run.round}, {finding}. A round "
            "may depend only on the state, the gradients, net and the rate. Keep what changes in a tensor of the state, or "
            "remove compile=true."
        )


def warn_not_compiled(reason: object) -> None:
    """Log that `compile=true` has no effect on the rounds from now on."""
    log.warning("The rounds are not compiled, because %s.", reason)


class Replay:
    """Advances a `LockstepRun` of `rounds` rounds.

    Recordings and checks are undone, so the results do not depend on where the run stops or resumes. It checks the first round
    on each path, the rounds 1, 2, 4, 8, … and the last.

    Attributes:
        refusal: why the run takes ordinary rounds, or None.
    """

    def __init__(self, run: Any, rounds: int) -> None:
        self.run = run
        self.rounds = rounds
        self.refusal: str | None = None
        self._layout: Any = None
        self._ordinary = 0
        self._misses = 0

    def advance(self, stop: int) -> None:
        """Run at least one round, and at most up to `stop`."""
        if self.refusal is not None:
            self.run.run_round()
            return
        try:
            progress = self._replay(stop)
        except NotRepeatable:
            raise
        except Exception as error:
            self.run.run_round()  # if the error is the algorithm's own, this raises it again
            log.debug("A trial round has failed.", exc_info=error)
            self.refusal = (
                str(error) if isinstance(error, Refused) else f"a round cannot be recorded or translated: {error!r}"
            )
            warn_not_compiled(self.refusal)
            return
        if progress is None:
            self.run.run_round()
        else:
            self._count(progress)

    def _replay(self, stop: int) -> Progress | None:
        """Run compiled rounds, or return None if the next round must be an ordinary one."""
        run = self.run
        if (layout := _describe_layout(run.engine.state)) != self._layout:
            _check_run(run)
            self._layout, self._trials, self._loop = layout, Trials(run), Loop(self.rounds)
            self._recordings: list[Recording] = []
        round = run.round
        due = round if self._misses else min(1 << (round - 1).bit_length(), self.rounds - 1)
        if round < due and (progress := self._loop.run(round, min(stop, due))):
            return progress
        if self._check():
            return self._loop.run(round, round + 1)
        self._ordinary += 1
        if self._ordinary > ORDINARY:
            raise Refused("its rounds add, reshape or share tensors of the state, or branch on rounding errors")
        return None

    def _count(self, progress: Progress) -> None:
        """Update all that ordinary rounds update besides the state's tensors."""
        run, (uses, last) = self.run, progress
        run.engine.steps += sum(uses) * run.local_steps
        run.net.begin(run.round - 1)
        run.losses = self._loop.paths[last].losses
        for count, recording in zip(uses, self._recordings):
            if count:
                run.used_links = [a or b for a, b in zip(run.used_links, recording.used_links)]
                for edges, bits, messages in recording.outcome.messages:
                    run.net.meter.add(edges, count * bits, count * messages)
        optimizers: dict[str, Any] = tree.optimizers(run.engine.state)
        for optimizer in optimizers.values():
            skip_steps(optimizer, sum(uses) * run.local_steps)

    def _check(self) -> bool:
        """Compare the next round with an ordinary one, and compile its path if it is new. Return whether it has a path."""
        expected = self._trials.run_ordinary()
        if expected is None:
            return False
        path, difference = self._compare(expected)
        if path is None:
            if len(self._recordings) == PATHS:
                raise Refused(f"its rounds take more than {PATHS} different paths")
            self._recordings.append(self._record())
            self._loop.add(self._recordings[-1].program)
            path, difference = self._compare(expected)
            if difference:
                raise Refused(f"a compiled round does not reproduce {difference}")
        elif difference:
            self._misses += 1
            if self._misses == MISSES or not self._may_be_rounding(path, expected):
                raise NotRepeatable(self.run, f"a compiled and an ordinary round differ in {difference}")
        else:
            self._misses = 0
        return path is not None

    def _may_be_rounding(self, path: int, expected: Outcome) -> bool:
        """Return whether the ordinary round repeats exactly, and a new recording gives the same program."""
        again = self._trials.run_ordinary()
        if again is None or not all(torch.equal(again.leaves[name], x) for name, x in expected.leaves.items()):
            return False
        return self._record().summarize() == self._recordings[path].summarize()

    def _record(self) -> Recording:
        trials = self._trials
        trials.record(only_warms_up=True)
        variables = trials.list_variables()
        try:
            first, second = trials.record(), trials.record()
        finally:  # the trials have changed such a variable, so ordinary rounds could not take over either
            for key, value in trials.list_variables().items():
                if value is None or value != variables.get(key):
                    raise NotRepeatable(self.run, f"it changes the variable {key[1]!r}")
        if first.summarize() != second.summarize():
            raise NotRepeatable(self.run, "two recordings from the same state differ")
        return second

    def _compare(self, expected: Outcome) -> tuple[int | None, str | None]:
        """Try a compiled round. Return its path, and the name of a result that is not as expected."""
        run = self.run
        with self._trials.undone():
            if (progress := self._loop.run(run.round, run.round + 1)) is None:
                return None, None
            path = progress.last
            found = {name: leaf.clone() for name, leaf in tree.leaves(run.engine.state).items()}
            models = run.models.clone()  # afterwards, because `params` may write to the state
        for name, leaf in found.items():
            if not _is_close(leaf, expected.leaves[name], models):
                return path, f"state.{name}"
        if not _is_close(self._loop.paths[path].losses, expected.losses, models):
            return path, "the losses"
        return path, None if self._recordings[
            path
        ].outcome.list_traffic() == expected.list_traffic() else "the messages"


def _is_close(found: Tensor, expected: Tensor, models: Tensor) -> bool:
    """Compare relative to the largest element. The models count too, since a difference of them has their rounding errors."""
    if not found.is_floating_point() or not found.numel():
        return torch.equal(found, expected)
    scale = max(float(x.abs().nan_to_num(0, 0).max()) for x in (expected, models))
    tolerance = max(TOLERANCES[found.dtype], TOLERANCES[models.dtype])
    return torch.allclose(found, expected, rtol=0, atol=tolerance * scale, equal_nan=True)


def _describe_layout(state: Any) -> Any:
    """Return what the programs assume of the state. A checkpoint or an ordinary round may change it."""
    places = {name: (x.data_ptr(), x.shape, x.stride(), x.dtype) for name, x in tree.leaves(state).items()}
    return places, [
        (each, list_options(each)) for each in tree.optimizers(state).values() if type(each) is LocalOptimizer
    ]


def _check_run(run: Any) -> None:
    options = run.options
    optimizers = tree.optimizers(run.engine.state).values()
    attributes = vars(run.algorithm).values()
    if not (isinstance(run.task, Tabulated) and run.task._can_tabulate()):
        raise Refused("only the built-in quadratic and linear tasks with plain batches are served")
    objections = {
        "there is no C++ compiler": native.compiler() is None,
        "the models are large, or not on the CPU": run.models.numel() > LARGEST or not run.models.is_cpu,
        f"the graph does not repeat within {PATHS} rounds": (run.schedule.period or PATHS + 1) > PATHS,
        "the run has several processes, an attack or nonfinite=skip": run.transport or type(run.net) is not Network,
        "the run has a cost, faults or overlap": options.cost or options.faults or options.overlap,
        "the workers' steps vary": run.activity is not None or callable(options.local_steps),
        "an optimizer is not torch.optim.SGD": not all(map(_is_sgd, optimizers)),
        "it keeps net or an optimizer in an attribute": any(a is b for a in attributes for b in (run.net, *optimizers)),
    }
    for reason, holds in objections.items():
        if holds:
            raise Refused(reason)


def _is_sgd(optimizer: Any) -> bool:
    return type(optimizer) is LocalOptimizer and type(optimizer.optimizer) is torch.optim.SGD and not optimizer.progress
