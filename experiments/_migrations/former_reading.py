"""Before 0.21.0, some ambiguous files were read one way unasked. A stored run still gets its files that way."""

import contextlib
import glob
import warnings
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from experiments.record.provenance.effective import class_of
from graphs.delimited import decode
from graphs.io.files import from_file

_REVERSING = ("uniform", "pull", "push", "sinkhorn")  # these rules turned the links of a mixing matrix around
_NOT_DECODED = {".parquet", ".pq", ".arrow", ".zip", ".zst", ".lz4", ".npy", ".npz", ".pt", ".mtx", ".graphml"}


def with_former_reading(config: Any) -> Any:
    """Return a copy of a stored run's config with the options that its files need today."""
    return _state_options(config, class_of(config.get("weights")))


def _state_options(node: Any, rule: str | None) -> Any:
    if not isinstance(node, Mapping):
        return node
    node = {key: _state_options(value, rule) for key, value in node.items()}
    target = str(node.get("_target_"))
    if target == "experiments.data.tasks.images.images":
        node["merge_subfolders"] = True
    if node.get("encoding", "") is None and target.startswith(("experiments.", "gossip.", "graphs.")):
        source = Path(str(node.get("data_files") or node.get("path"))).expanduser()
        files = source.rglob("*.[ct]sv") if source.is_dir() else {source, *map(Path, glob.glob(str(source)))}
        node["encoding"] = next(filter(None, map(_find_former_encoding, files)), None)
    if target == "graphs.from_file" and (rule in _REVERSING or (rule == "from_file" and _is_regular(node))):
        node["adjacency"] = True
    return node


def _is_regular(node: Mapping[str, Any]) -> bool:
    """Return whether weights=auto gives the graph in this file uniform weights, if it is directed."""
    with contextlib.suppress(ValueError, TypeError), warnings.catch_warnings(action="ignore"):  # the run reports these
        return from_file(**{key: value for key, value in node.items() if not key.startswith("_")}).regular
    return False


def _find_former_encoding(file: Path) -> str | None:
    if file.is_file() and _NOT_DECODED.isdisjoint(map(str.lower, file.suffixes)):
        for encoding in (None, "UTF-16-LE", "UTF-16-BE", "UTF-8", "Windows-1252", "Latin-1"):
            with contextlib.suppress(ValueError):  # a stated UTF-8 may have the byte 0
                start = decode(file, encoding)[0][:500]
                if "16" in str(encoding) and 2 * sum(letter <= "\xff" for letter in start) <= len(start):
                    continue  # without a mark, only mostly Latin text was taken for UTF-16
                return encoding
    return None
