"""Orders the import path, then runs `experiments.console`. `python -m gossip_sgd` is the same as `gossip-sgd`."""

import os
import sys
from pathlib import Path

PACKAGES = ("graphs", "gossip", "experiments")


def main() -> int:
    """Run the command. The user's modules can be imported, but folders with namesakes of our packages come last."""
    root = str(
        next(path for path in Path(__file__).resolve().parents if (path / "experiments" / "console.py").exists())
    )
    folders = list(dict.fromkeys(os.path.realpath(folder) for folder in (os.getcwd(), *sys.path, root)))
    colliding = [folder for folder in folders if folder != root and _has_namesake(Path(folder))]
    sys.path[:] = [folder for folder in folders if folder not in colliding] + colliding
    if colliding:  # for processes that a launcher starts by `python -m`
        os.environ.update(PYTHONSAFEPATH="1", PYTHONPATH=os.pathsep.join(sys.path))
    from experiments import console

    return console.main()


def _has_namesake(folder: Path) -> bool:
    return any(os.path.exists(folder / f"{name}{suffix}") for name in PACKAGES for suffix in ("", ".py"))


if __name__ == "__main__":
    sys.exit(main())
