"""Digests of the data files and folders that the options of a config name.

A digest depends on the content, and in a folder on the names below it. It does not depend on where the data are, or on when they
were written. A task that parses a whole file gets a digest of all its bytes, which takes less time than the parsing. Other data
may be mapped into memory and never be read in full. Beyond `WHOLE_BYTES`, their digest covers the size and evenly spaced blocks
of each file. Files that runs have added to a folder are left out, see `added_files`.
"""

import contextlib
import fnmatch
import glob
import hashlib
import os
import re
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from experiments.record.provenance import added_files
from experiments.record.provenance.effective import class_of
from experiments.record.provenance.user_code import find_user_code, is_user_code

WHOLE_BYTES = 2**28  # The data of one option are hashed in full up to this size.
SAMPLED_BYTES = 2**25  # how much of larger data is hashed
BLOCK_BYTES = 2**14
CACHED_BYTES = 2**20  # Digests of data of at least this size are cached on disk.
SETTLED_SECONDS = 2.0  # a file system may give two writes within this time the same timestamp

# The options of built-in parts that name files. Others, such as task.target=label, may equal a file's name by chance.
_FILE_OPTIONS = {"path", "data", "data_files", "tokenizer", "model"}
_MORE_FILE_OPTIONS = {"libsvm": "test", "movielens": "test", "transformers": "name"}
# Any option of a user's own part may name a file, unless its name says that the part writes there.
_OUTPUT_OPTION = re.compile(r"(^|_)(out(put)?|logs?|save|cache|dump|checkpoints?|results?)(file|dir|path)?(_|$)")
_FOLDER_OPTION = re.compile(r"path|root|dir|folder|data|model")
# The files that each task reads from its folder, which may hold other files too, as the working directory does.
_READ_IN_FOLDER = {
    "Tokens": ("*.bin", "*.npy", "tokens.json", "meta.pkl"),
    "fashion": ("*-ubyte*",),
    "mnist": ("*-ubyte*",),
    "beer_mnist": ("*-ubyte*",),
    "beer_a9a": ("a9a", "a9a.*"),
    "cifar10": ("data_batch_*", "test_batch*", "cifar-10-*.tar.gz"),
    "cifar100": ("train", "train.bin", "test", "test.bin", "cifar-100-*.tar.gz"),
    "wikitext2": ("wiki.*.tokens", "wikitext-2-*.zip"),
}
_ALL = ("*",)
_OUTPUT_FOLDER_MARKERS = {"run.json", "sweep.json", "trials.jsonl"}


def digest_files(config: Mapping[str, Any]) -> dict[str, str]:
    """Hash the data that a config names. Return {dotted key: 16 hexadecimal digits} for each existing file or folder.

    Python files are left out, as the key `code` covers them. A folder without data has its path in place of a digest, so that
    it differs from other such folders, and from itself once it has data.

    >>> digest_files({"task": {"_target_": "experiments.data.tasks.table.csv", "path": "no such file.csv"}})
    {}
    """
    digests = {}
    for key, text, part, option in _list_data_options(config):
        with contextlib.suppress(OSError):  # the part reports what it cannot read
            if digest := _digest_option(text, part, option):
                digests[key] = digest
    return digests


@contextlib.contextmanager
def watch_data_folders(config: Mapping[str, Any]) -> Iterator[None]:
    """Keep the files that user code adds to the config's data folders within this context out of the folders' digests."""
    with contextlib.ExitStack() as stack:
        if find_user_code(config):
            for _, text, part, option in _list_data_options(config):
                path = os.path.expanduser(text)
                if not os.path.isfile(path) and _choose_patterns(path, part, option) == _ALL:
                    stack.enter_context(added_files.watch(path, _list_folder))
        yield


def _list_data_options(config: Mapping[str, Any]) -> Iterator[tuple[str, str, Mapping[str, Any], str]]:
    """Yield (dotted key, path, enclosing node, option name) for each option of a config that may name data."""
    for group, node in config.items():
        if not isinstance(node, Mapping | list) or group == "fitted":
            continue
        for key, text, part, option in _list_strings(node, group, {}, group):
            if path := _find_path(text, part, option):
                yield key, path, part, option


def _list_strings(
    node: Any, key: str, part: Mapping[str, Any], option: str
) -> Iterator[tuple[str, str, Mapping[str, Any], str]]:
    """Yield (dotted key, string, enclosing node with a `_target_`, option name in that node) for each string under `node`."""
    if isinstance(node, str):
        yield key, node, part, option
    elif isinstance(node, Mapping) and "_target_" in node:
        for name, value in node.items():
            yield from _list_strings(value, f"{key}.{name}", node, str(name))
    elif isinstance(node, Mapping | list | tuple):
        for name, value in node.items() if isinstance(node, Mapping) else enumerate(node):
            yield from _list_strings(value, f"{key}.{name}", part, option)


