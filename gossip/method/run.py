"""`Step`: the argument `run` of a `Method`'s formulas in a local step."""

import logging
from collections.abc import Callable, Sequence
from functools import partial
from itertools import compress
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gossip import rng
from gossip.devices import CPU, upload
from gossip.method._calls import Call
from gossip.method._metrics import NotStarted, fill_with_nan
from gossip.method._requests import Request, as_indices, check_flag, evaluate_batch, evaluate_data
from gossip.method._rows import Workers
from gossip.method._stepping import separate_rows, step_unscheduled
from gossip.method.other_steps import add_decay
from gossip.method_hooks import MISSED, get_usage, steps_optimizer
from gossip.network.network import Network
from gossip.state.optimizer import LocalOptimizer
from gossip.utils.once import warn_once
from graphs import Incompatible
from graphs.hints import AttributeHints

log = logging.getLogger("gossip")
Samples = Tensor | Sequence[int] | int


class _Batch(NamedTuple):
    """A step's `grad` and its learning rate. Without a batch, `grad` is None."""

    grad: Any
    lr: float
    options: Sequence[dict[str, Any]] = ()  # of the optimizer's groups in this step, as the scheduler moves on


class Step(AttributeHints):
    """What one worker of a `Method` can do alone. All shapes are those of that worker, whose model has d parameters.

    It has K *slots* for its neighbours, as many as the largest degree of the graph. If it has fewer neighbours, the other slots
    are empty. On a changing graph, a slot's neighbour changes too.

    >>> import gossip, graphs
    >>> class LocalSGD(gossip.Method):
    ...     def local_step(self, s, run: gossip.Step):
    ...         s.x = s.x - run.lr * run.grad(s.x)
    ...     def round(self, s, run: gossip.Round):
    ...         s.x = run.average(s.x)
    >>> gradient = lambda x, workers, step: x - workers[:, None]
    >>> *_, last = gossip.simulate(gradient, LocalSGD(), graphs.ring(3), 1, x0=torch.zeros(1), local_steps=2)
    >>> round(float(last.x[0]), 6)  # 1 − 0.9²
    0.19
    """

    _attribute_hints = {
        "^(mix|neighbou?rs|exchange|average|compress|coin|pick)$": (
            "A method that defines local_step communicates only in round. For a first exchange, write `if run.first`."
        )
    }
    _default_hint = (
        "It has grad, loss, call, lr, k, first, i, n, ids, weights, edges, randn_like, rand_like and layers."
    )
    _default_hint += " For the optimizer and the data, it has step, reset_optimizer, batch, outputs and samples."

    _is_first = True
    _read_at: Tensor | None = (
        None  # the models when the step first read its data in another way than by a plain gradient
    )
    _has_left_out = False  # whether `where` has kept a worker from the step's batch
    _call: Call | None = None  # while its function runs
    _moves_optimizer = True  # False while `start` only shows the shapes of its variables
    _has_asked = False  # for more than the worker's number and slots, which a dry `start` also knows
    _answers_nan = False  # True while `start` shows which of its variables depend on what it asks for

    def __init__(
        self, method: Any, state: Any, batch: _Batch, net: Network, rows: slice | Tensor = slice(None)
    ) -> None:
        self._method = method
        self._name = type(method).__name__
        self._usage = get_usage(method)
        self._state = state
        self._opt = separate_rows(state.opt, is_needed=False)
        self._batch = batch
        self._net = net
        self._rows = rows
        self._readers: set[int] = set()  # the rows that `_read_at` concerns
        self._workers: Workers

    @property
    def lr(self) -> float:
        """The learning rate of this step, which follows the run's scheduler. After local steps, it is that of the last.

        It is a Python number. Multiply it with a vector before a mask, as torch makes `mask * run.lr` a float32.
        """
        self._usage.reads_rate = True
        return self._batch.lr

    @property
    def k(self) -> int:
        """The number of this round, from 0."""
        return self._net.round

    @property
    def first(self) -> bool:
        """Whether this is the first round since `start`, or one of its local steps.

        Put a special first step under `if run.first`. Unlike `run.k == 0`, that holds again when the method restarts after a
        failure, and all workers share it.
        """
        self._usage.reads_first = True
        return self._is_first

    @property
    def i(self) -> Tensor:
        """The worker's number, from 0 to n − 1. It is a tensor, with which you can index another, as in `rates[run.i]`.

        A set or a dict never finds a tensor, so write `torch.isin(run.i, torch.tensor([0, 2]))` in place of `run.i in {0, 2}`.
        """
        return self._workers.on_rows(lambda: upload(self._list_ids(), self._state.x.device))

    @property
    def n(self) -> int:
        """The number of workers. Like `i`, it stays the same when workers fail."""
        return max(self._method._size, self._net.n)

    @property
    def samples(self) -> Tensor:
        """The number of this worker's training samples, in the models' dtype. The task must have split a data set."""
        data = self._usage.data
        if data is None or (counts := data.counts) is None:
            raise Incompatible(
                f"{self._name} reads run.samples, but the run has split no data set, as under wrap. Give a Problem samples=, "
                "or give the class an option with the counts, and index it with run.i."
            )
        x = self._state.x  # a trial may have more workers than the task
        return self._workers.on_rows(lambda: upload(counts[self._list_ids() % len(counts)].to(x.dtype), x.device))

    @property
    def ids(self) -> Tensor:
        """(K,): the number `i` of each slot's neighbour, without a message.

        Empty slots hold −1, for which `table[run.ids]` reads the last entry. So write `run.edges * table[run.ids]`.
        """
        return self._read_slots(
            lambda: torch.tensor([*self._net.meter.ids, -1], device=CPU)[self._net.neighbours], torch.int64
        )

    @property
    def weights(self) -> Tensor:
        """(K,): the weights W_ij of the neighbours, and 0 in empty slots. The worker's own weight W_ii is not among them."""
        return self._read_slots(lambda: self._net.weights)

    @property
    def edges(self) -> Tensor:
        """(K,): 1 for each slot that has a neighbour, and 0 for the others. Its sum is the worker's degree."""
        return self._read_slots(lambda: self._net.neighbours >= 0)

    def grad(
        self, x: Tensor, *, full: bool = False, samples: Samples | None = None, where: Tensor | bool | None = None
    ) -> Tensor:
        """Return the gradient (d,) at x on this step's batch, plus λx if the run has the weight decay λ.

        Under `wrap`, any other x than the step's first `s.x` needs `optimizer.step(closure)`. A worker that has no batch, as
        after the end of its data, gets 0. If the method sets `uses_optimizer`, λx is left to `step`.

        A worker's first gradient at `s.x` itself on the step's batch updates BatchNorm's statistics, and gives the recorded
        training loss. If a step has none, its first gradient does. A `round` does not change what a `local_step` has recorded.

        With `full`, it uses all N samples of the worker, as SVRG and SARAH do, and for a `Problem` it leaves out the noise. With
        batches of b, that counts as N/b steps in the simulated time. Dropout has the same masks in every such call.

        `samples` is one index or a vector of k indices into the worker's own samples, from 0 to `run.samples` − 1. The result is
        the mean of their gradients, without a `Problem`'s noise, and counts as k/b steps. An index may occur twice. A model
        gets them in batches of at most b, with new dropout and augmentation in each step, and a summed loss has a batch's
        scale. This draws 64 indices with replacement:

            j = (run.rand_like(torch.zeros(64)) * run.samples).long()

        Neither `full` nor `samples` works under `wrap`, where your loop has the data. A private method cannot choose samples,
        as its ε counts the examples of the run's batches.

        A worker whose truth value `where` is false gets 0, without λx. It is not evaluated, adds nothing to the axis `gradients`
        and takes no simulated time, and its x and `samples` may be anything. This leaves out the empty slots:

            cross = torch.stack([run.grad(x, where=e > 0) for x, e in zip(run.neighbours(s.x), run.edges)])

        For a further term in the loss, see `outputs`.
        """
        self._usage.reads_gradient = True
        if full or samples is not None or where is not None or self._call is not None:
            return self._ask("grad", x, full, samples, where)
        return self._on_task(partial(self._grad, is_at_model=self._workers.is_model(x)), x)

    def loss(
        self, x: Tensor, *, full: bool = False, samples: Samples | None = None, where: Tensor | bool | None = None
    ) -> Tensor:
        """Return the loss at x on this step's batch, without the weight decay. Under `wrap`, it needs a closure.

        Its options are those of `grad`. It takes as much simulated time, but adds nothing to the axis `gradients`.

        If a simulated step reads its data without a `grad` on its batch, it gets one further pass for the recorded training loss
        and BatchNorm's statistics, which the run does not count. A gradient function of your own gets no such pass, and the
        step's last `loss` is recorded. A worker that `where` leaves out of the whole step keeps its last loss.
        """
        if full or samples is not None or where is not None or self._call is not None:
            return self._ask("loss", x, full, samples, where)
        return self._on_task(self._loss, x)

    def call(self, function: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        """Return `function(*args, **options)`, which runs as ordinary Python, once for each worker.

        So it may use SciPy, `if` and `while`. It gets copies of this worker's tensors, and any other argument as it is. It
        cannot read `s`, or the formulas' tensors through a closure. It returns a tensor, an array or a number, or a tuple of
        them, in the same shapes at all workers. They become tensors, and NumPy's and Python's floats get the models' dtype:

            weights, residual = run.call(scipy.optimize.nnls, A, b)

        The function may call `run.grad` and `run.loss`, also with arrays, and each call counts for its worker. Of the rest of
        `run`, it has `lr`, `k`, `first` and `n`. Its other work takes no simulated time. This is a proximal step:

            def solve(z):
                x = z
                while (g := run.grad(x) + (x - z) / run.lr).norm() > 1e-8:
                    x = x - 0.01 * g
                return x

            s.x = run.call(solve, run.mix(s.x))

        Global random generators do not follow the run's seed, so pass it a result of `rand_like`. Before training, the function
        may also be called on finite, made-up values, to find the shapes of its results. If it raises an error on NaN or an
        infinity, its results are NaN, and the run ends as diverged.
        """
        self._leave_compiled_rounds("run.call")
        call = Call(self._name, self._state.x, function, args, options)
        results = []

        def run_all(*rows: Tensor) -> None:
            self._call = call
            self._workers.is_in_call = True
            try:
                results.append(call.run_trial(*rows) if self._is_trial else call.run(self._list_ids().tolist(), *rows))
            finally:
                self._call = None
                self._workers.is_in_call = False

        self._has_asked = True
        self._workers.on_rows(run_all, *call.tensors)
        return self._workers.distribute(lambda: fill_with_nan(*results) if self._answers_nan else results[0])

    def step(self, x: Tensor, g: Tensor, *, where: Tensor | bool | None = None) -> Tensor:
        """Return x after one step of the run's optimizer along g, with its learning rate, momentum, weight decay and clipping.

        The class must set `uses_optimizer = True`. This is D-PSGD, with any optimizer:

            s.x = run.step(s.x, run.grad(s.x))
            s.x = run.mix(s.x)

        It leaves x itself unchanged, so assign the result. A worker has one optimizer, whose moments every call advances. The
        scheduler moves once in each local step, however often you call this. A worker that has no batch gets x back.

        So does a worker whose truth value `where` is false. It keeps its moments and its step count, which
        `torch.where(flag, run.step(x, g), x)` would advance. Its scheduler goes on. To save its gradient too, give `grad`
        the same `where`. From the first use of `where`, a simulation steps an optimizer with moments for one worker at a time,
        which is slower.
        """
        self._require_optimizer("step")
        self._usage.reads_rate = True
        return self._on_task(self._step, x, g, *(() if where is None else (where,)))

    def reset_optimizer(self) -> None:
        """Make the next `step` that of a new optimizer, without moments or a step count. The scheduler goes on.

        For a new optimizer in each round, call it in `round`. In `local_step`, it would reset in every step.
        """
        self._require_optimizer("reset_optimizer")
        self._workers.on_rows(self._opt.forget)

    @property
    def batch(self) -> Any:
        """The inputs (b, …) and the targets (b, …) on which `grad` works in this step. After local steps, those of the last.

        Like `outputs`, it needs a task with a torch model, and does not work under `wrap`. All simulated workers need batches
        of the same shape. For a `Problem` with `samples`, it is the indices j (b,), and with `draw`, the drawn samples.
        """
        data = self._get_data("run.batch")
        return self._read_data(data.stack_batches)

    def outputs(self, x: Tensor, inputs: Any) -> Any:
        """Return the model's outputs (b, …) for the parameters x (d,), which may be a neighbour's, and for any inputs (b, …).

        The model runs in the dtype of x, and as in an evaluation: without dropout, and with this worker's own running statistics
        of BatchNorm. The simulated time does not count this call. Unlike `grad`, it works inside `torch.vmap` and
        `torch.func.grad`, and the axis `gradients` then counts the samples that are differentiated. That gives the loss a
        further term, which must use its argument x in place of `s.x`:

            inputs, targets = run.batch
            teacher = run.outputs(s.other, inputs).softmax(1)
            term = lambda x: F.cross_entropy(run.outputs(x, inputs), teacher) + 0.1 * (x - s.other).square().sum()
            g = run.grad(s.x) + torch.func.grad(term)(s.x)

            accuracy = lambda x: (run.outputs(x, inputs).argmax(1) == targets).float().mean()
            scores = torch.vmap(accuracy)(run.neighbours(s.x))  # (K,), also for the zero model of an empty slot

            loss = lambda x, a, y: F.cross_entropy(run.outputs(x, a[None]), y[None])
            each = torch.vmap(torch.func.grad(loss), (None, 0, 0))(s.x, inputs, targets)  # (b, d), for each example
        """
        self._check_shape("outputs", x.shape, tuple(self._state.x.shape[1:]))
        data = self._get_data("run.outputs")
        copies = self._workers.count_copies() if x.requires_grad else 0
        return data.outputs(x, self._read_data(data.stack_buffers), inputs, copies)

    def randn_like(self, v: Tensor, *, shared: bool = False) -> Tensor:
        """Return standard normal noise in the shape of v. It differs between workers and calls, and follows the run's seed.

        With `shared`, all workers get the same noise, without a message. That holds for step j of a round whatever they
        have skipped, and with `interval`. Only under `no_sync` must they take equally many steps. A slot is another link at each
        worker, so the two ends of a link do not share the draw for their slots.
        """
        return self._on_rows(lambda v: self._draw(rng.normal, v, shared), v)

    def rand_like(self, v: Tensor, *, shared: bool = False) -> Tensor:
        """Return uniform numbers in [0, 1) in the shape of v, like `randn_like`."""
        return self._on_rows(lambda v: self._draw(rng.uniform, v, shared), v)

    def layers(self, v: Tensor) -> list[Tensor]:
        """Split v (d,) into views in the shapes of the model's parameters. `torch.cat([p.flatten() for p in …])` joins them.

        A task without a model has one layer.
        """
        d = self._state.x.shape[1]
        self._check_shape("layers", v.shape, (d,))
        shapes = self._method._shapes
        sizes = [shape.numel() for shape in shapes]
        if sum(sizes) != d:  # a trial may use a shorter model
            return [v]
        if permuted := self._method._permuted:
            self._warn(
                f"{self._name} calls run.layers, but the parameter {permuted[0]!r} is not contiguous, as with channels_last or a "
                "transposed weight. Its view has the elements in the order of their memory, so only a formula that ignores that "
                "order is right. Make the parameters contiguous."
            )
        return [piece.view(shape) for piece, shape in zip(v.split(sizes), shapes)]

    def _on_rows(self, function: Callable[..., Any], *values: object) -> Any:
        self._has_asked = True
        result = self._workers.on_rows(function, *values)
        return fill_with_nan(result) if self._answers_nan else result

    def _on_task(self, function: Callable[..., Any], *values: object) -> Any:
        return self._on_rows(self._workers.with_autocast(function), *values)

    def _check_shape(self, operation: str, found: torch.Size, expected: tuple[int, ...]) -> None:
        if found != expected:
            raise TypeError(f"{self._name} gives run.{operation} the shape {tuple(found)}, but it needs {expected}.")

    def _list_ids(self) -> Tensor:
        return torch.tensor(self._net.meter.ids, device=CPU)[self._net.workers[self._rows]]

    def _read_slots(self, read: Callable[[], Tensor], dtype: torch.dtype | None = None) -> Tensor:
        self._usage.reads_slots = True
        x = self._state.x
        return self._workers.on_rows(lambda: upload(read()[self._rows].to(dtype or x.dtype, copy=True), x.device))

    def _as_models(self, operation: str, x: Tensor) -> Tensor:
        self._check_shape(operation, x.shape[1:], tuple(self._state.x.shape[1:]))
        return x.to(self._state.x.dtype)

    def _expect_gradient(self, rows: Sequence[int], is_at_model: bool) -> None:
        if hasattr(self._batch.grad, "expect"):  # the `BatchGradient` of a simulation
            self._batch.grad.expect(rows, is_at_model)

    def _grad(self, x: Tensor, is_at_model: bool) -> Tensor:
        x = self._as_models("grad", x)
        grad = self._batch.grad
        self._expect_gradient(range(len(x)), is_at_model)
        return torch.zeros_like(x) if grad is None else self._add_decay(grad(x), x)

    def _loss(self, x: Tensor) -> Tensor:
        x = self._as_models("loss", x)
        if (grad := self._batch.grad) is None:
            return x.new_zeros(len(x))
        self._note_read()
        return grad.loss(x)

    def _ask(self, operation: str, x: Any, full: bool, samples: Samples | None, where: Tensor | bool | None) -> Tensor:
        """Answer `grad` or `loss` with options, for all workers or for the one that `call` is serving."""
        if full and samples is not None:
            raise TypeError(f"{self._name} gives run.{operation} both full=True and samples=. Leave out one.")
        self._usage.reads_all_samples |= bool(full)
        self._usage.leaves_out |= where is not None
        if where is not None or samples is not None:
            self._leave_compiled_rounds("samples=" if where is None else "where= for a gradient or a loss")
        given = {"where": where, "samples": None if samples is None else as_indices(self._name, samples)}
        given = {key: value for key, value in given.items() if value is not None}

        is_at_model = self._workers.is_model(x)

        def evaluate(rows: list[int], x: Tensor, *values: Tensor) -> Tensor:
            request = self._make_request(operation, rows, x, full, **dict(zip(given, values)))
            if request.is_gradient and not request.reads_data:
                self._expect_gradient(list(compress(rows, request.where)), is_at_model)
            return self._evaluate(request)

        if (call := self._call) is None:
            return self._on_task(partial(evaluate, list(range(len(self._state.x)))), x, *given.values())
        if operation == "loss" and getattr(x, "requires_grad", False) and torch.is_grad_enabled():
            raise TypeError(
                f"{self._name} gives run.loss a tensor that requires a gradient, but autograd cannot follow it. Pass "
                "x.detach(), and take the gradient from run.grad(x)."
            )
        with call.in_mode_of_run():
            own = (torch.as_tensor(each).detach().to(self._state.x.device)[None] for each in (x, *given.values()))
            answer = self._workers.with_autocast(evaluate)([call.row], *own)[0]
        call.note_answer(answer)
        return answer.clone()

    def _make_request(
        self,
        operation: str,
        rows: list[int],
        x: Tensor,
        full: bool,
        where: Tensor | None = None,
        samples: Tensor | None = None,
    ) -> Request:
        if where is not None:
            check_flag(self._name, operation, where)
        flags = [True] * len(rows) if where is None else where.tolist()
        samples = None if samples is None else samples.cpu()
        return Request(rows, self._as_models(operation, x), flags, full, samples, operation == "grad")

    def _evaluate(self, request: Request) -> Tensor:
        if request.samples is not None:
            self._check_samples()
        call = self._call
        if call is not None and (self._is_placeholder or self._is_trial or call.has_easy_problem):
            return call.make_up(request.x[0], request.is_gradient)[None]
        if self._batch.grad is None:
            return request.spread(None)
        chosen = request.select()
        if request.reads_data or not request.is_gradient:
            self._note_read(chosen.rows)
        if request.reads_data and not self._is_placeholder:
            values = evaluate_data(self._get_data("full=True" if request.full else "samples="), request)
        else:
            self._has_left_out |= not all(request.where)
            values = evaluate_batch(self._batch.grad, request, self._state.x)
        if request.is_gradient and values is not None:
            values = self._add_decay(values, chosen.x)
        return request.spread(values)

    def _check_samples(self) -> None:
        if (privacy := self._method.get_privacy()) is not None and privacy.sigma:
            raise Incompatible(
                f"{self._name} sets adds_noise and uses samples=, but its ε counts only the examples in the run's batches. Use "
                "run.grad(x), or set adds_noise = False and compute ε yourself."
            )
        if self._usage.data is not None:
            self._usage.data.check_samples()

    def _leave_compiled_rounds(self, member: str) -> None:
        if (data := getattr(self._batch.grad, "data", None)) is not None:
            data.decline(f"a round uses {member}")

    def _add_decay(self, g: Tensor, x: Tensor) -> Tensor:
        return g.clone() if steps_optimizer(self._method) else add_decay(self._opt, g, x)

    def _require_optimizer(self, operation: str) -> None:
        if not steps_optimizer(self._method):
            raise TypeError(
                f"{self._name} calls run.{operation}, so its class must set uses_optimizer = True, without an annotation. The "
                "weight decay then acts in run.step, and run.grad leaves it out."
            )

    def _step(self, x: Tensor, g: Tensor, where: Tensor | None = None) -> Tensor:
        if where is not None:
            check_flag(self._name, "step", where)
        x = self._as_models("step", x).clone()
        g = self._as_models("step", g)
        if self._batch.grad is not None and self._moves_optimizer:
            self._opt = separate_rows(self._opt, is_needed=where is not None)
            step_unscheduled(self._opt, x, g, self._batch.options, where)
        return x

    @property
    def _is_placeholder(self) -> bool:
        """Whether the step has no data, or belongs to a trial. Any other step gets real data, or an error."""
        return self._batch.grad is None or getattr(self._batch.grad, "is_placeholder", False)

    @property
    def _is_trial(self) -> bool:
        """Whether the results of this step serve no training. Only a loop under `wrap` has real steps without a batch."""
        if (grad := self._batch.grad) is None:
            return isinstance(self._state.opt, LocalOptimizer)
        return self._is_placeholder or getattr(getattr(grad, "data", None), "is_dry", False)

    def _get_data(self, member: str) -> Any:
        if self._is_placeholder and self._usage.data is not None:
            return self._workers.distribute(lambda: self._usage.data.make_placeholder(self._list_ids()))
        if (data := getattr(self._batch.grad, "data", None)) is None:
            raise Incompatible(
                f"{self._name} uses {member}, but under wrap and in calls without a task, such as check_algorithm, a "
                "method gets only the gradient and the loss of a batch."
            )
        return data

    def _read_data(self, read: Callable[[], Any]) -> Any:
        if self._answers_nan:
            raise NotStarted
        self._has_asked = True
        self._workers.distribute(self._note_read)
        return self._workers.distribute(read)

    def _note_read(self, rows: Sequence[int] | None = None) -> None:
        if getattr(self._batch.grad, "needs_pass", False):
            self._readers.update(range(len(self._state.x)) if rows is None else rows)
            if self._read_at is None:
                self._read_at = self._state.x.clone()

    def _make_keys(self, shared: bool) -> Tensor:
        steps = -self._state.steps if self._is_first else self._state.steps
        number = steps % MISSED  # 0 in `start`
        if shared:
            number = (number + steps // MISSED * (number > 0)) % MISSED
        return rng.key(0, "local step", self._net.keys(shared)[self._rows], number)

    def _draw(self, distribution: Callable[..., Tensor], v: Tensor, shared: bool) -> Tensor:
        dtype = v.dtype if v.is_floating_point() else self._state.x.dtype
        return distribution(upload(self._make_keys(shared), v.device), v.shape[1:].numel(), dtype).view(v.shape)

    def _finish(self) -> None:
        """Warn of what the formulas have done, or refuse it."""
        grad = self._batch.grad
        if self._has_left_out and getattr(grad, "needs_pass", False):  # A worker has not read its data at all.
            grad.data.check_left_out()

    def _warn(self, text: str) -> None:
        warn_once(log, text, about=self._usage)
