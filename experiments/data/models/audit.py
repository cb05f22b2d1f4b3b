"""Keeps a task's model as the user gave it, until a run audits it."""

from collections.abc import Callable
from functools import partial
from typing import Any

from torch import nn

from experiments.data.models.initialization import ModelFactory
from gossip.oracle.audit.comparison import Comparison
from gossip.oracle.audit.isolation import TENSOR_HOOKS
from gossip.oracle.audit.verdict import TOO_LARGE, Verdict, is_large, judge
from graphs.origin import is_defined_in

_BUILT_IN = {
    f"experiments.data.{name}"
    for name in ("models", "models.llama", "models.graph_models", "models.recommender", "tasks.beer")
}
_MODULE_HOOKS = "_forward_hooks", "_forward_pre_hooks", "_backward_hooks", "_backward_pre_hooks"
NO_ORIGINAL = Verdict("skipped", "the task was pickled without the original of its model")


class Original:
    """The user's model and loss, with the verdict on them. Copies of a task share it, so each task is audited once.

    Args:
        given: the user's model, or the function that builds it.
        built: the task's module, which came from `given` under `seed`.
        loss: the user's loss, if there is one.
    """

    def __init__(self, given: Any, built: nn.Module, seed: int, loss: Any = None) -> None:
        self.loss = loss
        self._seed = seed
        self._verdict: Verdict | None = None
        source = _unwrap(given)
        self._exemption = _find_exemption(source, built, loss)
        self._model: nn.Module | None = None
        self._factory: ModelFactory | None = None
        if isinstance(source, nn.Module) and (source is given or _is_complete(source, built)):
            self._model = source
        else:
            self._factory = ModelFactory(given)
            if self._exemption is None:  # a forced audit builds it again, so that other runs need not hold it
                self._model = built

    def __deepcopy__(self, memo: Any) -> "Original":
        return self

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_model": None, "loss": None}  # pickle would drop the hooks that the audit looks for

    def audit(self, compare: Callable[[nn.Module], Comparison], is_forced: bool) -> Verdict:
        """Return the verdict of the comparison `compare(model)`."""
        if self._verdict is not None:
            return self._verdict
        if self._exemption is not None and not is_forced:
            return self._exemption
        if self._model is None and self._factory is None:
            return NO_ORIGINAL
        verdict = judge(lambda: compare(self._load()), is_forced)
        if verdict is not TOO_LARGE:
            self._verdict = verdict
            self._model = None
        return verdict

    def _load(self) -> nn.Module:
        if self._model is not None:
            return self._model
        assert self._factory is not None
        return self._factory.draw(self._seed)


def _unwrap(given: Any) -> Any:
    """Return the model or function inside our wrappers, which are partials that take it as their first argument."""
    while isinstance(given, partial):
        is_wrapper = is_defined_in(given.func, "experiments", "gossip") and given.args and callable(given.args[0])
        given = given.args[0] if is_wrapper else given.func
    return given


def _is_complete(model: nn.Module, built: nn.Module) -> bool:
    """Return whether the task has neither added adapters to the user's model nor initialised its lazy layers."""
    return type(model) is type(built) and not any(map(nn.parameter.is_lazy, model.parameters()))


def _find_exemption(source: Any, built: nn.Module, loss: Any) -> Verdict | None:
    """Return why this model is audited only on request, or None."""
    is_object = isinstance(source, nn.Module)
    if not is_object and getattr(source, "__module__", None) in _BUILT_IN:
        return Verdict("skipped", "the model is built in")
    if (loss is None or _is_known(loss)) and _has_known_layers(source if is_object else built):
        return Verdict("skipped", "the model has only built-in layers, without hooks")
    return TOO_LARGE if is_large([*built.parameters(), *built.buffers()]) else None


def _has_known_layers(model: nn.Module) -> bool:
    for layer in model.modules():
        attributes = vars(layer)
        if not all(map(_is_known, (layer, *filter(callable, attributes.values())))):
            return False
        if any(map(attributes.get, _MODULE_HOOKS)):
            return False
    return not any(getattr(p, table) for p in model.parameters() for table in TENSOR_HOOKS)


def _is_known(code: Any) -> bool:
    is_wrapper = hasattr(code, "__wrapped__")  # it has the `__module__` of what it wraps
    return not is_wrapper and is_defined_in(code, "torch.nn", "torch._C", "experiments.data", "gossip.oracle")
