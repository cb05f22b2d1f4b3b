"""A data set of Hugging Face `datasets`, task=hf: images, numbers or texts with a target, or texts for a language model."""

import glob
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from experiments.data import libraries, models, samples
from experiments.data.augment import preprocessing
from experiments.data.own_model import maker
from experiments.data.partition import iid
from experiments.data.separators import find_separators
from experiments.data.supervised.task import Supervised
from experiments.data.tasks.images import pixels_of
from experiments.data.tasks.wikitext import next_token

EXTRA = "'.[hf]'"
TARGETS = ("label", "labels", "fine_label", "target")
IDENTIFIERS = ("id", "idx")  # columns that are no inputs, unless they are named
HELD = 2**29  # bytes of images up to which all are decoded once and held in memory
PROBED = 256  # of more images, so many give the statistics for `standardise`


def hf(
    path: str,
    n: int,
    partition: Callable[..., Sequence[Tensor]] = iid,
    model: Any = None,
    *,
    name: str | None = None,
    data_files: Any = None,
    train: str = "train",
    test: str | float | None = None,
    input: str | Sequence[str] | None = None,
    target: str | None = "auto",
    kind: str = "auto",
    tokenizer: str | None = None,
    context: int = 128,
    size: int | None = None,
    standardise: bool | str = False,
    augment: bool = False,
    split_seed: int = 0,
    **run: Any,
) -> Supervised:
    """The task of `datasets.load_dataset(path, name, data_files=data_files)`, or of a folder of `save_to_disk`.

    `conf/task/hf.yaml` describes the options. Plain columns that are no inputs serve partition=by_column.
    """
    splits = load_splits(path, name, data_files)
    training = _split(splits, train)
    target = _target(training, target)
    parts = _with_test(splits, training, test, target, split_seed)
    form, inputs = _inputs(training, input, target)
    if form != "image" and (standardise or augment):
        raise ValueError(
            f"task.standardise or task.augment with the inputs {inputs}. Both are for images. Leave them out."
        )
    plain = [c for c, f in training.features.items() if c not in inputs and type(f).__name__ in ("Value", "ClassLabel")]
    columns = {column: _values(parts[0], column) for column in plain}
    run |= {"n": n, "partition": partition, "about": f"{path}: {', '.join(inputs)} → {target or 'the next token'}"}
    if target is None:
        if form != "text":
            raise ValueError(
                f"{path} has no column of labels. Give task.target, one of {', '.join(training.features)}."
            )
        return _language(
            parts, inputs, _tokenizer(tokenizer, model), columns, model=model or models.lstm, context=context, **run
        )
    ys, names = _targets(parts, target, kind)
    outputs = len(names) or 1
    run |= {"class_names": names, "columns": columns, "labels": ys[0] if outputs > 1 else None}
    if form == "text":
        return _texts(parts, inputs, ys, outputs, model, tokenizer, context, **run)
    if form == "image":
        return _images(parts, inputs[0], ys, outputs, model or models.cnn, size, standardise, augment, **run)
    x, test_x = (_numbers(part, inputs) for part in parts)
    return Supervised(maker(model or models.mlp, x.shape[1:], outputs), (x, ys[0]), (test_x, ys[1]), **run)


def load_splits(
    path: str, name: str | None, data_files: Any, option: str = "task.path", streaming: bool = False, **options: Any
) -> Any:
    """{name of a split: its samples}. Errors name the `option` that has given the path."""
    datasets, folder = libraries.imported("datasets", EXTRA), Path(path).expanduser()
    if any((folder / file).is_file() for file in ("dataset_dict.json", "state.json")):
        found = datasets.load_from_disk(str(folder))
        return found if isinstance(found, dict) else {"train": found}
    if isinstance(data_files, str) and Path(data_files).is_file():  # else the brackets in a name would be a pattern
        data_files = glob.escape(data_files)
    try:
        return datasets.load_dataset(
            str(folder) if folder.is_dir() else path, name, data_files=data_files, streaming=streaming, **options
        )
    except StopIteration:  # the reader of JSON has found no first row
        raise ValueError(f"{data_files or path} has no rows. It may be truncated. Copy or write it again.") from None
    except (OSError, RuntimeError, datasets.exceptions.DatasetsError) as error:
        prefix = "task." if option.startswith("task.") else ""
        raise ValueError(
            f"{option}={path} cannot be loaded ({error.__cause__ or error}). It is a name on the Hugging Face Hub, a folder, "
            f"or a format with {prefix}data_files. Without a network, give a folder that save_to_disk has written."
        ) from error


