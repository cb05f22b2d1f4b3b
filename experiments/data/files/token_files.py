"""Finds and reads files of tokens: `.npy`, `.bin` with the header of llm.c, and `.bin` without one, as nanoGPT writes them.

Files of masks, labels or offsets are left out with a warning.
"""

import json
import math
import pickletools
import re
import struct
import warnings
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from experiments.data.files.paths import existing
from experiments.data.files.text_files import list_names
from experiments.data.files.token_width import judge_dtype

MANIFEST = "tokens.json"  # beside the files that `gossip-sgd data` has written
VERSION = 1  # the format version of the manifest
DTYPES = {"uint8": "u1", "uint16": "<u2", "uint32": "<u4", "int64": "<i8"}  # for files without a header
HEADERS = {(20240520, 1): "<u2", (20240801, 7): "<u4"}  # llm.c's magic number and version, the first of 256 int32
HEADER_BYTES = 1024
PROBED = 1 << 25  # the number of tokens that are checked before a run, over all files
_SPLIT = re.compile(r"(?<![a-z])(?:(?P<train>train(?:ing)?)|(?P<val>val(?:id|idation)?)|(?P<test>test))(?![a-z])", re.I)
_SHARD = re.compile(r"(?:[\W_]+(?:shard|part)?[\W_]*|^)\d+(?:[\W_]of[\W_]\d+)?$")
# Words in the names of files that are kept beside tokens, but hold something else.
_AUXILIARY = re.compile(
    r"(?<![a-z])(?:mask|label|target|offset|length|len|idx|index|indice|boundarie"
    r"|(?:doc|document|type|position|segment)_?id)s?(?![a-z])",
    re.I,
)


@dataclass(frozen=True)
class TokenFile:
    """A file with `count` tokens, starting at byte `offset`. `source` is the name that all shards of one data source share."""

    path: Path
    source: str
    dtype: np.dtype
    offset: int
    count: int

    def read(self, starts: np.ndarray, length: int, vocabulary: int | None = None) -> np.ndarray:
        """Read `length` tokens from each start position, as (len(starts), length). Raise ValueError if one is out of range."""
        # Map the file for each read: a lasting map holds a file descriptor, and all pages that it has touched count as memory.
        try:
            mapped = np.memmap(self.path, self.dtype, "r", self.offset, (self.count,))
        except ValueError:
            raise ValueError(f"{self.path} was truncated during the run. Restore the file, and resume.") from None
        tokens = np.stack([mapped[start : start + length] for start in starts.tolist()])
        limit = 2**31 if vocabulary is None else vocabulary
        if int(tokens.min()) < 0 or int(tokens.max()) >= limit:
            row, column = np.argwhere((tokens.astype(np.int64) < 0) | (tokens.astype(np.int64) >= limit))[0]
            raise ValueError(
                f"{self.path} has the token {tokens[row, column]} at position {starts[row] + column}, read as "
                f"{self.dtype.name}, but a vocabulary of {limit} allows only 0 to {limit - 1}. Set task.vocabulary to the "
                "tokenizer's size, or write the file again."
            )
        return np.asarray(tokens)


class Corpus(NamedTuple):
    """The files of both splits, the size of their vocabulary, and a description of how they were read."""

    train: list[TokenFile]
    val: list[TokenFile]
    vocabulary: int
    about: str


