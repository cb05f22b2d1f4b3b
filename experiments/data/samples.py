"""Makes a task from a user's samples, of any source: classes or values as targets, training and test samples."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from experiments.data import models
from experiments.data.augment import preprocessing
from experiments.data.lora import Lora
from experiments.data.own_model import maker
from experiments.data.partition import iid
from experiments.data.supervised import losses
from experiments.data.supervised.task import Supervised

KINDS = ("auto", "classification", "regression")
FEW = 20  # up to so many different whole numbers are classes
MAX_CLASSES = 2**16


class Targets(NamedTuple):
    """The targets of all samples: classes 0 … C − 1 with their names, or values without names; and a sentence for the report."""

    values: np.ndarray
    names: tuple[str, ...]
    description: str

    @property
    def outputs(self) -> int:
        return len(self.names) or 1


class Samples(NamedTuple):
    """Training and test samples, each (inputs, targets); `outputs` of the model, C or 1."""

    train: tuple[Tensor, Tensor]
    test: tuple[Tensor, Tensor]
    outputs: int
    about: str = ""
    columns: Mapping[str, Any] | None = None
    unit: float = 1.0
    scale: float = 1.0
    class_names: tuple[str, ...] = ()

    def task(
        self,
        n: int,
        model: Callable[..., nn.Module] | str = models.mlp,
        partition: Callable[..., Sequence[Tensor]] = iid,
        batch: int | None = 32,
        seed: int = 0,
        dtype: str = "float32",
        device: str = "cpu",
        standardise: bool | str = False,
        augment: bool = False,
        lora: Lora = None,
    ) -> Supervised:
        """The task of these samples, with the options that all such tasks have."""
        make = maker(model, self.train[0].shape[1:], self.outputs)
        metrics = losses.default(self.train[1], self.test[1], self.unit)[1]
        more: dict[str, Any] = {"columns": self.columns, "about": self.about, "scale": self.scale, "lora": lora}
        more["class_names"] = self.class_names
        if standardise or augment:
            images = self.train[0][:, None] if self.train[0].ndim == 3 else self.train[0]
            if images.ndim != 4:
                raise ValueError(
                    f"task.standardise or task.augment with samples of the shape {tuple(images.shape[1:])}. Both are for "
                    "images, (channels, height, width) or (height, width). Leave them out."
                )
            more |= preprocessing(images, standardise, augment, self.scale, model=model)
        return Supervised(
            make, self.train, self.test, partition, n, batch, seed, metrics=metrics, dtype=dtype, device=device, **more
        )


def targets(values: Any, name: str = "the target", kind: str = "auto") -> Targets:
    """Decide whether values are classes: text, booleans, and up to 20 different whole numbers are, unless `kind` says otherwise.

    >>> targets(["b", "a"] * 2).values.tolist(), targets([0.5, 1.5]).names, targets([1.0, 2.0] * 2).names
    ([1, 0, 1, 0], (), ('1', '2'))
    """
    if kind not in KINDS:
        raise ValueError(f"task.kind={kind} is not one of {', '.join(KINDS)}.")
    y = np.asarray(values)
    y = y[:, 0] if y.shape[1:] == (1,) else y
    if y.ndim != 1:
        raise ValueError(
            f"{name} has the shape {y.shape}. A target is one class or number a sample. Of one-hot rows: argmax(1)."
        )
    numeric = y.dtype.kind in "iuf"
    if numeric and not np.isfinite(y).all():
        raise ValueError(f"{name} of sample {int(np.isfinite(y).argmin())} is NaN or infinite. Leave such samples out.")
    different = np.unique(y)
    whole = numeric and bool((different == np.rint(different)).all())
    if kind == "regression" or (kind == "auto" and numeric and not (whole and len(different) <= FEW)):
        if not numeric:
            raise ValueError(
                f"task.kind=regression, and {name} is text, such as {different[0]}. Give numbers, or leave out task.kind."
            )
        if len(different) == 1:
            raise ValueError(
                f"{name} is {different[0]} everywhere. A model needs targets that differ. Take another one."
            )
        description = f"{name}: {len(different)} different numbers, so regression"
        if whole and kind == "auto":
            description += " (if they are classes, set task.kind=classification)"
        return Targets(y.astype(np.float64), (), description)
    if len(different) == 1:
        raise ValueError(
            f"{name} is {different[0]} everywhere. Classification needs two classes or more. Take another one."
        )
    if len(different) > MAX_CLASSES:
        raise ValueError(
            f"{name} has {len(different):,} classes. The limit is {MAX_CLASSES:,}. Choose another target if this one is an id, "
            "or set task.kind=regression if these are values."
        )
    names = tuple(str(int(v)) if whole else str(v) for v in different.tolist())
    counts = np.unique(y, return_counts=True)[1]
    if counts.min() < 2:
        raise ValueError(
            f"class {names[int(counts.argmin())]:.60} of {name} has one sample. A class needs one to train on and one to test. "
            "Leave the sample out, merge classes, or set task.kind=regression if these are values."
        )
    return Targets(np.searchsorted(different, y), names, f"{name}: {describe_classes(names)}")


def describe_classes(names: Sequence[str]) -> str:
    """Count the classes, and name the first few."""
    shown = ", ".join(name[:60] for name in (names if len(names) <= 10 else (*names[:9], "…")))
    return f"{len(names)} classes ({shown})"


def describe_split(y: Targets, tested: np.ndarray, origin: str | None = None) -> str:
    """State the kind of task and where its test samples come from, which by default is `held_out`.

    >>> y = targets([0, 0, 0, 1, 1, 1])
    >>> describe_split(y, held_out(y, 0.3))
    'classification with 4 training and 2 test samples, drawn at random from each class'
    """
    kind = "classification" if y.names else "regression"
    if origin is None:
        origin = "drawn at random from each class" if y.names else "drawn at random"
    return f"{kind} with {int((~tested).sum())} training and {int(tested.sum())} test samples, {origin}"


def scale(train: Any, test: Any) -> float:
    """The factor of the inputs: 1/255 for bytes, which are pixels; ValueError if only one of the sets has bytes."""
    bytes_in = ["uint8" in str(inputs.dtype) for inputs in (train, test)]
    if len({*bytes_in}) > 1:
        raise ValueError(
            f"the inputs for training are {train.dtype}, those for tests {test.dtype}. Bytes are pixels and divided by 255, "
            "other numbers are not, so the two would differ in scale. Give both the same type."
        )
    return 1 / 255 if all(bytes_in) else 1.0


def held_out(y: Targets, share: float, seed: int = 0) -> np.ndarray:
    """(N,) True for the test samples: the same share of each class, and at least one sample.

    >>> int(held_out(targets([0, 0, 0, 0, 1, 1]), 0.25).sum())
    2
    """
    if not 0 < share < 1:
        raise ValueError(f"task.test={share} is no share of the samples between 0 and 1. Use 0.2.")
    rng = np.random.Generator(np.random.PCG64(seed))
    tested = np.zeros(len(y.values), dtype=bool)
    if len(tested) < 2:
        raise ValueError(f"{len(tested)} samples are too few: one to train on and one to test are the least.")
    for group in [np.flatnonzero(y.values == c) for c in range(len(y.names))] or [np.arange(len(tested))]:
        count = min(max(1, round(share * len(group))), len(group) - 1)
        tested[rng.permutation(group)[:count]] = True
    return tested


def split(inputs: Any, y: Targets, tested: np.ndarray, **more: Any) -> Samples:
    """Training and test samples from arrays. Values are standardised by the training samples; `unit` is their deviation."""
    x, values, unit = torch.as_tensor(inputs), y.values, 1.0
    if not y.names:
        training = values[~tested]
        unit = float(training.std()) or 1.0
        values = (values - training.mean()) / unit
    t, mask = (
        torch.as_tensor(np.array(values)),
        torch.as_tensor(np.array(tested)),
    )  # copies, as pandas' may be read-only
    return Samples((x[~mask], t[~mask]), (x[mask], t[mask]), y.outputs, unit=unit, class_names=y.names, **more)