def _split(splits: Any, name: str) -> Any:
    """A split by its name, which may have a slice: train[:10%]."""
    datasets = libraries.imported("datasets", EXTRA)
    pieces = datasets.ReadInstruction.from_spec(name).to_absolute({key: len(part) for key, part in splits.items()})
    return datasets.concatenate_datasets(
        [splits[p.splitname].select(range(p.from_, p.to)) for p in pieces]
    ).with_format(None)


def _with_test(splits: Any, training: Any, test: str | float | None, target: str | None, seed: int) -> tuple[Any, Any]:
    if test is None:
        present = [name for name in ("test", "validation", "valid") if name in splits]
        # the test splits of benchmarks such as GLUE hide their labels as −1
        test = next((name for name in present if not target or set(splits[name].unique(target)) - {-1, None}), 0.1)
    if isinstance(test, str):
        return training, _split(splits, test)
    if not 0 < test < 1 or not 0 < (count := round(test * len(training))) < len(training):
        raise ValueError(
            f"task.test={test} of {len(training)} samples leaves none to test or to train on. Use 0.1, say."
        )
    order = (
        np.random.default_rng(seed).permutation(len(training)) if target else np.arange(len(training))
    )  # a text's end
    return training.select(order[:-count]), training.select(order[-count:])


def _target(data: Any, target: str | None) -> str | None:
    if target != "auto":
        return target and _known(data, "target", target)
    classes = [name for name, feature in data.features.items() if hasattr(feature, "num_classes")]
    return next((name for name in (*TARGETS, *classes) if name in data.features), None)


def _known(data: Any, option: str, column: str) -> str:
    if column not in data.features:
        raise ValueError(
            f"task.{option}={column} is no column of this data set. Choose from {', '.join(data.features)}."
        )
    return column


def _inputs(data: Any, given: str | Sequence[str] | None, target: str | None) -> tuple[str, list[str]]:
    """Whether the inputs are an "image", "text" or "numbers", and their columns."""
    names = [name for name in data.features if name not in (target, *IDENTIFIERS)]
    if given:
        names = [_known(data, "input", name) for name in ([given] if isinstance(given, str) else given)]
    images = [name for name in names if type(data.features[name]).__name__ == "Image"]
    texts = [name for name in names if "string" in str(getattr(data.features[name], "dtype", ""))]
    texts = ["text"] if "text" in texts and not given else texts
    form, chosen = ("image", images) if images else ("text", texts) if texts else ("numbers", names)
    most = {"image": 1, "text": 2 if target else 1}.get(form, len(names))
    if not 0 < len(chosen) <= most or (given and chosen != names):
        raise ValueError(
            f"the columns {names} are not one kind of input. A model gets an image, a text, a pair of texts with a target, or "
            "numbers. Choose by task.input."
        )
    return form, chosen


def _values(data: Any, column: str) -> np.ndarray:
    return data.select_columns(column).with_format("arrow")[:][column].to_numpy()


def _numbers(data: Any, columns: Sequence[str]) -> Tensor:
    try:
        parts = [torch.tensor(data[column][:], dtype=torch.float64) for column in columns]
    except (TypeError, ValueError) as error:
        raise ValueError(
            f"the columns {columns} are not numbers of one shape ({error}). Choose by task.input."
        ) from None
    if len(parts) == 1 and parts[0].ndim > 1:
        return parts[0]
    return torch.cat([part.reshape(len(part), -1) for part in parts], 1)


def _targets(parts: Sequence[Any], target: str, kind: str) -> tuple[Sequence[Tensor], tuple[str, ...]]:
    """The targets of both parts, and the names of the classes; none for a regression."""
    values = np.concatenate([_values(part, target) for part in parts])
    names = tuple(getattr(parts[0].features[target], "names", ()))
    if names and not (values >= 0).all():
        raise ValueError(
            f"some samples have no {target}. Each needs a class. Choose other splits by task.train and task.test."
        )
    if not names or kind == "regression":
        found = samples.targets(values, target, kind)
        values, names = found.values, found.names
    return torch.from_numpy(values).split([len(part) for part in parts]), names


