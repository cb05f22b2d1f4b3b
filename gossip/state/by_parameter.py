"""Lets a simulation use an optimizer that is not element-wise, such as LAMB: each worker gets its own, on its parameters."""

import contextlib
import copy
import dataclasses
import logging
import operator
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from typing import Any, cast

import torch
from torch import Tensor, optim

from gossip.state._schedule_free import check_training_mode
from gossip.state._scheduled_options import FurtherGroup, schedules_decay
from gossip.state._trials import Finding, decays_otherwise, is_written_for_rows, look_for_difference, mixes_rows
from gossip.state.by_shape import _PACKED, ByShape, RowsByShape
from gossip.state.decay import WithoutDecay
from gossip.state.groups import make_parameters, makes_groups
from gossip.state.layout import Layout
from gossip.state.muon import BatchedMuon
from gossip.state.optimizer import (
    LocalOptimizer,
    OptimizerFactory,
    ShowsGroups,
    _clip,
    _get_factory_name,
    _has_only_pre_hooks,
    _pair,
    _unwrap_factory,
    adapt_options,
    get_stated_row_wise,
    split_made,
)
from gossip.state.python_state import copy_value, find_changes, is_from_library
from gossip.utils.caveat import Caveat
from gossip.utils.once import warn_once

log = logging.getLogger(__name__)
_SCHEDULED = (
    "lr",
    "momentum",
    "betas",
    "weight_decay",
)  # what schedulers may change. Some algorithms refuse the momenta
_EXEMPT_FROM = "exempt_from"  # in a group without weight decay: the number of the group that its parameters come from
_ONE_GROUP = "one of the optimizer's parameter groups got all parameters"
_FOR_MATRICES = (optim.Adafactor, optim.Muon, BatchedMuon)
_ELEMENT_WISE = (
    optim.SGD, optim.Adam, optim.AdamW, optim.Adamax, optim.NAdam, optim.RAdam,
    optim.Adadelta, optim.Adagrad, optim.ASGD, optim.RMSprop, optim.Rprop,
)  # fmt: skip


@dataclasses.dataclass(frozen=True)
class ByParameter(ByShape):
    """A `ByShape` whose `matrices` steps all parameters.

    `corrected` tells whether the first small trials alone would step them otherwise,
    and `for_decay` whether only exempt parameters call for it.
    `has_groups` tells whether it makes several parameter groups, each of which follows the scheduler.
    """

    corrected: bool = dataclasses.field(default=False, kw_only=True, repr=False)
    for_decay: bool = dataclasses.field(default=False, kw_only=True, repr=False)
    has_groups: bool = dataclasses.field(default=False, kw_only=True, repr=False)
    _like_plain_loop = True

    def __call__(self, params: Iterable[Tensor]) -> torch.optim.Optimizer:
        (rows,) = params
        return (RowsByGroup if self.has_groups else RowsByParameter)(rows, self)

    def select_matrices(self, layout: Layout) -> list[bool]:
        return [True] * len(layout.shapes)

    def bind(self, layout: Layout | None) -> Any:
        return self.others if layout is None else self


class RowsByParameter(RowsByShape):
    """Shows schedulers and algorithms the learning rate, momentum and decay of the workers' optimizers, instead of a factor."""

    def __init__(self, rows: Tensor, factory: ByParameter) -> None:
        super().__init__(rows, factory)
        for part in self._parts:
            first = self._choose_shown(part.optimizer.param_groups)
            if first["lr"] is None:
                raise ValueError("a simulation needs a number as its lr")
            self.defaults = _select_scheduled(first)
            self.param_groups[0].update(self.defaults)
            part.rates = [rate / first["lr"] if first["lr"] else 1.0 for rate in part.rates]

    def _choose_shown(self, groups: list[dict[str, Any]]) -> dict[str, Any]:
        return groups[0]

    def _pass_on_options(self) -> float:
        shown = _select_scheduled(self.param_groups[0])
        factor = shown.pop("lr")
        changes = find_changes(self.defaults, shown)
        self.defaults |= changes
        without_decay = {name: value for name, value in changes.items() if name != "weight_decay"}
        for part in self._parts:
            for optimizer in part.optimizers:
                for number, group in enumerate(optimizer.param_groups):
                    group.update(without_decay if number else changes)  # a second group holds the exempt parameters
        return factor


