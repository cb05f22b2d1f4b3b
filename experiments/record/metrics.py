"""The metrics of an evaluation: of the averaged model, and the mean, the worst and the best over the workers' models.

Under heterogeneous data these differ by tens of percent, so every evaluation reports all of them, with the consensus distance
and every x-axis. The functions do not depend on which process hosts which worker.

| key | meaning |
|---|---|
| `eval/average/<name>` | the metric of the averaged model x̄ = (1/n) Σ xᵢ, over the rows that the algorithm selects |
| `eval/mean/<name>` | the mean over workers of their own models' metric |
| `eval/worst/<name>` | the worst worker's: the lowest accuracy (and other `keys.GROWING`), the highest of any other metric |
| `eval/best/<name>` | the best worker's |
| `eval/std/<name>` | the standard deviation over workers, √((1/n) Σ (vᵢ − v̄)²) |
| `eval/…/val_<name>`, `eval/…/local_<name>` | on the validation set, and on each worker's own test set |
| `eval/…/val_local_<name>` | of each worker's model on its own part of the validation set, if it has one |
| `consensus/distance`, `consensus/norm` | (1/n) Σ ‖xᵢ − x̄‖², and ‖x̄‖², to compare it with |
| `train/loss`, `train/lr` | mean over active workers of the last batch loss; the learning rate of the next step |
| `train/compression` | how many times smaller than a model the sent messages are, on average (algorithms with a compressor) |
| `nonfinite/workers`, `nonfinite/first` | how many models hold NaN or an infinity, and the first such worker |
| `workers` | how many workers are left, in a run with faults or under the live clock |
| `live/…` | statistics of the live clock's exchanges, mean over workers, and the shares of all steps; only at the end |
| `staleness/mean`, `staleness/worst` | gradients that others applied while one was computed (clock=asynchronous) |
| `idle/mean`, `idle/worst` | the share of the simulated seconds in which a worker computes nothing |
| `algorithm/<name>` | the mean over workers of a number of the algorithm's `state_metrics` |
| `round`, `epoch`, `samples`, `bits`, `megabytes`, `seconds`, `simulated` | x-axes; work and traffic are means per worker |
| `tokens` | the x-axis of a language model: the tokens of all workers together |
"""

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from experiments.data.protocols import HoldsOut, Task, batch_and_size, supports, tokens_per_step
from experiments.record.keys import OWN_TEST, OWN_VALIDATION, higher_is_better
from experiments.record.workers import MAX_WORKERS, Evaluation
from gossip import devices
from gossip.oracle.average_model import average_buffers
from gossip.oracle.buffers import buffers_of

COLUMNS = 1 << 20  # numbers of each model that are converted to float64 at a time


def squared_distances(x: Tensor, center: Tensor, chunk: int = 64) -> Tensor:
    """(m, d) rows and (d,) -> (m,) float64 ‖xᵢ − center‖²; their mean over all workers is the consensus distance.

    >>> squared_distances(torch.tensor([[1.0, 2.0], [3.0, 0.0]]), torch.tensor([1.0, 0.0])).tolist()
    [4.0, 4.0]
    """
    total = devices.as_double(x.new_zeros(len(x)))
    for columns, middle in zip(x.split(COLUMNS, 1), center.split(COLUMNS)):
        differences = (devices.as_double(rows) - devices.as_double(middle) for rows in columns.split(chunk))
        total += torch.cat([difference.square_().sum(1) for difference in differences])
    return total


def measure_consensus(net: Any, x: Tensor, counted: Tensor | None = None) -> tuple[Tensor, Tensor, float]:
    """The average x̄ (1, d) as in `average_rows`, each ‖xᵢ − x̄‖² (m,), and ‖x̄‖². Every process must call it.

    It computes in float64, because in float32 the mean of equal rows is not one of them. x̄ is returned in the dtype of x.

    >>> measure_consensus(LocalNetwork(), torch.tensor([[1.0], [5.0]]))
    (tensor([[3.]]), tensor([4., 4.], dtype=torch.float64), 9.0)
    """
    average, distances, norms = x.new_empty(1, x.shape[1]), [], []
    for columns, rounded in zip(x.split(COLUMNS, 1), average.split(COLUMNS, 1)):
        center = average_rows(net, devices.as_double(columns), counted)
        distances.append(squared_distances(columns, center[0]))
        norms.append(center[0].square().sum())
        rounded.copy_(center.to(x.dtype))
    return average, torch.stack(distances).sum(0), float(torch.stack(norms).sum())


