"""Shows the workers' average to the hooks that a framework calls to write a checkpoint, which have not asked for it."""

import contextlib
import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from torch import Tensor

from gossip.integrations.training import Training, at_average
from gossip.wrapping.base import get_manager
from gossip.wrapping.model.changes import compute_checksum


class HookAverage:
    """The `ImplicitAverage` of one training. Every rank must call `enter`.

    Args:
        keeps_writes: whether the worker goes on from weights that a hook has loaded and left in the model.

    Attributes:
        group: those of all the model's optimizers, in the order of entering. They share the buffers, so they are left together.
    """

    def __init__(self, training: Training, keeps_writes: bool) -> None:
        self._training = training
        self._keeps_writes = keeps_writes
        self._stack: contextlib.ExitStack | None = None
        self._holders = 0
        self.group: Sequence[HookAverage] = [self]

    @property
    def is_shown(self) -> bool:
        return self._stack is not None

    def enter(self) -> None:
        """Show the average, unless the model has it already."""
        if self._training.is_average:
            return
        self._show(self._training.averaged())
        self._marks = self._training.marks() if self._keeps_writes else None
        self._params = self._training.optimizer.row.params
        self._versions = self._read_versions()
        self._checksums = [compute_checksum(p) for p in self._params]

    def _show(self, average: contextlib.AbstractContextManager[None]) -> None:
        stack = contextlib.ExitStack()
        stack.enter_context(average)
        self._stack = stack
        get_manager(self._training.optimizer).implicit_average = self

    def _read_versions(self) -> list[int]:
        """Return what tells of any write. Where writes are kept, hooks swap weights in and back, so only values count."""
        return [] if self._keeps_writes else [p._version for p in self._params]

    def leave(self) -> None:
        """Give the model the worker's own weights again."""
        for tensor, _, values in self._leave():
            tensor.data.copy_(values)

    def _leave(self) -> list[tuple[Tensor, Tensor, Tensor]]:
        """Leave, and return each tensor that a hook has written, with the memory and the values that it had."""
        if self._stack is None:
            return []
        written = []
        if self._marks is not None and not self._marks.were_only_rounded():  # as by an export in half precision
            written = [(tensor, tensor.data, values) for tensor, values in self._training.copy_written(self._marks)]
        get_manager(self._training.optimizer).implicit_average = None
        stack, self._stack = self._stack, None
        stack.close()
        return written

    def enter_together(self) -> None:
        """Like `enter`, also if a hook has made only some ranks leave."""
        training = self._training
        if not training.finished and not all(training.optimizer.transport.gather(training.is_average, "save")):
            self.leave()
            self.enter()

    @contextlib.contextmanager
    def set_aside(self) -> Iterator[None]:
        """Within this context, show the worker's own weights, even while a hook has swapped in a moving average."""
        with contextlib.ExitStack() as stack:
            for average in reversed(self.group):
                stack.enter_context(average._set_aside())
            yield

    @contextlib.contextmanager
    def _set_aside(self) -> Iterator[None]:
        if not self.is_shown or self._holders:
            yield
            return
        average = self._training.copy_average()
        was_written = self._versions != self._read_versions()
        written = self._leave()
        yield
        self._show(average)
        for tensor, memory, values in written:
            tensor.data = memory.copy_(values)
        if not was_written:
            self._versions = self._read_versions()

    def average(self) -> contextlib.AbstractContextManager[None]:
        """Return a context with the average of the present weights. Until a hook writes to them, one rank alone may enter it."""
        if not self.is_shown:
            return self._training.averaged()
        was_written = self._versions != self._read_versions() or self._has_other_values()
        return at_average(self._training.optimizer) if was_written else self._hold()

    def _has_other_values(self) -> bool:
        return self._checksums != [compute_checksum(p) for p in self._params]

    @contextlib.contextmanager
    def _hold(self) -> Iterator[None]:
        self._holders += 1
        try:
            yield
        finally:
            self._holders -= 1

    @contextlib.contextmanager
    def average_again(self) -> Iterator[None]:
        with self._hold(), self._training.swapped_in_averaged():
            yield

    def _is_unused(self) -> bool:
        # A hook that has loaded other weights will put the average back, which must not replace the worker's own.
        return self.is_shown and not self._holders and not self._has_other_values()

    def leave_if_unused(self) -> None:
        if self._is_unused():
            for average in reversed(self.group):
                if average is self or average._is_unused():
                    average.leave()


class SavingCalls:
    """Keeps an average that was entered for a save until the outermost of the framework's watched calls returns."""

    def __init__(self) -> None:
        self.averages: Sequence[HookAverage] = ()
        self._depth = 0
        self._has_shown = False

    def show(self) -> None:
        """Enter the averages. Only the first call within a watched one communicates, so later ones may be rank 0's alone."""
        for average in () if self._has_shown else self.averages:
            average.enter()
        self._has_shown = True

    def show_together(self) -> None:
        """Enter the averages if a watched call is running. Every rank must call it."""
        for average in self.averages if self._depth else ():
            average.enter_together()
            self._has_shown = True

    def watch(
        self, owner: Any, name: str, before: Callable[[], None] | None = None
    ) -> contextlib.AbstractContextManager[None]:
        """Return a context in which the calls of a method are watched, and begin with `before`."""
        return around(owner, name, functools.partial(self._call, before))

    def _call(self, before: Callable[[], None] | None, method: Callable[[], Any]) -> Any:
        self._depth += 1
        try:
            if before is not None:
                before()
            return method()
        finally:
            self._depth -= 1
            if not self._depth:
                self._has_shown = False
                for average in reversed(self.averages):
                    average.leave()


class _Enclosed:
    def __init__(self, method: Callable[..., Any], run: Callable[[Callable[[], Any]], Any]) -> None:
        self._method = method
        self._run = run

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self._run(functools.partial(self._method, *args, **kwargs))

    def __reduce__(self) -> Any:
        return self._method.__reduce__()  # A copy of the owner gets its plain method.


@contextlib.contextmanager
def around(owner: Any, name: str, run: Callable[[Callable[[], Any]], Any]) -> Iterator[None]:
    """Within this context, let `run` make each call of an object's method. Unlike an override, it encloses any subclass's."""
    method = getattr(owner, name)
    was_own = name in vars(owner)
    setattr(owner, name, functools.update_wrapper(_Enclosed(method, run), method))
    try:
        yield
    finally:
        if was_own:
            setattr(owner, name, method)
        else:
            delattr(owner, name)
