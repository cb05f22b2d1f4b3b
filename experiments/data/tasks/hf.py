"""A data set of Hugging Face `datasets`, task=hf: images, numbers or texts with a target, plain texts, or instructions.

Without a header, the columns are called 0, 1, …, as in `task.target=0 'task.input=[1,2]'`. As for `task=csv`, the first row
counts as data if its cells resemble those below them. If that is unclear, it is the header, and a warning asks you to set
`task.header`.

Rows without a label are dropped and counted. The label −1 counts as none in a `ClassLabel` column. In other columns it does so
only if the other labels are 0, 1, 2, … and each is at least twice as frequent. `task.unlabelled=-1` always drops it, and
`task.unlabelled=null` keeps it as a class.

Chats need no `task.kind` unless the columns also make another task, as Alpaca's additional column `text` does. Such a run
prints a note. It warns if it would read another column, such as `source`, in place of the chats.

For language modelling and completion, held-out rows come from equal stretches of the data, so that every client contributes its
share. A single text file is always tested on its last lines.

A completion task counts the rows that `task.context` truncates or drops. If a value of `category` or of `partition.column` loses
most of its rows, a warning names it and a context that keeps them. Rows are padded on the right, so that the simulator can
process the workers together.
"""

import warnings
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from experiments.data import models
from experiments.data.augment import _find_input_shape, _Standardising, preprocessing
from experiments.data.files.text_files import FORMATS, describe_matches, hold_out_matches
from experiments.data.models import libraries
from experiments.data.models.factories import maker
from experiments.data.partition import iid, number_groups, split_file
from experiments.data.supervised import samples
from experiments.data.supervised.losses import entropy
from experiments.data.supervised.task import Supervised
from experiments.data.tabular import hf_splits
from experiments.data.tabular.hf_splits import EXTRA, FILE, Parts, get_values, load_splits
from experiments.data.tabular.hf_tables import read_tables
from experiments.data.tasks.images import pixels_of, warn_of_lost_bits
from experiments.data.tasks.wikitext import next_token
from experiments.data.text import chat_template, completion_notes, completions
from experiments.data.text.encoding import encode, in_blocks
from experiments.data.text.separators import find_separators
from experiments.data.text.text_classification import TextClassification, choose_padding
from experiments.data.traits import CHAT_TEMPLATE, DROPPED_UNLABELLED, SPREAD_TEST_ROWS, TEST_FILES
from experiments.data.transforms.custom_transforms import Transform, warn_of_thumbnails
from gossip.utils.caveat import Caveat
from graphs.delimited import fold
from graphs.numbers import whole

KINDS = (*samples.KINDS, "completion")
TARGETS = ("label", "labels", "fine_label", "target")
IDENTIFIERS = ("id", "idx")  # columns that are inputs only if task.input names them
HELD = 2**29  # images of up to this many bytes in total are decoded once and held in memory
PROBED = 256  # for larger data sets, about this many images provide the statistics for `standardise`