def summarize_workers(workers: Mapping[str, Tensor], averaged: Mapping[str, Tensor]) -> dict[str, float]:
    """Per-worker metrics {name: (n,)} and those of the averaged model {name: (1,)} -> the `eval/…` keys. NaN is the worst value.

    >>> accuracy, loss = torch.tensor([0.5, 0.75]), torch.tensor([1.0, 2.0])
    >>> metrics = summarize_workers({"accuracy": accuracy, "loss": loss}, {"accuracy": torch.tensor([0.875])})
    >>> [metrics[f"eval/{key}"] for key in ("average/accuracy", "mean/accuracy", "worst/accuracy", "std/loss")]
    [0.875, 0.625, 0.5, 0.5]
    """
    metrics = {f"eval/average/{name}": float(value.reshape(())) for name, value in averaged.items()}
    for name, values in workers.items():
        values = values.cpu().double()
        sign = 1.0 if higher_is_better(name) else -1.0
        score = (sign * values).nan_to_num(nan=float("-inf"), posinf=float("inf"), neginf=float("-inf"))
        metrics[f"eval/mean/{name}"] = float(values.mean())
        metrics[f"eval/worst/{name}"] = float(values[score.argmin()]) if not values.isnan().any() else float("nan")
        metrics[f"eval/best/{name}"] = float(values[score.argmax()])
        metrics[f"eval/std/{name}"] = float(values.std(correction=0))
    return metrics


def make_axes(round: float, bits: float, seconds: float, simulated: float | None = None) -> dict[str, float]:
    """The x-axes of one evaluation, without those of `count_work`.

    Args:
        round: rounds done.
        bits: bits sent so far, mean over workers; a megabyte is 8·10⁶ of them.
        seconds: wall time of training, without evaluation.
        simulated: seconds by the cost model, until the last worker is done.

    >>> make_axes(10, bits=16e6, seconds=1.5)
    {'round': 10, 'bits': 16000000.0, 'megabytes': 2.0, 'seconds': 1.5}
    """
    metrics: dict[str, float] = {"round": round, "bits": bits, "megabytes": bits / 8e6, "seconds": seconds}
    return metrics if simulated is None else metrics | {"simulated": simulated}


def count_work(task: Task, steps: float, n: int) -> dict[str, float]:
    """The axes `samples`, of a worker, and `epoch`, how often it has seen its own samples; both are means over n workers.

    A language model also has the axis `tokens`, of all workers together.

    Args:
        task: its `batch_size` (of a step) and `size` (of all workers' data) give the axes, if it has them.
        steps: local steps done, mean over workers.
        n: workers at the start of the run.

    >>> from types import SimpleNamespace
    >>> count_work(SimpleNamespace(batch_size=32, size=1280), steps=20, n=4)
    {'samples': 640, 'epoch': 2.0}
    """
    batch, size = batch_and_size(task)
    if batch is None:
        return {}
    found = {"samples": steps * batch} | ({"epoch": steps * batch * n / size} if size else {})
    return found | ({"tokens": steps * tokens} if (tokens := tokens_per_step(task)) else {})


def summarize_idle_time(idle: Tensor, seconds: float) -> dict[str, float]:
    """(n,) seconds in which each worker has computed nothing, and all seconds -> the `idle/…` keys; none at the start.

    >>> summarize_idle_time(torch.tensor([1.0, 3.0]), seconds=4.0)
    {'idle/mean': 0.5, 'idle/worst': 0.75}
    """
    if not seconds:
        return {}
    return {"idle/mean": float(idle.mean()) / seconds, "idle/worst": float(idle.max()) / seconds}


def summarize_staleness(counts: Mapping[int, int]) -> dict[str, float]:
    """{staleness of a gradient: how often} -> the `staleness/…` keys; none before the first gradient.

    >>> summarize_staleness({0: 1, 2: 3})
    {'staleness/mean': 1.5, 'staleness/worst': 2.0}
    """
    if not counts:
        return {}
    total = sum(counts.values())
    return {
        "staleness/mean": sum(stale * often for stale, often in counts.items()) / total,
        "staleness/worst": float(max(counts)),
    }


