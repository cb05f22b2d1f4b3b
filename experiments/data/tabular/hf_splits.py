"""Loads the splits of a Hugging Face data set, and chooses its training and test rows."""

import glob
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from experiments.data.files.text_files import find_encoding
from experiments.data.files.token_files import natural
from experiments.data.models import libraries
from experiments.data.supervised.samples import FEW
from graphs.delimited.decoding import undecodable

EXTRA = "'.[hf]'"
FILE = "file"  # the column with the index of each row's file
TEST_SPLITS = ("test", "validation", "valid")
TEST_SHARE = 0.1
TEXT_FORMATS = ("csv", "json", "text")


class LocalFiles(NamedTuple):
    """The format of a data set, such as "json", the files of each split in the order of their rows, and a table's separator."""

    format: str
    splits: dict[str, list[str]]
    separator: str = ","


class Parts(NamedTuple):
    """The training rows, the test rows, and a phrase that says where the test rows come from."""

    train: Any
    test: Any
    origin: str


def load_splits(
    path: str, name: str | None, data_files: Any, option: str = "task.path", streaming: bool = False, **options: Any
) -> Any:
    """Load a Hugging Face data set as a mapping from split names to samples. `option` names the path's option in errors."""
    datasets = libraries.imported("datasets", EXTRA)
    folder = Path(path).expanduser()
    if _is_saved(folder):
        loaded = datasets.load_from_disk(str(folder))
        return loaded if isinstance(loaded, dict) else {"train": loaded}
    try:
        return datasets.load_dataset(
            str(folder) if folder.is_dir() else path,
            name,
            data_files=_escape(data_files),
            streaming=streaming,
            **options,
        )
    except StopIteration:  # the reader of JSON has found no first row
        raise ValueError(f"{data_files or path} has no rows. It may be truncated. Copy or write it again.") from None
    except (OSError, RuntimeError, datasets.exceptions.DatasetsError) as error:
        prefix = "task." if option.startswith("task.") else ""
        if isinstance(error.__cause__, UnicodeError):
            raise undecodable(data_files or path, error.__cause__, prefix) from None
        raise ValueError(
            f"{option}={path} cannot be loaded ({error.__cause__ or error}). Expected a name on the Hugging Face Hub, a "
            f"folder, or a format with {prefix}data_files. Without a network, use a folder written by save_to_disk."
        ) from error


def _is_saved(folder: Path) -> bool:
    return any((folder / file).is_file() for file in ("dataset_dict.json", "state.json"))


def _escape(data_files: Any) -> Any:
    """Escape the path of an existing file, so that brackets in it are not read as a glob pattern."""
    if isinstance(data_files, str) and Path(data_files).is_file():
        return glob.escape(data_files)
    return data_files


def find_files(path: str, name: str | None, data_files: Any) -> LocalFiles:
    """Return the format and files of a local data set. The result is empty if it is remote, invalid or from `save_to_disk`."""
    datasets = libraries.imported("datasets", EXTRA)
    folder = Path(path).expanduser()
    if _is_saved(folder) or not (folder.is_dir() or (data_files and "/" not in path)):
        return LocalFiles("", {})
    try:
        builder = datasets.load_dataset_builder(
            str(folder) if folder.is_dir() else path, name, data_files=_escape(data_files)
        )
    except OSError, RuntimeError, ValueError, datasets.exceptions.DatasetsError:
        return LocalFiles("", {})
    files = {str(split): list(names) for split, names in builder.config.data_files.items()}
    if not all(Path(file).is_file() for names in files.values() for file in names):
        return LocalFiles("", {})
    return LocalFiles(builder.name, files, getattr(builder.config, "sep", ","))


def choose_codec(local: LocalFiles, encoding: str | None) -> dict[str, Any]:
    """Return the options with which `datasets` decodes text files. By itself, it looks for no byte-order mark."""
    first = next((Path(file) for files in local.splits.values() for file in files), None)
    if encoding is None and first is not None and local.format in TEXT_FORMATS:
        found = find_encoding(first)
        encoding = None if found.startswith("utf-8") else found
    return {"encoding": encoding} if encoding else {}


def add_file_column(split: Any, files: list[str], sizes: list[int]) -> Any:
    """Add the column `file` with the index of each row's file. Files are in natural order: client2 comes before client10."""
    if sum(sizes) != len(split):
        raise ValueError(
            "Cannot determine which file each row comes from in this format. Add a column that names the client."
        )
    numbers = {file: number for number, file in enumerate(sorted(files, key=natural))}
    return split.add_column(FILE, np.repeat([numbers[file] for file in files], sizes))


def select_split(splits: Any, name: str) -> Any:
    """Select a split by its name, which may include a slice, as in train[:10%]."""
    datasets = libraries.imported("datasets", EXTRA)
    pieces = datasets.ReadInstruction.from_spec(name).to_absolute({key: len(part) for key, part in splits.items()})
    return datasets.concatenate_datasets(
        [splits[p.splitname].select(range(p.from_, p.to)) for p in pieces]
    ).with_format(None)


