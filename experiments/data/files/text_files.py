"""Reads the plain or compressed text files of a corpus in chunks, and assigns them to splits by their names."""

import glob
import json
import lzma
import os
import re
import zlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from graphs.delimited import fold
from graphs.delimited.decoding import OPENERS, choose_encoding, undecodable

FORMATS = {".jsonl": "json", ".ndjson": "json", ".json": "json", ".parquet": "parquet", ".arrow": "arrow"}
FORMATS |= {".csv": "csv", ".tsv": "csv", ".txt": "text"}
_SPLITS = {"train": "train|training", "val": "val|valid|validation|dev|eval", "test": "test|testing"}
_SPLIT = re.compile("|".join(f"(?<![a-z])(?P<{split}>{words})(?![a-z])" for split, words in _SPLITS.items()), re.I)
_ENDING = re.compile(r"([\d_ -]+(data|dataset|set|split|texts?|corpus))?[\d_ -]*$", re.I)


def find_encoding(path: Path, encoding: str | None = None) -> str:
    """Return the codec of a plain or compressed file, see `choose_encoding`."""
    with OPENERS.get(path.suffix.lower(), open)(path, "rb") as file:
        return choose_encoding(file.read(4), encoding)


def read_pieces(path: Path, size: int, encoding: str | None = None, prefix: str = "") -> Iterator[str]:
    """Yield the text of a file in chunks of `size` characters. `prefix` is prepended to option names in errors."""
    opener = OPENERS.get(path.suffix.lower(), open)
    try:
        with opener(path, "rt", encoding=find_encoding(path, encoding)) as file:
            while text := file.read(size):
                if "\0" in text and not encoding:
                    raise undecodable(path, "it has the byte 0", prefix)
                yield text
    except (UnicodeError, LookupError) as error:
        raise undecodable(path, error, prefix) from None
    except (EOFError, OSError, zlib.error, lzma.LZMAError) as error:
        if opener is open:
            raise
        raise ValueError(f"{path} cannot be unpacked ({error}). It may be truncated. Copy it again.") from None


def read_head(path: Path, count: int = 3, encoding: str | None = None) -> list[str]:
    """Return the first `count` non-empty lines of a file, or [] if it is not text. The last line may be truncated."""
    with suppress(ValueError):
        return [line for line in next(read_pieces(path, 1 << 20, encoding), "").split("\n") if line.strip()][:count]
    return []


def find_format(file: Path) -> str | None:
    """Infer a file's `datasets` format from its suffix, or return None. JSON Lines is also recognised by its content."""
    kind = next((FORMATS[suffix] for suffix in map(str.lower, file.suffixes[:-3:-1]) if suffix in FORMATS), None)
    if kind in (None, "text") and len(lines := read_head(file)[:2]) == 2:
        with suppress(ValueError, RecursionError):
            if all(line.lstrip().startswith("{") and json.loads(line) for line in lines):
                return "json"
    return kind


def sort_into_splits(files: Sequence[Path], root: Path) -> dict[str, list[Path]]:
    """Assign files to the splits "train", "val" and "test", by the last such word in their paths below `root`.

    A book may have "test" in its title. So unless another file has "train" in its name, the word must be the whole name of a
    file or of its top folder, apart from an ending such as _2 or _data, or be all that tells the name from another, as in
    news_test.txt beside news.txt. Any other such name raises ValueError, unless the file is the only one.
    """
    if len(files) == 1:
        return {"train": list(files), "val": [], "test": []}
    names = {file: file.relative_to(root).as_posix() for file in files}
    splits_in_name = {file: [match.lastgroup for match in _SPLIT.finditer(name)][-1:] for file, name in names.items()}
    has_train = ["train"] in splits_in_name.values()
    unmarked = {fold(names[file]) for file, matches in splits_in_name.items() if not matches}
    splits: dict[str, list[Path]] = {split: [] for split in _SPLITS}
    ambiguous = []
    for file, matches in splits_in_name.items():
        split = str(matches[0]) if matches else "train"
        top_name = _ENDING.sub("", re.split(r"[./]", names[file])[0])
        has_twin = fold(_SPLIT.sub("", names[file])) in unmarked
        if split != "train" and not (has_train or has_twin or _SPLIT.fullmatch(top_name)):
            ambiguous.append(file)
        splits[split].append(file)
    if ambiguous or not splits["train"]:
        raise ValueError(
            f"Cannot tell whether to train on files whose names suggest held-out data: {list_names(ambiguous or files)}. "
            "To hold them out, put the word train into the name of a training file. To train on them, take val, dev, eval or "
            "test out of their names."
        )
    return splits


def choose_held_out(splits: Mapping[str, list[Path]]) -> tuple[list[Path], str]:
    """Return the files named val, or else those named test, and a phrase that names all files that are not trained on."""
    held_out = splits["val"] or splits["test"]
    note = f"held out: {list_names(held_out)}" if held_out else ""
    if splits["val"] and splits["test"]:
        note += f"; not used: {list_names(splits['test'])}"
    return held_out, note


def describe_matches(by_split: Mapping[str, list[str]]) -> str:
    """Name the files that `hold_out_matches` keeps from the training."""
    files = [Path(file) for split, part in by_split.items() if split != "train" for file in part]
    return f"not trained on, because of their names: {list_names(files)}"


def hold_out_matches(data_files: str | Sequence[str]) -> dict[str, list[str]] | None:
    """Return `data_files` by the splits of `datasets`, or None if these local paths or patterns match only training files."""
    patterns = [data_files] if isinstance(data_files, str) else data_files
    matches = [[text] if os.path.isfile(text) else sorted(glob.glob(text, recursive=True)) for text in patterns]
    files = [Path(name).absolute() for names in matches for name in names if os.path.isfile(name)]
    if len(set(files)) < 2:
        return None
    splits = sort_into_splits(files, Path(os.path.commonpath(files)))
    if splits["train"] == files:
        return None
    if unmatched := [text for text, names in zip(patterns, matches) if not names]:
        raise ValueError(f"data_files has {unmatched[0]}, which matches no local file.")
    names = {"train": "train", "val": "validation", "test": "test"}
    return {names[split]: [glob.escape(str(file)) for file in part] for split, part in splits.items() if part}


def list_names(files: Sequence[Path]) -> str:
    """Format the first four file paths for a message, with a count of the rest."""
    return ", ".join(map(str, files[:4])) + (f" and {len(files) - 4} more" if len(files) > 4 else "")
