"""Writes the files of task=tokens from text or from a data set of Hugging Face, which are read as a stream."""

import csv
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

from experiments.data.files.text_files import (
    FORMATS,
    choose_held_out,
    describe_matches,
    find_format,
    hold_out_matches,
    list_names,
    read_head,
    read_pieces,
    sort_into_splits,
)
from experiments.data.files.token_files import DTYPES, MANIFEST, VERSION, list_files
from experiments.data.models import libraries
from experiments.data.tabular.hf_splits import EXTRA, choose_codec, find_files, load_splits
from experiments.data.tasks.text import text_files
from experiments.data.text.separators import find_separators
from graphs.delimited.decoding import undecodable

PIECE = 1 << 16  # characters of a text file that are read at a time
BATCH = 1 << 19  # characters that are tokenised together
VAL_TOKENS = 10**7  # the default limit on validation tokens
_LAST_GAP = re.compile(r".*\w(?= \w)|.*\S(?=\s)", re.DOTALL)


class Piece(NamedTuple):
    """A chunk of a document's text, and whether it ends the document."""

    text: str
    ends: bool = True


class Documents(NamedTuple):
    """The training and validation texts. Without `val`, the end of `train` is held out. `note` names the held-out files."""

    train: Iterable[Piece]
    val: Iterable[Piece] | None = None
    note: str = ""


def read_text(path: str, encoding: str | None = None) -> Documents:
    """Stream a text file or a folder of them, one document per file. Files named val or test are held out.

    See `sort_into_splits` for the rules on names.
    """
    files = text_files(path)
    formats = {file: find_format(file) for file in files}
    tables = [file for file, kind in formats.items() if kind not in (None, "text")]
    definite_tables = (file for file in tables if file.suffix.lower() in FORMATS and formats[file] != "csv")
    table = tables[0] if tables == files else next(definite_tables, None)
    if table:
        raise ValueError(
            f"{table} is a structured data set, and text= would tokenise its syntax too. Use dataset={path} instead."
        )
    if tables:
        warnings.warn(f"These tables are tokenised as text, with their syntax: {list_names(tables)}.", stacklevel=2)
    splits = sort_into_splits(files, Path(path).expanduser())
    held_out, note = choose_held_out(splits)
    train = (piece for file in splits["train"] for piece in _read_document(file, encoding))
    val = (piece for file in held_out for piece in _read_document(file, encoding))
    return Documents(train, val if held_out else None, note)


def _read_document(path: Path, encoding: str | None) -> Iterator[Piece]:
    """Yield the text of a file in chunks, cut between words where possible so that chunking does not change the tokens."""
    pieces = read_pieces(path, PIECE, encoding)
    text = next(pieces, "")
    for more in pieces:
        gap = _LAST_GAP.match(text)
        cut = gap.end() if gap else len(text)
        yield Piece(text[:cut], ends=False)
        text = text[cut:] + more
    yield Piece(text)


def read_dataset(
    path: str, name: str | None = None, data_files: str | None = None, column: str = "text", encoding: str | None = None
) -> Documents:
    """Stream a text column of a data set on the Hub, in a folder or in a file, one document per row."""
    if (file := Path(path).expanduser()).is_file():
        if (kind := find_format(file)) is None:
            raise ValueError(f"dataset={path} has no known format. Its name must end in one of {', '.join(FORMATS)}.")
        path = kind
        data_files = str(file)
    by_split = hold_out_matches(data_files) if data_files and path in FORMATS.values() else None
    files = by_split or data_files
    options = choose_codec(find_files(path, name, files), encoding)
    if path == "csv" and data_files and Path(data_files).is_file():
        options |= _csv_options(Path(data_files), column, encoding)
    splits = load_splits(path, name, files, option="dataset", streaming=True, **options)
    if "train" not in splits:
        raise ValueError(
            f"dataset={path} has no train split, only {', '.join(splits)}. Select the training files with data_files=…."
        )
    held_out = next((split for split in ("validation", "valid", "val", "test") if split in splits), None)
    train = _read_column(splits["train"], column)
    val = _read_column(splits[held_out], column) if held_out else None
    return Documents(train, val, describe_matches(by_split) if by_split else "")


def _csv_options(file: Path, column: str, encoding: str | None) -> dict[str, Any]:
    """Return CSV reader options that keep "NA" as text, and use the separator under which the header contains `column`."""
    header = read_head(file, 1, encoding)
    fitting = (mark for mark in ",\t;|" if column in next(csv.reader(header, delimiter=mark), ()))
    return {"sep": next(fitting, "\t" if ".tsv" in file.suffixes else ","), "keep_default_na": False}


def _read_column(split: Any, column: str) -> Iterator[Piece]:
    rows = iter(split.with_format(None))
    for number in itertools.count():
        try:
            row = next(rows)
        except StopIteration:
            return
        except UnicodeError as error:
            raise undecodable(f"The data set from row {number} on", error) from None
        except Exception as error:  # each format and network failure raises a different type
            raise ValueError(
                f"The data set cannot be read from row {number} on ({type(error).__name__}: {error}). Repair its files, or "
                "download them again."
            ) from error
        if column not in row:
            raise ValueError(f"column={column} is not a column of this data set. Choose from {', '.join(row)}.")
        if not isinstance(text := row[column], str | None):
            raise ValueError(f"column={column} must hold text, but has {type(text).__name__} in row {number}.")
        yield Piece(text or "")


