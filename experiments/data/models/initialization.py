"""Draws the initial parameters of a task's model again from another seed, for `init=independent`.

A model that is given by name or as a function is built with each worker's own seed. A model object is copied, and its layers
are reset by `reset_parameters`. Tasks without a model add standard normal noise to the common starting point. A task's own
method `draw_initial(seed)` may return the parameter vector instead.

Frozen parameters stay the same for all workers. If your function loads pretrained weights, only its new layers differ between
the workers, and a warning says so.

The option is an error for algorithms that keep one common model, and for those that never average their models. In CHOCO-SGD, the
public copies of the models start at zero, because the workers do not know their neighbours' initial models.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

import cloudpickle
from torch import Tensor, nn

from experiments.data.models import seeded
from gossip.oracle.replica import copied
from gossip.state.layout import Layout


class ModelFactory:
    """Wraps the function that builds a task's model, so that the task can be pickled even if the function cannot."""

    def __init__(self, make: Callable[[], nn.Module]) -> None:
        self._make: Callable[[], nn.Module] | None = make
        self._pickled: bytes | None = None

    def __getstate__(self) -> dict[str, Any]:
        try:
            pickled = self._pickled if self._make is None else cloudpickle.dumps(self._make)
        except Exception:  # `draw` reports it, and a run with a common start never calls that
            pickled = None
        return {"_make": None, "_pickled": pickled}

    def draw(self, seed: int) -> nn.Module:
        """Build a new model, initialized from this seed."""
        return seeded(seed, self._load())

    def with_options(self, **options: Any) -> "ModelFactory":
        """Return a factory that also passes these keyword arguments to the function."""
        return ModelFactory(partial(self._load(), **options))

    def _load(self) -> Callable[..., nn.Module]:
        if self._make is None and self._pickled is None:
            raise ValueError(
                "init=independent cannot build each worker's model, because the task was copied and its model function "
                "cannot be pickled. Define that function at the top level of a file."
            )
        return self._make or cloudpickle.loads(self._pickled or b"")


def draw_row(model: nn.Module, layout: Layout, factory: ModelFactory | None, seed: int) -> Tensor:
    """Draw new initial parameters (d,) by building a model with `factory`, or without one by resetting a copy of `model`.

    >>> model = nn.Linear(2, 1)
    >>> first, again, other = (draw_row(model, Layout.of(model), None, seed) for seed in (0, 0, 1))
    >>> first.equal(again), first.equal(other)
    (True, False)
    """
    drawn = seeded(seed, _reset_copy, model) if factory is None else factory.draw(seed)
    trained = dict(drawn.named_parameters())
    return layout.flatten((name, trained[name]) for name in layout.names)


def _reset_copy(model: nn.Module) -> nn.Module:
    """Return a copy of a model with reinitialised parameters.

    The copy is on the CPU, whose generator `seeded` sets. As in construction, a module is reset after its children.
    """
    drawn = copied(model, shared=()).cpu().float()
    for module in reversed(list(drawn.modules())):
        # torch's attention and transformer modules have the second name
        reset = getattr(module, "reset_parameters", None) or getattr(module, "_reset_parameters", None)
        if callable(reset):
            reset()
    return drawn
