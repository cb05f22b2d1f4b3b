"""Finds the files that a user names: paths are relative to the folder where the command is started."""

from pathlib import Path


def existing(path: str | Path, kind: str = "file") -> Path:
    """Return `path` with ~ expanded. Raise FileNotFoundError unless it exists as the given kind, "file" or "folder"."""
    expanded = Path(path).expanduser()
    if not (expanded.is_dir() if kind == "folder" else expanded.is_file()):
        raise FileNotFoundError(
            f"there is no {kind} {path} in {Path.cwd()}. Paths are relative to the folder where the command is started."
        )
    return expanded
