"""Writes the files of task=tokens from text or from a data set of Hugging Face, which are read as a stream."""

import csv
import glob
import itertools
import json
import os
import re
import shutil
import tempfile
import warnings
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from tqdm import tqdm

from experiments.data import libraries
from experiments.data.hf_splits import EXTRA, load_splits
from experiments.data.separators import find_separators
from experiments.data.tasks.text import text_files
from experiments.data.text_files import FORMATS, find_format, list_names, read_head, read_pieces, sort_into_splits
from experiments.data.token_files import DTYPES, MANIFEST, VERSION, list_files

PIECE = 1 << 16  # characters of a text file that are read at a time
BATCH = 1 << 19  # characters that are tokenised together
VAL_TOKENS = 10**7  # by default, at most
_LAST_GAP = re.compile(r".*\w(?= \w)|.*\S(?=\s)", re.DOTALL)


class Piece(NamedTuple):
    """A part of a document, and whether it is the last."""

    text: str
    ends: bool = True


class Documents(NamedTuple):
    """The texts of both splits. Without `val`, the end of `train` is held out. `note` says which files are."""

    train: Iterable[Piece]
    val: Iterable[Piece] | None = None
    note: str = ""


def read_text(path: str) -> Documents:
    """A text file, or those in a folder; each is one document. Files named val or test are held out, see `sort_into_splits`."""
    files = text_files(path)
    formats = {file: find_format(file) for file in files}
    tables = [file for file, kind in formats.items() if kind not in (None, "text")]
    certain = (file for file in tables if file.suffix.lower() in FORMATS and formats[file] != "csv")
    if table := tables[0] if tables == files else next(certain, None):
        raise ValueError(f"{table} is a data set. text= would tokenise its syntax, too. Give dataset={path} instead.")
    if tables:
        warnings.warn(f"These tables are tokenised as text, with their syntax: {list_names(tables)}.", stacklevel=2)
    root = Path(path).expanduser()
    splits = sort_into_splits(files, root) if root.is_dir() else {"train": files, "val": [], "test": []}
    held = splits["val"] or splits["test"]
    note = f"held out: {list_names(held)}" if held else ""
    if splits["val"] and splits["test"]:
        note += f"; not used: {list_names(splits['test'])}"
    train, val = (itertools.chain.from_iterable(map(_pieces, part)) for part in (splits["train"], held))
    return Documents(train, val if held else None, note)


def _pieces(path: Path) -> Iterator[Piece]:
    """The text of a file, cut between words where possible, so that the cuts change no tokens."""
    pieces = read_pieces(path, PIECE)
    text = next(pieces, "")
    for more in pieces:
        cut = gap.end() if (gap := _LAST_GAP.match(text)) else len(text)
        yield Piece(_without_nul(text[:cut], path), ends=False)
        text = text[cut:] + more
    yield Piece(_without_nul(text, path))


def _without_nul(text: str, path: Path) -> str:
    if "\0" in text:
        raise ValueError(f"{path} is no text in UTF-8 (it has the byte 0). Convert it, or take it away.")
    return text


def read_dataset(path: str, name: str | None = None, data_files: str | None = None, column: str = "text") -> Documents:
    """The column of a data set on the Hub, in a folder or in a file; each row is one document."""
    if (file := Path(path).expanduser()).is_file():
        if (kind := find_format(file)) is None:
            raise ValueError(f"dataset={path} has no known format. Its name must end in one of {', '.join(FORMATS)}.")
        path, data_files = kind, str(file)
    elif data_files is not None and path in FORMATS.values() and not Path(data_files).is_file():
        _warn_of_test_files(data_files)
    options = (
        _csv_options(Path(data_files), column) if path == "csv" and data_files and Path(data_files).is_file() else {}
    )
    splits = load_splits(path, name, data_files, option="dataset", streaming=True, **options)
    if "train" not in splits:
        raise ValueError(
            f"dataset={path} has the splits {', '.join(splits)}, and no train. Choose files by data_files=…."
        )
    held = next((split for split in ("validation", "valid", "val", "test") if split in splits), None)
    return Documents(_rows(splits["train"], column), _rows(splits[held], column) if held else None)


