"""Reads untrusted files as plain data of bounded size, and writes files atomically."""

import contextlib
import json
import os
import stat
import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from experiments._loading import load_from_graphs

if TYPE_CHECKING:
    from graphs.atomic_write import write_atomically as write_atomically
else:
    write_atomically = load_from_graphs("atomic_write").write_atomically

MAX_DEPTH = 40  # the deepest allowed nesting of objects and lists
MAX_INTEGER = 2**63  # the largest magnitude of an integer in JSON
MAX_KEYS = 2000  # the largest number of metrics in an evaluation, or of options in a config group


def read_regular_file(path: Path, limit: int, end: bool = False, *, first_line: bool = False) -> bytes:
    """Read a regular file of at most `limit` bytes, without following a link or waiting for a pipe.

    Args:
        end: read the last `limit` bytes of a file of any size.
        first_line: read only the first line.

    Raises:
        FileNotFoundError: the file does not exist.
        ValueError: the path is a link, a pipe, a device or a folder, or the file is too large or unreadable.
    """
    kind = stat.S_IFMT(os.lstat(path).st_mode)
    if kind != stat.S_IFREG:
        kinds = {stat.S_IFLNK: "symbolic link", stat.S_IFDIR: "folder", stat.S_IFIFO: "pipe"}
        name = kinds.get(kind, "device or socket")
        raise ValueError(f"{path.name} is a {name}. A record is read from regular files only. Copy the file itself")
    try:  # the flags refuse a link that was put there meanwhile, and do not wait for a pipe's other end
        with open(path, "rb", opener=lambda name, flags: os.open(name, flags | _SAFE_FLAGS)) as file:
            size = os.fstat(file.fileno()).st_size
            if end:
                file.seek(max(0, size - limit))
            elif size > limit:
                raise ValueError(f"{path.name} has {size} bytes. The limit is {limit}. Shorten or remove it")
            return file.readline(limit) if first_line else file.read(limit)
    except OSError as error:
        raise ValueError(f"{path.name} cannot be read ({error.strerror}). Make it readable or remove it") from None


_SAFE_FLAGS = getattr(os, "O_NOFOLLOW", 0) | getattr(os, "O_NONBLOCK", 0)


def parse_json_object(data: bytes, *, parse_int: Callable[[str], Any] | None = None) -> dict[str, Any]:
    """Parse `data` as one strictly valid JSON object. `parse_int` replaces the check of its integers.

    Raises:
        ValueError: it is not a JSON object in UTF-8, or has NaN, duplicate keys, more than `MAX_DEPTH` levels, integers beyond
            `MAX_INTEGER` or unpaired surrogates.

    >>> parse_json_object(b'{"round": 3}')
    {'round': 3}
    """
    try:
        value = json.loads(
            data.decode(),
            object_pairs_hook=_refuse_duplicates,
            parse_constant=_refuse_constant,
            parse_int=parse_int or _parse_integer,
        )
        if b"\\u" in data:
            json.dumps(value, ensure_ascii=False).encode()  # fails for half of a surrogate pair
    except RecursionError:
        raise ValueError(f"JSON is nested more than {MAX_DEPTH} levels deep") from None
    except UnicodeError as error:
        raise ValueError(f"the text is not valid UTF-8 ({error})") from None
    if not isinstance(value, dict):
        raise ValueError(f"expected a JSON object, got {type(value).__name__}")
    if _measure_depth(value) > MAX_DEPTH:
        raise ValueError(f"JSON is nested more than {MAX_DEPTH} levels deep")
    return value


def _refuse_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    value = dict(pairs)
    if len(value) < len(pairs):
        raise ValueError("a JSON object has a duplicate key")
    return value


def _refuse_constant(name: str) -> Any:
    raise ValueError(f"{name} is not allowed in JSON")


def _parse_integer(text: str) -> int:
    if len(text) > 20 or abs(int(text)) > MAX_INTEGER:
        raise ValueError(f"the integer {text[:20]}… is beyond 2^63")
    return int(text)


# The fastest decoder; it accepts a key that is given twice.
FAST_DECODER = json.JSONDecoder(parse_constant=_refuse_constant, parse_int=_parse_integer)


def _measure_depth(value: Any) -> int:
    """Return the nesting depth of objects and lists, without recursion. Counting stops once it exceeds `MAX_DEPTH`."""
    level = [value]
    depth = 0
    while level and depth <= MAX_DEPTH:
        inner = (v for v in level if isinstance(v, dict | list))
        level = [w for v in inner for w in (v.values() if isinstance(v, dict) else v)]
        depth += 1
    return depth


def printable(text: object, limit: int = 1000) -> str:
    """Return `text` as one line that is safe to print: truncated to `limit`, with control and bidirectional marks replaced.

    >>> printable("\\x1b[31mred\\nline"), printable("a" * 9, limit=5)
    ('�[31mred�line', 'aaaa…')
    """
    line = str(text)
    line = line if len(line) <= limit else f"{line[: limit - 1]}…"
    return "".join(c if c.isprintable() else "�" for c in line)


def say(text: str) -> None:
    """Print and flush a line. If the pipe is closed (`… | head`), discard further output, so that the command can finish."""
    try:
        print(text, flush=True)
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def find_folders(root: Path, names: Iterable[str]) -> list[Path]:
    """Return the folders at and under `root` that contain an entry with one of `names`.

    Symbolic links, hidden folders and `wandb` folders under `root` are skipped.
    """
    wanted = set(names)
    matches = []
    for folder, subfolders, files in os.walk(root):
        subfolders[:] = sorted(d for d in subfolders if d != "wandb" and not d.startswith("."))
        if wanted & {*files, *subfolders}:
            matches.append(Path(folder))
    return matches


def resolve_latest(path: str | Path) -> Path:
    """Replace `latest` in a path by the folder named in `latest.txt`, on systems without links. Return other paths unchanged."""
    path = Path(path)
    for part in (path, *path.parents):
        if part.name == "latest" and not part.exists():
            with contextlib.suppress(OSError, ValueError):
                target = os.fsdecode(read_regular_file(part.with_suffix(".txt"), 4096))
                return part.parent / target / path.relative_to(part)
    return path