class RowsByGroup(RowsByParameter, ShowsGroups):
    """For an optimizer with several parameter groups. Algorithms see the first that trains, and a scheduler sees all."""

    _shown: Sequence[Any] = ()  # the groups that a scheduler sets

    def _choose_shown(self, groups: list[dict[str, Any]]) -> dict[str, Any]:
        return next(
            (group for group in groups if group["params"] and group["lr"] and _EXEMPT_FROM not in group), groups[0]
        )

    def show_groups(self) -> torch.optim.Optimizer:
        stand_in = copy.copy(self)
        vars(stand_in)["_opt_called"] = True  # a scheduler warns unless its optimizer has stepped first
        for part in self._parts:
            groups = [group for group in part.optimizer.param_groups if _EXEMPT_FROM not in group]
            first = self._choose_shown(groups)
            (store,) = self.param_groups
            self._shown = [store if group is first else FurtherGroup(store, i) for i, group in enumerate(groups)]
            self._passed = [_select_scheduled(group) for group in groups]
            for shown, options in zip(self._shown, self._passed):
                shown.update(copy_value(options))
            stand_in.param_groups = self._shown
        return stand_in

    def _pass_on_options(self) -> float:
        if not self._shown:
            return self.param_groups[0]["lr"]
        now = [copy_value(_select_scheduled(shown)) for shown in self._shown]
        changes = list(map(find_changes, self._passed, now))
        self._passed = now
        (part,) = self._parts
        for optimizer in part.optimizers:
            for number, group in enumerate(optimizer.param_groups):
                group.update(changes[group.get(_EXEMPT_FROM, number)])
                if _EXEMPT_FROM in group:
                    group["weight_decay"] = 0.0
        part.rates = [group["lr"] for group in part.optimizer.param_groups]
        return 1.0


def _select_scheduled(group: Any) -> dict[str, Any]:
    return {name: group[name] for name in _SCHEDULED if name in group}


@dataclasses.dataclass(frozen=True)
class _Run:
    """What the choice depends on besides the optimizer. See `step_by_parameter`."""

    algorithm: object
    layout: Layout | None
    d: int
    n: int
    read_stored_kinds: Callable[[], Collection[str]]
    force: bool
    varies_decay: bool = False  # whether a scheduler changes a weight decay that exempts parameters

    def accepts_training_mode(self) -> bool:
        return self.force or bool(self.read_stored_kinds())

    @property
    def parameters(self) -> Layout:
        return self.layout or Layout.of([("x", torch.empty(self.d, device="meta"))])

    @property
    def like(self) -> Tensor:
        like = (
            torch.zeros(1)
            if self.layout is None
            else torch.zeros(1, dtype=self.layout.dtype, device=self.layout.device)
        )
        return like.to(torch.promote_types(like.dtype, torch.float32))


def step_by_parameter[T](
    algorithm: T,
    layout: Layout | None,
    d: int,
    n: int = 16,
    read_stored_kinds: Callable[[], Collection[str]] = tuple,
    force: bool = False,
) -> T:
    """Return the algorithm with a `ByParameter` in place of each optimizer that would mix the n workers' rows.

    Without a layout, a worker's model is one vector of d elements. `read_stored_kinds` returns the class names of the
    optimizers in the checkpoint that the run continues. A new run refuses a schedule-free optimizer without `force`.
    """
    run = _Run(algorithm, layout if isinstance(layout, Layout) else None, d, n, read_stored_kinds, force)
    changes = {}
    for name, factory in _get_factories(algorithm).items():
        has_exemptions = isinstance(_unwrap_factory(factory), WithoutDecay)
        varies_decay = has_exemptions and schedules_decay(_strip_exemptions(factory), run.like)
        converted = _convert(factory, dataclasses.replace(run, varies_decay=varies_decay))
        if converted is not factory:
            changes[name] = converted
    return dataclasses.replace(algorithm, **changes) if changes else algorithm  # type: ignore[type-var]