class Inferred(NamedTuple):
    """What the columns of a data set are used for.

    Attributes:
        form: "image", "text", "numbers" or "completion".
        target: the column of labels; None for a language model.
        pair: the columns of prompts and responses, if the data set has them. They are used only in the form "completion".
    """

    form: str
    inputs: list[str]
    target: str | None
    pair: completions.Columns | None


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
    input: str | int | Sequence[str | int] | None = None,
    target: str | int | None = "auto",
    kind: str = "auto",
    tokenizer: str | None = None,
    context: int = 128,
    size: int | None = None,
    standardise: _Standardising = False,
    augment: bool = False,
    shift: int | None = None,
    transform: Transform = None,
    test_transform: Transform = None,
    split_seed: int = 0,
    test_rows: str = "spread",
    unlabelled: str | int | None = "auto",
    separator: str | None = None,
    header: bool | None = None,
    encoding: str | None = None,
    **run: Any,
) -> Supervised:
    """Create a task from `datasets.load_dataset(path, name, data_files=data_files)`, or from a `save_to_disk` folder.

    `conf/task/hf.yaml` describes the options. `partition.column` may be `file`, or any scalar column that is not an input.
    """
    if kind not in KINDS:
        raise ValueError(f"task.kind={kind} is not one of {', '.join(KINDS)}.")
    if test_rows not in ("spread", "last"):
        raise ValueError(f"task.test_rows must be spread or last, got {test_rows!r}.")
    requested = [input] if isinstance(input, str | int) else input or []
    input_names = [str(column) for column in requested if column != ""]
    target = None if target is None else str(target)  # without a header, columns are called 0, 1, …
    named = input_names if target is None or target == "auto" else [*input_names, target]
    source = data_files if isinstance(data_files, str) else path
    traits: list[str] = []
    is_one_split = data_files and path in FORMATS.values() and not isinstance(data_files, Mapping)
    by_split = hold_out_matches(data_files) if is_one_split else None
    if by_split:
        data_files = by_split
        traits.append(TEST_FILES)
    local = hf_splits.find_files(path, name, data_files)
    table_options = {"separator": separator, "header": header, "encoding": encoding}
    splits, sizes = _load(path, name, data_files, local, table_options, named, target, traits)
    run = split_file.with_traits(run, traits)
    training = hf_splits.select_split(splits, train)
    form, inputs, target, pair = _infer(training, input_names, target, kind)
    custom: dict[str, Any] = {"shift": shift, "transform": transform, "test_transform": test_transform}
    if form != "image" and (standardise or augment or any(value is not None for value in custom.values())):
        raise ValueError(
            f"task.transform, task.standardise and task.augment apply only to images, but the inputs are {inputs}"
        )

    if getattr(partition, "keywords", {}).get("column") == FILE and FILE not in training.features:
        for key, files in local.splits.items():
            load = partial(load_splits, local.format, None, **hf_splits.choose_codec(local, encoding))
            counts = sizes.get(key) or [len(load(file)["train"]) for file in files]
            splits[key] = hf_splits.add_file_column(splits[key], files, counts)
    if target is not None:
        test_rows = "random"
    elif local.format == "text" and all(len(files) == 1 for files in local.splits.values()):
        test_rows = "last"  # its rows are the lines of one text
    parts = hf_splits.choose_test(splits, train, test, target, test_rows, split_seed)
    if by_split:
        parts = parts._replace(origin=f"{parts.origin} ({describe_matches(by_split)})")
    run |= {"n": n, "partition": partition}
    if pair is not None and form == "completion":
        return _completion_task(parts, pair, source, tokenizer, model or models.lstm, context, traits, **run)

    note = _suggest_other_task(training, inputs, target, pair)
    if pair is not None and not input_names and pair.response not in (*inputs, target) and inputs != ["text"]:
        warnings.warn(
            Caveat(
                f"{source}: the column {pair.response} is not used at all, "
                f"and the model reads only {', '.join(inputs)}. To train "
                f"on {pair}, set task.kind=completion. To keep this task, set 'task.input=[{','.join(inputs)}]'.",
                "the column of responses was not used",
            ),
            stacklevel=2,
        )
    if target is None:
        about = f"{source}: language model, {inputs[0]} → the next token"
        task = _language_task(parts, inputs, tokenizer, model or models.lstm, context=context, about=about, **run)
        task.about += f"\n{_describe_rows(parts)}{note}"
        if test_rows == "spread" and len(parts.train) < len(training):
            traits.append(SPREAD_TEST_ROWS)
        task.data_traits = frozenset(traits)
        return task
    if kind == "regression" and unlabelled == "auto":
        unlabelled = None
    row_count = len(parts.train) + len(parts.test)
    parts, dropped = hf_splits.drop_unlabelled(parts, target, unlabelled)
    y = _targets(parts, target, kind)
    ys = torch.from_numpy(y.values).split([len(parts.train), len(parts.test)])
    shown = ", ".join(inputs if len(inputs) <= 10 else [*inputs[:9], "…"])
    run["about"] = (
        f"{source}: {'classification' if y.names else 'regression'}, {shown} → {y.description}\n"
        f"{_describe_rows(parts)}; {dropped}{note}"
    )
    run |= {
        "class_names": y.names,
        "columns": _partition_columns(parts.train, inputs),
        "labels": ys[0] if y.outputs > 1 else None,
    }
    both = (parts.train, parts.test)
    if form == "text":
        task = _text_task(both, inputs, ys, y.outputs, model, tokenizer, context, **run)
    elif form == "image":
        custom |= {"standardise": standardise, "augment": augment}
        task = _image_task(both, inputs[0], ys, y.outputs, model or models.cnn, size, custom, **run)
    else:
        x, test_x = (_numeric_inputs(part, inputs) for part in both)
        task = Supervised(maker(model or models.mlp, x.shape[1:], y.outputs), (x, ys[0]), (test_x, ys[1]), **run)
    if unlabelled is not None and len(y.values) < row_count:
        traits.append(DROPPED_UNLABELLED)
    task.data_traits = frozenset(traits)
    return task


