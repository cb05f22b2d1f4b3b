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

from experiments.data.paths import existing
from experiments.data.text_files import list_names
from experiments.data.token_width import are_halves as are_halves
from experiments.data.token_width import judge_dtype

MANIFEST = "tokens.json"  # beside the files that `gossip-sgd data` has written
VERSION = 1  # of the manifest
DTYPES = {"uint8": "u1", "uint16": "<u2", "uint32": "<u4", "int64": "<i8"}  # of files without a header
HEADERS = {(20240520, 1): "<u2", (20240801, 7): "<u4"}  # llm.c's magic number and version, the first of 256 int32
HEADER_BYTES = 1024
PROBED = 1 << 25  # tokens of all files that are checked before a run
_SPLIT = re.compile(r"(?<![a-z])(?:(?P<train>train(?:ing)?)|(?P<val>val(?:id|idation)?)|(?P<test>test))(?![a-z])", re.I)
_SHARD = re.compile(r"(?:[\W_]+(?:shard|part)?[\W_]*|^)\d+(?:[\W_]of[\W_]\d+)?$")
# Words in the names of files that are kept beside tokens, but hold something else.
_OTHER = re.compile(
    r"(?<![a-z])(?:mask|label|target|offset|length|len|idx|index|indice|boundarie"
    r"|(?:doc|document|type|position|segment)_?id)s?(?![a-z])",
    re.I,
)


@dataclass(frozen=True)
class TokenFile:
    """`count` tokens that begin `offset` bytes into a file. `source` is the name that it shares with its other shards."""

    path: Path
    source: str
    dtype: np.dtype
    offset: int
    count: int

    def read(self, starts: np.ndarray, length: int, vocabulary: int | None = None) -> np.ndarray:
        """(len(starts), length) tokens from these positions on; ValueError for one that is outside of the vocabulary."""
        # Mapped anew for each read: a lasting map holds a file descriptor, and all pages that it has touched count as memory.
        try:
            mapped = np.memmap(self.path, self.dtype, "r", self.offset, (self.count,))
        except ValueError:
            raise ValueError(f"{self.path} was truncated during the run. Restore the file, and resume.") from None
        tokens = np.stack([mapped[start : start + length] for start in starts.tolist()])
        limit = 2**31 if vocabulary is None else vocabulary
        if int(tokens.min()) < 0 or int(tokens.max()) >= limit:
            row, column = np.argwhere((tokens.astype(np.int64) < 0) | (tokens.astype(np.int64) >= limit))[0]
            raise ValueError(
                f"{self.path} has the token {tokens[row, column]} at position {starts[row] + column}, read as {self.dtype.name}. "
                f"The tokens of a vocabulary of {limit} are 0 to {limit - 1}. Give the tokenizer's size as task.vocabulary, "
                "or write the file again."
            )
        return np.asarray(tokens)


class Corpus(NamedTuple):
    """The files of both splits, the size of their vocabulary, and a description of how they were read."""

    train: list[TokenFile]
    val: list[TokenFile]
    vocabulary: int
    about: str


