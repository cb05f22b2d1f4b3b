"""An optimizer for each row, for workers that step at different times but share one learning-rate schedule.

Idle workers, rounds with an `interval` and the asynchronous clock all step their optimizers through `RowOptimizers`.
"""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from gossip.state.by_shape import RowsByShape
from gossip.state.optimizer import (
    LocalOptimizer,
    OptimizerFactory,
    RowOptimizer,
    advance_scheduler,
    count_scheduler_steps,
    get_final_step,
)
from gossip.state.python_state import (
    capture_python_state,
    copy_options,
    copy_value,
    find_changes,
    get_own_attributes,
    get_state,
    has_tensor_with_axes,
    is_from_library,
    is_plain,
    restore_python_state,
)

Options = dict[str, Any]  # the entries of a parameter group, without its parameters


class ScheduleTable:
    """The options that a scheduler sets at each of its steps, such as the learning rate, for lookups in any order.

    A schedule with an end, such as a cosine, stays at its final rate.
    """

    def __init__(self, factory: OptimizerFactory, like: Tensor) -> None:
        self._local = LocalOptimizer(factory, like[:1].clone(), probe=False)
        self._end = get_final_step(self._local.scheduler)
        self._options = [copy_options(self._local.optimizer)]

    def get_options(self, step: int) -> Options:
        """Return the options of the parameter group after `step` steps of the scheduler."""
        step = int(min(step, self._end))
        while len(self._options) <= step:
            advance_scheduler(self._local.scheduler, count_scheduler_steps(self._local.scheduler) + 1)
            self._options.append(copy_options(self._local.optimizer))
        return self._options[step]


class _WorkerOptimizer(LocalOptimizer):
    """The optimizer of one worker that starts at the row `start` (1, d). It gets its options from outside, and has no scheduler.

    Attributes:
        given: the options that it got last. Its parameter group differs from them where the optimizer has changed an entry.
        views: those of its buffers that were made views of a stack of all rows' buffers, by name.
    """

    def __init__(self, factory: OptimizerFactory, start: Tensor, given: Options) -> None:
        super().__init__(factory, start.clone(), probe=False)
        self.scheduler = None
        self.given = given
        self._start = start
        self.views: dict[str, Tensor] = {}
        self._param.data = start

    def follow(self, options: Options) -> None:
        """Apply the options that have changed since the last call, and leave the other entries of the group alone."""
        if options is not self.given:
            self.optimizer.param_groups[0].update(copy_value(find_changes(self.given, options)))
            self.given = options

    def step(self, x: Tensor, g: Tensor) -> None:
        super().step(x, g)
        self._param.data = self._start  # x may be a view of many gathered rows, which it would keep in memory

    def use_buffers(self, buffers: dict[str, Tensor]) -> None:
        """Use these views as the buffers. The state becomes a new dict, as it does in `load_state_dict`."""
        if buffers:
            self.optimizer.state[self._param] = get_state(self.optimizer) | buffers
            self.views |= buffers


