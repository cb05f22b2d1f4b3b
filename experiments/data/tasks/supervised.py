"""A task of any model and loss on samples that are partitioned among the workers."""

import copy
import hashlib
import inspect
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from typing import Any

import torch
from torch import Tensor, nn

import gossip
from experiments.data.models import seeded
from experiments.data.partition import Partition
from experiments.data.tasks import losses
from experiments.data.tasks.batches import BLANK, batches_of


class Supervised:
    """F(x) = (1/n) Σᵢ Fᵢ(x), Fᵢ the mean loss over worker i's samples; the test set is common to all.

    Args:
        model: an `nn.Module` or a function without arguments that makes one; called under the seed, so that all processes build
            the same.
        train, test: (inputs (N, …), targets (N, …)). Integers as targets are classes, floats are values. Inputs of another
            dtype (uint8 images) are converted batch by batch; whole numbers stay whole for a model with an `nn.Embedding`.
        partition: (labels, n, seed=…) -> n index tensors, such as `functools.partial(dirichlet, alpha=0.1)`. It also gets
            `inputs` or `columns` if it has such a parameter.
        n: workers.
        batch: samples per step, see `Batches`. None is the full batch: each sample of the worker exactly once in every step.
            Workers with fewer samples than the largest are padded with blanks, which do not count.
        seed: of the partition, the initial parameters and the order of samples.
        loss: (outputs, targets) -> scalar mean over the samples; by default cross-entropy for classes, squared error for values.
        metrics: {name: (outputs, targets) -> number} of the whole test set, such as scikit-learn's; or, with less memory, {name:
            (mean, function of the mean over the test set)}, such as `{"perplexity": (cross_entropy, torch.exp)}`. By default
            `accuracy`, or `rmse` and `r2`. The loss is always reported.
        labels: (N,) whole numbers for the partition; by default the classes, or for values their deciles.
        columns: {name: (N,) array} of the training samples, for a partition by user, role or time.
        scale: factor of the converted inputs, for example 1/255.
        augment: (inputs (m, b, …), keys (m,)) -> inputs for a step, such as `experiments.data.augment.shifted_and_mirrored`.
        normalise: inputs (b, …) -> new inputs, the last step for training and test samples, such as `Standardise` there.
        about: a description of the data for the report.
        dtype: "float32" or "float64". The initial parameters of both agree to float32.

    Raises ValueError for a partition with empty workers, or with another number of workers than n.

    >>> from experiments.data.models import logreg
    >>> from experiments.data.partition import iid
    >>> x, y = torch.rand(60, 4), torch.arange(60) % 3
    >>> task = Supervised(lambda: logreg(4, 3), (x, y), (x, y), iid, n=5, batch=4)
    >>> inputs, targets = task.batch(torch.arange(5), step=7)
    >>> inputs.shape, targets.shape, task.initial().shape
    (torch.Size([5, 4, 4]), torch.Size([5, 4]), torch.Size([15]))
    """

    _weights: Tensor | None = None  # (n,) of the workers in F; None: all equal

    def __init__(
        self,
        model: nn.Module | Callable[[], nn.Module],
        train: tuple[Tensor, Tensor],
        test: tuple[Tensor, Tensor],
        partition: Callable[..., Sequence[Tensor]],
        n: int,
        batch: int | None = 32,
        seed: int = 0,
        *,
        loss: losses.Loss | None = None,
        metrics: losses.Metrics | None = None,
        labels: Tensor | None = None,
        columns: Mapping[str, Any] | None = None,
        scale: float = 1.0,
        augment: Callable[[Tensor, Tensor], Tensor] | None = None,
        normalise: Callable[[Tensor], Tensor] | None = None,
        about: str = "",
        dtype: str = "float32",
        device: str = "cpu",
    ) -> None:
        self.dtype, self.device = getattr(torch, dtype), torch.device(device)
        _refuse_unusable("train", *train, self.dtype)
        _refuse_unusable("test", *test, self.dtype)
        # cross_entropy needs int64 classes, and uint8 has no −100 for blanks
        train, test = ((x, y.to(self.dtype) if y.is_floating_point() else y.long()) for x, y in (train, test))
        default_loss, default_metrics = losses.default(train[1], test[1])
        self.loss, self.metrics = loss or default_loss, default_metrics if metrics is None else metrics
        self.n, self.about, self._seed, self._augment = n, about, seed, augment
        self.normalise = normalise
        module = copy.deepcopy(model) if isinstance(model, nn.Module) else seeded(seed, model)
        module = module.to(self.device, self.dtype)
        self.layout = gossip.Layout.of(module)
        self._initial = self.layout.flatten(module).detach().clone()
        indexes = any(isinstance(m, nn.Embedding | nn.EmbeddingBag) for m in module.modules())
        self._input_dtype = torch.int64 if indexes and not train[0].is_floating_point() else self.dtype
        self.scale = scale if self._input_dtype is self.dtype else 1.0

        self.inputs, self.targets = (t.to(self.device) for t in train)
        self.test_inputs, self.test_targets = (t.to(self.device) for t in test)
        if scale == 1 and self.inputs.is_floating_point():
            self.inputs, self.test_inputs = self.inputs.to(self.dtype), self.test_inputs.to(self.dtype)
        self.partition = split(partition, _labels(train[1]) if labels is None else labels, n, seed, train[0], columns)
        if len(self.partition.labels) != len(self.targets):
            raise ValueError(
                f"the partition is of {len(self.partition.labels)} samples, and train has {len(self.targets)}. Give `labels` of "
                "all training samples, and only of these."
            )
        self.batches = batches_of(self.partition, batch, seed)
        uneven = batch is None and len(self.partition.sizes.unique()) > 1
        self.oracle = gossip.Oracle(module, losses.without_blanks(self.loss) if uneven else self.loss)
        self.size = int(self.partition.sizes.sum())
        self.batch_size = batch if batch is not None else self.size / n
        self._buffers: dict[str, Tensor] = {}
        self._refuse_lone_samples(batch or int(self.partition.sizes.max()))

    def _refuse_lone_samples(self, batch: int) -> None:
        """Refuse BatchNorm with batches of one sample, which it cannot normalise."""
        if any(isinstance(m, nn.modules.batchnorm._BatchNorm) for m in self.oracle.model.modules()):
            try:
                self.oracle.outputs(self._initial, self._converted(self.inputs[:batch], "first"), training=True)
            except ValueError as error:
                raise ValueError(
                    f"batch = {batch} with BatchNorm, which normalises over the samples of a batch ({error}). Use a "
                    "larger batch, or nn.GroupNorm."
                ) from error

    @cached_property
    def digest(self) -> str:
        """A hash of the training samples, which must be the same in all processes of a run."""
        sums = self.inputs.sum(dtype=torch.float64 if self.inputs.is_floating_point() else torch.int64)
        data = self.targets.cpu().numpy().tobytes() + repr(float(sums)).encode()
        return hashlib.blake2b(data, digest_size=8).hexdigest()

    def report(self) -> str:
        sizes = f"{len(self.test_targets)} test samples, common to all; {self._initial.numel()} parameters"
        return "\n".join(filter(None, (self.about, self.partition.report(), sizes)))

    def flip_labels(self, workers: Sequence[int]) -> None:
        """Change the labels c of these workers' samples to C − 1 − c, for C classes; −100 stays."""
        samples = torch.cat([torch.as_tensor(self.partition.parts[i]) for i in workers]).to(self.device)
        if self.partition.reshuffle or self.targets.is_floating_point():
            raise ValueError(
                "attack=label_flip of samples that several workers have, or that have no classes. Labels are flipped for the "
                "attackers alone. Take a partition without copies, or another attack."
            )
        own = self.targets[samples]
        self.targets = self.targets.clone()  # it may be the user's own tensor
        self.targets[samples] = torch.where(own == BLANK, own, int(self.targets.max()) - own)

    def weigh_by_samples(self) -> None:
        """Let F be the mean loss over all samples: the losses and gradients of worker i are scaled by n mᵢ / Σ m.

        mᵢ is its number of samples.
        """
        self._weights = self.partition.sizes.to(self.dtype) * (self.n / self.size)

    def initial(self) -> Tensor:
        return self._initial.clone()

    def batch(self, workers: Tensor, step: int | Tensor) -> tuple[Tensor, Tensor]:
        """Inputs (m, b, …) and targets (m, b, …) of each worker's step, valid until the next call."""
        index = self.batches(workers.cpu(), step.cpu() if isinstance(step, Tensor) else step)
        blank = index < 0 if self.batches.batch is None else None
        flat = (index if blank is None else index.clamp(min=0)).reshape(-1).to(self.device, non_blocking=True)
        raw = torch.index_select(self.inputs, 0, flat, out=self._buffer("raw", len(flat), self.inputs))
        targets = torch.index_select(self.targets, 0, flat, out=self._buffer("targets", len(flat), self.targets))
        inputs = self._converted(raw)
        targets = targets.view(*index.shape, *targets.shape[1:])
        if blank is not None:
            blank = blank.to(self.device, non_blocking=True).view(*index.shape, *[1] * (targets.ndim - 2))
            targets.masked_fill_(blank, torch.nan if targets.is_floating_point() else BLANK)
        inputs = inputs.view(*index.shape, *inputs.shape[1:])
        if self._augment is not None:
            inputs = self._augment(inputs, gossip.rng.key(self._seed, "augment", workers, step))
        if self.normalise is not None:
            inputs = self.normalise(inputs.flatten(0, 1)).unflatten(0, index.shape)
        return inputs, targets

    def gradient(self, x: Tensor, workers: Tensor, step: int | Tensor) -> tuple[Tensor, Tensor]:
        keys = gossip.rng.key(self._seed, "dropout", workers, step) if self.oracle.draws else None
        g, losses = self.oracle(x, *self.batch(workers, step), keys, workers)
        if self._weights is None:
            return g, losses
        weights = self._weights[workers.cpu()].to(self.device)
        return g.mul_(weights[:, None]), losses * weights

    def tested(self, begin: int, end: int) -> tuple[Tensor, Tensor]:
        """Inputs and targets of these test samples, valid until the next call."""
        inputs = self._converted(self.test_inputs[begin:end], "test")
        return inputs if self.normalise is None else self.normalise(inputs), self.test_targets[begin:end]

    @torch.no_grad()
    def evaluate(self, x: Tensor) -> dict[str, Tensor]:
        """Loss and metrics of each row on all test samples, in blocks of (row, sample) pairs that bound the memory."""
        buffers = self.oracle.buffers.for_rows(len(x))
        pairs, count = self._pairs, len(self.test_targets)
        samples = min(count, max(1, pairs // 4))
        rows = max(1, pairs // samples)
        measures: dict[str, losses.Metric] = {"loss": (self.loss, losses.same), **self.metrics}
        means = {name: metric for name, metric in measures.items() if isinstance(metric, tuple)}
        sums = {mean: torch.zeros(len(x), dtype=torch.float64, device=x.device) for mean, _ in means.values()}
        kept: list[Tensor] = []  # all outputs, for metrics that are no means
        for begin in range(0, count, samples):
            inputs, targets = self.tested(begin, begin + samples)
            block, counted = [], losses.counted(targets)
            for r in range(0, len(x), rows):
                outputs = self.oracle.predict(x[r : r + rows], inputs, buffers=buffers[r : r + rows])
                for mean, total in sums.items() if counted else ():
                    total[r : r + rows] += torch.stack([mean(y, targets) for y in outputs]).double() * counted
                block += [outputs] * (len(means) < len(measures))
            kept += [torch.cat(block)] if block else []
        everything = losses.counted(self.test_targets)
        found = {name: final(losses.mean_of(sums[mean], everything)) for name, (mean, final) in means.items()}
        for name, metric in measures.items():
            if not isinstance(metric, tuple):
                found[name] = losses.of_all(name, metric, torch.cat(kept, 1), self.test_targets)
        return {name: found[name] for name in (*self.metrics, "loss")}

    @cached_property
    def _pairs(self) -> int:
        """How many (row, sample) pairs to evaluate together: about 16 million activations (64 MB), also the fastest for a CNN on
        a CPU."""
        activations: list[int] = []
        model = copy.deepcopy(self.oracle.model).eval()
        hooks = [
            m.register_forward_hook(lambda _, __, y: activations.append(y.numel() if isinstance(y, Tensor) else 0))
            for m in model.modules()
        ]
        samples, _ = self.tested(0, 2)  # two, as BatchNorm has no statistics of one
        model(samples)
        for hook in hooks:
            hook.remove()
        return min(8192, max(16, 2**24 // max(1, sum(activations) // len(samples))))

    def _converted(self, raw: Tensor, name: str = "inputs") -> Tensor:
        if raw.dtype == self._input_dtype and self.scale == 1:
            return raw
        out = self._buffer(name, len(raw), raw, self._input_dtype)
        return out.copy_(raw) if self.scale == 1 else out.copy_(raw).mul_(self.scale)

    def _buffer(self, name: str, length: int, like: Tensor, dtype: torch.dtype | None = None) -> Tensor:
        """The first `length` rows of a buffer that is reused in the next calls, and grows if needed."""
        buffer = self._buffers.get(name)
        if buffer is None or buffer.shape[0] < length:
            buffer = torch.empty(length, *like.shape[1:], dtype=dtype or like.dtype, device=self.device)
            self._buffers[name] = buffer
        return buffer if buffer.shape[0] == length else buffer[:length]


def split(
    partition: Callable[..., Sequence[Tensor]],
    labels: Tensor,
    n: int,
    seed: int,
    inputs: Any = None,
    columns: Mapping[str, Any] | None = None,
) -> Partition:
    """Call a partition function with (labels, n, seed=…), and with `inputs` and `columns` if it has such parameters."""
    options, parameters = {"inputs": inputs, "columns": columns or {}}, inspect.signature(partition).parameters
    parts = partition(labels, n, seed=seed, **{name: value for name, value in options.items() if name in parameters})
    parts = parts if isinstance(parts, Partition) else Partition(tuple(parts), labels)
    if len(parts) != n:
        raise ValueError(f"The partition has {len(parts)} workers and n = {n}. They must agree. Give both the same n.")
    return parts


def _refuse_unusable(name: str, inputs: Tensor, targets: Tensor, dtype: torch.dtype) -> None:
    """Refuse samples without targets, and numbers that are not finite in the dtype of the run."""
    if len(inputs) != len(targets) or not len(targets):
        raise ValueError(
            f"{name} has {len(inputs)} inputs and {len(targets)} targets. A task needs at least one sample, and one target for "
            "each. Give equally many."
        )
    for part in (inputs, targets):
        if part.is_floating_point() and not (finite := part.to(dtype).reshape(len(part), -1).isfinite().all(1)).all():
            raise ValueError(
                f"sample {int(finite.long().argmin())} of {name} holds NaN or an infinity, as {dtype}. No model learns from "
                "that. Leave such samples out, or fill in a number."
            )


def _labels(targets: Tensor) -> Tensor:
    """The default labels for a partition: the class of each sample, or the decile of its value."""
    first = targets.reshape(len(targets), -1)[:, 0].cpu()
    if not first.is_floating_point():
        return first
    return torch.bucketize(first.double(), first.double().quantile(torch.arange(0.1, 0.95, 0.1).double()))
