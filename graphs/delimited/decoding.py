"""Decodes a file to text, handling compression, encodings and line endings."""

import bz2
import gzip
import json
import lzma
import zlib
from pathlib import Path
from typing import Any

from graphs.limits import check_memory

OPENERS: dict[str, Any] = {".gz": gzip.open, ".bz2": bz2.open, ".xz": lzma.open}
_MARKED = ("utf-8-sig", "utf-16", "utf-32")  # json names its guesses otherwise, as in utf-16-le
_COPIES = 6  # parsing takes about this many times the file's size in memory


def decode(path: Path, encoding: str | None = None, prefix: str = "") -> tuple[str, str]:
    """Read a plain or compressed file, and return its text with Unix line endings and the name of its encoding.

    `prefix`, such as "task.", is prepended to option names in errors.
    """
    data = _read_bytes(path)
    if data.startswith((b"PK\x03\x04", b"\xd0\xcf\x11\xe0")):
        raise ValueError(f"{path} is a workbook or a zip archive, not text. Save it as CSV, or unpack it.")
    name = choose_encoding(data, encoding)
    try:
        text = data.decode(name).replace("\ufeff", "").rstrip("\0\x1a")
    except (UnicodeError, LookupError) as error:
        raise undecodable(path, error, prefix) from None
    if "\0" in text and not encoding:
        raise undecodable(path, "it has the byte 0", prefix)
    return text.replace("\0", "").replace("\r\n", "\n").replace("\r", "\n"), name.upper().removesuffix("-SIG")


def choose_encoding(start: bytes | bytearray, encoding: str | None = None) -> str:
    """Return the codec that a byte-order mark at the `start` of a file picks, or else `encoding`, or else UTF-8."""
    found = json.detect_encoding(start)
    return found if found in _MARKED else encoding or "utf-8"


def undecodable(path: Path | str, reason: object, prefix: str = "") -> ValueError:
    """Return the error for a file whose bytes are not text in its encoding."""
    return ValueError(
        f"{path} cannot be decoded ({reason}). If it is text in another encoding, such as UTF-16 without a byte-order mark or "
        f"a Windows code page, save it as UTF-8, or name the encoding in the option {prefix}encoding. If it is compressed, "
        f"unpack it, as only files that end in {', '.join(OPENERS)} are read that way."
    )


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
