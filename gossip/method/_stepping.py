"""Steps the run's optimizer for a `Method` that sets `uses_optimizer`. Only the end of a local step moves the scheduler."""

from collections.abc import Sequence
from typing import Any

from torch import Tensor

from gossip.state.optimizer import LocalOptimizer
from gossip.state.row_optimizers import Options, RowOptimizers, SelectedOptimizers


def list_options(opt: Any) -> list[Options]:
    """Return the options of each parameter group, which a round still needs after a scheduler has moved on."""
    return [{name: value for name, value in group.items() if name != "params"} for group in opt.optimizer.param_groups]


def keep_changed(opt: Any, earlier: Sequence[Options]) -> list[Options]:
    """Return those of the `earlier` options that the parameter groups no longer have."""
    pairs = zip(earlier, opt.optimizer.param_groups)
    return [{name: value for name, value in old.items() if group[name] is not value} for old, group in pairs]


def separate_rows(opt: Any, is_needed: bool) -> Any:
    """Return an optimizer with a step count for each row if that is needed now or was before the checkpoint, or else `opt`."""
    if type(opt) is LocalOptimizer and (is_needed or opt._saved_rows is not None):
        return RowOptimizers.in_place_of(opt)
    return opt


def step_unscheduled(opt: Any, x: Tensor, g: Tensor, options: Sequence[Options], where: Tensor | None) -> None:
    """Step the rows x in place with these options. The mask `where` (m,) selects rows of a result of `separate_rows`."""
    groups = opt.optimizer.param_groups
    present = [{name: group[name] for name in changed} for group, changed in zip(groups, options)]
    _update(groups, options)
    opt._holds_schedule = True
    try:
        if where is None or where.all():
            opt.step(x, g)
        elif where.any():  # never under `wrap`, which has one row
            select = opt.take if isinstance(opt, SelectedOptimizers) else opt.select_rows
            active = x[where]
            select(where.nonzero()[:, 0].cpu()).step(active, g[where])
            x[where] = active
        opt._stepped_by_algorithm = True  # also if all are idle
    finally:
        _update(groups, present)
        opt._holds_schedule = False


def _update(groups: list[Options], changes: Sequence[Options]) -> None:
    for group, changed in zip(groups, changes):
        group.update(changed)
