"""Before 0.21.0, a file that was not UTF-8 was read as Windows-1252. A stored run still gets its files that way."""

import contextlib
import glob
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from graphs.delimited import decode

_NOT_DECODED = {".parquet", ".pq", ".arrow", ".zip", ".zst", ".lz4", ".npy", ".npz", ".pt", ".mtx", ".graphml"}


def with_former_encodings(node: Any) -> Any:
    """Return a copy of a stored run's config that states the encoding of each part whose files need one today."""
    if not isinstance(node, Mapping):
        return node
    node = {key: with_former_encodings(value) for key, value in node.items()}
    if node.get("encoding", "") is None and str(node.get("_target_")).startswith(
        ("experiments.", "gossip.", "graphs.")
    ):
        source = Path(str(node.get("data_files") or node.get("path"))).expanduser()
        files = source.rglob("*.[ct]sv") if source.is_dir() else {source, *map(Path, glob.glob(str(source)))}
        node["encoding"] = next(filter(None, map(_find_former_encoding, files)), None)
    return node


def _find_former_encoding(file: Path) -> str | None:
    if file.is_file() and _NOT_DECODED.isdisjoint(map(str.lower, file.suffixes)):
        for encoding in (None, "UTF-8", "Windows-1252", "Latin-1"):  # a stated UTF-8 may have the byte 0
            with contextlib.suppress(ValueError):
                decode(file, encoding)
                return encoding
    return None
