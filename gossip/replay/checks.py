"""Compares compiled rounds with ordinary ones, and admits only paths that depend on nothing hidden. Events count as rounds."""

import gc
import traceback
import weakref
from collections.abc import Callable
from typing import Any, NoReturn

import torch
from torch import Tensor

from gossip import rng
from gossip.clocks.asynchronous.run import AsynchronousRun
from gossip.network.payload import NotFinite
from gossip.replay.limits import DRAW_INSTEAD, MAX_PATHS, Declined, find_obstacle, name_line
from gossip.replay.loop import Loop
from gossip.replay.stand_ins import get_constant_options
from gossip.replay.trial import BaseTrials, Outcome, Recording
from gossip.replay.variables import Variables
from gossip.run.lockstep import LockstepRun
from gossip.state import tree
from gossip.state.optimizer import LocalOptimizer

MAX_MISSES = 3  # rounding may flip a sign or a level, so only this many failed checks in a row are an error
MIN_CHANGE_GAP = 100  # the mean number of rounds between a script's changes below which new recordings do not pay
TOLERANCES = {torch.float32: 1e-4, torch.float64: 1e-9}
LAST_DIGITS = 8  # a check that differs by more than this many rounding errors looks for a changed constant
CHANGES_VARIABLE = (
    "a round changes {}, outside the state. Keep counters and snapshots in tensors of the algorithm's state, "
    "and draw from gossip.rng and not from a generator"
)
KEEPS_TENSOR = "a round keeps a tensor outside the state{}. Make it a part of the algorithm's state"


class NotRepeatable(ValueError):
    """Raised if a round is no function of the state, so that compiled rounds would differ from ordinary ones."""


