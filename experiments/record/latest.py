"""`runs/latest`: a link to the newest run or sweep, or its path in `runs/latest.txt` on a system without links."""

import contextlib
import os
import sys
from pathlib import Path

from experiments.record.files import write_atomically
from experiments.record.records import SWEEP


def link_latest(folder: Path) -> None:
    """Point runs/latest at `folder`, if that is runs/NAME or runs/DATE/TIME. Do nothing for a single job of a sweep."""
    folder = folder.resolve()
    runs = next((path for path in folder.parents[:2] if path.name == "runs"), None)
    if runs is None or (folder.parent / SWEEP).exists():
        return
    latest = runs / "latest"
    note = runs / "latest.txt"
    if latest.exists() and not latest.is_symlink():
        return
    temporary = runs / f".latest.{os.getpid()}"
    with contextlib.suppress(OSError):  # a convenience, which must not end a run
        try:
            temporary.symlink_to(folder)
            os.replace(temporary, latest)
        except OSError as error:
            for stale in (temporary, latest):
                stale.unlink(missing_ok=True)
            first = not note.exists()
            write_atomically(note, lambda file: file.write(os.fsencode(folder.relative_to(runs))))
            if first:
                print(
                    f"note: {latest} cannot be a link here ({error.strerror}). {note.name} names the newest run instead, "
                    "and compare, watch and resume still accept runs/latest.",
                    file=sys.stderr,
                )
