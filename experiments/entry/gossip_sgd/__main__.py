"""Orders the import path, then runs `experiments.console`. `python -m gossip_sgd` is the same as `gossip-sgd`."""

# Only modules that Python has loaded already: with -m, any other could come from the working directory.
import os
import sys

PACKAGES = ("graphs", "gossip", "experiments")
TRAINING = ("train", "tune", "plan", "calibrate")  # commands that may need any module of the user
WITH_TASK = ("export", "data")  # commands that need those that their options name


def main() -> int:
    """Run the command. The user's modules can be imported, but folders with namesakes of our packages come last.

    The working directory may be somebody else's run, so it is not on the path of a command that only looks.
    """
    root, here = os.path.dirname(os.path.realpath(__file__)), os.path.realpath(os.getcwd())
    while not os.path.exists(os.path.join(root, "experiments", "console.py")) and root != os.path.dirname(root):
        root = os.path.dirname(root)
    folders = list(dict.fromkeys(os.path.realpath(folder) for folder in (*sys.path, root)))
    installed = here == root or here in folders and here.startswith(_prefixes())
    trusted = installed or _takes_own_modules(sys.argv[1:])
    folders = [here] * trusted + [folder for folder in folders if folder != here]
    colliding = [folder for folder in folders if folder != root and _has_namesake(folder)]
    sys.path[:] = [folder for folder in folders if folder not in colliding] + colliding
    if colliding or not trusted:  # for processes that are started by `python -m` or `python -c`
        os.environ.update(PYTHONSAFEPATH="1", PYTHONPATH=os.pathsep.join(sys.path))
    if not trusted and os.path.exists("matplotlibrc") and _is_a_run(here, sys.argv[2:]):
        _import_matplotlib_in(root)
    from experiments import console

    return console.main()


def _prefixes() -> tuple[str, ...]:
    return tuple(os.path.join(os.path.realpath(prefix), "lib") for prefix in (sys.prefix, sys.base_prefix))


def _takes_own_modules(words: list[str]) -> bool:
    command, *options = words or [""]
    if command in TRAINING and not {"-h", "--help"} & set(options):
        return True
    values = [word.partition("=")[2].strip("'\"") for word in options if not word.startswith("out=")]
    return command in (*TRAINING, *WITH_TASK) and any(map(_names_code, values))


def _names_code(value: str) -> bool:
    """Whether an option's value is FILE.py, a recipe's file, or MODULE.NAME of a module in the working directory."""
    if value.partition(".py:")[1] or value.endswith((".py", ".yaml", ".yml")):
        return True
    module, dot, _ = value.replace(":", ".").partition(".")
    is_here = module.isidentifier() and (os.path.exists(f"{module}.py") or os.path.isdir(module))
    return bool(dot) and is_here and not os.path.exists(value)


def _has_namesake(folder: str) -> bool:
    return any(os.path.exists(os.path.join(folder, name + suffix)) for name in PACKAGES for suffix in ("", ".py"))


def _is_a_run(here: str, words: list[str]) -> bool:
    """Whether the working directory holds a record or a sweep, or lies in a folder that the command looks at."""
    given = (os.path.join(os.path.realpath(word), "") for word in words if os.path.isdir(word))
    return any(map(os.path.exists, ("metrics.jsonl", "sweep.json"))) or os.path.join(here, "").startswith(tuple(given))


def _import_matplotlib_in(folder: str) -> None:
    """Matplotlib reads ./matplotlibrc at its import. That file can start LaTeX, and earlier versions evaluate parts of it."""
    import contextlib

    with contextlib.chdir(folder):
        import matplotlib  # noqa: F401


if __name__ == "__main__":
    sys.exit(main())
