"""A task of any model and loss on samples that are partitioned among the workers."""

import copy
import hashlib
import inspect
import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cached_property
from typing import Any

import torch
from torch import Tensor, nn

import gossip
from experiments import deprecated
from experiments.data.heads import with_class_order
from experiments.data.lora import Lora, with_lora
from experiments.data.models import seeded
from experiments.data.partition import Partition, iid, reshuffled
from experiments.data.protocols import HeldOut
from experiments.data.starts import ModelFactory, draw_row
from experiments.data.supervised import intake, losses
from experiments.data.supervised.batches import BLANK, batches_of
from experiments.data.supervised.defaults import Trial
from experiments.data.supervised.evaluation import activations, evaluated
from experiments.data.supervised.feeding import Feeder
from experiments.data.supervised.sources import BLOCK, TARGETS, Collate, Loaded, Source, Stream, Tensors
from gossip import devices
from gossip.oracle.average_model import buffers_for_rows
from gossip.oracle.calls import Batch, mapped, scalar_loss, take, tensors
from gossip.oracle.objective import Smoothing
from gossip.oracle.parts import can_be_cut, slices
from gossip.oracle.replica import Buffers, copied


def _part(samples: str, name: str) -> Any:
    """A property for the inputs or targets of samples that are held as tensors."""
    return property(
        lambda task: getattr(getattr(task, samples), name), lambda task, new: setattr(getattr(task, samples), name, new)
    )