def list_by_parameter(algorithm: object) -> list[ByParameter]:
    """Return the factories that `step_by_parameter` has put into an algorithm."""
    return [
        inner for inner in map(_unwrap_factory, _get_factories(algorithm).values()) if isinstance(inner, ByParameter)
    ]


def _get_factories(algorithm: Any) -> dict[str, Any]:
    if not dataclasses.is_dataclass(algorithm) or isinstance(algorithm, type):
        return {}
    names = [field.name for field in dataclasses.fields(algorithm) if field.name in ("optimizer", "outer")]
    return {name: getattr(algorithm, name) for name in names}


def _strip_exemptions(factory: Any) -> OptimizerFactory:
    if isinstance(factory, partial) and factory.func in (_pair, _clip):
        return partial(factory.func, _strip_exemptions(factory.args[0]), *factory.args[1:])
    return factory.optimizer if isinstance(factory, WithoutDecay) else factory


def _convert(factory: Any, run: _Run, undecayed: Collection[str] | None = None) -> OptimizerFactory:
    """Return the factory unchanged if it is element-wise. Otherwise convert the one inside its scheduler and its clipping."""
    if isinstance(factory, partial) and factory.func in (_pair, _clip):
        stated = vars(factory).get("row_wise")
        given = factory.args[0] if stated is None else _stating(factory.args[0], stated)
        inner = _convert(given, run, undecayed)
        return factory if inner is given else partial(factory.func, inner, *factory.args[1:])
    if isinstance(factory, WithoutDecay):
        inner = _convert(factory.optimizer, run, factory.names)
        return factory if inner is factory.optimizer else inner
    if isinstance(factory, ByShape):
        for part in (factory.matrices, factory.others):
            check_training_mode(_make_sample(part, run)[0], run.algorithm, run.accepts_training_mode)
        return factory
    sample, scheduler = _make_sample(factory, run)
    check_training_mode(sample, run.algorithm, run.accepts_training_mode)
    name = _get_factory_name(factory) if sample is None else type(sample).__name__
    has_groups = makes_groups(factory, run.like, run.parameters.shapes)
    finding = _decide(factory, sample, name, run, undecayed is not None, has_groups)
    if finding is Finding.NOTHING:
        return factory
    layout = run.parameters
    exempt = [each in (undecayed or ()) for each in layout.names]
    unscheduled = factory if scheduler is None else partial(_make_without_scheduler, factory)
    has_groups = has_groups and RowsByParameter.__name__ not in run.read_stored_kinds()
    make = partial(_exempt_within_groups if has_groups else _make_with_exemptions, unscheduled, exempt)
    converted = ByParameter(make if any(exempt) else unscheduled, unscheduled, layout=layout, has_groups=has_groups)
    corrected = _try_out(converted, run.like, name) or finding is Finding.LATER
    converted = dataclasses.replace(converted, corrected=corrected, for_decay=finding is Finding.IN_DECAY)
    shapes = layout.shapes if has_groups else [(2, 3)]
    return (
        converted if scheduler is None else partial(_pair, converted, partial(_take_scheduler, factory, shapes=shapes))
    )


def _stating(factory: Any, row_wise: bool) -> OptimizerFactory:
    stating: Any = partial(operator.call, factory)
    stating.row_wise = row_wise
    return stating


def _make_sample(factory: Any, run: _Run) -> tuple[Any, Any]:
    """Return the optimizer and the scheduler that the factory makes for a matrix. Both are None if it fails."""
    with contextlib.suppress(Exception):  # the run reports the error, if the algorithm uses this factory
        optimizer, scheduler = split_made(factory([torch.nn.Parameter(run.like.new_ones(2, 3))]))
        adapt_options(optimizer, run.like, scheduler)
        return optimizer, scheduler
    return None, None