def open_corpus(path: str, vocabulary: int | None = None, token_dtype: str | None = None) -> Corpus:
    """The token files in a folder, or else in its subfolders, whose names have the word train or val.

    Args:
        vocabulary: by default that of `tokens.json` or of nanoGPT's `meta.pkl`, else it follows from the largest token.
        token_dtype: of files without a header; by default that of `tokens.json`, else it follows from their content.
    """
    if token_dtype not in (None, *DTYPES):
        raise ValueError(f"task.token_dtype={token_dtype} is no type of tokens. Choose from {', '.join(DTYPES)}.")
    if vocabulary is not None and not 0 < vocabulary < 2**31:
        raise ValueError(f"task.vocabulary={vocabulary} is no size of a vocabulary. Give 50257 for GPT-2's, say.")
    root = existing(path, "folder")
    train, val = _find(root)
    manifests = {folder: _read_manifest(folder) for folder in dict.fromkeys(file.parent for file in train | val)}
    found = [*train, *val]
    train, val = (_without_others(split, root, manifests) for split in (train, val))
    files, guessed = _open_all(train | val, manifests, token_dtype)
    splits = [_without_masks_and_offsets(split) for split in (files[: len(train)], files[len(train) :])]
    files = [*splits[0], *splits[1]]
    _warn_of_mixed_types(splits[0])
    origin = "as given"
    if vocabulary is None:
        vocabulary, origin = _stated_vocabulary(manifests)
    largest, whole = _probe(files, vocabulary)
    if vocabulary is None:
        vocabulary = largest + 1 if whole else 64 * (largest // 64 + 1)
        origin = "by the largest token" if whole else "by the largest token of a sample; task.vocabulary sets it"
    counts = [f"{sum(f.count for f in part)} tokens in {len(part)} file{'s' * (len(part) > 1)}" for part in splits]
    types = ", ".join(sorted({file.dtype.name for file in files})) + ", judged by their content" * guessed
    about = f"{path}: {counts[0]} to train on, {counts[1]} to test ({types}); a vocabulary of {vocabulary} ({origin})"
    if left_out := sorted(set(found) - {file.path for file in files}):
        about += f"; left out, as they hold no tokens: {list_names([file.relative_to(root) for file in left_out])}"
        warnings.warn(
            f"These files seem to hold masks, labels or offsets, and are left out: {list_names(left_out)}. Move them to "
            "another folder, or rename them if they hold tokens.",
            stacklevel=2,
        )
    return Corpus(splits[0], splits[1], vocabulary, about)


def find_tokenizer(path: str) -> str | None:
    """The name of the tokenizer that the manifests of a corpus state; None if they state none, or several."""
    train, _ = _find(existing(path, "folder"))
    names = {str(_read_manifest(folder).get("tokenizer") or "") for folder in {file.parent for file in train}}
    return (names.pop() or None) if len(names) == 1 else None


def list_files(folder: Path, pattern: str = "*") -> dict[str, dict[Path, str]]:
    """{"train", "val" and "test": {file: its source}}, without hidden files, in the order of the numbers in their names."""
    splits: dict[str, dict[Path, str]] = {"train": {}, "val": {}, "test": {}}
    for file in sorted(folder.glob(pattern), key=lambda file: natural(file.as_posix())):
        names = file.relative_to(folder).with_suffix("").parts
        if file.suffix.lower() not in (".bin", ".npy") or any(name.startswith(".") for name in names) or file.is_dir():
            continue
        name = "/".join(names)
        if words := list(_SPLIT.finditer(name)):
            word = words[-1]
            source = name[: word.start()] + _SHARD.sub("", name[word.end() :])
            splits[str(word.lastgroup)][file] = source.strip("_-./ ")
    return splits


def natural(name: str) -> str:
    """A key that sorts the numbers within names by their value.

    >>> sorted(["site10", "site9"], key=natural)
    ['site9', 'site10']
    """
    return re.sub(r"\d+", lambda number: number[0].zfill(20), name) + name


def _find(root: Path) -> tuple[dict[Path, str], dict[Path, str]]:
    train: dict[Path, str] = {}
    held: dict[str, dict[Path, str]] = {"val": {}, "test": {}}
    for pattern in ("*", "*/*", "*/*/*"):
        found = list_files(root, pattern)
        train, held = train or found["train"], {split: files or found[split] for split, files in held.items()}
        if train and held["val"]:
            break
    val = held["val"] or held["test"]
    if not (train and val):
        raise ValueError(
            f"{root} has no tokens to {'test' if train else 'train'} on. They are in .bin or .npy files with the word train or "
            "val in their names, such as train.bin and val.bin. Rename the files, or make them by gossip-sgd data."
        )
    stems: dict[Path, Path] = {}
    for file in train | val:
        if (twin := stems.setdefault(file.with_suffix(""), file)) != file:
            raise ValueError(f"{twin} and {file} may hold the same tokens. Both would be read. Take one away.")
    return train, val


def _without_others(files: dict[Path, str], root: Path, manifests: dict[Path, dict[str, Any]]) -> dict[Path, str]:
    """The files of a split without those whose names say that they hold no tokens, unless all have such a name."""
    listed = {folder / name for folder, manifest in manifests.items() for name in manifest.get("files", ())}
    others = {file for file in files if _OTHER.search(file.relative_to(root).as_posix())} - listed
    tokens = {file: source for file, source in files.items() if file not in others}
    ids = {file: source for file, source in files.items() if re.search(r"(?<![a-z])idx(?![a-z])", file.name, re.I)}
    return tokens or ids or files  # nanoGPT calls its tokens idx


def _without_masks_and_offsets(files: list[TokenFile]) -> list[TokenFile]:
    """The files of a split without those that hold only 0 and 1, or only rising numbers, unless all do."""

    def holds_tokens(file: TokenFile) -> bool:
        if file.count < 8:
            return True
        numbers = np.memmap(file.path, file.dtype, "r", file.offset, (file.count,))
        sample = np.array(numbers[np.linspace(0, file.count - 1, min(file.count, 64)).astype(np.int64)])
        head = np.array(numbers[:4096])
        rises = all((each[1:] >= each[:-1]).all() for each in (head, sample))
        return not rises and max(head.max(), sample.max()) > 1

    return files if len(files) == 1 else list(filter(holds_tokens, files)) or files


def _warn_of_mixed_types(files: list[TokenFile]) -> None:
    examples = {file.dtype.name: file.path for file in reversed(files)}
    if len(examples) > 1:
        kinds = ", ".join(f"{path} holds {name}" for name, path in examples.items())
        warnings.warn(f"The training files differ in type: {kinds}. Take away those that hold no tokens.", stacklevel=3)


def _open_all(
    sources: dict[Path, str], manifests: dict[Path, dict[str, Any]], token_dtype: str | None
) -> tuple[list[TokenFile], bool]:
    """The files, and whether the type of some was judged by their content."""
    forms = {path: _stated_form(path, manifests[path.parent], token_dtype) for path in sources}
    judged = {path: judge_dtype(path) for path, form in forms.items() if form is None}
    clear = set(judged.values()) - {None}
    if "uint8" in clear and len(clear) > 1:
        narrow, wide = (next(p for p, name in judged.items() if name and (name == "uint8") is b) for b in (True, False))
        raise ValueError(
            f"{narrow} seems to have tokens of one byte, and {wide} of {judged[wide]}. Take away a file that holds no tokens, "
            f"or give task.token_dtype=uint8 or task.token_dtype={judged[wide]}."
        )
    files = []
    for path, source in sources.items():
        if (form := forms[path]) is None:
            name = judged[path] or (next(iter(clear)) if len(clear) == 1 else None)  # a short shard is like the others
            if name is None:
                raise ValueError(
                    f"{path} has no header, and its content does not tell the width of a token. Give task.token_dtype=uint16 "
                    "or task.token_dtype=uint32, or uint8."
                )
            form = np.dtype(DTYPES[name]), 0, None
        files.append(_complete_file(path, source, *form))
    return files, bool(judged)


def _complete_file(path: Path, source: str, dtype: np.dtype, offset: int, count: int | None) -> TokenFile:
    """The file, unless its size contradicts the `count` of its header or manifest."""
    size = path.stat().st_size - offset
    if count is None and size % dtype.itemsize:
        raise ValueError(
            f"{path} is truncated: its {size} bytes are no whole number of tokens of {dtype.name}. Copy or write it again. "
            "If a token is one byte, give task.token_dtype=uint8."
        )
    if count is not None and size != count * dtype.itemsize:
        state = "is truncated" if size < count * dtype.itemsize else "is too long"
        raise ValueError(
            f"{path} {state}: it has {offset + size} bytes, and the {count} tokens of {dtype.name} that "
            f"{'its header' if offset else MANIFEST} states take {offset + count * dtype.itemsize}. Copy or write it again."
        )
    return TokenFile(path, source, dtype, offset, size // dtype.itemsize)


def _stated_form(
    path: Path, manifest: dict[str, Any], token_dtype: str | None
) -> tuple[np.dtype, int, int | None] | None:
    """The type, offset and count of a file's tokens, as far as its header, the manifest or the user state them."""
    with path.open("rb") as file:
        head = file.read(HEADER_BYTES)
    if not head:
        raise ValueError(f"{path} is empty. It may be truncated. Copy or write it again, or take it away.")
    if path.name in manifest.get("files", ()):
        return np.dtype(DTYPES[manifest["dtype"]]), 0, manifest["files"][path.name]
    if head.startswith(b"\x93NUMPY"):
        return _npy_form(path)
    magic, version, count = struct.unpack_from("<3i", head.ljust(12, b"\0"))
    if (magic, version) in HEADERS:
        return np.dtype(HEADERS[magic, version]), HEADER_BYTES, count
    if token_dtype is not None:
        return np.dtype(DTYPES[token_dtype]), 0, None
    if magic // 10_000 == 2024 and not any(head[64:]):
        raise ValueError(
            f"{path} has a header of llm.c with the magic number {magic} and version {version}. Files of tokens have "
            f"{' or '.join(map(str, HEADERS))}. Take this file away."
        )
    is_text = len(set(head)) > 8 and all(32 <= byte < 127 or byte in b"\t\n\r" for byte in head)
    if is_text or head.startswith((b"PK\x03\x04", b"\x1f\x8b\x08")) or path.suffix.lower() == ".npy":
        raise ValueError(
            f"{path} begins with {head[:16]!r}, which is neither a header nor like tokens. Text and archives need "
            "gossip-sgd data or unpacking. If these are tokens, give their type, such as task.token_dtype=uint8."
        )
    return None


def _npy_form(path: Path) -> tuple[np.dtype, int, int]:
    with path.open("rb") as file:
        try:
            is_first = np.lib.format.read_magic(file) == (1, 0)
            read = np.lib.format.read_array_header_1_0 if is_first else np.lib.format.read_array_header_2_0
            shape, fortran_order, dtype = read(file)
        except Exception as error:  # NumPy passes on whatever Python's parser raises
            raise ValueError(f"{path} has a truncated or damaged header ({error}). Copy or write it again.") from None
        if dtype.kind not in "iu" or fortran_order:
            raise ValueError(
                f"{path} holds {dtype}{' in Fortran order' * fortran_order}. Tokens are whole numbers, one after the other. "
                "Save tokens.ravel().astype('uint32')."
            )
        return dtype, file.tell(), math.prod(shape)


def _read_manifest(folder: Path) -> dict[str, Any]:
    """The manifest in a folder; empty if it has none, or if the file of that name is another program's."""
    path = folder / MANIFEST
    if not path.is_file():
        return {}
    try:
        found = json.loads(path.read_bytes())
    except (ValueError, RecursionError) as error:
        raise ValueError(f"{path} is truncated or damaged ({error}). Copy it again, or take it away.") from None
    if not isinstance(found, dict) or not isinstance(found.get("files"), dict):
        return {}
    counts = (found.get("vocabulary"), *found["files"].values())
    known = found.get("version") == VERSION and str(found.get("dtype")) in DTYPES
    if not known or not all(type(count) is int and count > 0 for count in counts):
        raise ValueError(f"{path} is damaged, or of another version than {VERSION}. Write the files again.")
    if missing := [name for name in found["files"] if not (folder / name).is_file()]:
        raise ValueError(
            f"{folder} lacks {missing[0]}, which {MANIFEST} lists. Copy it again, or take {MANIFEST} away."
        )
    return found


def _stated_vocabulary(manifests: dict[Path, dict[str, Any]]) -> tuple[int | None, str]:
    """The size of the vocabulary by the files beside the tokens, and the name of such a file."""
    stated: dict[int | None, Path] = {}
    for folder, manifest in manifests.items():
        file = folder / (MANIFEST if manifest else "meta.pkl")
        stated[manifest["vocabulary"] if manifest else _pickled_vocabulary(file)] = file
    stated.pop(None, None)
    if len(stated) > 1:
        sizes = " and ".join(f"{file} of {size}" for size, file in stated.items())
        raise ValueError(f"The vocabularies differ: {sizes}. A model has one. Write all files with one tokenizer.")
    return next(((size, f"by {file.name}") for size, file in stated.items()), (None, ""))


def _pickled_vocabulary(path: Path) -> int | None:
    """The number after the key `vocab_size` among the opcodes of a pickle. It is not unpickled, as that could run code."""
    with suppress(OSError, ValueError), path.open("rb") as file:
        codes = pickletools.genops(file.read(1 << 24))
        values = (value for code, value, _ in codes if "PUT" not in code.name and code.name not in ("MEMOIZE", "FRAME"))
        if "vocab_size" in values and type(size := next(values, None)) is int and 0 < size < 2**31:
            return size
    return None


def _probe(files: Sequence[TokenFile], vocabulary: int | None) -> tuple[int, bool]:
    """Check `PROBED` tokens, spread over all files. Returns the largest, and whether these were all."""
    whole = sum(file.count for file in files) <= PROBED
    blocks = (block for file in files for block in _blocks(file, file.count if whole else PROBED // len(files)))
    return max((int(file.read(at, length, vocabulary).max()) for file, at, length in blocks), default=0), whole


def _blocks(file: TokenFile, budget: int) -> Iterator[tuple[TokenFile, np.ndarray, int]]:
    """Evenly spread blocks of about `budget` tokens in all, from the first token to the last: (file, start (1,), length)."""
    if length := min(file.count, max(1, budget // 2), 1 << 17):
        count = -(-min(budget, file.count) // length)
        for k in range(count):
            yield file, np.array([k * (file.count - length) // max(1, count - 1)]), length