class Supervised:
    """A supervised learning task whose training samples are partitioned among the workers.

    F(x) = (1/n) Σᵢ Fᵢ(x), Fᵢ the mean loss over worker i's samples; the test set is common to all.

    Args:
        model: an `nn.Module` or a function without arguments that makes one; called under the seed, so that all processes build
            the same.
        train, test: (inputs (N, …), targets (N, …)). Integers as targets are classes, floats are values. Inputs of another
            dtype (uint8 images) are converted batch by batch; whole numbers stay whole for a model with an `nn.Embedding`.
            Inputs may be a tuple of arguments or a dict of keywords. A Dataset, a list of samples or a stream is read batch by
            batch, see `experiments.data.supervised.sources`.
        partition: (labels, n, seed=…) -> n index tensors, such as `functools.partial(dirichlet, alpha=0.1)`. It also gets
            `inputs` or `columns` if it has such a parameter.
        n: workers.
        batch: samples per step, see `Batches`. None is the full batch: each sample of the worker exactly once in every step.
        seed: of the partition, the initial parameters and the order of samples.
        loss: (outputs, targets) -> scalar mean over the samples; by default the model's own, else cross-entropy for
            classes and squared error for values.
        metrics: {name: (outputs, targets) -> number} of the whole test set, such as scikit-learn's; or, with less memory, {name:
            (mean, function of the mean over the test set)}, such as `{"perplexity": (cross_entropy, torch.exp)}`. By default
            `accuracy`, or `rmse` and `r2`. The loss is always reported.
        labels: (N,) whole numbers for the partition; by default the classes, or for values their deciles.
        columns: {name: (N,) array} of the training samples, for a partition by user, role or time.
        scale: factor of the converted inputs, for example 1/255.
        augment: (inputs (m, b, …), keys (m,)) -> inputs for a step, such as `experiments.data.augment.shifted_and_mirrored`.
        normalise: inputs (b, …) -> new inputs, the last step for training and test samples, such as `Standardise` there.
        collate_fn: a list of samples -> a batch, (inputs, targets) or a dict with `labels`.
        num_workers: processes in which a DataLoader reads the training samples of a Dataset.
        about: a description of the data for the report.
        dtype: "float32" or "float64". The initial parameters of both agree to float32.
        context: the tokens that a language model predicts in each sample, for lengths and an axis in tokens.
        lora: a rank, or fields of `peft.LoraConfig`. The model is frozen, and the workers train low-rank adapters.
        class_names: the name of each class, in the order of the model's outputs. Exports store them.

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
    held_out: HeldOut | None = None
    class_names: tuple[str, ...] = ()
    tokenizer: Any = None  # the one of transformers that has encoded the samples, if the task knows it
    batches_per_step = 1  # `batch_size` is that of so many batches, see `with_accumulation`
    inputs, targets = _part("train", "inputs"), _part("train", "targets")
    test_inputs, test_targets = _part("test", "inputs"), _part("test", "targets")
    _factory: ModelFactory | None = None  # None if the model was given as an object
    _has_lora = False  # whether the task itself has added the adapters
    _attackers: frozenset[int] = frozenset()  # the workers whose labels were flipped

    def __init__(
        self,
        model: nn.Module | Callable[[], nn.Module],
        train: Any,
        test: Any,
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
        collate_fn: Collate | None = None,
        num_workers: int = 0,
        about: str = "",
        dtype: str = "float32",
        device: str = "cpu",
        context: int | None = None,
        lora: Lora = None,
        class_names: Sequence[str] = (),
    ) -> None:
        self.class_names = tuple(class_names)
        self.dtype, self.device, self.tokens_per_sample = getattr(torch, dtype), torch.device(device), context
        self.n, self.about, self._seed, self._augment, self.normalise = n, about, seed, augment, normalise
        train, test = intake.source(train, "train", collate_fn, num_workers), intake.source(test, "test", collate_fn)
        for name, samples in (("train", train), ("test", test)):
            if isinstance(samples, Tensors):
                intake.refuse_not_finite(name, samples, self.dtype)
        model = with_class_order(with_lora(model, lora), self.class_names)
        module = (copied(model) if isinstance(model, nn.Module) else seeded(seed, model)).to(self.device, self.dtype)
        self._factory = None if isinstance(model, nn.Module) else ModelFactory(model)
        self._has_lora = lora is not None
        self._initial = gossip.Layout.of(module).flatten(module).detach().clone()
        self.feeder = Feeder(module, train.first(1)[0], scale, self.dtype, self.device)
        self.scale, self.train, self.test = self.feeder.scale, self.feeder.stored(train), self.feeder.stored(test)
        self._flipped: dict[int, int] = {}  # the workers whose labels are flipped as they are read, and the last class
        self._deal(train, partition, batch, labels, columns)

        trial = Trial(module, self.prepared(mapped(torch.clone, self.train.first()), 0, 0))
        if isinstance(loss, nn.Module):  # its class weights follow the model
            loss = copy.deepcopy(loss).to(self.device, self.dtype)
        self.loss = loss or trial.loss()
        self.metrics = trial.metrics(self.loss, self.test) if metrics is None else metrics
        self._predicts = isinstance(trial.outputs, Tensor) and trial.outputs.ndim > 0  # and returns nothing else
        self.oracle = gossip.Oracle(module, self.loss)
        self.layout = self.oracle.layout
        self._refuse_lone_samples(batch or int(self.partition.sizes.min()))

    def __setstate__(self, state: dict[str, Any]) -> None:
        if "train" in state:
            vars(self).update({"tokens_per_sample": None} | state)
        else:
            Supervised.__init__(self, **deprecated.supervised_arguments(state))

    def _deal(
        self,
        train: Source,
        partition: Callable[..., Sequence[Tensor]],
        batch: int | None,
        labels: Tensor | None,
        columns: Mapping[str, Any] | None,
    ) -> None:
        """Divide the training samples among the workers. A stream deals its samples in turn, and has no `partition`."""
        blind = getattr(partition, "func", partition) in (iid, reshuffled)  # they need no labels
        if isinstance(train, Stream):
            if not blind or batch is None:
                raise ValueError(
                    "train is a stream, with batch=null or a partition other than iid. Its samples go to the workers in turn. "
                    "Use partition=iid and a batch size, or give a Dataset."
                )
            self.size, self.batch_size = train.size or 0, batch
            return
        if labels is None and (not blind or intake.is_cheap(train)):
            labels = intake.labels_of(self.train)
        if labels is None:
            self.about = "\n".join(filter(None, (self.about, "the partition has no labels, so all count as one")))
            labels = torch.zeros(train.size or 0, dtype=torch.int64)
        inputs = getattr(train, "inputs", None)
        if inputs is None and "inputs" in inspect.signature(partition).parameters:
            inputs = torch.cat([block for block, _ in train.blocks(BLOCK)])
        self.partition = split(partition, labels, self.n, self._seed, inputs, columns)
        if len(self.partition.labels) != train.size:
            raise ValueError(
                f"the partition is of {len(self.partition.labels)} samples, and train has {train.size}. Give `labels` of "
                "all training samples, and only of these."
            )
        self._batch = batch
        self.train_on(self.partition)

    def train_on(self, partition: Partition) -> None:
        """Let the workers draw their batches from these parts of the training samples."""
        self.partition, self.batches = partition, batches_of(partition, self._batch, self._seed)
        vars(self).pop("_pads", None)
        self.size = int(self.partition.sizes.sum())
        self.batch_size = self._batch if self._batch is not None else self.size / self.n

    def _refuse_lone_samples(self, batch: int) -> None:
        """Refuse BatchNorm with batches of one sample, which it cannot normalise."""
        if batch == 1 and any(isinstance(m, nn.modules.batchnorm._BatchNorm) for m in self.oracle.model.modules()):
            try:
                self.oracle.outputs(self._initial, next(self.blocks(self.train, 1))[0], training=True)
            except ValueError as error:
                raise ValueError(
                    f"batch = {batch} with BatchNorm, which normalises over the samples of a batch ({error}). Use a "
                    "larger batch, or nn.GroupNorm."
                ) from error

    @cached_property
    def digest(self) -> str:
        """A hash of the training samples, which must be the same in all processes of a run."""
        if not isinstance(self.train, Tensors):
            return intake.fingerprint(self.train)
        sums = [
            float(t.sum(dtype=devices.widest(t.device) if t.is_floating_point() else None))
            for t in tensors(self.inputs)
        ]
        data = b"".join(t.cpu().numpy().tobytes() for t in tensors(self.targets)) + repr(sum(sums)).encode()
        return hashlib.blake2b(data, digest_size=8).hexdigest()

    def report(self) -> str:
        dealt = (
            f"a stream, dealt to {self.n} workers in turn"
            if isinstance(self.train, Stream)
            else self.partition.report()
        )
        sizes = f"{self.test.size} test samples, common to all; {self._initial.numel()} parameters"
        return "\n".join(filter(None, (self.about, dealt, sizes)))

    def flip_labels(self, workers: Sequence[int]) -> None:
        """Change the labels c of these workers' samples to C − 1 − c, for C classes; −100 stays."""
        inputs, targets = self.train.first(1)
        classes = isinstance(targets, Tensor) and not targets.is_floating_point()
        if isinstance(self.train, Stream) or self.partition.reshuffle or not classes:
            raise ValueError(
                "attack=label_flip of samples that several workers have, or that have no classes. Labels are flipped for the "
                "attackers alone. Take a partition without copies, or another attack."
            )
        last = self._last_class()
        if isinstance(self.train, Tensors) and isinstance(inputs, Tensor):
            samples = torch.cat([self.partition.parts[i] for i in workers])
            self.targets = self.targets.clone()  # it may be the user's own tensor
            self.targets[samples] = _flipped((None, self.targets[samples]), last)[1]
        else:
            self._flipped = self._flipped | dict.fromkeys(workers, last)
        self._attackers = self._attackers | set(workers)

    def with_flipped_labels(self, workers: Sequence[int]) -> "Supervised":
        """The same task with wrong labels at these workers. Those that `flip_labels` has changed before stay wrong."""
        task = self._copy()
        task.train = copy.copy(self.train)
        if honest := [worker for worker in workers if worker not in self._attackers]:
            task.flip_labels(honest)
        return task

    def _last_class(self) -> int:
        return max(intake.classes_of(self.train) - {getattr(self.loss, "ignore_index", BLANK)})

    def with_clipped_examples(self, clip: float, batch: int) -> "Supervised":
        """The same task, whose gradient sums the clipped gradients of a batch's distinct examples, divided by `batch`."""
        if isinstance(self.train, Stream) or self._weights is not None:
            raise ValueError(
                f"algorithm.batch={batch} with a stream or with objective=samples. Examples could repeat unseen in a batch, or "
                "weigh more than the noise hides. Set algorithm.batch=1 to clip the batch."
            )
        sizes = [self.batches.batch] if self.batches.batch else self.partition.sizes.unique().tolist()
        if sizes != [batch]:
            raise ValueError(
                f"algorithm.batch={batch} with task=Supervised and batches of {', '.join(map(str, sizes))}. It is the number of "
                "examples whose gradients are clipped each. Set algorithm.batch=${batch}, or 1 to clip the batch."
            )
        task = self._copy()
        task.oracle.clip = clip
        return task

    def with_accumulation(self, accumulate: int) -> "Supervised":
        """The same task with batches that are so many times as large, taken in as many parts. A full batch is only divided."""
        task = self._copy()
        task.oracle.accumulate = accumulate
        if isinstance(self.train, Stream):
            task.batch_size, task.batches_per_step = self.batch_size // self.batches_per_step * accumulate, accumulate
        elif self._batch is not None:
            task._batch, task.batches_per_step = self._batch // self.batches_per_step * accumulate, accumulate
            task.train_on(self.partition)
        return task

    def with_label_smoothing(self, smoothing: float) -> "Supervised":
        """The same task, trained on smoothed labels; ValueError if its loss has no cross-entropy."""
        inputs, targets = self.prepared(mapped(torch.clone, self.train.first(2)), 0, 0)
        with Smoothing(smoothing) as seen:
            scalar_loss(self.loss, self.oracle.outputs(self._initial, inputs, training=True), targets)
        seen.refuse_unused()
        task = self._copy()
        task.oracle.smooth_labels(smoothing)
        vars(task).pop("_pads", None)
        return task

    def with_former_head(self) -> "Supervised":
        """The same task with the parameters that `lora` trained in 0.6.0, which left some new heads frozen."""
        if not self._has_lora or self._factory is None:
            return self
        task = copy.copy(self)
        task._factory = self._factory.with_options(trains_head=False)
        module = task._factory.draw(self._seed).to(self.device, self.dtype)
        task._initial = gossip.Layout.of(module).flatten(module).detach().clone()
        task.oracle = gossip.Oracle(module, self.loss)
        task.layout = task.oracle.layout
        return task

    def _copy(self) -> "Supervised":
        """A task with the same samples and buffers, whose options and those of its oracle can be changed."""
        task = copy.copy(self)
        task.oracle = copy.copy(self.oracle)
        return task

    def weigh_by_samples(self) -> None:
        """Let F be the mean loss over all samples: the losses and gradients of worker i are scaled by n mᵢ / Σ m.

        mᵢ is its number of samples.
        """
        if not isinstance(self.train, Stream):  # which deals equal shares
            self._weights = self.partition.sizes.to(self.dtype) * (self.n / self.size)

    def get_worker_weights(self) -> list[float] | None:
        """The factors by which `weigh_by_samples` scales the workers' gradients; None if all workers count equally."""
        return None if self._weights is None else self._weights.tolist()

    def with_equal_workers(self) -> "Supervised":
        """The same task without these factors, for an algorithm that weighs the workers itself."""
        task = self._copy()
        task._weights = None
        return task

    def initial(self) -> Tensor:
        return self._initial.clone()

    def draw_initial(self, seed: int) -> Tensor:
        """(d,) the parameters of a model that is made with this seed. A model object is reset by `reset_parameters`."""
        return draw_row(self.oracle.model, self.layout, self._factory, seed)

    def batch(self, workers: Tensor, step: int | Tensor) -> Batch:
        """Inputs (m, b, …) and targets (m, b, …) of each worker's step, valid until the next call.

        Smaller batches of tensors are padded with blanks, whose targets are −100 or NaN. For other sizes see `each_batch`.
        """
        if not isinstance(self.train, Tensors) or self._flipped:
            return mapped(lambda *parts: torch.stack(parts), *self.each_batch(workers, step))
        index = self.batches(workers.cpu(), step.cpu() if isinstance(step, Tensor) else step)
        padded = self.batches.batch is None
        samples = (index.clamp(min=0) if padded else index).reshape(-1)
        in_one_pass = self._augment is None and self.feeder.can_standardise(self.train.inputs, self.normalise)
        if in_one_pass:
            batch = self.feeder.standardised((self.train.inputs, self.train.targets), self.normalise, samples)
        else:
            batch = self.feeder.selected(self.train, samples)
        inputs, targets = (mapped(lambda t: t.view(*index.shape, *t.shape[1:]), part) for part in batch)
        for t in tensors(targets) if padded else ():
            blank = devices.upload(index < 0, self.device).view(*index.shape, *[1] * (t.ndim - 2))
            t.masked_fill_(blank, torch.nan if t.is_floating_point() else BLANK)
        return inputs if in_one_pass else self._augmented(inputs, workers, step), targets

    def each_batch(self, workers: Tensor, step: int | Tensor) -> list[Batch]:
        """Inputs (b, …) and targets of each worker's step, without padding."""
        workers, step = workers.cpu(), step.cpu() if isinstance(step, Tensor) else step
        if isinstance(self.train, Stream):
            batches = self.train.of_step(self.n, int(self.batch_size), self._seed, workers, step)
        elif isinstance(self.train, Loaded):
            batches = self.train.of_step(self.batches, self._seed, workers, step)
        else:
            batches = [self.train.subset(row[row >= 0]).first(len(row)) for row in self.batches(workers, step)]
        steps = torch.as_tensor(step).expand(len(workers))
        return [self.prepared(*own) for own in zip(batches, workers.tolist(), steps.tolist())]

    def prepared(self, batch: Batch, worker: int, step: int) -> Batch:
        """Stored training samples as the model gets them in this step of a worker."""
        inputs, targets = self.feeder(batch)
        if self._augment is not None or self.normalise is not None:
            inputs = take(self._augmented(take(inputs, None), torch.tensor([worker]), step), 0)
        return _flipped((inputs, targets), self._flipped[worker]) if worker in self._flipped else (inputs, targets)

    def _augmented(self, inputs: Any, workers: Tensor, step: int | Tensor) -> Any:
        if self._augment is not None:
            inputs = self._augment(inputs, gossip.rng.key(self._seed, "augment", workers, step))
        if self.normalise is not None:
            inputs = self.normalise(inputs.flatten(0, 1)).unflatten(0, inputs.shape[:2])
        return inputs

    def gradient(self, x: Tensor, workers: Tensor, step: int | Tensor) -> tuple[Tensor, Tensor]:
        keys = gossip.rng.key(self._seed, "dropout", workers, step) if self.oracle.draws else None
        counted = None
        if self.oracle.clip is not None and not isinstance(self.train, Stream) and self.batches.batch is not None:
            counted = self.batches.distinct(workers.cpu(), step.cpu() if isinstance(step, Tensor) else step)
        stacked = isinstance(self.train, Tensors) and not self._flipped
        if self.oracle.accumulate > 1 and self.oracle.clip is None and not self._can_cut:
            g, losses = self.oracle.each_in_parts(x, self._each_in_parts(workers, step), keys, workers)
        elif stacked and (self.batches.batch is not None or self._pads):
            g, losses = self.oracle(x, *self.batch(workers, step), keys, workers, counted)
        else:
            g, losses = self.oracle.each(x, self.each_batch(workers, step), keys, workers, counted)
        if self._weights is None:
            return g, losses
        weights = devices.upload(self._weights[workers.cpu()], self.device)
        return g.mul_(weights[:, None]), losses * weights

    @cached_property
    def _can_cut(self) -> bool:
        """Whether a batch can be cut into parts after it is collated, which a graph or a packed sequence cannot."""
        return isinstance(self.train, Tensors) or can_be_cut(self.train.first(2), self.train.first(3))

    def _draw_part(self, workers: Tensor, number: int | Tensor) -> Tensor:
        """The sample numbers (m, b) of part k of step t, whose `number` is K t + k."""
        count = self.batches_per_step
        samples = self.batches(workers, number // count).unflatten(1, (count, -1))
        return samples[torch.arange(len(workers)), number % count]

    def _each_in_parts(self, workers: Tensor, step: int | Tensor) -> list[list[Batch]]:
        """The batch of each worker's step in parts, each of which is collated by itself."""
        workers, step = workers.cpu(), step.cpu() if isinstance(step, Tensor) else step
        count, size = self.batches_per_step, int(self.batch_size) // self.batches_per_step

        train: Any = self.train
        source = (self.n, size) if isinstance(train, Stream) else (self._draw_part,)
        parts = [train.of_step(*source, self._seed, workers, count * step + k) for k in range(count)]
        owners = zip(zip(*parts), workers.tolist(), torch.as_tensor(step).expand(len(workers)).tolist())
        return [[self.prepared(part, i, count * t + k) for k, part in enumerate(own)] for own, i, t in owners]

    @cached_property
    def _pads(self) -> bool:
        """Whether full batches can be stacked. Blanks would count in BatchNorm and in most losses."""
        return len(self.partition.sizes.unique()) == 1 or (
            self.oracle.ignores_blanks and not self.targets.is_floating_point()
        )

    def blocks(self, samples: Source, size: int) -> Iterator[Batch]:
        """All these samples as the model gets them in a test, so many at a time."""
        for block in samples.blocks(size):
            if self.feeder.can_standardise(block[0], self.normalise):
                yield self.feeder.standardised(block, self.normalise)
            else:
                inputs, targets = self.feeder(block)
                yield inputs if self.normalise is None else self.normalise(inputs), targets

    def tested(self, begin: int, end: int) -> Batch:
        """Inputs and targets of these test samples."""
        return next(self.blocks(self.test.subset(torch.arange(self.test.size or 0)[begin:end]), self.test.size or 0))

    def estimate_statistics(self, x: Tensor, worker: int, batches: int, buffers: Buffers) -> Buffers:
        """The buffers with BatchNorm's statistics of x (d,) on the first batches of a worker, or of a stream."""
        # Not by `each_batch`, which would move the readers of the training away from its present step.
        if isinstance(self.train, Stream):
            read = list(itertools.islice(self.train.blocks(int(self.batch_size) // self.batches_per_step), batches))
            stored = (
                read[:-1] if len(read) > 1 and len(tensors(read[-1][0])[0]) == 1 else read
            )  # one sample has no variance
        else:
            steps = range(1 if self.batches.batch is None else batches)
            rows = (self.batches(torch.tensor([worker]), step)[0] for step in steps)
            drawn = (row[row >= 0] for row in rows)
            parts = (row[part] for row in drawn for part in slices(len(row), self.oracle.accumulate))
            stored = [self.train.subset(part).first(len(part)) for part in parts]
        return self.oracle.estimate_statistics(
            x, [self.prepared(b, worker, step)[0] for step, b in enumerate(stored)], buffers
        )

    @torch.no_grad()
    def evaluate(self, x: Tensor, samples: Source | None = None) -> dict[str, Tensor]:
        """Loss and metrics of each row on all test samples, in blocks of (row, sample) pairs that bound the memory.

        With a row for each worker, each has its worker's buffers. Any other row counts as an average model, whose BatchNorm
        statistics are estimated on training batches.

        Args:
            samples: others than the test set, such as `task.train.subset(index)`.
        """
        samples = self.test if samples is None else samples
        size = min((samples.size or 1) if isinstance(samples, Tensors) else BLOCK, max(1, self._pairs // 4))
        together = max(1, self._pairs // size) if self._predicts else None
        buffers = buffers_for_rows(self, x)
        return evaluated(self.oracle, x, buffers, lambda: self.blocks(samples, size), self.loss, self.metrics, together)

    @cached_property
    def _pairs(self) -> int:
        """How many (row, sample) pairs to evaluate together: about 16 million activations (64 MB), also the fastest for a CNN on
        a CPU."""
        inputs, _ = next(self.blocks(self.test, 2))  # two, as BatchNorm has no statistics of one
        return min(8192, max(16, 2**24 // max(1, activations(self.oracle.model, inputs) // 2)))


def split(
    partition: Callable[..., Sequence[Tensor]],
    labels: Tensor,
    n: int,
    seed: int,
    inputs: Any = None,
    columns: Mapping[str, Any] | None = None,
) -> Partition:
    """Call a partition function with (labels, n), and with `seed`, `inputs` and `columns` if it has such parameters."""
    offered, parameters = {"inputs": inputs, "columns": columns or {}}, inspect.signature(partition).parameters
    options: dict[str, Any] = {name: value for name, value in offered.items() if name in parameters}
    if "seed" in parameters or any(p.kind is p.VAR_KEYWORD for p in parameters.values()):
        options["seed"] = seed
    parts = partition(labels, n, **options)
    parts = parts if isinstance(parts, Partition) else Partition(tuple(parts), labels)
    if len(parts) != n:
        raise ValueError(f"The partition has {len(parts)} workers and n = {n}. They must agree. Give both the same n.")
    return parts


def _flipped(batch: Batch, last: int) -> Batch:
    """The batch with the classes c as last − c, also where the inputs hold them."""
    inputs, targets = batch
    targets = torch.where((targets < 0) | (targets > last), targets, last - targets)
    return inputs | {key: targets for key in TARGETS if key in inputs} if isinstance(inputs, dict) else inputs, targets