def _decide(factory: Any, sample: Any, name: str, run: _Run, has_exemptions: bool, has_groups: bool) -> Finding:
    """Return whether each worker needs its own optimizer. A trial decides, unless that is known or stated."""
    stated = get_stated_row_wise(factory)
    if stated is None:
        stated = getattr(sample, "row_wise", None)
    needs_parameters = has_groups or run.varies_decay
    if stated is None and (sample is None or (_is_known_for_rows(sample) and not needs_parameters)):
        return Finding.NOTHING
    if stated is None and type(sample) not in _FOR_MATRICES and not needs_parameters:
        finding = look_for_difference(factory, run.like, run.parameters.shapes, run.n)
    elif stated:
        finding = Finding.NOTHING
    else:
        finding = Finding.AT_ONCE if mixes_rows(factory, run.like) else Finding.LATER

    kinds = run.read_stored_kinds()
    has_copies = RowsByParameter.__name__ in kinds or RowsByGroup.__name__ in kinds
    if has_exemptions and finding is Finding.NOTHING and not _is_known_for_rows(sample) and decays_otherwise(factory):
        if name in kinds and not has_copies:
            remedy = "The resumed run goes on as it began. Start a new run, in which each worker has its own optimizer."
        elif run.layout is None or is_written_for_rows(factory):
            remedy = "Leave out the exemption, or set row_wise = False if it can step the parameters of a model."
        else:
            text = f"Each worker gets its own {name}, with a second parameter group that has no weight decay."
            warn_once(log, text, run.algorithm)
            return Finding.IN_DECAY
        text = f"To exempt parameters, this run applies the weight decay itself, and not as {name} would. {remedy}"
        warn_once(log, Caveat(text, "the weight decay was not the optimizer's own"), run.algorithm)
    notes = []
    if finding is not Finding.NOTHING and name in kinds and not has_copies and not mixes_rows(factory, run.like):
        reason = "has several parameter groups" if has_groups else "is not element-wise"
        text = (
            f"{name} {reason}, but the resumed run gave it all workers' models as one matrix, and goes on so. "
            "Start a new run, in which each worker has its own optimizer. If you wrote it for that matrix, set row_wise = True."
        )
        warn_once(
            log, Caveat(text, _ONE_GROUP if has_groups else "the optimizer may have coupled the workers"), run.algorithm
        )
        return Finding.NOTHING
    if finding is Finding.NOTHING and has_copies and name not in kinds:
        finding = Finding.AT_ONCE
        notes.append(f"Each worker keeps its own {name}, as in the checkpoint. row_wise acts only on a new run.")
    if finding is not Finding.NOTHING and run.layout is None:
        notes.append(f"The task has no layout, so {name} steps each worker's model as one vector.")
    if notes:
        warn_once(log, " ".join(notes), run.algorithm)
    return finding