class _Images(torch.utils.data.Dataset):
    """(pixels, target) of each sample, decoded when it is read."""

    def __init__(self, data: Any, column: str, targets: Tensor, size: int, grey: bool) -> None:
        self.images, self.targets = data.select_columns(column), targets
        self.decode = partial(pixels_of, size=size, grey=grey)

    def __len__(self) -> int:
        return len(self.targets)

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        return torch.tensor(self.decode(*self.images[index].values())), self.targets[index]

    def stacked(self, step: int = 1) -> Tensor:
        return torch.stack([self[i][0] for i in range(0, len(self), step)])


def _images(
    parts: Sequence[Any],
    column: str,
    ys: Sequence[Tensor],
    outputs: int,
    model: Any,
    size: int | None,
    standardise: bool | str,
    augment: bool,
    **run: Any,
) -> Supervised:
    step = max(1, len(parts[0]) // PROBED)
    grey = all(parts[0][i][column].mode in ("1", "L") for i in range(0, len(parts[0]), step))
    side = min(parts[0][0][column].size) if size is None else size
    train, test = (_Images(part, column, y, side, grey) for part, y in zip(parts, ys))
    make = maker(model, train[0][0].shape, outputs)
    if (len(train) + len(test)) * train[0][0].numel() > HELD:
        return Supervised(
            make, train, test, **preprocessing(train.stacked(step), standardise, augment, model=model), **run
        )
    x = train.stacked()
    return Supervised(
        make, (x, ys[0]), (test.stacked(), ys[1]), **preprocessing(x, standardise, augment, model=model), **run
    )


def _tokenizer(name: str | None, model: Any) -> Any:
    """The tokenizer of this name, else that of a named model of transformers, else one of bytes."""
    library = libraries.imported("transformers", EXTRA)
    if name is None and isinstance(model, str) and model.startswith("transformers:"):
        name = model.removeprefix("transformers:")
    elif name is None and getattr(model, "func", None) is libraries.transformers:
        options = model.keywords
        name = (
            options["name"]
            if options.get("pretrained", True) or options["name"] not in library.CONFIG_MAPPING
            else None
        )
    tokenizer = library.ByT5Tokenizer(extra_ids=0) if name is None else library.AutoTokenizer.from_pretrained(name)
    tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
    return tokenizer


def _language(
    parts: Sequence[Any], inputs: Sequence[str], tokenizer: Any, columns: dict[str, Any], **run: Any
) -> Supervised:
    """Prediction of the next token of all texts in a row, with the tokenizer's end token after each."""
    begin, end = find_separators(tokenizer)

    def tokens(data: Any) -> list[Tensor]:
        blocks = ([text or "" for text in block[inputs[0]]] for block in data.select_columns(inputs).iter(1000))
        texts = (
            ids for block in blocks for ids in tokenizer(block, add_special_tokens=False, verbose=False)["input_ids"]
        )
        return [torch.tensor(ids and begin + ids + end, dtype=torch.int32) for ids in texts]

    train, test = map(tokens, parts)
    return next_token(train, test, len(tokenizer), columns, **run)


def _texts(
    parts: Sequence[Any],
    inputs: Sequence[str],
    ys: Sequence[Tensor],
    outputs: int,
    model: Any,
    tokenizer: str | None,
    context: int,
    **run: Any,
) -> Supervised:
    """Texts with targets, which are tokenised and padded batch by batch."""
    if model is None:
        raise ValueError(
            f"the inputs {inputs} are texts with a target, for which there is no default model. Give task.model=transformers "
            "task.model.name=…, or other columns by task.input, or task.target=null for a language model."
        )
    encode = _tokenizer(tokenizer, model)
    train, test = (part.select_columns(inputs).add_column("labels", y.numpy()) for part, y in zip(parts, ys))
    make = maker(model, (context,), outputs, vocabulary=len(encode), padding=encode.pad_token_id)
    return Supervised(make, train, test, collate_fn=partial(_encoded, encode, inputs, context), **run)


def _encoded(tokenizer: Any, inputs: Sequence[str], context: int, items: list[dict[str, Any]]) -> dict[str, Tensor]:
    texts = ([item[column] or "" for item in items] for column in inputs)
    batch = tokenizer(*texts, padding=True, truncation=True, max_length=context, return_tensors="pt")
    return {**batch, "labels": torch.tensor([item["labels"] for item in items])}