class RowOptimizers(LocalOptimizer):
    """Keeps a separate optimizer for each row, which is created at the row's first step.

    The attributes `optimizer` and `scheduler` never step a row. They hold the options that all rows share, and `advance_schedule`
    moves these on. Where workers have no common steps, `set_progress` gives each row its options instead. A row's own steps never
    advance the schedule, because fast workers would end their decay early, and a straggler would train on alone.

    An optimizer that remembers nothing between its steps is made only once, and steps several rows in one call.

    Args:
        factory: makes an optimizer from parameters.
        like: the rows (m, d) at their start.

    Attributes:
        loads_early: whether a selection of rows can load buffers into a row before its first step.

    >>> rows = RowOptimizers(lambda p: torch.optim.SGD(p, lr=1.0, momentum=0.5), torch.zeros(2, 1))
    >>> x, one = torch.zeros(1, 1), torch.ones(1, 1)
    >>> for row in (0, 0, 1):
    ...     rows.select_rows(torch.tensor([row])).step(x, one)                                      # 1, then 1.5, and 1 again
    >>> x, rows.tensors["momentum_buffer"].tolist()
    (tensor([[-3.5000]]), [[1.5], [1.0]])
    """

    loads_early = False

    def __init__(self, factory: OptimizerFactory, like: Tensor) -> None:
        self.m = len(like)
        self._start = like[:1].detach().clone()
        super().__init__(factory, self._start.clone(), probe=False)
        self._initial_options = copy_options(self.optimizer)
        self._shared_options = self._initial_options
        self._table: ScheduleTable | None = None
        self._options_by_row: dict[int, Options] = {}  # from `set_progress`
        self._workers: dict[int, _WorkerOptimizer] = {}
        self._stacks: dict[str, Tensor] = {}  # buffers (m, …) of all rows, once `tensors` or `load` has been called

        trial = self._make_worker(self._start)
        copies_parameter = has_tensor_with_axes(capture_python_state(trial.optimizer))
        copies_parameter |= isinstance(trial.optimizer, RowsByShape) and trial.optimizer.has_initial_state
        is_stateless = _try_step(trial, self._start)
        self._stateless = trial if is_stateless else None
        # The inner optimizers of `ByShape` keep views of their last rows, so all workers step in one pair of rows.
        self._scratch = self._start.repeat(2, 1) if isinstance(trial.optimizer, RowsByShape) else None
        # The shape and dtype of each buffer of one row, as an expanded zero that takes no memory.
        self._blanks = {name: buffer.new_zeros(()).expand(buffer.shape) for name, buffer in trial.tensors.items()}
        if copies_parameter:  # Lookahead keeps the start of its row, which is gone by the row's first step
            self._workers = {row: self._make_worker(like[row : row + 1].detach()) for row in range(self.m)}

    @classmethod
    def in_place_of(cls, shared: LocalOptimizer) -> "RowOptimizers":
        """Return per-row optimizers that take over the buffers, the options and the scheduler of one that the rows shared."""
        new = cls(shared.factory, shared._param.detach())
        tensors = shared.tensors
        plain = shared.plain
        new.optimizer = shared.optimizer
        new.scheduler = shared.scheduler
        new._param = shared._param
        new.last_tick = shared.last_tick
        new.loads_early = True
        new._load_rows(tensors, plain)
        shared.optimizer.state.clear()
        return new

    # -- options -----------------------------------------------------------------------------------------------------

    def advance_schedule(self) -> None:
        """Advance the shared scheduler. Call it once after each local step of the run. After `set_progress` it does nothing."""
        if self._table is None and self.ticks < self.last_tick:
            self.catch_up(self.ticks + 1)

    def set_progress(self, rows: Sequence[int], steps: Sequence[int]) -> None:
        """Give each of these rows the learning rate that the schedule has after its number of `steps`."""
        if self.scheduler is not None:
            self._options_by_row.update(zip(rows, map(self._get_table().get_options, steps)))

    def _get_table(self) -> ScheduleTable:
        if self._table is None:
            self._table = ScheduleTable(self.factory, self._start)
        return self._table

    def _get_options(self, rows: Sequence[int]) -> list[Options]:
        """Return the options that each of these rows should use. Options that have not changed stay the same object."""
        group = self.optimizer.param_groups[0]
        if find_changes(self._shared_options, group).keys() != {"params"}:
            self._shared_options = copy_options(self.optimizer)
        return [self._options_by_row.get(row, self._shared_options) for row in rows]

    def get_rates(self, rows: Sequence[int]) -> Any:
        """Return the learning rates of k rows: a number if all are equal, and otherwise a tensor (k, 1)."""
        rates = []
        for row, options in zip(rows, self._get_options(rows)):
            worker = self._workers.get(row)
            if worker:
                worker.follow(options)
                rates.append(worker.lr)
            else:
                rates.append(float(options["lr"]))
        if len(set(rates)) > 1:
            return torch.tensor(rates, dtype=torch.promote_types(self._start.dtype, torch.get_default_dtype()))[:, None]
        return rates[0] if rates else float(self.optimizer.param_groups[0]["lr"])

    @property
    def lr(self) -> Any:
        """The learning rate: a number if all rows have the same, and otherwise a tensor (m, 1)."""
        return self.get_rates(range(self.m))

    # -- steps -------------------------------------------------------------------------------------------------------

    def select_rows(self, rows: Tensor) -> "SelectedOptimizers":
        """Return an optimizer that steps only these rows (k,)."""
        return SelectedOptimizers(self, rows)

    def step(self, x: Tensor, g: Tensor) -> None:
        """Step all rows, and advance the schedule."""
        self.step_rows(range(self.m), x, g)
        if not self._holds_schedule:
            self.advance_schedule()

    def _leave_out_step(self) -> None:
        self.advance_schedule()

    def step_rows(self, rows: Sequence[int], x: Tensor, g: Tensor) -> None:
        """Update the models x (k, d) of these k rows in place with the gradients g (k, d)."""
        self._stepped_by_algorithm = True
        options = self._get_options(rows)
        if self._stateless is not None and rows and all(each is options[0] for each in options):
            self._stateless.follow(options[0])
            self._stateless.step(x, g)
            return
        for position, row in enumerate(rows):
            worker = self._stateless or self._prepare_worker(row)
            worker.follow(options[position])
            model = x[position : position + 1]
            gradient = g[position : position + 1]
            if self._scratch is None:
                worker.step(model, gradient)
            else:
                worker.step(self._scratch[:1].copy_(model), self._scratch[1:].copy_(gradient))
                model.copy_(self._scratch[:1])

    def _note_steps(self, rows: Sequence[int]) -> None:
        """Note that these rows have stepped by writing to `tensors`, as a checkpoint lists the rows that have stepped."""
        for row in rows if self._stateless is None else ():
            self._prepare_worker(row)

    def _make_worker(self, start: Tensor) -> _WorkerOptimizer:
        return _WorkerOptimizer(self.factory, start, self._initial_options)

    def _prepare_worker(self, row: int) -> _WorkerOptimizer:
        """Return the optimizer of a row. If it has no buffers yet, it gets those that were loaded or written into the stacks."""
        if row not in self._workers:
            self._workers[row] = self._make_worker(self._start)
        worker = self._workers[row]
        if self._stacks and not worker.tensors:
            views = {name: self._view(name, row) for name in self._stacks}
            counts = [view for view in views.values() if not view.ndim]
            if any(
                view.any() for view in counts or views.values()
            ):  # a true first step differs from one with zero buffers
                worker.use_buffers(views)
        return worker

    # -- buffers -----------------------------------------------------------------------------------------------------

    def _get_buffers(self, row: int) -> dict[str, Tensor]:
        """Return those buffers of a row's optimizer whose shape and dtype fit into the stacks."""
        buffers = self._workers[row].tensors if row in self._workers else {}
        return {
            name: buffers[name]
            for name, blank in self._blanks.items()
            if name in buffers and (buffers[name].shape, buffers[name].dtype) == (blank.shape, blank.dtype)
        }

    def _view(self, name: str, row: int) -> Tensor:
        return self._stacks[name][row].view(self._blanks[name].shape)

    def _make_stack(self, name: str, count: int) -> Tensor:
        """Return zeros that hold this buffer for `count` rows."""
        blank = self._blanks[name]
        return blank.new_zeros(count, *(blank.shape[1:] if blank.shape[:1] == (1,) else blank.shape))

    @property
    def tensors(self) -> dict[str, Tensor]:
        """The buffers (m, …) of all rows by name, with zeros for a row that has not stepped.

        The optimizers' buffers become views of these stacks, so a write to them counts until the next step.
        """
        buffers = {row: self._get_buffers(row) for row in self._workers}
        for name in self._blanks:
            owners = [row for row, row_buffers in buffers.items() if name in row_buffers]
            outside = [row for row in owners if buffers[row][name] is not self._workers[row].views.get(name)]
            if name not in self._stacks:
                self._stacks[name] = self._make_stack(name, self.m)
            elif any(name in self._workers[row].views for row in outside):
                # An optimizer has replaced its view by a new tensor, and may still use the view as a former value.
                self._stacks[name] = self._stacks[name].clone()
                outside = owners
            for row in outside:
                self._workers[row].use_buffers({name: self._view(name, row).copy_(buffers[row].pop(name))})
        return dict(sorted(self._stacks.items()))

    def copy_buffers(self, rows: Sequence[int]) -> dict[str, Tensor]:
        """Return copies (k, …) of the buffers of k rows."""
        copies = {name: self._make_stack(name, len(rows)) for name in self._blanks}
        for position, row in enumerate(rows):
            buffers = {name: stack[row] for name, stack in self._stacks.items()} | self._get_buffers(row)
            for name, buffer in buffers.items():
                copies[name][position] = buffer.reshape(copies[name].shape[1:])
        return copies

    def write_buffers(self, rows: Sequence[int], tensors: dict[str, Tensor]) -> None:
        """Copy some or all buffers (k, …) into those of k rows."""
        for position, row in enumerate(rows):
            buffers = self._get_buffers(row)
            # Adagrad has buffers from the start, so only its step count shows that it has not stepped.
            if not self.loads_early and "step" in buffers and not buffers["step"].any():
                continue
            if tensors and not buffers and self.loads_early:
                buffers = {name: stack[row] for name, stack in (self._stacks or self.tensors).items()}
            for name in tensors.keys() & buffers.keys():
                buffers[name].copy_(tensors[name][position].reshape(buffers[name].shape))

    def make_buffers(self, x: Tensor) -> None:
        """Do nothing, because `tensors` has zeros for the rows that have not stepped."""

    def reset_nonfinite(self) -> None:
        for worker in self._workers.values():
            worker.reset_nonfinite()

    def forget(self, rows: list[int] | slice | None = None) -> None:
        """Delete the buffers of these rows, or of all, so that their next step is like the first."""
        for row in torch.arange(self.m)[slice(None) if rows is None else rows].tolist():
            for stack in self._stacks.values():
                stack[row] = 0
            if row in self._workers:
                self._workers[row].forget()

    # -- checkpoints and copies --------------------------------------------------------------------------------------

    @property
    def shared_plain(self) -> dict[str, Any]:
        """The part of `plain` that all rows share."""
        return {key: value for key, value in super().plain.items() if key != "python"}

    @property
    def plain(self) -> dict[str, Any]:
        """The shared options and the scheduler. Under "rows", it lists what each row remembers besides `tensors`."""
        return self.shared_plain | {"rows": [self._capture_row(row) for row in range(self.m)]}

    def _capture_row(self, row: int, for_file: bool = True) -> dict[str, Any] | None:
        """Return a row's buffer names, the options that it has changed, and its Python state, or None before its first step."""
        if row not in self._workers:
            return None
        worker = self._workers[row]
        names = list(self._get_buffers(row))
        changes = find_changes(worker.given, copy_options(worker.optimizer))
        saved = {"buffers": names, "group": {key: value for key, value in changes.items() if is_plain(value)}}
        return saved | capture_python_state(worker.optimizer, names, for_file)

    def load(self, tensors: dict[str, Tensor], plain: dict[str, Any]) -> None:
        """Load some or all buffers, and the options. Options that `set_progress` has given to rows are kept."""
        super().load({}, {key: plain[key] for key in ("group", "scheduler")})
        self._load_rows(tensors, plain)

    def _load_rows(self, tensors: dict[str, Tensor], plain: dict[str, Any]) -> None:
        """Load the per-row state. If it was saved by an optimizer that all rows shared, each row gets that optimizer's counts."""
        saved_rows: list[Any]
        if "rows" in plain:
            saved_rows = plain["rows"]
        elif "python" in plain and tensors:
            saved_rows = [plain["python"] | {"buffers": list(tensors)}] * self.m
        else:  # a row without an optimizer looks for its buffers in the stacks at its first step
            saved_rows = [None] * self.m
            for row in self._workers:
                saved_rows[row] = {"buffers": list(self._get_buffers(row) | tensors)}
        if tensors and tensors.keys() != self._blanks.keys():
            tensors = self.tensors | tensors
        for name, tensor in tensors.items():
            device = self._blanks[name].device
            if isinstance(self.optimizer, RowsByShape):  # see `select_needed_buffers`
                tensor = tensor.to(self._blanks[name].dtype)
            self._stacks[name] = tensor.to(device) if tensor.ndim else tensor.to(device).repeat(self.m)
        for row, (saved, options) in enumerate(zip(saved_rows, self._get_options(range(self.m)), strict=True)):
            if saved is None or self._stateless is not None:
                self._workers.pop(row, None)
                continue
            if row not in self._workers:
                self._workers[row] = self._make_worker(self._start)
            worker = self._workers[row]
            worker.follow(options)
            if "group" in saved:  # it has only the entries that differ from the options
                worker.optimizer.param_groups[0].update(
                    copy_value(find_changes(copy_options(worker.optimizer), options))
                )
            if tensors:
                worker.use_buffers({name: self._view(name, row) for name in saved["buffers"]})
            restore_python_state(worker.optimizer, saved)

    def take(self, rows: Tensor) -> "RowOptimizers":
        """Return the optimizers for a subset of the rows, with copies of their whole state."""
        taken = rows.tolist()
        new = RowOptimizers(self.factory, self._start.expand(len(taken), -1))
        new.loads_early = self.loads_early
        new._stepped_by_algorithm = self._stepped_by_algorithm
        saved_rows = [self._capture_row(row, for_file=False) for row in taken]
        new.load(self.copy_buffers(taken), copy_value(self.shared_plain) | {"rows": saved_rows})
        return new