class Checks[RunT: LockstepRun | AsynchronousRun, TrialsT: BaseTrials]:
    """The base of both drivers. It gives their loop its paths, and checks them. All trials are undone.

    Attributes:
        recordings: one for each path of the loop.
        misses: the number of checks in a row that have failed. Unless it is 0, the next round must be checked too.
    """

    def __init__(self, run: RunT, rounds: int) -> None:
        self._run = run
        self._rounds = rounds
        self._layout: object = None
        self._trials: TrialsT
        self._loop = Loop(rounds)
        self.recordings: list[Recording] = []
        self.misses = 0
        self._known: Variables | None = None  # as the recordings have seen them
        self._changes = 0

    def follow_layout(self, state: Any, make_trials: Callable[[RunT], TrialsT]) -> None:
        """Start with new trials and without paths if the state's tensors have moved. Call this before all other methods."""
        layout = _describe_layout(state)
        if layout == self._layout:
            return
        if obstacle := find_obstacle(self._run):
            raise Declined(obstacle)
        self._layout = layout
        self._trials = make_trials(self._run)
        self._loop = Loop(self._rounds)
        self._drop_paths()

    def follow_script(self) -> str | None:
        """Drop all paths if the script has changed a variable that they may have read, and name it. Call this after each stop."""
        name = None if self._known is None else self._known.find_change()
        if name is None:
            return None
        self._drop_paths()
        self._changes += 1
        if self._changes > 10 + self._trials.round / MIN_CHANGE_GAP:
            raise Declined(f"the script changes {name} so often that recording them again would not pay")
        return name

    def check(self, is_last: bool = False) -> bool:
        """Compare the next round with an ordinary one, and compile its path if it is new. Return whether it has a path.

        Raises:
            NotRepeatable: if neither compiled nor ordinary rounds can go on. After any other error, ordinary ones can.
        """
        tried = self._try_compiled()
        if tried is None:
            return self._add_path()
        expected = self._trials.run_ordinary()
        if expected is None:
            return False
        path, found = tried
        is_rough = self._find_difference(found, expected, is_strict=True) is not None
        has_float32 = self.recordings[path].program.has_float32
        difference = self._find_difference(found, expected, has_float32) if is_rough else None
        if difference is None:
            if is_rough or is_last:  # at a small rate, a change stays within the tolerance
                self._refuse_changed_constant(self.recordings[path])
            self.misses = 0
            return True
        is_repeatable = self._repeats(path, expected)
        self.misses = 0 if is_repeatable and self._amplifies_rounding(expected) else self.misses + 1
        if not is_repeatable or self.misses == MAX_MISSES:
            raise self._fail(f"a compiled and an ordinary round differ in {difference}")
        return True

    def read_losses(self, path: int) -> Any:
        """Return the losses of the round that has ended a call of `Loop.run` on this path."""
        losses = self._loop.paths[path].read_losses()
        return self.recordings[path].outcome.losses if losses is None else losses

    # -- new paths -----------------------------------------------------------------------------------------------------

    def _drop_paths(self) -> None:
        self._loop.paths.clear()
        self.recordings.clear()
        self.misses = 0
        self._known = None

    def _add_path(self) -> bool:
        """Compile the path of the next round. Return whether it accepts that round. If not, the user's variables are as before.

        No path may change a variable, so the later trials of these paths change none either.
        """
        if len(self.recordings) == MAX_PATHS:
            line = self.recordings[-1].program.traces.integer_line
            advice = ". Each value that int() or a list's index reads needs one, so index a tensor instead"
            raise Declined(f"they take more than {MAX_PATHS} paths{line}{advice if line else ''}")
        before = self._save_variables()
        expected = None
        try:
            expected = self._run_first_trial()
            if expected is not None and self._compile_path(expected, self._allow_caches(before, expected)):
                return True
        except Exception as error:
            self._restore(before)
            if expected is not None and not isinstance(error, NotRepeatable):
                self._refuse_disturbed_state(expected, before)
            raise
        self._restore(before)
        return False

    def _run_first_trial(self) -> Outcome | None:
        try:
            return self._trials.run_ordinary()
        except Declined:
            self._trials.warm_up()  # a recording knows the line that draws from a generator
            raise

    def _save_variables(self, is_quick: bool = False) -> Variables:
        trials = self._trials
        # A script may steer the rate through the factory's variables, which needs no new recording.
        factories = [getattr(each, "factory", None) for each in tree.optimizers(trials.state).values() if is_quick]
        return Variables([trials.algorithm, trials.task], tree.leaves(trials.state).values(), factories, is_quick)

    def _restore(self, variables: Variables) -> None:
        variables.restore()
        if name := variables.find_change():
            raise self._fail(f"a trial has changed {name} in a way that cannot be restored")

    def _allow_caches(self, before: Variables, expected: Outcome) -> Variables:
        """Return the variables after a first trial. Decline if it has changed one, unless the first round fills a cache."""
        name = before.find_change()
        if name is None:
            return before
        if not self.recordings:
            filled = self._save_variables()
            again = self._trials.run_ordinary()
            if not (later := filled.find_change()) and again is not None and not self._find_difference(again, expected):
                return filled
            name = later or name
        raise Declined(CHANGES_VARIABLE.format(name))

    def _compile_path(self, expected: Outcome, variables: Variables) -> bool:
        """Add the next round's path to the loop. Return whether it accepts that round, which rounding may prevent."""
        try:
            recording = self._record_without_hidden_tensors()
        except NotRepeatable:
            _decline_if_changed(variables)  # what is found can be restored
            raise
        _decline_if_changed(variables)
        for address in recording.program.traces.written.keys() & variables.tensors.keys():
            raise Declined(CHANGES_VARIABLE.format(variables.tensors[address]))
        self._refuse_shared_buffers(recording)
        self._loop.add(recording.program)
        self.recordings.append(recording)
        self._known = self._save_variables(is_quick=True)
        tried = self._try_compiled()
        if tried is not None and (difference := self._find_difference(tried[1], expected)):
            raise Declined(f"a compiled round does not reproduce {difference}")
        return tried is not None

    def _refuse_disturbed_state(self, expected: Outcome, before: Variables) -> None:
        """Raise if the trials have changed what cannot be restored, so that ordinary rounds cannot take over."""
        try:
            again = self._trials.run_ordinary()
        finally:
            self._restore(before)
        if again is not None and (difference := self._find_difference(again, expected)):
            raise self._fail(f"two ordinary rounds from the same state differ in {difference}")

    def _record_without_hidden_tensors(self) -> Recording:
        """Record the next round. Decline if it leaves a tensor behind that another round may read.

        Caches do not count, as the trials before the two recordings have filled them. No compiled round has taken this path,
        so the tensor is up to date, unless the trials have advanced it.
        """
        first, second = self._record()
        traces = second.program.traces
        kept = [(view, "", False) for view in traces.views]
        for (before, line), after in zip(first.program.traces.made.items(), traces.made):
            is_advanced = not torch.equal(before.bytes, after.bytes)
            if before.bytes.data_ptr() in traces.read:
                self._refuse_kept_tensor(line, is_advanced)
            if traces.has_branches:  # otherwise all rounds are like this one, which reads no such tensor
                kept.append((weakref.ref(after.bytes.untyped_storage()), line, is_advanced))
        second = traces = after = None
        if any(tensor() is not None for tensor, _, _ in kept):
            gc.collect()
        for tensor, line, is_advanced in kept:
            if tensor() is not None:
                self._refuse_kept_tensor(line, is_advanced)
        return first

    def _refuse_kept_tensor(self, line: str, is_advanced: bool) -> NoReturn:
        if is_advanced:
            raise self._fail(f"it advances a tensor outside the state{line}")
        raise Declined(KEEPS_TENSOR.format(line))

    def _refuse_shared_buffers(self, recording: Recording) -> None:
        """Raise if one path overwrites a tensor that another only reads, since each has its own copy."""
        new = recording.program.traces
        for other in (each.program.traces for each in self.recordings):
            if other.written.keys() & new.read.keys() - new.written.keys():
                raise self._fail("it reads a tensor outside the state that earlier rounds overwrite")
            if new.written.keys() & other.read.keys() - other.written.keys():
                raise Declined(KEEPS_TENSOR.format(""))

    def _record(self) -> tuple[Recording, Recording]:
        """Record the next round twice, and raise if the first recording has left a trace."""
        self._trials.warm_up()
        first, second = self._trials.record(), self._trials.record()
        if not first.equals(second):
            raise self._fail("two recordings from the same state differ")
        return first, second

    # -- comparisons ---------------------------------------------------------------------------------------------------

    def _try_compiled(self) -> tuple[int, Outcome] | None:
        """Run a compiled round and undo it. Return its path and its outcome, or None if no path accepts it."""
        if not self.recordings:
            return None
        trials = self._trials
        with trials.undone():
            progress = self._loop.run(trials.round, trials.round + 1)
            leaves = {name: leaf.clone() for name, leaf in tree.leaves(trials.state).items()}
        if progress is None:
            return None
        path = progress.last
        return path, Outcome(leaves, self.read_losses(path), self.recordings[path].outcome.effects)

    def _refuse_changed_constant(self, former: Recording) -> None:
        """Raise if the next round takes the branches of a former recording, but gives another program."""
        now = self._trials.record()
        differs = now.program.branches == former.program.branches and not now.equals(former)
        if differs and not self._record()[0].equals(former):  # that recording may only have filled a cache
            raise self._fail(f"a tensor or a number differs from that of round {former.round}")

    def _repeats(self, path: int, expected: Outcome) -> bool:
        """Return whether the ordinary round repeats exactly, and a new recording gives the same program."""
        again = self._trials.run_ordinary()
        if again is None or not all(_is_close(again.leaves[name], x, 0.0) for name, x in expected.leaves.items()):
            return False
        return self._record()[0].equals(self.recordings[path])

    def _amplifies_rounding(self, expected: Outcome) -> bool:
        """Return whether other last digits in the state make an ordinary round fail the check too.

        They do if a method normalizes a gradient that has converged to rounding errors.
        """
        trials = self._trials
        with self._trials.undone():
            for name, leaf in tree.leaves(trials.state).items():
                if leaf.is_floating_point() and leaf.shape == trials.models.shape and leaf.is_contiguous():
                    noise = rng.uniform(rng.key(0, name, torch.arange(len(leaf))), leaf.shape[1], leaf.dtype) - 0.5
                    leaf.addcmul_(leaf, noise, value=8 * torch.finfo(leaf.dtype).eps)
            disturbed = self._trials.run_ordinary()
        return disturbed is not None and self._find_difference(disturbed, expected) is not None

    def _find_difference(
        self, found: Outcome, expected: Outcome, has_float32: bool = False, is_strict: bool = False
    ) -> str | None:
        """Return the name of a result that differs by more than rounding."""
        with self._trials.undone():  # `params` may write to the state
            models = self._trials.models.clone()
        pairs = {f"state.{name}": (found.leaves[name], x) for name, x in expected.leaves.items()}
        if expected.losses is not None:
            pairs["the losses"] = torch.as_tensor(found.losses), torch.as_tensor(expected.losses)
        for name, (ours, theirs) in pairs.items():
            # The models count for the scale, since a difference of them has their rounding errors.
            scale = max(_find_largest(theirs), _find_largest(models))
            tolerance = max(
                TOLERANCES.get(theirs.dtype, 0.0), TOLERANCES[torch.float32 if has_float32 else models.dtype]
            )
            if is_strict:
                tolerance = LAST_DIGITS * torch.finfo(models.dtype).eps
            if not _is_close(ours, theirs, tolerance * scale):
                return name
        return None if found.effects.list_traffic() == expected.effects.list_traffic() else "the messages"

    def _fail(self, finding: str) -> NotRepeatable:
        trials = self._trials
        return NotRepeatable(
            f"compile=true cannot repeat the rounds of {type(trials.algorithm).__name__}: in {trials.unit} {trials.round}, "
            f"{finding}. A round may depend only on the state's tensors, the gradients, the rate and net. Keep what changes "
            "in a tensor of the state, draw from gossip.rng and not from a generator, or remove compile=true."
        )