def choose_test(splits: Any, train: str, test: str | float | None, target: str | None, order: str, seed: int) -> Parts:
    """Return the training and test rows. The test rows are a separate split, or a held-out fraction of the split `train`.

    Args:
        test: a split's name or a fraction. None selects the first of `TEST_SPLITS` that has labels, or else a tenth.
        target: the column of labels, if there is one.
        order: which rows are held out: "random", "spread" (see `spread_rows`) or "last".
    """
    training = select_split(splits, train)
    hint = ""
    if test is None:
        test = next((name for name in TEST_SPLITS if name in splits and _has_labels(splits[name], target)), None)
    if test is None:
        test = TEST_SHARE
        trained = [piece.partition("[")[0].strip() for piece in train.split("+")]
        if unused := [name for name in splits if name not in trained and _has_labels(splits[name], target)]:
            hint = f" (task.test can name the split {' or '.join(unused[:4])})"
    if isinstance(test, str):
        return Parts(training, select_split(splits, test), f"the split {test}")
    size = len(training)
    if not 0 < test < 1 or not 0 < (count := round(test * size)) < size:
        raise ValueError(
            f"task.test={test} of {size} samples leaves the training or test set empty. Use a fraction such as 0.1."
        )
    if order == "random":
        rows = np.random.default_rng(seed).permutation(size)
        return Parts(training.select(rows[:-count]), training.select(rows[-count:]), f"random rows of {train}{hint}")
    if order == "spread":
        test_rows = spread_rows(size, count, seed)
        origin = f"random rows from all parts of {train}"
    else:
        test_rows = np.arange(size - count, size)
        origin = f"the last rows of {train}"
    return Parts(training.select(np.delete(np.arange(size), test_rows)), training.select(test_rows), origin + hint)


def _has_labels(split: Any, target: str | None) -> bool:
    """Return whether a split has labels, or needs none. Test splits such as GLUE's set all labels to −1, or lack the column."""
    if not target:
        return True
    return target in split.features and bool(set(split.unique(target)) - {-1, None})


def drop_unlabelled(parts: Parts, target: str, marker: Any) -> tuple[Parts, str]:
    """Drop the rows without a label, and return the remaining rows and a phrase that says how many were dropped.

    Args:
        marker: the value that marks a missing label, or None. "auto" is −1 if the other labels are 0, 1, 2, … as in SNLI, and
            each is at least twice as frequent. An empty cell and a negative `ClassLabel` never count as a label.
    """
    import pandas

    columns: list[Any] = [
        part.select_columns(target).with_format("pandas")[:][target] for part in (parts.train, parts.test)
    ]
    is_class_label = hasattr(parts.train.features[target], "names")
    if marker == "auto":
        marker = -1 if not is_class_label and _minus_one_means_unlabelled(pandas.concat(columns)) else None
    labelled = []
    for name, part, column in zip(("training", "test"), (parts.train, parts.test), columns):
        is_missing = column.isna() | column.isin([marker, str(marker)] if marker is not None else [])
        if is_class_label:
            is_missing |= column < 0
        if is_missing.all():
            raise ValueError(
                f"some samples have no {target}, including all {name} rows. Choose other splits with task.train and "
                "task.test."
            )
        labelled.append(part.select(np.flatnonzero(~is_missing)) if is_missing.any() else part)
    count = len(parts.train) + len(parts.test) - sum(map(len, labelled))
    phrase = f"{count} rows dropped without a {target}"
    if count and marker is not None:
        phrase += f" ({marker} is treated as a missing label, unless task.unlabelled=null)"
    return Parts(labelled[0], labelled[1], parts.origin), phrase


def _minus_one_means_unlabelled(labels: Any) -> bool:
    if labels.dtype.kind not in "if":
        return False
    counts = labels.value_counts().sort_index()
    if not 4 <= len(counts) <= FEW or counts.index.tolist() != list(range(-1, len(counts) - 1)):
        return False
    return bool(2 * counts.iloc[0] <= counts.iloc[1:].min())


def get_values(data: Any, column: str) -> np.ndarray:
    """Return a column as an array."""
    return data.select_columns(column).with_format("arrow")[:][column].to_numpy()


def spread_rows(size: int, count: int, seed: int) -> np.ndarray:
    """Divide `size` rows into `count` equal intervals, and draw one row index from each.

    If the rows are sorted by client, every client contributes to the test set in proportion to its size. The choice does not
    depend on the partition, so runs with different partitions have the same test set.

    >>> (spread_rows(40, 4, seed=0) // 10).tolist()
    [0, 1, 2, 3]
    """
    bounds = np.arange(count + 1) * size // count
    return np.random.default_rng(seed).integers(bounds[:-1], bounds[1:])
