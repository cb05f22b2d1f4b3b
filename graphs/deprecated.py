"""The former modules and names of `graphs`. They keep working, with a DeprecationWarning that names the replacement."""

from graphs.aliases import Aliases

# A module that was moved, merged or split: the modules that now define its names.
MOVED: dict[str, list[str]] = {}
# A function, class or constant: its present name.
RENAMED: dict[str, str] = {}


def install() -> None:
    """Serve the former names."""
    Aliases(MOVED, RENAMED).install()