def _find_path(text: str, part: Mapping[str, Any], option: str) -> str | None:
    """Return the path that an option's value `text` may refer to, or None if the option does not name data."""
    if not part or "\0" in text or option.startswith("_") or text.endswith(".py"):
        return None
    if is_user_code(part):
        return None if _OUTPUT_OPTION.search(option) else text
    if option not in _FILE_OPTIONS and option != _MORE_FILE_OPTIONS.get(class_of(part)):
        return None
    if option == "model":
        return text.removeprefix("transformers:") if text.startswith("transformers:") else None
    return text


def _digest_option(text: str, part: Mapping[str, Any], option: str) -> str | None:
    name = class_of(part)
    path = os.path.expanduser(text)
    if name == "hf" and option == "data_files" and not os.path.isfile(path):
        matches = sorted(filter(os.path.isfile, glob.glob(path, recursive=True)))
        return _digest([(os.path.basename(file), file) for file in matches])
    if os.path.isfile(path):
        return _digest([("", path)], whole=not is_user_code(part) and name != "hf")
    if not os.path.isdir(path) or not (patterns := _choose_patterns(path, part, option)):
        return None
    files = [file for file in _list_folder(path, patterns) if os.path.isfile(file[1])]
    if patterns != _ALL:
        return _digest(files)
    return _digest(added_files.leave_out(path, files)) or text


def _choose_patterns(folder: str, part: Mapping[str, Any], option: str) -> Sequence[str]:
    """Return the glob patterns of the data files in the folder that an option names, or () if it is not a data folder."""
    if not is_user_code(part):
        if option == "data":  # task.data=digits is a name, even beside a folder digits
            return ()
        return _READ_IN_FOLDER.get(class_of(part), _ALL)
    if _FOLDER_OPTION.search(option) and not Path.cwd().is_relative_to(os.path.realpath(folder)):
        return _ALL
    return ()


def _list_folder(root: str, patterns: Sequence[str] = _ALL) -> list[tuple[str, str]]:
    """Return (relative name, path) for each file under `root` that matches a pattern. Skip hidden files and run records."""
    wanted = re.compile("|".join(map(fnmatch.translate, patterns)), re.IGNORECASE)
    files = []
    visited = set()
    for folder, subfolders, names in os.walk(root, followlinks=True):
        real = os.path.realpath(folder)
        if real in visited or (visited and _OUTPUT_FOLDER_MARKERS.intersection(names)):
            subfolders.clear()
            continue
        visited.add(real)
        subfolders[:] = sorted(name for name in subfolders if not name.startswith((".", "__pycache__", "__MACOSX")))
        relative = Path(folder).relative_to(root).as_posix()
        for name in sorted(names):
            path = os.path.join(folder, name)
            is_cache = fnmatch.fnmatch(name, "cache-*.arrow")  # which `datasets` writes beside its data
            if wanted.match(name) and not name.startswith(".") and not is_cache:
                files.append((f"{relative}/{name}", path))
    return files


def _digest(files: Sequence[tuple[str, str]], whole: bool = False) -> str | None:
    """Hash the names and contents of files, or return None if there are none. Large files are hashed again only if changed."""
    # Here, as it imports torch, which `compare` does not need.
    from gossip.utils.cache_folder import cache_folder, keep

    if not files:
        return None
    stats = [os.stat(path) for _, path in files]
    sizes = [stat.st_size for stat in stats]
    if sum(sizes) < CACHED_BYTES:
        return _read_digest(files, sizes, whole)
    stamps = [(s.st_dev, s.st_ino, s.st_size, s.st_mtime_ns, s.st_ctime_ns) for s in stats]
    cache_file = cache_folder() / "digests" / hashlib.sha256(ascii((files, stamps, whole)).encode()).hexdigest()[:32]
    with contextlib.suppress(OSError, ValueError):
        if re.fullmatch(r"[0-9a-f]{16}", digest := cache_file.read_text(encoding="ascii")):
            return digest
    is_settled = time.time() - max(stat.st_ctime for stat in stats) > SETTLED_SECONDS
    digest = _read_digest(files, sizes, whole)
    if is_settled:
        keep(cache_file, lambda part: part.write(digest.encode()))
    return digest


def _read_digest(files: Sequence[tuple[str, str]], sizes: Sequence[int], whole: bool) -> str:
    is_sampled = not whole and sum(sizes) > WHOLE_BYTES
    blocks = max(2, SAMPLED_BYTES // BLOCK_BYTES // len(files))
    digest = hashlib.sha256()
    for (name, path), size in zip(files, sizes):
        digest.update(os.fsencode(f"{name}\0{size}\0"))
        with open(path, "rb") as file:
            if not is_sampled or size <= blocks * BLOCK_BYTES:
                digest.update(hashlib.file_digest(file, "sha256").digest())
                continue
            for block in range(blocks):
                file.seek(block * (size - BLOCK_BYTES) // (blocks - 1))
                digest.update(file.read(BLOCK_BYTES))
    return digest.hexdigest()[:16]
