"""Decodes a file to text, handling compression, encodings and line endings."""

import bz2
import codecs
import contextlib
import gzip
import lzma
import zlib
from pathlib import Path
from typing import Any

from graphs.limits import check_memory

OPENERS: dict[str, Any] = {".gz": gzip.open, ".bz2": bz2.open, ".xz": lzma.open}
_COPIES = 6  # parsing takes about this many times the file's size in memory


def decode(path: Path, encoding: str | None = None, prefix: str = "") -> tuple[str, str]:
    """Read a plain or compressed file, and return its text with Unix line endings and the name of its encoding.

    Without `encoding`, a byte-order mark decides; then UTF-8, Windows-1252 and Latin-1 are tried. `prefix`, such as "task.",
    is prepended to option names in errors.
    """
    data = _read_bytes(path)
    if data.startswith((b"PK\x03\x04", b"\xd0\xcf\x11\xe0")):
        raise ValueError(f"{path} is a workbook or a zip archive, not text. Save it as CSV, or unpack it.")
    candidates = [encoding] if encoding else _candidate_encodings(data)
    for name in candidates:
        with contextlib.suppress(UnicodeError, LookupError):
            text = data.decode(name).replace("\ufeff", "").replace("\0", "").removesuffix("\x1a")
            return text.replace("\r\n", "\n").replace("\r", "\n"), name
    raise ValueError(f"{path} cannot be decoded as {candidates[0]}. Save it as UTF-8, or set {prefix}encoding.")


def _candidate_encodings(data: bytearray) -> list[str]:
    if data.startswith((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE)):
        return ["UTF-32"]
    if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return ["UTF-16"]
    even_zeros = data[0:1000:2].count(0)
    odd_zeros = data[1:1000:2].count(0)
    if abs(even_zeros - odd_zeros) > min(len(data), 1000) / 4:  # every other byte of mostly Latin text is zero
        return ["UTF-16-BE" if even_zeros > odd_zeros else "UTF-16-LE"]
    return ["UTF-8", "Windows-1252", "Latin-1"]


def _read_bytes(path: Path) -> bytearray:
    data = bytearray()
    size = path.stat().st_size
    with OPENERS.get(path.suffix.lower(), open)(path, "rb") as file:
        try:
            while block := file.read(2**20):
                data += block
                check_memory(f"Reading {path}", _COPIES * max(size, len(data)), "Use a part of the file")
        except (OSError, EOFError, zlib.error, lzma.LZMAError) as error:
            raise ValueError(f"{path} is damaged or incomplete ({error}). Copy or compress it again.") from None
    return data