def _decline_if_changed(variables: Variables) -> None:
    if name := variables.find_change():
        raise Declined(CHANGES_VARIABLE.format(name))


def explain(error: Exception) -> str:
    """Return the reason for `warn_not_compiled`, after a trial has failed with this error."""
    frames = list(traceback.walk_tb(error.__traceback__))[::-1]
    line = name_line(frames)
    modules = {str(frame.f_globals.get("__name__")) for frame, _ in frames}
    if "manual_seed" in str(error) or any(f"{name}.".startswith(("random.", "numpy.random.")) for name in modules):
        return (
            f"a round seeds a generator with the step{line}. {DRAW_INSTEAD}, as with gossip.rng.key(seed, name, step)"
        )
    if isinstance(error, Declined):
        return str(error)
    if isinstance(error, NotFinite):
        return "their values are close to overflowing"
    if "Varying" in str(error):
        return f"a round needs its number or a scheduled rate as a plain number{line}. Give it to torch's operators"
    return f"a round cannot be recorded or translated{line}. The logger gossip has the details at the level DEBUG"


def _find_largest(x: Tensor) -> float:
    """Return the largest finite magnitude."""
    return float(x.abs().nan_to_num(0, 0).max()) if x.is_floating_point() and x.numel() else 0.0


def _is_close(found: Tensor, expected: Tensor, distance: float) -> bool:
    """Return whether all elements are within a distance. NaN and the infinities count as equal, and integers must be."""
    if not expected.is_floating_point():
        return torch.equal(found, expected)
    have_diverged = ~(found.isfinite() | expected.isfinite())
    return bool((((found - expected).abs() <= distance) | have_diverged).all())


def _describe_layout(state: Any) -> object:
    """Return what the programs assume of the state. A checkpoint or an ordinary round may change it."""
    places = {name: (x.data_ptr(), x.shape, x.stride(), x.dtype) for name, x in tree.leaves(state).items()}
    optimizers = tree.optimizers(state).values()
    return places, [(each, isinstance(each, LocalOptimizer) and get_constant_options(each)) for each in optimizers]