def _is_known_for_rows(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether it is one of torch's element-wise classes or ours for rows, and no user's code takes part in its step."""
    if type(optimizer) not in (*_ELEMENT_WISE, RowsByShape) or not _has_only_pre_hooks(optimizer):
        return False
    return all(map(is_from_library, optimizer._optimizer_step_pre_hooks.values()))


def _make_without_scheduler(factory: Any, params: Iterable[Any]) -> torch.optim.Optimizer:
    optimizer, scheduler = factory(params)
    adapt_options(optimizer, torch.empty(0, device="meta"), scheduler)
    return optimizer


def _take_scheduler(factory: Any, shown: RowsByParameter, shapes: Iterable[Sequence[int]] = ((2, 3),)) -> Any:
    """Return a scheduler of a factory that makes its own, which now sets the options that `shown` passes on."""
    (rows,) = (p for group in shown.param_groups for p in group["params"])
    optimizer, scheduler = factory(make_parameters(rows, shapes))
    adapt_options(optimizer, rows, scheduler)
    vars(optimizer)["_opt_called"] = True
    for number, group in enumerate(shown.param_groups):
        group.update({name: value for name, value in optimizer.param_groups[number].items() if name not in group})
        optimizer.param_groups[number] = group
    return scheduler


def _make_with_exemptions(factory: Any, exempt: Sequence[bool], params: Iterable[Tensor]) -> torch.optim.Optimizer:
    """Make the optimizer with a second parameter group that has no weight decay."""
    pairs = list(zip(params, exempt))
    groups = [
        {"params": [p for p, is_exempt in pairs if not is_exempt]},
        {"params": [p for p, is_exempt in pairs if is_exempt], "weight_decay": 0.0},
    ]
    with contextlib.suppress(AttributeError, TypeError):  # the factory may filter or group the tensors itself
        return factory([group for group in groups if group["params"]])
    return _exempt_within_groups(factory, exempt, [p for p, _ in pairs])


def _exempt_within_groups(factory: Any, exempt: Sequence[bool], params: Iterable[Tensor]) -> torch.optim.Optimizer:
    """Make the optimizer, and move the exempt parameters of each group to a copy of it that has no weight decay."""
    pairs = list(zip(params, exempt))
    optimizer = factory([p for p, _ in pairs])
    undecayed = {p for p, is_exempt in pairs if is_exempt}
    for number, group in enumerate(list(optimizer.param_groups)):
        if moved := [p for p in group["params"] if p in undecayed]:
            group["params"] = [p for p in group["params"] if p not in undecayed]
            optimizer.add_param_group(group | {"params": moved, "weight_decay": 0.0, _EXEMPT_FROM: number})
    return optimizer


def _step_small(factory: ByParameter, like: Tensor, only_matrices: bool = False) -> tuple[LocalOptimizer, Tensor]:
    """Take two steps with two workers whose parameters have shortened axes. Return their optimizer and their rows."""
    assert factory.layout is not None
    named = [
        pair for pair in zip(factory.layout.names, factory.layout.shapes) if len(pair[1]) == 2 or not only_matrices
    ]

    def step(longest: int) -> tuple[LocalOptimizer, Tensor]:
        small = Layout.of([(name, like.new_empty([min(size, longest) for size in shape])) for name, shape in named])
        x = torch.arange(2 * small.d, dtype=like.dtype, device=like.device).sin().view(2, -1)
        local = LocalOptimizer(dataclasses.replace(factory, layout=small), x, probe=False)
        for scale in (0.5, -2.0):
            local.step(x, scale * x + 1)
        return local, x

    with contextlib.suppress(Exception):  # it may need larger parameters
        return step(3)
    return step(32)


def _try_out(factory: ByParameter, like: Tensor, name: str) -> bool:
    """Raise `ValueError` if the optimizer cannot step such parameters, and warn if a copy of its state steps differently.

    Return whether it changes its rate, makes state in its constructor, or has a buffer in another dtype.
    """
    try:
        local, x = _step_small(factory, like)
    except Exception as error:
        advice = ""
        with contextlib.suppress(Exception):
            _step_small(ByParameter(factory.others, factory.others, layout=factory.layout), like, only_matrices=True)
            advice = (
                f" To give it the hidden matrices only, use gossip.ByRole({name}, torch.optim.AdamW), or optimizer=muon in "
                "the command."
            )
        raise ValueError(f"{name} cannot step this model's parameters: {error}.{advice}") from error
    (part,) = cast("RowsByParameter", local.optimizer)._parts
    dtypes = {buffer.dtype for key, buffer in part.buffers.items() if buffer.ndim and not key.endswith(_PACKED)}
    is_unusual = part.has_changed_rates or bool(part.initial_keys) or not dtypes <= {x.dtype}
    y = x.clone()
    try:
        local.take(torch.arange(2)).step(y, y.cos())
        local.step(x, x.cos())
        is_restored = torch.allclose(x, y, rtol=0, atol=0, equal_nan=True)
    except Exception:  # it misses a part of its state
        is_restored = False
    if not is_restored:
        text = (
            f"{name} is random, or keeps a state for each worker besides the tensors in `state[p]`. A run will not continue "
            "exactly after a checkpoint or a worker's failure."
        )
        warn_once(log, Caveat(text, "the optimizer's state cannot be saved completely"))
    return is_unusual