def _warn_of_test_files(pattern: str) -> None:
    files = [Path(name).absolute() for name in sorted(glob.glob(pattern, recursive=True))]
    if len(files) > 1:
        splits = sort_into_splits(files, Path(os.path.commonpath(files)))
        if held := splits["val"] + splits["test"]:
            warnings.warn(
                f"data_files={pattern} makes training text of {list_names(held)}, too. Give dataset=FOLDER to hold these out.",
                stacklevel=3,
            )


def _csv_options(file: Path, column: str) -> dict[str, Any]:
    """The separator with which the header has this column. A cell "NA" is text."""
    header = read_head(file)[:1]
    fitting = (mark for mark in ",\t;|" if column in next(csv.reader(header, delimiter=mark), ()))
    return {"sep": next(fitting, "\t" if ".tsv" in file.suffixes else ","), "keep_default_na": False}


def _rows(split: Any, column: str) -> Iterator[Piece]:
    rows = iter(split.with_format(None))
    for number in itertools.count():
        try:
            row = next(rows)
        except StopIteration:
            return
        except Exception as error:  # each format and each failure of the network has its own
            raise ValueError(
                f"The data set cannot be read from row {number} on ({type(error).__name__}: {error}). Mend or download its "
                "files again."
            ) from error
        if column not in row:
            raise ValueError(f"column={column} is no column of this data set. Choose from {', '.join(row)}.")
        if not isinstance(text := row[column], str | None):
            raise ValueError(f"column={column} has {type(text).__name__} in row {number}. Choose a column of texts.")
        yield Piece(text or "")


def load_tokenizer(name: str) -> Any:
    """The tokenizer of a model on the Hub, or of a folder that `save_pretrained` has written."""
    library = libraries.imported("transformers", EXTRA)
    try:
        tokenizer = library.AutoTokenizer.from_pretrained(os.path.expanduser(name), trust_remote_code=False)
    except Exception as error:  # each kind of tokenizer and each failure of the network has its own
        raise ValueError(
            f"tokenizer={name} cannot be loaded ({str(error).partition(chr(10))[0]}). It is a model on the Hugging Face Hub, "
            "such as openai-community/gpt2, or a folder that save_pretrained has written."
        ) from error
    if len(tokenizer) <= len(tokenizer.all_special_ids):
        raise ValueError(f"tokenizer={name} has no vocabulary. Give a model or a folder that has a tokenizer's files.")
    return tokenizer


def refuse_occupied(out: str) -> None:
    """Refuse a folder that has token files, which are never overwritten."""
    folder = Path(out).expanduser()
    taken = [folder] if folder.is_file() else [*itertools.chain(*list_files(folder).values()), *folder.glob(MANIFEST)]
    if taken:
        raise ValueError(f"out={out}: {taken[0]} exists. Nothing is overwritten. Delete it, or give another folder.")


def write_tokens(
    documents: Documents,
    tokenizer: Any,
    out: str,
    train_tokens: int | None = None,
    val_tokens: int | None = None,
    begin_token: bool = False,
) -> dict[str, Any]:
    """Write `train.bin` and `val.bin`, as nanoGPT reads them, and their manifest, which is returned.

    The tokenizer's end token follows each document. The files get their names only when all are complete.

    Args:
        train_tokens: at most so many; by default all.
        val_tokens: at most so many; by default 10 million, and no more than a tenth if they are taken from the training text.
        begin_token: each document begins as the tokenizer begins a text, see `find_separators`.
    """
    refuse_occupied(out)
    folder = Path(out).expanduser()
    is_new = not folder.exists()
    folder.mkdir(parents=True, exist_ok=True)
    try:
        with tempfile.TemporaryDirectory(prefix=".unfinished-", dir=folder) as unfinished:
            manifest = _write_files(documents, tokenizer, Path(unfinished), train_tokens, val_tokens, begin_token)
            refuse_occupied(out)  # another command may have finished meanwhile
            for name in (MANIFEST, "val.bin", "train.bin"):  # in this order, so that train.bin is never there alone
                with Path(unfinished, name).open("ab") as file:
                    os.fsync(file.fileno())
                Path(unfinished, name).replace(folder / name)
    except BaseException:
        if is_new:
            with suppress(OSError):
                folder.rmdir()
        raise
    return manifest


