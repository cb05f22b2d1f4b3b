"""Runs each step on the chosen path. It checks a path when it is first taken, and drops one that fails."""

import logging
import warnings
from collections import Counter, defaultdict
from collections.abc import Hashable, Mapping, Sequence
from pathlib import Path as Folder
from typing import Any

import torch
from torch import Tensor

from gossip.oracle.buffers import WorkerBuffers
from gossip.oracle.calls import Batch, signature, stack, take
from gossip.oracle.objective import Objective
from gossip.oracle.paths import choice
from gossip.oracle.paths.batched import ONE_WORKER, OUT_OF_MEMORY, Batched
from gossip.oracle.paths.check import run_and_compare
from gossip.oracle.paths.closed_form import ClosedForm
from gossip.oracle.paths.compiled import Compiler
from gossip.oracle.paths.loop import Loop
from gossip.oracle.paths.profile import Profile, take_profile
from gossip.oracle.paths.protocol import GradientPath, Path, Step, Unsupported
from gossip.oracle.runner import Runner
from gossip.utils.once import is_first_mention

log = logging.getLogger(__name__)

Workers = Sequence[int] | Tensor


class Dispatcher:
    """Computes the gradients of one objective.

    Attributes:
        label: how the latest gradients were computed, or None before the first.
        draws: whether the model may draw random numbers, so that the workers' keys matter.
        dropped: the reason for each path that has failed, by its name.
        checked: the names of the paths that have given the loop's results.
    """

    label: GradientPath | None = None
    profile: Profile | None = None

    def __init__(self, runner: Runner, objective: Objective, buffers: WorkerBuffers, compiler: Compiler) -> None:
        self.runner = runner
        self.objective = objective
        self.buffers = buffers
        self.compiler = compiler
        self.loop = Loop(runner, objective)
        self.paths = [path for make in choice.PATHS if (path := make(runner, objective)) is not None]
        self.dense = next((path.dense for path in self.paths if isinstance(path, ClosedForm)), None)
        self.batched = next(path for path in self.paths if isinstance(path, Batched))
        self.draws = self.dense is None
        self.dropped: dict[str, str] = {}
        self.checked: set[str] = set()
        self._unchecked_calls = Counter[str]()
        self.free_gradients()

    def __call__(self, x: Tensor, batch: Batch, keys: Tensor | None, workers: Workers) -> tuple[Tensor, Tensor]:
        """Return the gradients (m, d), which the next call overwrites, and the losses, for stacked batches."""
        if not len(x):
            return self._reuse_gradients(x), x.new_empty(0, *self.objective.shape)
        step = self._make_step(x, batch, keys, workers)
        if self.compiler.is_pending:
            self._compile(step)
        return self._commit(step, workers)

    def each(self, x: Tensor, batches: Sequence[Batch], keys: Tensor | None, workers: Workers) -> tuple[Tensor, Tensor]:
        """Like a call, for a list of batches. The loop takes them as they are, and other paths those of each shape stacked."""
        groups = group_by_shape(batches)
        if batches:
            step = self._make_step(x, batches, keys, workers, len(groups))
            needs_loop = isinstance(choice.choose(self.paths, self.dropped, step), str)
            if needs_loop and not self.compiler.wants_stacks(len(groups)):
                return self._commit(step, workers)
        g = torch.empty_like(x)
        losses = x.new_empty(len(x), *self.objective.shape)
        for rows in groups:
            batch = stack([batches[i] for i in rows])
            g[rows], losses[rows] = self(x[rows], batch, take(keys, rows), [int(workers[i]) for i in rows])
        return g, losses

    def ensure_profile(self, x: Tensor, batch: Batch) -> Profile:
        """Return the model's profile. The first call takes it, at x (d,)."""
        if self.profile is None:
            self.profile = take_profile(self.runner, self.objective, x, batch, self.buffers.statistics)
        return self.profile

    def keep_to_loop(self, reason: str) -> None:
        """Drop all other paths."""
        self.dropped = {path.label.name: reason for path in self.paths}

    def free_gradients(self) -> None:
        """Free the memory that is kept for gradients. The next call allocates it again."""
        layout = self.runner.layout
        self._g = self._scratch = torch.empty(0, layout.d, dtype=layout.dtype, device=layout.device)

    def capture_verdicts(self) -> dict[str, Any]:
        """Return what a resumed run needs to take the same paths, and so to round alike."""
        dropped = {name: reason for name, reason in self.dropped.items() if reason != OUT_OF_MEMORY}
        return {"conditions": self._conditions, "checked": sorted(self.checked), "dropped": dropped}

    def restore_verdicts(self, saved: Mapping[str, Any]) -> None:
        """Take over the result of `capture_verdicts`, unless it is from another kind of device or release of torch."""
        if saved.get("conditions", self._conditions) == self._conditions:
            self.checked = set(saved["checked"])
            self.dropped = dict(saved["dropped"])

    @property
    def _conditions(self) -> str:
        return f"torch {torch.__version__}, {self.runner.layout.device.type}, autocast {self.runner.autocast}"

    def _make_step(self, x: Tensor, batch: Any, keys: Tensor | None, workers: Workers, shapes: int = 0) -> Step:
        g = self._reuse_gradients(x)
        profile = self.profile or self.ensure_profile(x[0], batch[0] if shapes else take(batch, 0))
        return Step(x, batch, keys, self.buffers.copy_rows(workers), g, profile, shapes)

    def _reuse_gradients(self, x: Tensor) -> Tensor:
        if self._g.shape != x.shape or self._g.dtype != x.dtype:
            self.runner.layout.views(x)  # raises if the rows have the wrong length
            if len(self._scratch) < len(x) or self._scratch.dtype != x.dtype:
                self._scratch = torch.empty_like(x, memory_format=torch.contiguous_format)
            self._g = self._scratch[: len(x)]  # allocating anew for each number of rows would cost page faults
        return self._g

    def _commit(self, step: Step, workers: Workers) -> tuple[Tensor, Tensor]:
        """Compute a step, and only then give the workers their new buffers."""
        failed: dict[str, str] = {}
        while isinstance(outcome := self._attempt(step, failed), str):
            step = step._replace(buffers=self.buffers.copy_rows(workers))
        label, losses = outcome
        self.buffers.commit(workers, step.buffers)
        for name, reason in failed.items():  # not earlier: if the user's batch is at fault, the loop raises
            log.info("The path %r is dropped, because %s.", name, reason)
            self.dropped[name] = reason
        self.draws = step.profile.draws or (label.name == "loop" and self.dense is None)
        if label != self.label:
            self._report(label)
        if label.name == "loop" and len(step.x) > 1 and not step.x.is_cpu and is_first_mention("loop", self):
            warn_about_loop(label)
        return step.g, losses

    def _attempt(self, step: Step, failed: dict[str, str]) -> tuple[GradientPath, Tensor] | str:
        """Run the best path that is left. If it fails, add it to `failed` and return the reason."""
        path = choice.choose(self.paths, self.dropped | failed if failed else self.dropped, step)
        if isinstance(path, str):
            return GradientPath("loop", path), self.loop(step)
        name = path.label.name
        try:
            if name in self.checked or not self._is_check_due(name):
                return path.label, path(step)
            return path.label, self._run_checked(path, step)
        except Unsupported as error:
            return failed.setdefault(name, str(error))

    def _is_check_due(self, name: str) -> bool:
        """Count a call. As long as the comparisons show nothing, the calls 1, 2, 4, 8, … are compared."""
        self._unchecked_calls[name] += 1
        return self._unchecked_calls[name].bit_count() == 1

    def _run_checked(self, path: Path, step: Step) -> Tensor:
        losses, finding = run_and_compare(path, self.loop, step)
        if finding.difference is not None:
            reason = f"the path {path.label.name!r} {finding.difference}, which rounding does not explain"
            self.keep_to_loop(reason)
            _warn(f"The workers' gradients are computed in a loop from now on, because {reason}.")
            raise Unsupported(reason)
        # Workers start from one model, at which a path that mixes up their parameters is right.
        is_at_start = (
            len(step.x) > 1 and self._unchecked_calls[path.label.name] == 1 and torch.equal(step.x[0], step.x[-1])
        )
        if finding.is_conclusive and not is_at_start:
            self.checked.add(path.label.name)
        return losses

    def _compile(self, step: Step) -> None:
        """Put a compiled path before the others, if that is supported and worthwhile. The trials change no worker."""

        def run_uncompiled(rows: int) -> tuple[GradientPath, Tensor]:
            failed: dict[str, str] = {}
            while isinstance(outcome := self._attempt(step.copy(slice(rows)), failed), str):
                pass
            self.dropped |= failed
            return outcome

        if compiled := self.compiler.compile(step, self.loop, self.batched, self.dropped, run_uncompiled):
            self.paths.insert(0, compiled)

    def _report(self, label: GradientPath) -> None:
        # Under an asynchronous clock, calls for one worker come between those for several.
        if self.label is None or label.reason != ONE_WORKER:
            self.label = label


def group_by_shape(batches: Sequence[Batch]) -> list[list[int]]:
    """Return the indices of the batches that can be stacked with each other."""
    groups: dict[Hashable, list[int]] = defaultdict(list)
    for i, batch in enumerate(batches):
        groups[signature(batch)].append(i)
    return list(groups.values())


def warn_about_loop(path: GradientPath) -> None:
    """Warn that an accelerator runs the workers in a loop, with the reason."""
    if path.reason != OUT_OF_MEMORY:  # `Halving` has reported that
        _warn(f"The workers' gradients are computed one after the other instead of together, because {path.reason}.")


def _warn(text: str) -> None:
    warnings.warn(text, skip_file_prefixes=(str(Folder(__file__).parents[1]),))
