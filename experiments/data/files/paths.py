"""Finds the files that a user names: paths are relative to the folder where the command is started."""

from pathlib import Path

_MOST_NAMES = 10  # of a folder's entries that an error lists


def existing(path: str | Path, kind: str = "file") -> Path:
    """Return `path` with ~ expanded. Raise FileNotFoundError unless it exists as the given kind, "file" or "folder"."""
    expanded = Path(path).expanduser()
    if expanded.is_dir() if kind == "folder" else expanded.is_file():
        return expanded
    if expanded.is_dir():
        names = sorted(entry.name for entry in expanded.iterdir())
        listed = ", ".join(names[:_MOST_NAMES]) + (", …" if len(names) > _MOST_NAMES else "")
        raise FileNotFoundError(f"{path} is a folder, but a file is expected. It holds {listed or 'nothing'}.")
    if expanded.exists():
        found = "a file" if expanded.is_file() else "a pipe or a device"
        raise FileNotFoundError(f"{path} is {found}, but a {kind} is expected.")
    if expanded.is_absolute():
        raise FileNotFoundError(f"there is no {kind} {path}.")
    raise FileNotFoundError(
        f"there is no {kind} {path} in {Path.cwd()}. Paths are relative to the folder where the command is started."
    )
