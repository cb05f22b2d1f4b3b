"""Warns if a user's algorithm leaves out what the run's optimizer would do, such as its scheduler or its momentum."""

import inspect
import logging
from collections.abc import Iterator
from types import CodeType

import torch

from gossip.algorithm import Algorithm, State
from gossip.clocks.idle import has_idle_workers
from gossip.method_hooks import get_usage, is_method, steps_optimizer
from gossip.state import tree
from gossip.state.by_shape import bind_layout
from gossip.state.decay_parts import _get_hooks, _list_parts, list_decays
from gossip.state.optimizer import LocalOptimizer, RowOptimizer, _Clipping
from gossip.state.row_optimizers import RowOptimizers
from gossip.traffic.dry_run import keep_generators
from gossip.utils.caveat import UNREAD_RATE, Caveat
from gossip.utils.once import warn_once
from graphs.origin import is_defined_in

log = logging.getLogger("gossip")
PATIENCE = 100  # rounds, as an algorithm may step only now and then
PATIENCE_OF_LOOPS = 20  # under `wrap`, whose loops need not tell their end
PATIENCE_FOR_RATE = 1000  # for such a loop to read a constant rate
_DEFAULT_RATE = 0.1  # of `gossip.sgd`
_TORCH_RATE = 1e-3  # the default of `torch.optim.SGD`


class OptimizerWatch:
    """Looks once, after `PATIENCE` rounds or at the end of a shorter run, whether the algorithm has used its optimizer.

    A `Method` may read the rate only in late rounds, so that check waits for the end, if the run has a known one.

    Args:
        is_loop: whether this is a loop under `wrap`.
        first_round: the round at which this process begins, as after a resume.
        holds_all: whether all workers are in this process. Otherwise those in it may have been idle so far.
        gives_rate: whether the user has set the rate. One that is not the default counts as set too.
    """

    def __init__(
        self,
        algorithm: Algorithm,
        *,
        is_loop: bool = False,
        first_round: float = 0,
        holds_all: bool = True,
        gives_rate: bool = False,
    ) -> None:
        self._first_round = first_round
        self.is_resumed = first_round > 0
        self.algorithm = algorithm
        self._is_loop = is_loop
        self._gives_rate = gives_rate
        is_own = is_method(algorithm) or not is_defined_in(algorithm.compute, "gossip")
        self.is_watching = is_own and (holds_all or not has_idle_workers(algorithm))
        self._watches_rate = is_method(algorithm)

    def look(self, state: State, round: float, is_end: bool = False) -> None:
        """Warn if that is due after this many rounds."""
        rounds = round - self._first_round
        patience = PATIENCE_OF_LOOPS if self._is_loop else PATIENCE
        if self._watches_rate:
            has_waited = self._is_loop and rounds >= (patience if _has_scheduler(state.opt) else PATIENCE_FOR_RATE)
            if is_end or has_waited:
                self.look_at_rate(state, round)
        if not (self.is_watching and rounds >= (1 if is_end else patience)):
            return
        self.is_watching = False
        describe = _describe_unread_decay if is_method(self.algorithm) else _describe_missing_steps
        try:
            text = describe(self.algorithm, state)
        except Exception as error:  # a user's state may be anything, and a run must not fail for the sake of a note
            log.debug("The use of the optimizer is unknown.", exc_info=error)
            return
        if text:
            warn_once(log, text, about=self)

    def look_at_rate(self, state: State, round: float) -> None:
        """Warn if a `Method` has not read a rate that the user has set, or that follows a scheduler."""
        if not self._watches_rate or round - self._first_round < 1:
            return
        self._watches_rate = False
        if get_usage(self.algorithm).reads_rate or steps_optimizer(self.algorithm):  # the latter has its own check
            return
        name = type(self.algorithm).__name__
        rate = state.opt.optimizer.param_groups[0].get("initial_lr", state.opt.lr)
        is_given = self._gives_rate or rate != (_TORCH_RATE if self._is_loop else _DEFAULT_RATE)
        has_scheduler = _has_scheduler(state.opt)
        # A resumed run may have read it before.
        if is_given and not self.is_resumed and may_ignore_rate(self.algorithm):
            unused = "the learning rate and its scheduler have" if has_scheduler else "the learning rate has"
            text = (
                f"{name} has not read run.lr{' so far' * self._is_loop}, so {unused} had no effect, unless a helper reads it "
                "from the method's optimizer. Use run.lr as the step size, or set the method's own option instead."
            )
            warn_once(log, Caveat(text, UNREAD_RATE), about=self)
        elif has_scheduler:
            text = (
                f"The run has a scheduler, but {name} has not read run.lr in a step or a round, so the scheduler has "
                "no effect. Use run.lr as the step size, or leave out the scheduler."
            )
            warn_once(log, Caveat(text, "the method does not read run.lr, so the scheduler has no effect"), about=self)