def load_tokenizer(name: str) -> Any:
    """Load the tokenizer of a model on the Hub, or from a folder that `save_pretrained` has written."""
    library = libraries.imported("transformers", EXTRA)
    try:
        tokenizer = library.AutoTokenizer.from_pretrained(os.path.expanduser(name), trust_remote_code=False)
    except Exception as error:  # each kind of tokenizer and network failure raises a different type
        reason = str(error).partition("\n")[0]
        raise ValueError(
            f"tokenizer={name} cannot be loaded ({reason}). Expected a model on the Hugging Face Hub, "
            "such as openai-community/gpt2, or a folder written by save_pretrained."
        ) from error
    if len(tokenizer) <= len(tokenizer.all_special_ids):
        raise ValueError(f"tokenizer={name} has no vocabulary. Use a model or a folder that includes tokenizer files.")
    return tokenizer


def refuse_occupied(out: str) -> None:
    """Raise ValueError if `out` is a file or already holds token files, which are never overwritten."""
    folder = Path(out).expanduser()
    taken = [folder] if folder.is_file() else [*itertools.chain(*list_files(folder).values()), *folder.glob(MANIFEST)]
    if taken:
        raise ValueError(f"out={out}: {taken[0]} exists. Nothing is overwritten. Delete it, or choose another folder.")


def write_tokens(
    documents: Documents,
    tokenizer: Any,
    out: str,
    train_tokens: int | None = None,
    val_tokens: int | None = None,
    begin_token: bool = False,
) -> dict[str, Any]:
    """Tokenise documents into `train.bin` and `val.bin` in nanoGPT's format, and write and return their manifest.

    The tokenizer's end token follows each document. The files get their names only when all are complete.

    Args:
        train_tokens: the maximum number of training tokens; by default all.
        val_tokens: the maximum number of validation tokens. The default is 10 million, and no more than a tenth if they are
            taken from the training text.
        begin_token: prefix each document with the tokenizer's begin tokens, see `find_separators`.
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
    dtype = np.dtype(DTYPES[name])
    train = folder / "train.bin"
    val = folder / "val.bin"
    encode = partial(_encode, tokenizer, dtype, *find_separators(tokenizer, begin_token))
    if documents.val is not None:
        val_count = _write(encode(documents.val), val, val_tokens or VAL_TOKENS)
        train_count = _write(encode(documents.train), train, train_tokens)
    else:
        val_limit = val_tokens or VAL_TOKENS
        if train_tokens and not val_tokens:
            val_limit = min(val_limit, train_tokens // 9)  # a tenth of both splits together
        total = _write(encode(documents.train), train, train_tokens and train_tokens + val_limit)
        val_count = min(val_limit, total if val_tokens else total // 10)
        train_count = total - val_count
        with train.open("r+b") as source, val.open("wb") as target:
            source.seek(train_count * dtype.itemsize)
            shutil.copyfileobj(source, target)
            train_count = min(train_count, train_tokens or train_count)
            source.truncate(train_count * dtype.itemsize)
    if min(train_count, val_count) < 2:
        raise ValueError(
            f"The text gives {train_count} tokens to train on and {val_count} to test, but each split needs at least 2. Use "
            "more text, or change train_tokens and val_tokens."
        )
    origin = tokenizer.name_or_path  # for an export, which may be started in another folder
    origin = os.path.abspath(origin) if os.path.isdir(origin) else origin
    manifest = {"version": VERSION, "tokenizer": origin, "vocabulary": vocabulary, "dtype": name}
    manifest |= {"files": {train.name: train_count, val.name: val_count}}
    (folder / MANIFEST).write_text(json.dumps(manifest, indent=2) + "\n", encoding="utf-8")
    return manifest


def _encode(
    tokenizer: Any, dtype: np.dtype, begin: list[int], end: list[int], pieces: Iterable[Piece]
) -> Iterator[np.ndarray]:
    """Tokenise the pieces and yield one array per batch, with `begin` and `end` around each document. Skip empty documents."""
    begins = True
    for batch in _batches(piece for piece in pieces if piece.text):
        texts = [piece.text for piece in batch]
        encoded = tokenizer(texts, add_special_tokens=False, return_attention_mask=False, verbose=False)["input_ids"]
        tokens: list[int] = []
        for ids, piece in zip(encoded, batch):
            if begins:
                tokens += begin
            tokens += ids
            if piece.ends:
                tokens += end
            begins = piece.ends
        yield np.array(tokens, dtype)


def _batches(pieces: Iterable[Piece]) -> Iterator[list[Piece]]:
    batch = []
    characters = 0
    for piece in pieces:
        batch.append(piece)
        characters += len(piece.text)
        if characters >= BATCH or len(batch) >= 4096:
            yield batch
            batch = []
            characters = 0
    if batch:
        yield batch


def _write(blocks: Iterable[np.ndarray], path: Path, limit: int | None) -> int:
    """Write token blocks to a file, stop reading them at `limit` tokens, and return the number of tokens written."""
    count = 0
    with (
        path.open("wb") as file,
        tqdm(desc=path.name, total=limit, unit=" tokens", unit_scale=True, disable=None) as bar,
    ):
        for block in blocks:
            tokens = block if limit is None else block[: limit - count]
            file.write(tokens.tobytes())
            bar.update(len(tokens))
            count += len(tokens)
            if count == limit:
                break
    return count
