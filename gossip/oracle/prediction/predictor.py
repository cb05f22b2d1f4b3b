"""Chooses how the models of several workers make their predictions."""

import contextlib
from collections.abc import Callable, Generator, Sequence
from functools import cached_property
from typing import Any

from torch import Tensor

from gossip.oracle.calls import concatenate, logits, stack
from gossip.oracle.halving import Halving
from gossip.oracle.modes import has_custom_switch
from gossip.oracle.paths.closed_form import ClosedForm
from gossip.oracle.paths.dispatch import Dispatcher
from gossip.oracle.prediction.loaded import Loader
from gossip.oracle.prediction.stem import Stem
from gossip.oracle.replica import Buffers


class Predictor:
    """Runs models in evaluation mode: in one pass if `paths` would compute their gradients so, and otherwise in turn."""

    def __init__(self, paths: Dispatcher) -> None:
        self._paths = paths
        self._runner = paths.runner
        self._statistics = paths.buffers.statistics
        self._loader = Loader(paths.runner)
        self._blocks = Halving("Predictions")
        self._may_share = not has_custom_switch(paths.runner.model)

    def can_share_pass(self, buffers: Sequence[Buffers]) -> bool:
        """Return whether `predict` may do better than run the models with these buffers one after the other."""
        paths = self._paths
        if not self._may_share or paths.batched.label.name in paths.dropped:
            return False
        has_other_buffers = any(each.keys() != self._statistics.keys() for each in buffers)
        profile = None if paths.label == ClosedForm.label else paths.profile
        return paths.batched.find_model_obstacle(profile, has_other_buffers) is None

    def predict(self, x: Tensor, inputs: Any, buffers: Sequence[Buffers]) -> Any:
        """Return the outputs or `logits` (k, b, …) of the k models x on the same inputs."""
        is_shared = self.can_share_pass(buffers)
        dense = self._paths.dense
        if is_shared and dense is not None and dense.can_predict(self._runner.model, x, inputs):
            return concatenate(self._blocks.run(lambda rows: dense.predict(x[rows], inputs), len(x)))
        if is_shared and len(buffers) == len(x):
            predict = self._paths.batched.predict
            with contextlib.suppress(RuntimeError, ValueError):
                return concatenate(self._blocks.run(lambda rows: predict(x[rows], inputs, buffers[rows]), len(x)))
        pairs = zip(x, buffers, strict=True)
        outputs = [logits(self._runner.outputs(row, inputs, each or self._statistics)) for row, each in pairs]
        if is_shared:  # the batched pass has failed, so do not try it again
            self._may_share = False
        return stack(outputs)

    @contextlib.contextmanager
    def load(self, x: Tensor, buffers: Buffers, predicts: bool) -> Generator[Callable[[Any], Any]]:
        """Yield a function from inputs to the outputs of the model x (d,), or with `predicts` to their `logits`."""
        with self._loader.load(x, buffers or self._statistics) as forward:
            yield (lambda inputs: logits(forward(inputs))) if predicts else forward

    def find_stem(self) -> Stem | None:
        """Return the first layers of a CNN, if several models can run them in one call."""
        return self._stem if self._stem is not None and self._stem.is_shareable() else None

    @cached_property
    def _stem(self) -> Stem | None:
        return Stem.of(self._loader)