def open_corpus(path: str, vocabulary: int | None = None, token_dtype: str | None = None) -> Corpus:
    """Open and validate the token files with train or val in their names, in a folder or else in its subfolders.

    Args:
        vocabulary: the vocabulary size. By default it comes from `tokens.json`, nanoGPT's `meta.pkl`, or else the largest token.
        token_dtype: the dtype of files without a header. By default it comes from `tokens.json`, or else from their content.
    """
    if token_dtype not in (None, *DTYPES):
        raise ValueError(f"task.token_dtype must be one of {', '.join(DTYPES)}, got {token_dtype!r}.")
    if vocabulary is not None and not 0 < vocabulary < 2**31:
        raise ValueError(
            f"task.vocabulary must be a positive size below 2**31, such as 50257 for GPT-2, got {vocabulary}."
        )
    root = existing(path, "folder")
    train, val = _find_splits(root)
    manifests = {folder: _read_manifest(folder) for folder in dict.fromkeys(file.parent for file in train | val)}
    candidates = [*train, *val]
    train = _drop_auxiliary_by_name(train, root, manifests)
    val = _drop_auxiliary_by_name(val, root, manifests)
    files, guessed = _open_all(train | val, manifests, token_dtype)
    splits = [_drop_auxiliary_by_content(split) for split in (files[: len(train)], files[len(train) :])]
    files = [*splits[0], *splits[1]]
    _warn_of_mixed_types(splits[0])
    origin = "from task.vocabulary"
    if vocabulary is None:
        vocabulary, origin = _declared_vocabulary(manifests)
    largest, checked_all = _probe(files, vocabulary)
    if vocabulary is None:
        if checked_all:
            vocabulary = largest + 1
            origin = "inferred from the largest token"
        else:
            vocabulary = 64 * (largest // 64 + 1)
            origin = "estimated from a sample of the tokens; override it with task.vocabulary"
    counts = [f"{sum(f.count for f in part)} tokens in {len(part)} file{'s' * (len(part) > 1)}" for part in splits]
    types = ", ".join(sorted({file.dtype.name for file in files}))
    if guessed:
        types += ", inferred from their content"
    about = f"{path}: {counts[0]} to train on, {counts[1]} to test ({types}); a vocabulary of {vocabulary} ({origin})"
    if left_out := sorted(set(candidates) - {file.path for file in files}):
        about += f"; left out, as they hold no tokens: {list_names([file.relative_to(root) for file in left_out])}"
        warnings.warn(
            f"These files seem to hold masks, labels or offsets, and are left out: {list_names(left_out)}. Move them to "
            "another folder, or rename them if they hold tokens.",
            stacklevel=2,
        )
    return Corpus(splits[0], splits[1], vocabulary, about)


def find_tokenizer(path: str) -> str | None:
    """Return the name of the tokenizer in a corpus's manifests, or None if they name none or disagree."""
    train, _ = _find_splits(existing(path, "folder"))
    names = {str(_read_manifest(folder).get("tokenizer") or "") for folder in {file.parent for file in train}}
    if len(names) != 1:
        return None
    return names.pop() or None


def list_files(folder: Path, pattern: str = "*") -> dict[str, dict[Path, str]]:
    """Find the token files in a folder, and return {split: {file: source name}} for "train", "val" and "test".

    Hidden files are skipped. Files are in natural order, see `natural`.
    """
    splits: dict[str, dict[Path, str]] = {"train": {}, "val": {}, "test": {}}
    for file in sorted(folder.glob(pattern), key=lambda file: natural(file.as_posix())):
        names = file.relative_to(folder).with_suffix("").parts
        if file.suffix.lower() not in (".bin", ".npy") or any(name.startswith(".") for name in names) or file.is_dir():
            continue
        name = "/".join(names)
        if matches := list(_SPLIT.finditer(name)):
            last_match = matches[-1]
            source = name[: last_match.start()] + _SHARD.sub("", name[last_match.end() :])
            splits[str(last_match.lastgroup)][file] = source.strip("_-./ ")
    return splits


def natural(name: str) -> str:
    """Return a sort key that orders the numbers within names by their value.

    >>> sorted(["site10", "site9"], key=natural)
    ['site9', 'site10']
    """
    return re.sub(r"\d+", lambda number: number[0].zfill(20), name) + name


def _find_splits(root: Path) -> tuple[dict[Path, str], dict[Path, str]]:
    train: dict[Path, str] = {}
    held_out: dict[str, dict[Path, str]] = {"val": {}, "test": {}}
    for pattern in ("*", "*/*", "*/*/*"):
        splits = list_files(root, pattern)
        train = train or splits["train"]
        held_out = {split: files or splits[split] for split, files in held_out.items()}
        if train and held_out["val"]:
            break
    val = held_out["val"] or held_out["test"]
    if not (train and val):
        raise ValueError(
            f"{root} has no tokens to {'test' if train else 'train'} on. Expected .bin or .npy files with train or val in "
            "their names, such as train.bin and val.bin. Rename the files, or create them with gossip-sgd data."
        )
    stems: dict[Path, Path] = {}
    for file in train | val:
        if (twin := stems.setdefault(file.with_suffix(""), file)) != file:
            raise ValueError(
                f"{twin} and {file} may hold the same tokens, which would be read twice. Remove one of them."
            )
    return train, val


def _drop_auxiliary_by_name(
    files: dict[Path, str], root: Path, manifests: dict[Path, dict[str, Any]]
) -> dict[Path, str]:
    """Drop the files of a split whose names suggest masks, labels or offsets, unless that would drop all of them."""
    listed = {folder / name for folder, manifest in manifests.items() for name in manifest.get("files", ())}
    auxiliary = {file for file in files if _AUXILIARY.search(file.relative_to(root).as_posix())} - listed
    tokens = {file: source for file, source in files.items() if file not in auxiliary}
    ids = {file: source for file, source in files.items() if re.search(r"(?<![a-z])idx(?![a-z])", file.name, re.I)}
    return tokens or ids or files  # nanoGPT calls its tokens idx


def _drop_auxiliary_by_content(files: list[TokenFile]) -> list[TokenFile]:
    """Drop the files of a split that look like masks (only 0 and 1) or offsets (never decreasing), unless all of them do."""

    def holds_tokens(file: TokenFile) -> bool:
        if file.count < 8:
            return True
        numbers = np.memmap(file.path, file.dtype, "r", file.offset, (file.count,))
        sample = np.array(numbers[np.linspace(0, file.count - 1, min(file.count, 64)).astype(np.int64)])
        head = np.array(numbers[:4096])
        rises = all((each[1:] >= each[:-1]).all() for each in (head, sample))
        return not rises and max(head.max(), sample.max()) > 1

    if len(files) == 1:
        return files
    return list(filter(holds_tokens, files)) or files


def _warn_of_mixed_types(files: list[TokenFile]) -> None:
    examples = {file.dtype.name: file.path for file in reversed(files)}
    if len(examples) > 1:
        kinds = ", ".join(f"{path} holds {name}" for name, path in examples.items())
        warnings.warn(f"The training files differ in type: {kinds}. Remove any that do not hold tokens.", stacklevel=3)


def _open_all(
    sources: dict[Path, str], manifests: dict[Path, dict[str, Any]], token_dtype: str | None
) -> tuple[list[TokenFile], bool]:
    """Open the token files, and return them and whether any dtype had to be inferred from a file's content."""
    forms = {path: _declared_format(path, manifests[path.parent], token_dtype) for path in sources}
    inferred = {path: judge_dtype(path) for path, form in forms.items() if form is None}
    inferred_dtypes = set(inferred.values()) - {None}
    if "uint8" in inferred_dtypes and len(inferred_dtypes) > 1:
        narrow = next(path for path, name in inferred.items() if name == "uint8")
        wide = next(path for path, name in inferred.items() if name not in (None, "uint8"))
        raise ValueError(
            f"{narrow} seems to hold uint8 tokens, but {wide} seems to hold {inferred[wide]}. Remove any file that does not "
            f"hold tokens, or set task.token_dtype=uint8 or task.token_dtype={inferred[wide]}."
        )
    files = []
    for path, source in sources.items():
        if (form := forms[path]) is None:
            name = inferred[path]
            if name is None and len(inferred_dtypes) == 1:  # assume that a short shard has the dtype of the others
                name = next(iter(inferred_dtypes))
            if name is None:
                raise ValueError(
                    f"{path} has no header, and its dtype cannot be inferred from its content. Set task.token_dtype=uint16, "
                    "uint32 or uint8."
                )
            form = np.dtype(DTYPES[name]), 0, None
        files.append(_check_file_size(path, source, *form))
    return files, bool(inferred)


def _check_file_size(path: Path, source: str, dtype: np.dtype, offset: int, count: int | None) -> TokenFile:
    """Check a file's size against its dtype and the `count` in its header or manifest, and return it as a `TokenFile`."""
    size = path.stat().st_size - offset
    if count is None and size % dtype.itemsize:
        raise ValueError(
            f"{path} is truncated: its {size} bytes are not a multiple of the size of {dtype.name}. Copy or write it again. "
            "If each token is one byte, set task.token_dtype=uint8."
        )
    if count is not None and size != count * dtype.itemsize:
        state = "is truncated" if size < count * dtype.itemsize else "is too long"
        raise ValueError(
            f"{path} {state}: it has {offset + size} bytes, but {'its header' if offset else MANIFEST} declares {count} "
            f"tokens of {dtype.name}, which need {offset + count * dtype.itemsize} bytes. Copy or write it again."
        )
    return TokenFile(path, source, dtype, offset, size // dtype.itemsize)


def _declared_format(
    path: Path, manifest: dict[str, Any], token_dtype: str | None
) -> tuple[np.dtype, int, int | None] | None:
    """Return the dtype, byte offset and token count that a file's manifest, header or `token_dtype` declares, or None."""
    with path.open("rb") as file:
        head = file.read(HEADER_BYTES)
    if not head:
        raise ValueError(f"{path} is empty. It may be truncated. Copy or write it again, or remove it.")
    if path.name in manifest.get("files", ()):
        return np.dtype(DTYPES[manifest["dtype"]]), 0, manifest["files"][path.name]
    if head.startswith(b"\x93NUMPY"):
        return _read_npy_header(path)
    magic, version, count = struct.unpack_from("<3i", head.ljust(12, b"\0"))
    if (magic, version) in HEADERS:
        return np.dtype(HEADERS[magic, version]), HEADER_BYTES, count
    if token_dtype is not None:
        return np.dtype(DTYPES[token_dtype]), 0, None
    if magic // 10_000 == 2024 and not any(head[64:]):
        raise ValueError(
            f"{path} has an llm.c header with the magic number {magic} and version {version}, but token files have "
            f"{' or '.join(map(str, HEADERS))}. Remove this file from the folder."
        )
    is_text = len(set(head)) > 8 and all(32 <= byte < 127 or byte in b"\t\n\r" for byte in head)
    if is_text or head.startswith((b"PK\x03\x04", b"\x1f\x8b\x08")) or path.suffix.lower() == ".npy":
        raise ValueError(
            f"{path} does not look like a token file: it begins with {head[:16]!r}. Tokenise text with gossip-sgd data, and "
            "unpack archives. If it does hold tokens, set their dtype, such as task.token_dtype=uint8."
        )
    return None


def _read_npy_header(path: Path) -> tuple[np.dtype, int, int]:
    with path.open("rb") as file:
        try:
            is_version_1 = np.lib.format.read_magic(file) == (1, 0)
            read = np.lib.format.read_array_header_1_0 if is_version_1 else np.lib.format.read_array_header_2_0
            shape, fortran_order, dtype = read(file)
        except Exception as error:  # NumPy passes on whatever Python's parser raises
            raise ValueError(f"{path} has a truncated or damaged header ({error}). Copy or write it again.") from None
        if dtype.kind not in "iu" or fortran_order:
            order = " in Fortran order" if fortran_order else ""
            raise ValueError(
                f"{path} holds {dtype}{order}, but tokens must be integers in C order. Save tokens.ravel().astype('uint32')."
            )
        return dtype, file.tell(), math.prod(shape)


def _read_manifest(folder: Path) -> dict[str, Any]:
    """Read and validate a folder's `tokens.json`. Return {} if there is none, or if another program wrote it."""
    path = folder / MANIFEST
    if not path.is_file():
        return {}
    try:
        manifest = json.loads(path.read_bytes())
    except (ValueError, RecursionError) as error:
        raise ValueError(f"{path} is truncated or damaged ({error}). Copy it again, or remove it.") from None
    if not isinstance(manifest, dict) or not isinstance(manifest.get("files"), dict):
        return {}
    counts = (manifest.get("vocabulary"), *manifest["files"].values())
    is_supported = manifest.get("version") == VERSION and str(manifest.get("dtype")) in DTYPES
    if not is_supported or not all(type(count) is int and count > 0 for count in counts):
        raise ValueError(f"{path} is damaged, or its format version is not {VERSION}. Write the token files again.")
    if missing := [name for name in manifest["files"] if not (folder / name).is_file()]:
        raise ValueError(f"{folder} lacks {missing[0]}, which {MANIFEST} lists. Copy it again, or remove {MANIFEST}.")
    return manifest


def _declared_vocabulary(manifests: dict[Path, dict[str, Any]]) -> tuple[int | None, str]:
    """Return the vocabulary size in `tokens.json` or `meta.pkl` and a phrase that names that file, or (None, "")."""
    stated: dict[int | None, Path] = {}
    for folder, manifest in manifests.items():
        file = folder / (MANIFEST if manifest else "meta.pkl")
        stated[manifest["vocabulary"] if manifest else _pickled_vocabulary(file)] = file
    stated.pop(None, None)
    if len(stated) > 1:
        sizes = " and ".join(f"{size} in {file}" for size, file in stated.items())
        raise ValueError(f"The vocabularies differ in size: {sizes}. Write all files with the same tokenizer.")
    return next(((size, f"from {file.name}") for size, file in stated.items()), (None, ""))


def _pickled_vocabulary(path: Path) -> int | None:
    """Read `vocab_size` from the opcodes of a pickle, or return None. The file is not unpickled, as that could run code."""
    with suppress(OSError, ValueError), path.open("rb") as file:
        codes = pickletools.genops(file.read(1 << 24))
        values = (value for code, value, _ in codes if "PUT" not in code.name and code.name not in ("MEMOIZE", "FRAME"))
        if "vocab_size" in values and type(size := next(values, None)) is int and 0 < size < 2**31:
            return size
    return None


def _probe(files: Sequence[TokenFile], vocabulary: int | None) -> tuple[int, bool]:
    """Check the range of about `PROBED` tokens, spread over all files. Return the largest, and whether all were checked."""
    checked_all = sum(file.count for file in files) <= PROBED
    largest = 0
    for file in files:
        budget = file.count if checked_all else PROBED // len(files)
        for start, length in _sample_blocks(file, budget):
            largest = max(largest, int(file.read(start, length, vocabulary).max()))
    return largest, checked_all


def _sample_blocks(file: TokenFile, budget: int) -> Iterator[tuple[np.ndarray, int]]:
    """Yield the start (1,) and length of evenly spaced blocks that span a file and hold about `budget` tokens in total."""
    if length := min(file.count, max(1, budget // 2), 1 << 17):
        count = -(-min(budget, file.count) // length)
        for k in range(count):
            yield np.array([k * (file.count - length) // max(1, count - 1)]), length