def _load(
    path: str,
    name: str | None,
    data_files: Any,
    local: hf_splits.LocalFiles,
    table_options: dict[str, Any],
    named: Sequence[str],
    target: str | None,
    traits: list[str],
) -> tuple[dict[str, Any], dict[str, list[int]]]:
    """Return the splits, and the number of rows in each of their files if that is known. Append to `traits`."""
    if local.format == "csv":
        if target == "auto":
            targets = TARGETS
        else:
            targets = [target] if target else []
        if tables := read_tables(local, table_options, named, usual=("text", *TARGETS), targets=targets, traits=traits):
            concatenate = libraries.imported("datasets", EXTRA).concatenate_datasets
            splits = {key: concatenate(parts) for key, parts in tables.items()}
            return splits, {key: [len(part) for part in parts] for key, parts in tables.items()}
    elif table_options["separator"] is not None or table_options["header"] is not None:
        raise ValueError("task.separator and task.header apply only to local CSV and TSV files.")
    elif table_options["encoding"] is not None and local.format not in hf_splits.TEXT_FORMATS:
        raise ValueError("task.encoding applies only to local files of text, CSV or JSON.")
    return dict(load_splits(path, name, data_files, **hf_splits.choose_codec(local, table_options["encoding"]))), {}


def _infer(data: Any, input_names: Sequence[str], target_option: str | None, kind: str) -> Inferred:
    """Infer the kind of task and its input and target columns from the data, task.input and task.target."""
    target = _resolve_target(data, target_option)
    pair = _find_completions(data, input_names, target_option, kind)
    is_other_task = _is_other_task(data, input_names, target)
    if pair is not None and (kind == "completion" or not is_other_task):
        return Inferred("completion", [*pair.prompt, pair.response], None, pair)
    if target_option == "auto" and target is None and not is_other_task:
        target = _guess_target(data, input_names)
        if target is not None and not input_names:
            input_names = [name for name in data.features if fold(name) == "text" and name != "text"][:1]
    form, inputs = _choose_inputs(data, input_names, target)
    if target is None and form != "text":
        raise ValueError(f"The data set has no column of labels. Set task.target to one of {', '.join(data.features)}.")
    if target is not None and _is_list(data, target):
        raise ValueError(
            f"The target {target} holds lists, but must be a class or a number. Choose another task.target."
        )
    return Inferred(form, inputs, target, pair)


def _guess_target(data: Any, inputs: Sequence[str]) -> str | None:
    """Return a column whose name suggests a target, such as Label."""
    target_names = {*map(fold, TARGETS), "class", "sentiment"}
    return next((name for name in data.features if fold(name) in target_names and name not in inputs), None)