def summarize_models(
    workers: Mapping[str, Tensor], averaged: Mapping[str, Tensor], squared: Tensor, losses: Tensor | None = None
) -> dict[str, float]:
    """`summarize_workers`, with `consensus/distance` from all workers' ‖xᵢ − x̄‖² and `train/loss` from their last losses."""
    metrics = summarize_workers(workers, averaged) | {"consensus/distance": float(squared.cpu().double().mean())}
    if losses is not None:
        metrics["train/loss"] = float(losses.cpu().double().mean())
    return metrics


def count_traffic(net: Any) -> tuple[int, int]:
    """The messages and the bits that all workers of a network have sent. Every process must call it."""
    counts = torch.stack((net.meter.messages, net.meter.bits), 1)[net.workers]
    messages, bits = net.gather(counts).sum(0).tolist()
    return messages, bits


def compression_ratio(x: Tensor, messages: int, bits: int) -> dict[str, float]:
    """The size of the models x (m, d) over the mean size of all messages so far -> `train/compression`; none before the first.

    >>> import gossip, graphs
    >>> net, x = gossip.Network(graphs.as_schedule(graphs.ring(4))), torch.ones(4, 1000)
    >>> net.send(gossip.TopK(0.01)(x))
    >>> net.receive(x)
    >>> round(compression_ratio(x, *count_traffic(net))["train/compression"], 1)
    76.9
    """
    return {"train/compression": messages * x.shape[1] * 8 * x.element_size() / bits} if bits else {}


class LocalNetwork:
    """Replaces a network if all rows are in this process."""

    def mean(self, x: Tensor) -> Tensor:
        """(1, d) the mean of the rows."""
        return x.mean(0, keepdim=True)

    def gather(self, values: Tensor) -> Tensor:
        """The values themselves."""
        return values


def average_rows(net: Any, x: Tensor, counted: Tensor | None = None) -> Tensor:
    """(1, d) the mean of the rows x (m, d) of all processes, or of those that are `counted` (m,).

    >>> average_rows(LocalNetwork(), torch.tensor([[1.0], [3.0], [8.0]]), torch.tensor([True, True, False]))
    tensor([[2.]])
    """
    if counted is None:
        return net.mean(x)
    everyone = net.gather(counted)
    return net.mean(x.masked_fill(~counted.to(x.device)[:, None], 0)) * len(everyone) / int(everyone.sum())


def final_average(net: Any, x: Tensor, n: int, counted: Tensor | None = None) -> tuple[Tensor, float]:
    """The rows x (m, d) after an exact average of all n workers, and the bits that each sends for it in a ring all-reduce.

    With `counted` (m,), all get the average of these rows.

    >>> final_average(LocalNetwork(), torch.tensor([[1.0], [3.0]]), 2)[1]
    32.0
    """
    rows = x.new_empty(x.shape)
    for columns, averaged in zip(x.split(COLUMNS, 1), rows.split(COLUMNS, 1)):
        averaged.copy_(average_rows(net, devices.widen(columns), counted))
    return rows, all_reduce_bits(x, n)


def all_reduce_bits(x: Tensor, n: int) -> float:
    """The bits that each of n workers sends in a ring all-reduce of models like the rows of x (m, d)."""
    return 2 * (n - 1) / n * 8 * x.shape[1] * x.element_size()


