"""Reads the text files of a corpus: plain or compressed, in pieces, and apart by the splits that their names give."""

import codecs
import json
import lzma
import re
import warnings
import zlib
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from graphs.delimited.decoding import OPENERS

FORMATS = {".jsonl": "json", ".ndjson": "json", ".json": "json", ".parquet": "parquet", ".arrow": "arrow"}
FORMATS |= {".csv": "csv", ".tsv": "csv", ".txt": "text"}
_SPLITS = {"train": "train|training", "val": "val|valid|validation|dev|eval", "test": "test|testing"}
_SPLIT = re.compile("|".join(f"(?<![a-z])(?P<{split}>{words})(?![a-z])" for split, words in _SPLITS.items()), re.I)


def read_pieces(path: Path, size: int) -> Iterator[str]:
    """The text of a file in UTF-8, or in UTF-16 with a byte-order mark, so many characters at a time."""
    opener = OPENERS.get(path.suffix.lower(), open)
    try:
        with opener(path, "rb") as raw:
            is_wide = raw.read(2) in (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
        with opener(path, "rt", encoding="utf-16" if is_wide else "utf-8-sig") as file:
            while text := file.read(size):
                yield text
    except UnicodeDecodeError as error:
        raise ValueError(
            f"{path} is no text in UTF-8 (it has the byte {error.object[error.start]:#x}). All files are read as such. "
            "Convert or unpack it, or take it away."
        ) from None
    except (EOFError, OSError, zlib.error, lzma.LZMAError) as error:
        if opener is open:
            raise
        raise ValueError(f"{path} cannot be unpacked ({error}). It may be truncated. Copy it again.") from None


def read_head(path: Path) -> list[str]:
    """The first lines of a text file that are not empty, of which the last may be cut; none if it is no text."""
    with suppress(ValueError):
        return [line for line in next(read_pieces(path, 1 << 20), "").split("\n") if line.strip()][:3]
    return []


def find_format(file: Path) -> str | None:
    """The format of a file for `datasets`, by its suffix, or "json" for JSON Lines under any other name."""
    kind = next((FORMATS[suffix] for suffix in map(str.lower, file.suffixes[:-3:-1]) if suffix in FORMATS), None)
    if kind in (None, "text") and len(lines := read_head(file)[:2]) == 2:
        with suppress(ValueError, RecursionError):
            if all(line.lstrip().startswith("{") and json.loads(line) for line in lines):
                return "json"
    return kind


def sort_into_splits(files: Sequence[Path], root: Path) -> dict[str, list[Path]]:
    """{"train", "val" and "test": files}, by the last of these words in their paths below `root`.

    A book may have "test" in its title. So unless another file has "train" in its name, the word must be the whole name of a
    file or of its top folder, but for numbers. Otherwise the file is trained on, with a warning.
    """
    names = {file: file.relative_to(root).as_posix() for file in files}
    found = {file: [match.lastgroup for match in _SPLIT.finditer(name)][-1:] for file, name in names.items()}
    has_train = ["train"] in found.values()
    splits: dict[str, list[Path]] = {split: [] for split in _SPLITS}
    doubtful = []
    for file, words in found.items():
        split = str(words[0]) if words else "train"
        if split != "train" and not (
            has_train or _SPLIT.fullmatch(re.split(r"[./]", names[file])[0].rstrip("0123456789_- "))
        ):
            split = "train"
            doubtful.append(file)
        splits[split].append(file)
    if not splits["train"]:
        splits, doubtful = {"train": list(files), "val": [], "test": []}, list(files)
    if doubtful and len(files) > 1:
        warnings.warn(
            f"The training text includes {list_names(doubtful)}, in spite of the name. To hold such files out, put the word "
            "train into the names of the others.",
            stacklevel=2,
        )
    return splits


def list_names(files: Sequence[Path]) -> str:
    """The first few of these files, for a message."""
    return ", ".join(map(str, files[:4])) + (f" and {len(files) - 4} more" if len(files) > 4 else "")