def _suggest_other_task(data: Any, inputs: Sequence[str], target: str | None, pair: completions.Columns | None) -> str:
    """Return a hint on how to select another task that these columns support, or an empty string."""
    if pair is not None:
        unused = [name for name in (*pair.prompt, pair.response) if name not in (*inputs, target)]
        note = f"\nnote: columns that are not used: {', '.join(unused)}" if unused else ""
        return f"{note}\nnote: to train on the responses ({pair}), set task.kind=completion"
    if target is None and (likely_target := _guess_target(data, inputs)):
        return f"\nnote: to predict the column {likely_target}, set task.target={likely_target}"
    return ""


def _describe_rows(parts: Parts) -> str:
    return f"{len(parts.train)} training rows; {len(parts.test)} test rows: {parts.origin}"


def _partition_columns(data: Any, inputs: Sequence[str]) -> dict[str, np.ndarray]:
    """Return the scalar columns that are not inputs, for use by the partition."""
    plain = [name for name, feature in data.features.items() if type(feature).__name__ in ("Value", "ClassLabel")]
    return {name: get_values(data, name) for name in plain if name not in inputs}


def _find_completions(
    data: Any, input_names: Sequence[str], target: str | None, kind: str
) -> completions.Columns | None:
    """Return the columns of prompts and responses, or None if the data set or the options suggest another task."""
    is_asked = kind == "completion"
    if not is_asked and (kind != "auto" or target is None):
        return None
    response = None if target is None or target == "auto" else _check_column(data, "target", target)
    known_format = completions.find_format(data.features, response)
    prompt = tuple(_check_column(data, "input", name) for name in input_names)
    if not all(_is_text(data, name) or _is_list(data, name) for name in prompt):
        if is_asked:
            raise ValueError(f"task.kind=completion needs texts or messages in task.input, got {', '.join(prompt)}.")
        return None
    if known_format is not None:
        return known_format._replace(
            prompt=tuple(name for name in prompt if name != known_format.response) or known_format.prompt
        )
    response = response or _resolve_target(data, "auto")
    if response is not None and (is_asked or _is_free_text(data, response)):
        if _is_list(data, response) and not prompt:
            return completions.Columns((), response)
        others = [name for name in data.features if name not in (response, *IDENTIFIERS) and _is_text(data, name)]
        if prompt or len(others) == 1:
            return completions.Columns(prompt or tuple(others), response)
    if is_asked:
        raise ValueError(
            f"task.kind=completion needs the columns messages, prompt and completion, instruction and output, or "
            f"instruction and response, got {', '.join(data.features)}. Select other columns with task.input and task.target."
        )
    return None


def _is_text(data: Any, column: str) -> bool:
    return "string" in str(getattr(data.features[column], "dtype", ""))


def _is_list(data: Any, column: str) -> bool:
    return hasattr(data.features[column], "feature")


def _is_free_text(data: Any, column: str) -> bool:
    """Return whether a text column has too many distinct values to be class labels."""
    return _is_text(data, column) and 2 * len(data.unique(column)) > len(data)


def _is_other_task(data: Any, input_names: Sequence[str], target: str | None) -> bool:
    """Return whether the columns suit classification, regression or language modelling, which are preferred to completion."""
    try:
        form, _ = _choose_inputs(data, input_names, target)
    except ValueError:
        return False
    if target is None:
        return form == "text"
    if not _is_text(data, target):
        return not _is_list(data, target)
    return min(Counter(filter(None, data[target][:])).values(), default=0) > 1


def _resolve_target(data: Any, target: str | None) -> str | None:
    """Return the target column. For "auto", find it by its name or its ClassLabel type."""
    if target != "auto":
        return target and _check_column(data, "target", target)
    classes = [name for name, feature in data.features.items() if hasattr(feature, "num_classes")]
    return next((name for name in (*TARGETS, *classes) if name in data.features), None)


def _check_column(data: Any, option: str, column: str) -> str:
    if column not in data.features:
        hint = " If a table has no header, task.header=false calls its columns 0, 1, …" if column.isdecimal() else ""
        raise ValueError(
            f"task.{option}={column} is not a column of this data set. Choose from {', '.join(data.features)}.{hint}"
        )
    return column