def measure_models(
    task: Task,
    net: Any,
    x: Tensor,
    losses: Tensor,
    workers: Sequence[int] | None = None,
    *,
    individually: bool = True,
    merged: bool = False,
    counted: Tensor | None = None,
) -> Evaluation:
    """The evaluation of all workers' models, of which this process hosts the rows x (m, d); every process must call it.

    Args:
        workers: the numbers of the workers in `net`, if they are not 0 … n − 1.
        individually: test each worker's model, and not only the average.
        merged: the workers have made a final average, so each has the buffers of the averaged model.
        counted: (m,) the rows that make up the model, if not all do. The metrics over workers are of these, except those on each
            worker's own samples, for which the others use the averaged model.
    """
    honest = getattr(net, "honest", None)  # under an attack only these count, unless the model is with attackers alone
    if honest is not None and (counted is None or counted[honest].any()):
        x, losses, net, workers = x[honest], losses[honest], LocalNetwork(), honest.tolist()
        counted = None if counted is None else counted[honest]
    average, squared, norm = measure_consensus(net, x, counted)
    buffers, rows = buffers_of(task), range(len(x)) if isinstance(net, LocalNetwork) else net.workers.tolist()
    hosted = [workers[i] for i in rows] if workers else rows
    own, selected = buffers.of(hosted), None if counted is None else net.gather(counted)
    if counted is not None and selected is not None:
        x, squared = torch.where(counted.to(x.device)[:, None], x, average), squared.cpu().masked_fill(~counted, 0)
        each = buffers.collect(net, own) if buffers else []
        pooled = buffers.pool(each, buffers.weigh(workers or range(len(selected)), selected.tolist()))
        common = average_buffers(task, average[0], hosted, net, [pooled] * len(x))
        has_trained = buffers.trainers is None  # else the rows were handed on without their buffers
        own = [kept if counts and has_trained else common for kept, counts in zip(own, counted.tolist())]
    else:
        common = average_buffers(task, average[0], hosted, net)
    buffers.of_average = common
    if merged:
        own = [common] * len(x)
    found = _test_workers(task, x, own, hosted) if individually else {}
    per_worker = {name: net.gather(values) for name, values in found.items()}
    local = _test_on_own_data(task, average.expand_as(x), [common] * len(x), hosted)
    of_average = _test_on_common_data(task, average, [common]) | {
        name: net.gather(v).mean() for name, v in local.items()
    }
    metrics = _assemble(
        task, per_worker, of_average, net.gather(squared), net.gather(losses), norm, workers, individually, selected
    )
    if not math.isfinite(metrics["consensus/distance"]):
        is_finite = x.isfinite().all(1) if counted is None else x.isfinite().all(1).cpu() | ~counted
        metrics |= _report_nonfinite(net.gather(is_finite), workers)
    return metrics


def measure_in_turn(
    task: Task,
    load: Callable[[int], tuple[Tensor, Any]],
    losses: Tensor,
    workers: Sequence[int],
    *,
    individually: bool = True,
    merged: bool = False,
) -> Evaluation:
    """As `measure_models`, with memory for a few models whatever the number of workers. It reads each model twice.

    Args:
        load: a position in `workers` -> that worker's model (1, d) and its buffers, which become the task's.
        merged: evaluate as if the workers had made a final average.
    """
    buffers, finite, (x, _) = buffers_of(task), [], load(0)
    total = torch.zeros_like(devices.as_double(x))
    for position, worker in enumerate(workers):
        x, own = load(position)
        buffers.load([worker], [own])
        for sums, columns in zip(total.split(COLUMNS, 1), x.split(COLUMNS, 1)):
            sums += devices.as_double(columns)
        finite.append(bool(x.isfinite().all()))
    center = total.div_(len(workers))
    average = center.to(x)
    if merged:
        center, finite = devices.as_double(average), [all(finite)] * len(workers)
    buffers.of_average = common = average_buffers(task, average[0], workers, LocalNetwork())
    tests, local, distances = [], [], []
    for position, worker in enumerate(workers):
        x, own = (average, common) if merged else (load(position)[0], buffers[worker])
        distances.append(squared_distances(x, center[0]))
        if individually:
            tests.append(_test_workers(task, x, [own], [worker]))
        local.append(_test_on_own_data(task, average, [common], [worker]))
    of_average = _test_on_common_data(task, average, [common]) | {
        name: v.mean() for name, v in _concatenate(local).items()
    }
    norm = sum(float(part.square().sum()) for part in center[0].split(COLUMNS))
    metrics = _assemble(
        task, _concatenate(tests), of_average, torch.cat(distances), losses, norm, workers, individually
    )
    metrics |= _report_nonfinite(torch.tensor(finite), workers)
    return metrics