def _try_step(worker: _WorkerOptimizer, like: Tensor) -> bool:
    """Step a new optimizer on a dummy row, and return whether it is certain to be stateless."""
    optimizer = worker.optimizer
    before = copy_options(optimizer), capture_python_state(optimizer)
    worker.step(torch.ones_like(like), torch.ones_like(like))
    after = copy_options(optimizer), capture_python_state(optimizer)
    if get_state(optimizer) or any(map(find_changes, before, after)):
        return False
    hooks = [
        hook for when in ("pre", "post") for hook in vars(optimizer).get(f"_optimizer_step_{when}_hooks", {}).values()
    ]
    attributes = list(get_own_attributes(optimizer).values())
    if isinstance(optimizer, RowsByShape) or has_tensor_with_axes(attributes):  # made for a fixed number of rows
        return False
    return is_plain(attributes) and all(map(is_from_library, hooks))


class SelectedOptimizers(RowOptimizer):
    """A view of `RowOptimizers` that steps a subset of the rows (k,).

    Attributes:
        push_sum_weights: the weights w (k, 1). If set, the step is applied to x / w, because Adam's steps do not scale with g.
        scales: factors (k, 1). If set, each row's update is multiplied by its factor.
    """

    push_sum_weights: Tensor | None = None
    scales: Tensor | None = None

    def __init__(self, owner: RowOptimizers, rows: Tensor) -> None:
        self.owner = owner
        self.rows = rows
        self.factory = owner.factory
        self.optimizer = owner.optimizer

    def step(self, x: Tensor, g: Tensor) -> None:
        """Update the rows x (k, d) in place with the gradients g."""
        before = x if self.scales is None else x.clone()
        if self.push_sum_weights is None:
            self.owner.step_rows(self.rows.tolist(), x, g)
        else:
            model = x / self.push_sum_weights
            self.owner.step_rows(self.rows.tolist(), model, g)
            torch.mul(model, self.push_sum_weights, out=x)
        if self.scales is not None:
            x.sub_(before).mul_(self.scales).add_(before)

    @property
    def lr(self) -> Any:
        """The learning rate: a number if all rows have the same, and otherwise a tensor (k, 1)."""
        return self.owner.get_rates(self.rows.tolist())

    @property
    def tensors(self) -> dict[str, Tensor]:
        """Copies of the buffers of these rows."""
        return self.owner.copy_buffers(self.rows.tolist())

    @property
    def plain(self) -> dict[str, Any]:
        return self.owner.shared_plain

    def load(self, tensors: dict[str, Tensor], plain: dict[str, Any]) -> None:
        """Replace buffers of these rows. The options belong to all rows, and stay."""
        self.owner.write_buffers(self.rows.tolist(), tensors)

    def make_buffers(self, x: Tensor) -> None:
        """Do nothing, because `tensors` has zeros for the rows that have not stepped."""

    def forget(self, rows: list[int] | slice | None = None) -> None:
        self.owner.forget(self.rows[slice(None) if rows is None else rows].tolist())

    def take(self, rows: Tensor) -> "SelectedOptimizers":
        return SelectedOptimizers(self.owner, self.rows[rows])