def _choose_inputs(data: Any, input_names: Sequence[str], target: str | None) -> tuple[str, list[str]]:
    """Choose the input columns, and return their form ("image", "text" or "numbers") and their names."""
    names = [name for name in data.features if name not in (target, *IDENTIFIERS)]
    if input_names:
        names = [_check_column(data, "input", name) for name in input_names]
    images = [name for name in names if type(data.features[name]).__name__ == "Image"]
    texts = [name for name in names if _is_text(data, name)]
    if "text" in texts and not input_names:
        texts = ["text"]
    if images:
        form = "image"
        chosen = images
    elif texts:
        form = "text"
        chosen = texts
    else:
        form = "numbers"
        chosen = names
    max_columns = {"image": 1, "text": 2 if target else 1}.get(form, len(names))
    if not 0 < len(chosen) <= max_columns or (input_names and chosen != names):
        raise ValueError(
            "the inputs must be one image, one text, a pair of texts with a target, or numbers, got the columns "
            f"{names}. Select columns with task.input and task.target."
        )
    return form, chosen


def _numeric_inputs(data: Any, columns: Sequence[str]) -> Tensor:
    try:
        parts = [torch.tensor(data[column][:], dtype=torch.float64) for column in columns]
    except (TypeError, ValueError) as error:
        raise ValueError(
            f"the columns {columns} must hold numbers of the same shape in every row ({error}). Select columns with task.input."
        ) from None
    if len(parts) == 1 and parts[0].ndim > 1:
        return parts[0]
    return torch.cat([part.reshape(len(part), -1) for part in parts], 1)


def _targets(parts: Parts, target: str, kind: str) -> samples.Targets:
    """Return the targets of the training rows, followed by those of the test rows."""
    values = np.concatenate([get_values(part, target) for part in (parts.train, parts.test)])
    names = tuple(getattr(parts.train.features[target], "names", ()))
    if names and kind != "regression":
        return samples.Targets(values, names, f"{target}: {samples.describe_classes(names)}")
    return samples.targets(values, target, kind)


class _Images(torch.utils.data.Dataset):
    """A Dataset of (pixels, target) that decodes each image on access."""

    def __init__(self, data: Any, column: str, targets: Tensor, size: int, grey: bool) -> None:
        self.images = data.select_columns(column)
        self.targets = targets
        self.decode = partial(pixels_of, size=size, grey=grey)

    def __len__(self) -> int:
        return len(self.targets)

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        return torch.tensor(self.decode(*self.images[index].values())), self.targets[index]

    def stacked(self, step: int = 1) -> Tensor:
        return torch.stack([self[i][0] for i in range(0, len(self), step)])