def _concatenate(each: Sequence[Mapping[str, Tensor]]) -> dict[str, Tensor]:
    """The metrics of single rows as {name: (rows,)}."""
    return {name: torch.cat([own[name] for own in each]) for name in each[0]} if each else {}


def _assemble(
    task: Task,
    per_worker: Mapping[str, Tensor],
    of_average: Mapping[str, Tensor],
    squared: Tensor,
    losses: Tensor,
    norm: float,
    workers: Sequence[int] | None,
    individually: bool,
    selected: Tensor | None = None,
) -> Evaluation:
    counted = dict(per_worker)
    for name, values in per_worker.items():
        if selected is not None and not name.startswith((OWN_TEST, OWN_VALIDATION)):
            counted[name] = values.cpu()[selected]
    if parts := _get_own_validations(task):
        has_part = torch.tensor([parts[worker] is not None for worker in workers or range(len(squared))])
        for name, values in per_worker.items():
            if name.startswith(OWN_VALIDATION) and has_part.any():
                counted[name] = values.cpu()[has_part]
    metrics = Evaluation(
        summarize_models(counted, of_average, squared if selected is None else squared[selected], losses)
    )
    if individually and len(squared) <= MAX_WORKERS:
        each: dict[str, Sequence[float]] = {"workers": list(workers or range(len(squared)))}
        metrics.each = (
            each | {name: values.tolist() for name, values in per_worker.items()} | {"distance": squared.tolist()}
        )
    metrics["consensus/norm"] = norm
    return metrics


def _report_nonfinite(finite: Tensor, workers: Sequence[int] | None) -> dict[str, float]:
    """(n,) whether each model is finite -> the `nonfinite/…` keys; none if all are."""
    bad = (~finite).nonzero()[:, 0].tolist()
    if not bad:
        return {}
    return {"nonfinite/workers": len(bad), "nonfinite/first": workers[bad[0]] if workers else bad[0]}


def _test_workers(task: Task, x: Tensor, buffers: Sequence[Any], workers: Sequence[int]) -> dict[str, Tensor]:
    """All metrics of the workers' own models."""
    found = _test_on_common_data(task, x, buffers) | _test_on_own_data(task, x, buffers, workers)
    if not (parts := _get_own_validations(task)):
        return found
    # A worker without a part needs the names of the metrics, too, as all processes gather the same ones.
    stand_in = next(part for part in parts if part is not None)
    samples = [stand_in if parts[worker] is None else parts[worker] for worker in workers]
    lacks_part = torch.tensor([parts[worker] is None for worker in workers])
    for name, values in _evaluate_each(task, x, buffers, samples).items():
        found[OWN_VALIDATION + name] = values.masked_fill(lacks_part.to(values.device), math.nan)
    return found


def _get_own_validations(task: Task) -> Sequence[Any]:
    return task.held_out.validations if supports(task, HoldsOut) and task.held_out else ()


def _test_on_common_data(task: Task, x: Tensor, buffers: Sequence[Any]) -> dict[str, Tensor]:
    """The metrics of rows with these buffers on the test set, and on the validation set if there is one."""
    validated: dict[str, Tensor] = {}
    with buffers_of(task).by_row(buffers):
        if supports(task, HoldsOut) and task.held_out and task.held_out.validation is not None:
            validated = task.evaluate(x, task.held_out.validation)
        return {**task.evaluate(x), **{f"val_{name}": values for name, values in validated.items()}}


def _test_on_own_data(task: Task, x: Tensor, buffers: Sequence[Any], workers: Sequence[int]) -> dict[str, Tensor]:
    """The metrics of each row on the test set of its worker, if workers have their own."""
    if not (supports(task, HoldsOut) and task.held_out and (tests := task.held_out.tests)):
        return {}
    found = _evaluate_each(task, x, buffers, [tests[worker] for worker in workers])
    return {OWN_TEST + name: values for name, values in found.items()}


def _evaluate_each(task: Any, x: Tensor, buffers: Sequence[Any], samples: Sequence[Any]) -> dict[str, Tensor]:
    """The metrics of each row on samples of its own."""
    found = []
    for row, own, source in zip(x, buffers, samples):
        with buffers_of(task).by_row([own]):
            found.append(task.evaluate(row[None], source))
    return _concatenate(found)