def _write_files(
    documents: Documents,
    tokenizer: Any,
    folder: Path,
    train_tokens: int | None,
    val_tokens: int | None,
    begin_token: bool,
) -> dict[str, Any]:
    vocabulary = max(tokenizer.get_vocab().values()) + 1
    name = "uint16" if vocabulary <= 2**16 else "uint32"
    dtype, train, val = np.dtype(DTYPES[name]), folder / "train.bin", folder / "val.bin"
    encode = partial(_encode, tokenizer, dtype, *find_separators(tokenizer, begin_token))
    if documents.val is not None:
        held = _write(encode(documents.val), val, val_tokens or VAL_TOKENS)
        kept = _write(encode(documents.train), train, train_tokens)
    else:
        most = val_tokens or min(VAL_TOKENS, train_tokens // 9 if train_tokens else VAL_TOKENS)
        total = _write(encode(documents.train), train, train_tokens and train_tokens + most)
        held = min(most, total if val_tokens else total // 10)
        kept = total - held
        with train.open("r+b") as source, val.open("wb") as target:
            source.seek(kept * dtype.itemsize)
            shutil.copyfileobj(source, target)
            kept = min(kept, train_tokens or kept)
            source.truncate(kept * dtype.itemsize)
    if min(kept, held) < 2:
        raise ValueError(
            f"The text gives {kept} tokens to train on and {held} to test. Each split needs two at least. Give more text, or "
            "other train_tokens and val_tokens."
        )
    origin = tokenizer.name_or_path  # for an export, which may be started in another folder
    origin = os.path.abspath(origin) if os.path.isdir(origin) else origin
    manifest = {"version": VERSION, "tokenizer": origin, "vocabulary": vocabulary, "dtype": name}
    manifest |= {"files": {train.name: kept, val.name: held}}
    (folder / MANIFEST).write_text(json.dumps(manifest, indent=2) + "\n", encoding="utf-8")
    return manifest


def _encode(
    tokenizer: Any, dtype: np.dtype, begin: list[int], end: list[int], pieces: Iterable[Piece]
) -> Iterator[np.ndarray]:
    """The tokens of all pieces, a batch at a time. Empty documents are left out."""
    begins = True
    for batch in _batches(piece for piece in pieces if piece.text):
        texts = [piece.text for piece in batch]
        encoded = tokenizer(texts, add_special_tokens=False, return_attention_mask=False, verbose=False)["input_ids"]
        tokens: list[int] = []
        for ids, piece in zip(encoded, batch):
            tokens += begin * begins + ids + end * piece.ends
            begins = piece.ends
        yield np.array(tokens, dtype)


def _batches(pieces: Iterable[Piece]) -> Iterator[list[Piece]]:
    batch, characters = [], 0
    for piece in pieces:
        batch.append(piece)
        characters += len(piece.text)
        if characters >= BATCH or len(batch) >= 4096:
            yield batch
            batch, characters = [], 0
    if batch:
        yield batch


def _write(blocks: Iterable[np.ndarray], path: Path, limit: int | None) -> int:
    """Write at most `limit` tokens, and read no further; returns their number."""
    count = 0
    with (
        path.open("wb") as file,
        tqdm(desc=path.name, total=limit, unit=" tokens", unit_scale=True, disable=None) as bar,
    ):
        for block in blocks:
            tokens = block if limit is None else block[: limit - count]
            file.write(tokens.tobytes())
            bar.update(len(tokens))
            if (count := count + len(tokens)) == limit:
                break
    return count