def _image_task(
    parts: Sequence[Any],
    column: str,
    ys: Sequence[Tensor],
    outputs: int,
    model: Any,
    size: int | None,
    pixel_options: dict[str, Any],
    **run: Any,
) -> Supervised:
    """Create a task on images. They are decoded once if they fit in `HELD` bytes, and otherwise batch by batch."""
    step = max(1, len(parts[0]) // PROBED)
    grey = all(parts[0][i][column].mode in ("1", "L") for i in range(0, len(parts[0]), step))
    side = min(parts[0][0][column].size) if size is None else size
    train, test = (_Images(part, column, y, side, grey) for part, y in zip(parts, ys))
    is_large = (len(train) + len(test)) * train[0][0].numel() > HELD
    x = train.stacked(step if is_large else 1)
    run |= preprocessing(x, model=model, **pixel_options)
    shape = _find_input_shape(run, x.shape[1:])
    warn_of_thumbnails(side, shape, (max(parts[0][i][column].size) for i in range(0, len(parts[0]), step)))
    if parts[0][0][column].mode[0] == "I":
        warn_of_lost_bits(parts[0][i][column] for i in range(0, len(parts[0]), step))
    make_model = maker(model, shape, outputs)
    if is_large:
        return Supervised(make_model, train, test, **run)
    return Supervised(make_model, (x, ys[0]), (test.stacked(), ys[1]), **run)


def _transformers_model_name(model: Any) -> str | None:
    """Return the name, folder or architecture of a model of transformers, or None for any other model."""
    if isinstance(model, str) and model.startswith("transformers:"):
        return model.removeprefix("transformers:")
    if getattr(model, "func", None) is libraries.transformers:
        return model.keywords["name"]
    return None


def _load_tokenizer(name: str | None, model: Any) -> Any:
    """Load the tokenizer `name`. The default is that of the transformers model, or else a byte-level tokenizer."""
    library = libraries.imported("transformers", EXTRA)
    if name is None:
        name = _transformers_model_name(model)
        if name in library.CONFIG_MAPPING and not getattr(model, "keywords", {}).get("pretrained", True):
            name = None
    tokenizer = library.ByT5Tokenizer(extra_ids=0) if name is None else library.AutoTokenizer.from_pretrained(name)
    tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
    return tokenizer


def _language_task(
    parts: Parts, inputs: Sequence[str], tokenizer_name: str | None, model: Any, **run: Any
) -> Supervised:
    """Create a next-token prediction task on the concatenated texts, with the tokenizer's end token after each."""
    tokenizer = _load_tokenizer(tokenizer_name, model)
    begin, end = (np.array(ids, np.int32) for ids in find_separators(tokenizer))

    def tokenize(data: Any) -> list[Tensor]:
        blocks = data.select_columns(inputs).iter(1000)
        texts = (text or "" for block in blocks for text in block[inputs[0]])
        encoded = (ids for block in in_blocks(texts, len(data)) for ids in encode(tokenizer, block))
        return [torch.from_numpy(np.concatenate([begin, ids, end]) if len(ids) else ids) for ids in encoded]

    columns = _partition_columns(parts.train, inputs)
    task = next_token(tokenize(parts.train), tokenize(parts.test), len(tokenizer), columns, model=model, **run)
    task.tokenizer = tokenizer
    return task


def _completion_task(
    parts: Parts,
    pair: completions.Columns,
    source: str,
    tokenizer_name: str | None,
    model: Any,
    context: int,
    traits: Sequence[str],
    **run: Any,
) -> Supervised:
    """Create an instruction tuning task, which predicts the tokens of each response given its prompt."""
    whole("task.context", context, 2)
    _check_causal(model)
    tokenizer = _load_tokenizer(tokenizer_name, model)
    is_plain = completions.is_plain(pair, parts.train[0])
    has_template = bool(tokenizer.chat_template)
    if is_plain:
        layout = "concatenated without a chat template"
    elif has_template:
        layout = "in the tokenizer's chat template"
        if chat_template.reads_clock(tokenizer):
            layout += f", with the fixed date {chat_template.DATE:%Y-%m-%d}"
    else:
        layout = "under the headings ### Instruction and ### Response, as the tokenizer has no chat template"
        completions.add_plain_template(tokenizer)

    used = [*pair.prompt, pair.response]
    train, test = (
        completions.encode_rows(part.select_columns(used), pair, tokenizer, context, is_plain)
        for part in (parts.train, parts.test)
    )
    for name, encoded in (("training", train), ("test", test)):
        if not len(encoded.rows):
            raise ValueError(
                f"No {name} row has a response ({pair}) within its first task.context={context} tokens. Raise "
                "task.context, or choose other columns with task.input and task.target."
            )
    if has_template and not (train.is_incremental and test.is_incremental):
        traits = [*traits, CHAT_TEMPLATE]
    completion_notes.warn_of_faults(source, (train, test))
    columns = _partition_columns(parts.train, used)
    grouping = ("category", getattr(run["partition"], "keywords", {}).get("column"))
    groups = {name: columns[name] for name in grouping if name in columns}
    if lost := completion_notes.describe_lost_categories(groups, train, context):
        warnings.warn(Caveat(f"{source}: {lost}", "some categories lost many rows to the context length"), stacklevel=3)
    columns = {name: values[train.rows] for name, values in columns.items()}
    if "category" in columns:
        labels = number_groups(columns, "category", len(train.rows))
    else:  # as for other texts, the label is the tenth of the data in which a row lies
        labels = torch.arange(len(train.rows)) * 10 // len(train.rows)
    dropped = len(parts.train) + len(parts.test) - len(train.rows) - len(test.rows)
    about = (
        f"{source}: completion, {pair}, {layout}\n"
        f"{len(train.rows)} training rows; {len(test.rows)} test rows: {parts.origin}\n"
        f"{train.truncated + test.truncated} rows truncated to task.context={context} tokens; {dropped} dropped without "
        f"a response in these tokens\n{completion_notes.describe_sample(train, tokenizer)}"
    )
    if unused := [name for name in parts.train.features if name not in (*used, *groups)]:
        texts = [name for name in unused if _is_text(parts.train, name) and name not in ("text", *IDENTIFIERS)]
        about += f"\n{completion_notes.describe_unused(unused, [] if is_plain else texts, pair)}"
    try:
        task = Supervised(
            maker(model, (context,), len(tokenizer), context=context, vocabulary=len(tokenizer)),
            (train.inputs, train.targets),
            (test.inputs, test.targets),
            loss=entropy,
            metrics={"perplexity": (entropy, torch.exp)},
            labels=labels,
            columns=columns,
            about=about,
            **run,
        )
    except ValueError as error:
        if not lost:
            raise
        raise ValueError(f"{error} Note that {lost}") from None  # the partition may have too few groups
    task.data_traits = frozenset(traits)
    task.tokenizer = tokenizer
    return task


def _check_causal(model: Any) -> None:
    """Reject an encoder-decoder model of transformers."""
    name = _transformers_model_name(model)
    if name is None:
        return
    library = libraries.imported("transformers", EXTRA)
    if name in library.CONFIG_MAPPING and not getattr(model, "keywords", {}).get("pretrained", True):
        config = library.AutoConfig.for_model(name)
    else:
        config = library.AutoConfig.from_pretrained(name)
    if config.is_encoder_decoder:
        raise ValueError(
            f"task.kind=completion needs a causal language model, but {name} is an encoder-decoder model. Train it from "
            "Python: pass it to experiments.run, or define it for task=python, with "
            "collate_fn=transformers.DataCollatorForSeq2Seq(tokenizer)."
        )


def _text_task(
    parts: Sequence[Any],
    inputs: Sequence[str],
    ys: Sequence[Tensor],
    outputs: int,
    model: Any,
    tokenizer_name: str | None,
    context: int,
    **run: Any,
) -> Supervised:
    """Create a text classification or regression task. Texts are tokenised and padded batch by batch."""
    if model is None:
        raise ValueError(
            f"there is no default model for texts with a target (inputs {inputs}). Set task.model=transformers "
            "task.model.name=…, select other columns with task.input, or set task.target=null for a language model."
        )
    tokenizer = _load_tokenizer(tokenizer_name, model)
    train, test = (part.select_columns(inputs).add_column("labels", y.numpy()) for part, y in zip(parts, ys))
    make_model = maker(model, (context,), outputs, vocabulary=len(tokenizer), padding=tokenizer.pad_token_id)
    task = TextClassification(make_model, train, test, collate_fn=partial(_encoded, tokenizer, inputs, context), **run)
    if task.device.type != "cpu":  # on a CPU, the padding costs more than batching all workers saves
        task.padding = choose_padding(task.oracle.model, tokenizer, train, inputs, context)
    task.tokenizer = tokenizer
    return task


def _encoded(tokenizer: Any, inputs: Sequence[str], context: int, items: list[dict[str, Any]]) -> dict[str, Tensor]:
    texts = ([item[column] or "" for item in items] for column in inputs)
    batch = tokenizer(*texts, padding=True, truncation=True, max_length=context, return_tensors="pt")
    return {**batch, "labels": torch.tensor([item["labels"] for item in items])}