def may_ignore_rate(algorithm: Algorithm) -> bool:
    """Return whether this is a `Method` that has not read the run's learning rate in this process."""
    if not is_method(algorithm) or get_usage(algorithm).reads_rate or get_usage(algorithm).knows_rate:
        return False
    names = (name for code in _find_own_code(algorithm).values() for name in _list_names(code))
    return {"optimizer", "get_optimizer"}.isdisjoint(names)  # the factory has the rate too


def _has_scheduler(opt: RowOptimizer) -> bool:
    return "initial_lr" in opt.optimizer.param_groups[0] or bool(getattr(opt, "scheduler", None))


def _find_own_code(method: Algorithm) -> dict[str, CodeType]:
    """Return the code of each function and property that the user has written in a method's classes."""
    own_classes = [cls for cls in reversed(type(method).__mro__) if not is_defined_in(cls, "gossip")]
    members = {name: getattr(each, "fget", each) for cls in own_classes for name, each in vars(cls).items()}
    functions = {name: each for name, each in members.items() if inspect.isfunction(each)}
    return {name: each.__code__ for name, each in functions.items() if name == "__post_init__" or name[:2] != "__"}


def _list_names(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _list_names(constant)


def _describe_unread_decay(method: Algorithm, state: State) -> str:
    if steps_optimizer(method):
        text = (
            f"{type(method).__name__} sets uses_optimizer, but has not called run.step, so the optimizer has no effect"
        )
        return "" if _may_have_stepped(state.opt) else Caveat(f"{text}. Call it, or remove the flag.", text)
    if get_usage(method).reads_gradient or not any(list_decays(state.opt.optimizer)):
        return ""
    return Caveat(
        f"The run has a weight decay, but {type(method).__name__} has not called run.grad, which adds it. Put the penalty "
        "into the formulas, and leave out the weight decay.",
        "the method does not call run.grad, so the weight decay has no effect",
    )


def _describe_missing_steps(algorithm: Algorithm, state: State) -> str:
    optimizers = tree.optimizers(state)
    local = [each for each in optimizers.values() if not hasattr(each, "factory")]  # the loop's own, under `wrap`
    if not local:
        outer = algorithm.list_outer_optimizers(state)
        local = [each for name, each in optimizers.items() if name not in outer]
    if (
        not optimizers and (factory := algorithm.get_optimizer()) is not None
    ):  # it has the option, and makes no use of it
        with keep_generators():
            local = [LocalOptimizer(bind_layout(factory, None), torch.zeros(1, 1), probe=False)]
    if not local or any(map(_may_have_stepped, local)):
        return ""
    *others, last = list(dict.fromkeys(_list_losses(local[0]))) or [""]
    if not last:
        return ""
    lost = f"{', '.join(others)} and {last}" if others else last
    return Caveat(
        f"{type(algorithm).__name__} has not stepped its optimizer. Unless it does that work itself, the run loses {lost}. "
        "To leave that work to the optimizer, call state.opt.step(state.x, direction) in place of subtracting, or write a "
        "gossip.Method, whose run.lr follows the scheduler and whose run.grad has the weight decay.",
        f"the algorithm does not step its optimizer, so it loses {lost} unless it does that work itself",
    )


def _may_have_stepped(opt: RowOptimizer) -> bool:
    """A subclass may have its own `step`, and an algorithm may call that of the torch optimizer inside."""
    if not is_defined_in(type(opt), "gossip") or opt._stepped_by_algorithm:
        return True
    return any(opt.optimizer.state.values())


def _list_losses(opt: RowOptimizer) -> Iterator[str]:
    """Yield what has no effect without a step. A user's loop, and the clocks with an optimizer for each row, step a scheduler."""
    owns_scheduler = isinstance(opt, LocalOptimizer) and not isinstance(opt, RowOptimizers)
    if owns_scheduler and opt.scheduler is not None and not opt.ticks:
        yield "the scheduler"
    for part in _list_parts(opt.optimizer):
        if not isinstance(part, torch.optim.SGD):
            yield f"the update rule of {type(part).__name__}"
        elif any(group["momentum"] for group in part.param_groups):
            yield "the momentum"
    if any(list_decays(opt.optimizer)):
        yield "the weight decay"
    if any(isinstance(hook, _Clipping) for hook in _get_hooks(opt.optimizer).values()):
        yield "the clipping"
